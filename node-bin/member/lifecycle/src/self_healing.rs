//! Self-healing (`--self-heal`): a member whose files are missing or corrupt replaces itself with a new member.
//!
//! It sets its files aside, removes its old ID and adds a learner through the other members' client ports, and later
//! promotes that learner. From Raft's point of view, the old member has simply crashed.
//!
//! Invariants, checked by `cargo xtask simulate --mistakes`:
//! - A member only joins a cluster that its own flags or files identify.
//! - A member only bootstraps a cluster if all initial members are empty. It never starts afresh under a member ID that
//!   it knows has run before.
//! - A directory is only moved aside because of a missing or corrupt file, and nothing that was moved aside is deleted.
//! - A learner that is awaiting promotion does not report itself as ready.

mod observer;

use std::time::Duration;

use kvstore::pb::etcdserverpb::MemberPromoteRequest;
use node_go::duration;
use node_member_core::{backend::ServerBackend, server::RunningMember};
use node_telemetry::metrics::{SharedRecorder, upkeep};
use tokio::time::sleep;

pub(super) use self::observer::Observer;
use super::{
    client::ClusterClient,
    context::{Context, RETRY_DELAY},
    data_dir::{self, DataDir, HealingRecord},
    decision,
    error::HealError,
    learner,
};

/// Number of failed attempts after which the settings count as wrong. A peer that has just started opens its client port late.
const ACCESS_ATTEMPTS: u32 = 5;
const ACCESS_RETRY_DELAY: Duration = Duration::from_secs(1);
const ACCESS_RECHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The state of `--self-heal` that outlives the members that run in this process.
pub struct SelfHealing {
    pub(super) cx: Context,
}

impl SelfHealing {
    /// Completes the healing that has added the running member, if there is one.
    pub(super) async fn complete(&self, member: &RunningMember) -> Result<(), HealError> {
        let dir = &self.cx.dir;
        match dir.unfinished_record()? {
            Some(record) if record.is_moved => promote(&self.cx, member, &record).await,
            Some(_) => {
                tracing::warn!(plan = %dir.record_path().display(), "healing: the member started normally; canceling the interrupted self-healing, which had \
                    changed nothing");
                dir.run_blocking(DataDir::finish).await
            }
            None => Ok(()),
        }
    }

    /// Tries the settings with which this member would heal, until they work. Otherwise, a mistake in them would show only
    /// after a disk is lost.
    pub(super) async fn check_access(&self, member: &RunningMember, recorder: &SharedRecorder) {
        let client = ClusterClient::new(&self.cx, self.cx.network.clone());
        let mut failures = 0;
        loop {
            let pause = if failures < ACCESS_ATTEMPTS {
                ACCESS_RETRY_DELAY
            } else {
                ACCESS_RECHECK_INTERVAL
            };
            sleep(pause).await;
            // Without a quorum or a peer, a failure says nothing about the settings.
            let mut peers = member.started_peers();
            peers.retain(|peer| !peer.is_learner && member.is_in_contact_with(peer.id));
            if peers.is_empty() || member.wait_linearizable().await.is_err() {
                continue;
            }
            let view = client.fetch_view(member.ids.cluster_id, peers).await;
            let Err(error) = client.check_root(&view).await else {
                return upkeep::set_heal_denied(recorder, false);
            };
            failures += 1;
            if failures == ACCESS_ATTEMPTS {
                upkeep::set_heal_denied(recorder, true);
                let error = view.error.map_or(error.to_string(), |error| error.message);
                tracing::warn!(
                    error,
                    "self-healing cannot work with the current settings, so this member could not replace itself if it lost its data"
                );
            }
        }
    }

    /// Whether the other members form a quorum without this one, and could add its replacement.
    pub(super) async fn is_replaceable(&self, member: &RunningMember) -> bool {
        let client = ClusterClient::new(&self.cx, self.cx.network.clone());
        let mut members = member.reader.members();
        members.retain(|other| other.id != member.id());
        let view = client.fetch_view(member.ids.cluster_id, members).await;
        decision::self_healing::is_replaceable(member.id(), view, self.cx.config.max_learners)
    }
}

async fn promote(
    cx: &Context,
    member: &RunningMember,
    record: &HealingRecord,
) -> Result<(), HealError> {
    let is_verified = learner::catch_up(cx, member).await;
    let reader = &member.reader;
    let id = member.id();
    // Only client ports are used here, so peer TLS is not needed.
    let client = ClusterClient::new(cx, cx.network.clone());
    while member.is_learner() && !record.stays_learner {
        let mut members = reader.members();
        members.retain(|other| other.id != id);
        let view = client.fetch_view(member.ids.cluster_id, members).await;
        match client
            .send_to_leader(&view, MemberPromoteRequest { id: id.0 })
            .await
        {
            Ok(_) => break,
            Err(error) => cx.set_status("learning", error.to_string()),
        }
        sleep(RETRY_DELAY).await;
    }
    cx.dir.run_blocking(DataDir::finish).await?;
    cx.metrics.lock().healed(&record.cause);
    let took = duration::format(Duration::from_secs(
        data_dir::unix_now().saturating_sub(record.began),
    ));
    let is_voter = !record.stays_learner;
    if !is_voter {
        tracing::warn!(
            "healing: this member stays a learner, as the old one was; `etcdctl member promote` makes it a voter"
        );
    }
    if is_verified {
        tracing::info!(new_id = %id, is_voter, took, "healing: the data equals that of the other members; self-healing is complete");
    } else {
        tracing::info!(new_id = %id, took, "healing: this member is already a voter; self-healing is complete");
    }
    Ok(())
}
