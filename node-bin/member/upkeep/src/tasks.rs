//! A member's background tasks, such as publishing its name and URLs, auto compaction, and advancing the first
//! election.
//!
//! Tasks that run indefinitely are dropped at shutdown. Their decision logic is in the sibling modules.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use kvstore::{
    ApplyError, Request, SideEffect,
    auth::Identity,
    pb::etcdserverpb::{AlarmType, CompactionRequest},
};
use node_go::url;
use node_member_core::{
    backend::ServerBackend,
    bootstrap::{
        boot::{self, BootError},
        history::{self, Record},
        publish::{self, Encoding},
    },
    error::ServerError,
    lease::expiry::{expire_leases, run_lease_clock},
    server::RunningMember,
    state_machine::Followup,
};
use raft_node::Fault;
use tokio::{sync::mpsc, time::Instant};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    auto_compaction::AutoCompactor,
    corruption, disk,
    election::{self, Advance},
    files, versions,
};

/// Delay after a failed attempt to publish.
const PUBLISH_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Interval at which a task checks whether the database has committed.
const COMMIT_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Number of election timeouts without a leader after which a starting member counts as isolated. A member that has a
/// leader waits until it has caught up instead.
const ISOLATED_AFTER_TIMEOUTS: u32 = 2;
/// How long a removed member keeps running, so that the other members receive its acknowledgement.
const REMOVED_GRACE: Duration = Duration::from_secs(1);

/// Why a running member exits without having received a signal.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ShutdownReason {
    /// It was removed from the cluster, which is not a failure.
    #[error("the member was removed from the cluster")]
    Removed,
    /// An error that the member cannot recover from.
    #[error("{0}")]
    Fatal(String),
}

/// Starts the tasks that run until `stop` is canceled.
pub fn spawn(member: &Arc<RunningMember>, tasks: &TaskTracker, stop: &CancellationToken) {
    let futures: [BoxFuture<'static, ()>; 14] = [
        Box::pin(advance_election(member.clone())),
        Box::pin(watch_leader(member.clone())),
        Box::pin(complete_restore(member.clone())),
        Box::pin(tick_deadlines(member.clone())),
        Box::pin(disk::watch(member.clone())),
        Box::pin(files::watch(member.clone())),
        Box::pin(versions::monitor_cluster_version(member.clone())),
        Box::pin(versions::monitor_storage_version(member.clone())),
        Box::pin(versions::monitor_downgrade(member.clone())),
        Box::pin(compact_history(member.clone())),
        Box::pin(corruption::compare_periodically(member.clone())),
        Box::pin(corruption::compare_compactions(member.clone())),
        Box::pin(expire_leases(member.clone())),
        Box::pin(run_lease_clock(member.clone())),
    ];
    for task in futures {
        tasks.spawn(stop.clone().run_until_cancelled_owned(task));
    }
}

async fn tick_deadlines(member: Arc<RunningMember>) {
    member.deadlines.tick().await;
}

/// After the first start of a restored database, records `Record::MovedOn` as soon as the database file contains an
/// entry from after the restore.
async fn complete_restore(member: Arc<RunningMember>) {
    let record = Record::MovedOn(Some(member.reader.revision()));
    if let None | Some(Record::MovedOn(Some(_))) = history::record(&member.config) {
        return;
    }
    // The read waits until a leader's first entry is applied.
    while member.wait_linearizable().await.is_err() {
        tokio::time::sleep(PUBLISH_RETRY_DELAY).await;
    }
    let commit = member.reader.start_flush();
    while commit.is_done() == Ok(false) {
        tokio::time::sleep(COMMIT_POLL_INTERVAL).await;
    }
    if commit.is_done().is_ok() {
        // After a failure, the next start tries again.
        let _ = boot::blocking(move || history::set_record(&member.config, record)).await;
    }
}

