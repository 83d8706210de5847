//! The checks that a starting member passes before it publishes its client URLs and becomes ready.

use std::{future::pending, sync::Arc, time::Duration};

use node_member_core::{
    bootstrap::lost_data,
    readiness::{Admission, ReadinessGate},
    server::RunningMember,
};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{MembersFile, root_user};
use crate::{
    context::RETRY_DELAY,
    data_dir::Conflicts,
    decision::admission::AdmissionCheck,
    error::HealError,
    list::{ListedMember, MemberList},
    report::PeerResponses,
    stored::member_urls,
    view::has_started,
};

/// How long a sole voter waits for a response from the other listed members. They have either not been added yet, or its
/// data is from before they were, and only they can tell. The wait is bounded because they may never start, but
/// outlasts 30 s of stale DNS records.
const SOLE_VOTER_GRACE: Duration = Duration::from_secs(35);

pub(super) fn has_published(member: &RunningMember) -> bool {
    (member.reader.member(member.id())).is_some_and(|local| has_started(&local))
}

/// Waits until the member may serve clients, and then opens its readiness gate. Returns false if the member must
/// restart, because it opened its client ports while it had no quorum, and has since found a reason not to serve.
pub(super) async fn admit(
    mode: &MembersFile,
    member: &RunningMember,
    gate: &ReadinessGate,
) -> Result<bool, HealError> {
    let caught_up = CancellationToken::new();
    let catch_up_task = async {
        catch_up(member).await?;
        caught_up.cancel();
        pending().await
    };
    tokio::select! {
        error = catch_up_task => error,
        result = check_until_admitted(mode, member, gate, &caught_up) => result,
    }
}

/// Waits for a linearizable read. Its index covers everything that was committed before, unless the other members have
/// been rolled back. Raft never repairs that, and does not even notice it in an idle cluster.
async fn catch_up(member: &RunningMember) -> Result<(), HealError> {
    let committed = member.node.status().committed;
    let index = loop {
        match member.node.read_index().await {
            Ok(index) => break index,
            Err(_) => sleep(member.config.tick()).await,
        }
    };
    if index >= committed {
        return Ok(());
    }
    let reason = format!(
        "the cluster has lost data that this member has: entry {committed} is committed here, but the leader has only \
         committed entry {index}. The other members were probably restored from older copies"
    );
    let error = lost_data::fence(&member.config, member.id(), reason).await;
    Err(HealError::LostData(error))
}

async fn check_until_admitted(
    mode: &MembersFile,
    member: &RunningMember,
    gate: &ReadinessGate,
    caught_up: &CancellationToken,
) -> Result<bool, HealError> {
    let had_auth = member.reader.auth().enabled();
    let mut saved_conflicts = mode.checks.lock().conflicts.clone();
    let mut check = match mode.interrupted_check.lock().take() {
        Some((ids, check)) if ids == member.ids => check,
        _ => AdmissionCheck::new(
            member.ids.cluster_id,
            mode.cx.settings.cluster_id,
            saved_conflicts.clone(),
        ),
    };
    let grace_deadline = Instant::now() + SOLE_VOTER_GRACE / member.config.upkeep_speed;
    let mut last_list = None;
    loop {
        // A broken file neither keeps an intact member out of service, nor turns the checks off.
        last_list = mode.file.wait_until_loaded().await.ok().or(last_list);
        let list = last_list.clone().unwrap_or_else(|| stored_list(member));
        // The deciding round of queries must start after the quorum has formed, because any member of the quorum may
        // have an objection.
        let has_quorum = caught_up.is_cancelled();
        let peer_responses = PeerResponses::query_from_member(member, Some(&list)).await;
        if last_list.is_some() {
            // The store is missing members until it has replayed the WAL.
            let mut urls = member_urls(&member.reader.membership());
            urls.extend(mode.checks.lock().stored_urls.iter().cloned());
            check.dismiss_unlisted(&list, &urls, &peer_responses);
        }
        check.observe(&list, peer_responses);
        if saved_conflicts != check.conflicts
            && save_conflicts(mode, member, check.conflicts.clone()).await
        {
            saved_conflicts.clone_from(&check.conflicts);
        }
        let conflict = check.conflict(&list, has_published(member));
        let outdated_reason = {
            let mut checks = mode.checks.lock();
            checks.is_opposed = conflict.is_some();
            checks.conflicts = check.conflicts.clone();
            check.newer_membership(&list, checks.membership_index(member))
        };
        let outdated_reason = outdated_reason.or_else(|| {
            let is_sole = has_published(member) && member.voters().len() == 1 && !gate.has_recovered();
            (is_sole && !check.have_all_responded(&list, &member.config.name) && Instant::now() < grace_deadline)
                .then(|| "waiting up to 35 s for the other listed members, in case this member's data is outdated".into())
        });
        gate.set_may_campaign_alone(outdated_reason.is_none());
        let mut objection = conflict.or(outdated_reason);
        if objection.is_none() && !has_quorum {
            gate.set(Admission::AwaitingLeader);
            let _ = timeout(RETRY_DELAY, caught_up.cancelled()).await;
            continue;
        }
        if let (None, Some(path)) = (&objection, &mode.settings.root_password_file) {
            objection = root_user::ensure_auth_enabled(member, path).await.err();
        }
        let Some(reason) = objection else {
            warn_about_ignored_flags(mode, member, had_auth);
            gate.set(Admission::Admitted);
            return Ok(true);
        };
        if gate.blocked_reason().as_ref() != Some(&reason) {
            tracing::warn!("members file: not ready: {reason}");
        }
        gate.set(Admission::Blocked(reason));
        if gate.is_local_only() {
            tracing::warn!("members file: restarting the member to disconnect its clients");
            *mode.interrupted_check.lock() = Some((member.ids, check));
            return Ok(false);
        }
        sleep(RETRY_DELAY).await;
    }
}

fn stored_list(member: &RunningMember) -> Arc<MemberList> {
    let members = member.reader.members().into_iter();
    Arc::new(MemberList(
        members
            .map(|peer| ListedMember {
                name: peer.name,
                urls: peer.peer_urls,
            })
            .collect(),
    ))
}

/// A failure is not fatal, because exiting would lose the record in memory too.
async fn save_conflicts(mode: &MembersFile, member: &RunningMember, conflicts: Conflicts) -> bool {
    let id = member.id();
    let result = mode
        .cx
        .dir
        .run_blocking(move |dir| dir.save_conflicts(id, &conflicts))
        .await;
    if let Err(error) = &result {
        mode.cx.set_warning("waiting", &error.to_string());
    }
    result.is_ok()
}

fn warn_about_ignored_flags(mode: &MembersFile, member: &RunningMember, had_auth: bool) {
    if mode.settings.snapshot_file.is_some() && member.reader.members().iter().any(has_started) {
        tracing::warn!("--initial-snapshot-file is ignored, because the cluster already exists");
    }
    if mode.settings.root_password_file.is_none() {
        return;
    }
    if !member.reader.auth().enabled() {
        tracing::warn!(
            "authentication is disabled: --initial-root-password-file has no effect after `auth disable`; use \
             `etcdctl auth enable`"
        );
    } else if had_auth {
        tracing::warn!(
            "--initial-root-password-file is ignored, because authentication is already enabled; root keeps its \
             existing password"
        );
    }
}
