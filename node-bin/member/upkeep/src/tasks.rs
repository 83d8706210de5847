//! A member's background tasks, such as publishing its name and URLs, auto compaction, and advancing the first
//! election.
//!
//! Tasks that run indefinitely are dropped at shutdown. Their decision logic is in the sibling modules.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use kvstore::{
    ApplyError, Duty, Request,
    auth::Identity,
    pb::etcdserverpb::{AlarmType, CompactionRequest},
};
use node_go::url;
use node_member_core::{
    backend::ServerBackend,
    bootstrap::{
        boot::{self, BootError},
        history::{self, Record},
        publish::{self, Form},
    },
    error::{CallError, MemberError},
    lease::expiry::{end_leases, keep_lease_clock},
    server::RunningMember,
    state_machine::Followup,
};
use raft_node::Trouble;
use tokio::{sync::mpsc, time::Instant};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    auto_compaction::AutoCompactor,
    corruption, disk,
    election::{self, Advance},
    files, versions,
};

/// Delay after a failed attempt to publish.
const PUBLISH_RETRY: Duration = Duration::from_millis(100);
/// Interval at which a task checks whether the database has committed.
const COMMIT_POLL: Duration = Duration::from_millis(10);
/// Number of election timeouts without a leader after which a starting member counts as isolated. A member that has a
/// leader waits until it has caught up instead.
const ALONE_AFTER_TIMEOUTS: u32 = 2;
/// How long a removed member keeps running, so that the other members receive its acknowledgement.
const REMOVED_GRACE: Duration = Duration::from_secs(1);

/// Why a running member exits without having received a signal.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Ended {
    /// It was removed from the cluster, which is not a failure.
    #[error("the member was removed from the cluster")]
    Removed,
    /// An error that the member cannot recover from.
    #[error("{0}")]
    Fatal(String),
}

/// Starts the tasks that run until `stop` is cancelled.
pub fn spawn(member: &Arc<RunningMember>, tasks: &TaskTracker, stop: &CancellationToken) {
    let all: [BoxFuture<'static, ()>; 14] = [
        Box::pin(advance_election(member.clone())),
        Box::pin(watch_leader(member.clone())),
        Box::pin(complete_restore(member.clone())),
        Box::pin(tick_deadlines(member.clone())),
        Box::pin(disk::watch(member.clone())),
        Box::pin(files::watch(member.clone())),
        Box::pin(versions::keep_cluster_version(member.clone())),
        Box::pin(versions::keep_storage_version(member.clone())),
        Box::pin(versions::end_downgrades(member.clone())),
        Box::pin(compact_history(member.clone())),
        Box::pin(corruption::compare_periodically(member.clone())),
        Box::pin(corruption::compare_compactions(member.clone())),
        Box::pin(end_leases(member.clone())),
        Box::pin(keep_lease_clock(member.clone())),
    ];
    for task in all {
        tasks.spawn(stop.clone().run_until_cancelled_owned(task));
    }
}

async fn tick_deadlines(member: Arc<RunningMember>) {
    member.deadlines.tick().await;
}

/// After the first start of a restored database, records `Record::MovedOn` as soon as the database file contains an
/// entry from after the restore.
async fn complete_restore(member: Arc<RunningMember>) {
    if history::record(&member.config) != Some(Record::Started) {
        return;
    }
    // The read waits until a leader's first entry is applied.
    while member.try_linearizable().await.is_err() {
        tokio::time::sleep(PUBLISH_RETRY).await;
    }
    let commit = member.reader.begin_flush();
    while commit.is_done() == Ok(false) {
        tokio::time::sleep(COMMIT_POLL).await;
    }
    if commit.is_done().is_ok() {
        // After a failure, the next start tries again.
        let _ = boot::blocking(move || history::set_record(&member.config, Record::MovedOn)).await;
    }
}