/// Chooses the encoding for publishing this member's attributes. The running members are only queried while the
/// cluster version is undecided.
async fn choose_publish_encoding(member: &RunningMember) -> Encoding {
    let cluster_version = member.reader.cluster_version();
    if let Some(encoding) = publish::encoding_for_cluster(cluster_version) {
        return encoding;
    }
    let peer_versions = versions::running_peer_versions(member).await;
    publish::choose_encoding(
        cluster_version,
        &peer_versions,
        member.config.server_version,
    )
}

/// Proposes this member's name and client URLs until the entry is committed, unless the cluster already has them.
///
/// # Errors
/// Returns `OtherMember` if this member's name belongs to a different member of the cluster. Startup performs the same
/// check, but may have used a stale store, so the check is repeated here once the store is up to date.
pub async fn publish(member: &RunningMember, stop: &CancellationToken) -> Result<(), BootError> {
    let client_urls = url::strings(&member.config.advertise_client_urls);
    let attempts = async {
        loop {
            // Attempts would fail while the member is behind the leader, so wait. The Raft node has already logged why
            // it is behind.
            let mut health = member.node.health();
            let _ = health.wait_for(|health| health.behind().is_none()).await;
            if publish_once(member, &client_urls).await? {
                return Ok::<(), BootError>(());
            }
            tokio::time::sleep(PUBLISH_RETRY_DELAY).await;
        }
    };
    if let Some(published) = stop.run_until_cancelled(attempts).await {
        published?;
        tracing::info!(
            local_member_id = %member.id(), local_member_attributes = ?(&member.config.name, &client_urls),
            cluster_id = %member.ids.cluster_id, "published local member to cluster through raft"
        );
    }
    Ok(())
}

/// Resolves when a member that cannot become ready may serve from its local data instead. The member must have served
/// clients before, and have applied everything its WAL shows as committed. It must also have had no leader for a while,
/// or be unable to follow the leader.
pub async fn wait_until_local_fallback(member: &RunningMember) {
    let committed = member.node.status().committed;
    let isolated_after = ISOLATED_AFTER_TIMEOUTS * member.config.election_timeout();
    let mut leader_seen_at = Instant::now();
    loop {
        tokio::time::sleep(PUBLISH_RETRY_DELAY).await;
        let status = member.node.status();
        if status.leader.is_some() {
            leader_seen_at = Instant::now();
        }
        let is_isolated =
            leader_seen_at.elapsed() >= isolated_after && status.applied >= status.committed;
        let behind = member.node.health().borrow().behind();
        // A member that is only waiting for a snapshot will become ready.
        let has_disk_fault = behind.is_some_and(|fault| fault != Fault::Stuck);
        let local = member.reader.member(member.id());
        let has_served = local.is_some_and(|local| !local.client_urls.is_empty());
        if (is_isolated || has_disk_fault) && has_served && status.applied >= committed {
            return;
        }
    }
}

/// Makes one attempt to publish, and returns whether the cluster has the attributes. Failures are logged, because the member
/// is not ready until an attempt succeeds.
async fn publish_once(member: &RunningMember, client_urls: &[String]) -> Result<bool, BootError> {
    let log_failure = |error: ServerError| {
        tracing::warn!(local_member_id = %member.id(), %error, "failed to publish local member to cluster through raft");
        Ok(false)
    };
    if let Err(error) = member.wait_linearizable().await {
        return log_failure(error);
    }
    boot::check_owner(&member.config, member.id(), &member.reader.members())?;
    // The read has shown that the store is current, so an entry would only cost two more round trips.
    let local = member.reader.member(member.id());
    if local
        .is_some_and(|local| local.name == member.config.name && local.client_urls == client_urls)
        && !client_urls.is_empty()
    {
        return Ok(true);
    }
    let encoding = choose_publish_encoding(member).await;
    let id = member.request_ids.next();
    let entry = publish::entry(encoding, id, member.id(), &member.config.name, client_urls);
    member
        .submit(id, entry)
        .await
        .map_or_else(log_failure, |_| Ok(true))
}

