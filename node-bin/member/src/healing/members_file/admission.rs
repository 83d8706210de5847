//! The checks that a member passes after each start, before it publishes its client URLs and becomes ready.

use node_config::healing::{MembersFileConfig, ReadinessGate};
use tokio::time::sleep;

use super::{
    list::{ListFile, MemberList},
    report::Survey,
    root_user,
};
use crate::{
    healing::{RETRY, rules::has_started},
    server::RunningMember,
};

pub(super) fn has_published(member: &RunningMember) -> bool {
    (member.reader.member(member.id())).is_some_and(|own| has_started(&own))
}

/// Waits until the member may serve clients, and then opens its readiness gate.
pub(super) async fn admit(member: &RunningMember, file: &ListFile, settings: &MembersFileConfig) {
    let healing = member.config.healing.as_ref();
    let gate = healing.map_or_else(ReadinessGate::default, |healing| healing.gate.clone());
    loop {
        let reason = check(member, file, settings).await.err();
        let is_new = gate.reason() != reason;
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
        if let Some(conflict) = survey.other_cluster(&list, member.ids.cluster_id)
            && !is_established(member, &list, &survey)
        {
            return Err(conflict);
        }
    }
    match &settings.root_password_file {
        Some(path) => root_user::ensure(member, path, settings.snapshot_file.is_some()).await,
        None => Ok(()),
    }
}

/// Whether the member has served before, and its cluster has more of the listed members than all others together. One
/// stray volume then cannot keep a working cluster from restarting, while the member on that volume stays unready.
fn is_established(member: &RunningMember, list: &MemberList, survey: &Survey) -> bool {
    let (foreign, rest): (Vec<_>, Vec<_>) = list.0.iter().partition(|listed| {
        (survey.at(&listed.urls).cluster()).is_some_and(|id| id != member.ids.cluster_id)
    });
    let members = member.reader.members();
    let own = rest
        .iter()
        .filter(|listed| members.iter().any(|it| listed.matches(it)));
    has_published(member) && own.count() > foreign.len()
}