/// Chooses the encoding for publishing this member's attributes. The running members are only queried while the
/// cluster version is undecided.
async fn publish_form(member: &RunningMember) -> Form {
    let decided = member.reader.cluster_version();
    if let Some(form) = publish::form_by_cluster(decided) {
        return form;
    }
    let known = versions::of_running_peers(member).await;
    publish::choose_form(decided, &known, member.config.server_version)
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
            tokio::time::sleep(PUBLISH_RETRY).await;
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
pub async fn cannot_get_ready(member: &RunningMember) {
    let committed = member.node.status().committed;
    let alone_after = ALONE_AFTER_TIMEOUTS * member.config.election_timeout();
    let mut led_at = Instant::now();
    loop {
        tokio::time::sleep(PUBLISH_RETRY).await;
        let status = member.node.status();
        if status.leader.is_some() {
            led_at = Instant::now();
        }
        let is_alone = led_at.elapsed() >= alone_after && status.applied >= status.committed;
        let behind = member.node.health().borrow().behind();
        // A member that is only waiting for a snapshot will become ready.
        let lacks_disk = behind.is_some_and(|trouble| trouble != Trouble::Stuck);
        let own = member.reader.member(member.id());
        let has_served = own.is_some_and(|own| !own.client_urls.is_empty());
        if (is_alone || lacks_disk) && has_served && status.applied >= committed {
            return;
        }
    }
}

/// Makes one attempt to publish, and returns whether the cluster has the attributes. Failures are logged, because the member
/// is not ready until an attempt succeeds.
async fn publish_once(member: &RunningMember, client_urls: &[String]) -> Result<bool, BootError> {
    let failed = |error: MemberError| {
        tracing::warn!(local_member_id = %member.id(), %error, "failed to publish local member to cluster through raft");
        Ok(false)
    };
    if let Err(error) = member.try_linearizable().await {
        return failed(error.into());
    }
    boot::check_owner(&member.config, member.id(), &member.reader.members())?;
    // The read has shown that the store is current, so an entry would only cost two more round trips.
    let own = member.reader.member(member.id());
    if own.is_some_and(|own| own.name == member.config.name && own.client_urls == client_urls)
        && !client_urls.is_empty()
    {
        return Ok(true);
    }
    let form = publish_form(member).await;
    let id = member.request_ids.next();
    let entry = publish::entry(form, id, member.id(), &member.config.name, client_urls);
    member
        .submit(id, entry)
        .await
        .map_or_else(failed, |_| Ok(true))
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
        let Some(at) = compactor.sample(now(), revision, member.is_leader()) else {
            continue;
        };
        tracing::info!(revision = at, mode, "starting auto compaction");
        let request = CompactionRequest {
            revision: at,
            physical: false,
        };
        let proposal = Request::Compaction(request);
        match member.try_propose_as(Identity::default(), proposal).await {
            // A client may have compacted further in the meantime.
            Ok(_) | Err(CallError::Member(MemberError::Apply(ApplyError::Compacted))) => {
                compactor.compacted(now(), at);
                tracing::info!(revision = at, "completed auto compaction");
            }
            Err(error) => {
                tracing::warn!(revision = at, %error, "failed auto compaction");
            }
        }
    }
}

/// Shortens the first election timeout once the connections show that no leader is about to send a heartbeat.
async fn advance_election(member: Arc<RunningMember>) {
    let config = &member.config;
    let begun = Instant::now();
    loop {
        let members = member.reader.members().len();
        let connected = member.transport.active_peers();
        let enabled = config.initial_election_tick_advance;
        match election::advance(
            enabled,
            config.election_ticks(),
            members,
            connected,
            begun.elapsed(),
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
    let mut known = None;
    loop {
        let leader = leadership.borrow_and_update().leader;
        if leader.is_some() && leader != known {
            *member.leader_elected.lock() = Some(std::time::Instant::now());
        }
        known = leader;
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
) -> Option<Ended> {
    loop {
        let followup = stop.run_until_cancelled(followups.recv()).await??;
        match followup {
            Followup::SelfRemoved => {
                tracing::warn!(local_member_id = %member.id(), "this member was removed from the cluster");
                tokio::time::sleep(REMOVED_GRACE).await;
                return Some(Ended::Removed);
            }
            Followup::Duty(Duty::RaiseNoSpace) => {
                match member.raise(AlarmType::Nospace, member.id()).await {
                    Ok(_) => {
                        tracing::warn!(local_member_id = %member.id(), "raised the space alarm: the quota is used up")
                    }
                    Err(error) => tracing::warn!(%error, "failed to raise the space alarm"),
                }
            }
            Followup::Duty(Duty::ClusterVersion { previous, current }) => {
                versions::cluster_version_changed(&member, previous, current);
            }
            // Nothing to do here: other tasks learn about compactions from the store, and tokens were updated when the
            // entry was applied.
            Followup::Duty(
                Duty::Compacted(_) | Duty::RememberToken { .. } | Duty::ForgetTokens(_),
            ) => {}
        }
    }
}