/// While this member is the leader, compacts history according to `--auto-compaction-mode` and
/// `--auto-compaction-retention`.
async fn compact_history(member: Arc<RunningMember>) {
    let now = || Instant::now().into_std();
    let mode = member.config.auto_compaction;
    let Some(mut compactor) = AutoCompactor::new(mode, now(), member.reader.revision()) else {
        return;
    };
    let is_periodic = matches!(mode, node_config::AutoCompaction::Periodic(_));
    let mode = if is_periodic { "periodic" } else { "revision" };
    loop {
        tokio::time::sleep(compactor.pause()).await;
        let revision = member.reader.revision();
        let Some(compact_revision) = compactor.sample(now(), revision, member.is_leader()) else {
            continue;
        };
        tracing::info!(
            revision = compact_revision,
            mode,
            "starting auto compaction"
        );
        let request = CompactionRequest {
            revision: compact_revision,
            physical: false,
        };
        let proposal = Request::Compaction(request);
        match member.propose_as(Identity::default(), proposal).await {
            // A client may have compacted further in the meantime.
            Ok(_) | Err(ServerError::Apply(ApplyError::Compacted)) => {
                compactor.compacted(now(), compact_revision);
                tracing::info!(revision = compact_revision, "completed auto compaction");
            }
            Err(error) => {
                tracing::warn!(revision = compact_revision, %error, "failed auto compaction");
            }
        }
    }
}

/// Shortens the first election timeout once the connections show that no leader is about to send a heartbeat.
async fn advance_election(member: Arc<RunningMember>) {
    let config = &member.config;
    let started = Instant::now();
    loop {
        let members = member.reader.members().len();
        let connected = member.transport.active_peers();
        let enabled = config.initial_election_tick_advance;
        match election::advance(
            enabled,
            config.election_ticks(),
            members,
            connected,
            started.elapsed(),
        ) {
            Advance::Now(ticks) => return member.node.advance_election(ticks as usize),
            Advance::Never => return,
            Advance::Later => tokio::time::sleep(election::WAIT_STEP).await,
        }
    }
}

/// Records when the current leader became known.
async fn watch_leader(member: Arc<RunningMember>) {
    let mut leadership = member.node.leadership();
    let mut last_leader = None;
    loop {
        let leader = leadership.borrow_and_update().leader;
        if leader.is_some() && leader != last_leader {
            *member.leader_elected.lock() = Some(std::time::Instant::now());
        }
        last_leader = leader;
        if leadership.changed().await.is_err() {
            return;
        }
    }
}

/// Handles the follow-ups of applied entries. If one of them requires the member to exit, returns the reason.
pub async fn follow_up(
    member: Arc<RunningMember>,
    mut followups: mpsc::Receiver<Followup>,
    stop: CancellationToken,
) -> Option<ShutdownReason> {
    loop {
        let followup = stop.run_until_cancelled(followups.recv()).await??;
        match followup {
            Followup::SelfRemoved => {
                tracing::warn!(local_member_id = %member.id(), "this member was removed from the cluster");
                tokio::time::sleep(REMOVED_GRACE).await;
                return Some(ShutdownReason::Removed);
            }
            Followup::SideEffect(SideEffect::RaiseNoSpace) => {
                match member.raise(AlarmType::Nospace, member.id()).await {
                    Ok(_) => {
                        tracing::warn!(local_member_id = %member.id(), "raised the space alarm: the quota is used up")
                    }
                    Err(error) => tracing::warn!(%error, "failed to raise the space alarm"),
                }
            }
            Followup::SideEffect(SideEffect::ClusterVersion { previous, current }) => {
                versions::cluster_version_changed(&member, previous, current);
            }
            // Nothing to do here: other tasks learn about compactions from the store, and tokens were updated when the
            // entry was applied.
            Followup::SideEffect(
                SideEffect::Compacted(_)
                | SideEffect::RememberToken { .. }
                | SideEffect::ForgetTokens(_),
            ) => {}
        }
    }
}
