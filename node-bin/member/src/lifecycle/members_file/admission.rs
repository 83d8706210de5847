//! The checks that a starting member passes before it publishes its client URLs and becomes ready.

use node_config::healing::MembersFileConfig;
use tokio::time::sleep;

use super::root_user;
use crate::{
    lifecycle::{
        context::RETRY,
        list::{ListFile, MemberList},
        report::{Response, Survey},
        view::has_started,
    },
    readiness::ReadinessGate,
    server::RunningMember,
};

pub(super) fn has_published(member: &RunningMember) -> bool {
    (member.reader.member(member.id())).is_some_and(|own| has_started(&own))
}

/// Waits until the member may serve clients, and then opens its readiness gate.
pub(super) async fn admit(
    member: &RunningMember,
    gate: &ReadinessGate,
    file: &ListFile,
    settings: &MembersFileConfig,
) {
    loop {
        let reason = check(member, file, settings).await.err();
        let is_new = gate.obstacle() != reason;
        gate.set(reason.clone());
        match reason {
            None => return,
            Some(reason) if is_new => tracing::warn!("members file: not ready: {reason}"),
            Some(_) => {}
        }
        sleep(RETRY).await;
    }
}

async fn check(
    member: &RunningMember,
    file: &ListFile,
    settings: &MembersFileConfig,
) -> Result<(), String> {
    // A broken file or a silent peer must not keep an intact member out of service.
    if let Ok(list) = file.loaded().await {
        let survey = Survey::by_member(member, Some(&list)).await;
        if let Some(conflict) = survey.other_cluster(&list, member.ids.cluster_id) {
            if !takes_precedence(member, &list, &survey) {
                return Err(conflict);
            }
            tracing::warn!("members file: {conflict}");
        }
    }
    match &settings.root_password_file {
        Some(path) => root_user::ensure(member, path, settings.snapshot_file.is_some()).await,
        None => Ok(()),
    }
}

/// Whether a member that has served before may start although another cluster is listed, so that one stray volume
/// cannot keep a working cluster from restarting. The other cluster's members must be held back by this same check, and
/// must be fewer, so that they cannot reach the same conclusion.
fn takes_precedence(member: &RunningMember, list: &MemberList, survey: &Survey) -> bool {
    let responses = list.0.iter().map(|listed| survey.at(&listed.urls));
    let (peers, foreign): (Vec<_>, Vec<_>) = responses
        .filter(|response| response.cluster().is_some())
        .partition(|response| response.cluster() == Some(member.ids.cluster_id));
    let is_held_back = |response: &&Response| response.running().is_some_and(|it| !it.is_admitted);
    has_published(member) && foreign.iter().all(is_held_back) && 1 + peers.len() > foreign.len()
}
