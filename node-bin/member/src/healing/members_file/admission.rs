//! The checks that a member passes after each start, before it publishes its client URLs and becomes ready.

use node_config::healing::{MembersFileConfig, ReadinessGate};
use tokio::time::sleep;

use super::{list::ListFile, report::Survey, root_user};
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
        (survey.other_cluster(&list, member.ids.cluster_id)).map_or(Ok(()), Err)?;
    }
    match &settings.root_password_file {
        Some(path) => root_user::ensure(member, path).await,
        None => Ok(()),
    }
}
