//! The Raft state machine: applies committed entries to the store and triggers their side effects.
//!
//! Membership changes reach the transport in log order, so the transport knows a new member before any message is sent
//! to it. Invariant: only the apply thread calls this code. An entry that cannot be applied terminates the process and
//! is never skipped.

use std::{
    fmt::Display,
    panic::resume_unwind,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use go_fmt::quoted_list;
use kvstore::{
    Image, Response, SideEffect, Store,
    membership::{MembershipError, MembershipEvent},
    salvage::EntryOutcome,
    version::{Version, detect_downgrade},
};
use node_auth::Tokens;
use node_config::version::advice_for_newer_cluster;
use raft_node::{ConfChangeVerdict, Corruption, SnapshotError, StateMachine};
use tokio::sync::mpsc;
use transport_core::{
    MemberId, failpoint,
    raftpb::{ConfChange, ConfState, Entry, Snapshot},
};

use super::{
    bootstrap::v2_data,
    data_fault,
    error::{ProposalResult, ServerError},
    lease_timers::LeaseTimers,
    peers::{inbound::PeerTransport, received_databases::ReceivedDatabases},
    request::log::ApplyLog,
};

/// Capacity of the [`Followup`] queue. If it is full, new follow-ups are dropped, and a later entry triggers them
/// again. One slot is reserved for this member's removal.
pub const MAX_FOLLOWUPS: usize = 1024;

/// What a member must do after an entry was applied, besides responding to the proposer.
#[derive(Debug)]
pub enum Followup {
    /// A follow-up action requested by the store.
    SideEffect(SideEffect),
    /// This member was removed from the cluster.
    SelfRemoved,
}

/// Settings of a [`KvStateMachine`].
#[derive(Clone, Copy, Debug)]
pub struct StateMachineOptions {
    /// This member's id.
    pub local: MemberId,
    /// This member's version.
    pub version: Version,
    /// Entries that take longer to apply are logged; `--warning-apply-duration`.
    pub warn_after: Duration,
    /// Whether to install snapshots that contain v2 API data, discarding that data; `--v2-deprecation`.
    pub drop_v2_data: bool,
}

/// Receives each new entry in log order, for continuous backup. It is called on the apply thread, so it must not block.
pub trait EntryObserver: Send + Sync {
    /// Called after the store has applied `entry`.
    fn on_applied(&self, entry: &Entry, outcome: &EntryOutcome);

    /// Called after a snapshot has replaced the state. The next entry follows `index`.
    fn on_snapshot_installed(&self, index: u64);
}

/// The store as raft's state machine.
pub struct KvStateMachine {
    store: Store,
    options: StateMachineOptions,
    transport: PeerTransport,
    databases: Arc<ReceivedDatabases>,
    tokens: Arc<Tokens>,
    followups: mpsc::Sender<Followup>,
    leases: Arc<LeaseTimers>,
    /// A removed member that stays connected until Raft has processed the removal.
    pending_removal: Option<MemberId>,
    /// The slot in the follow-up queue that is reserved for this member's removal. That follow-up must not be dropped,
    /// because no later entry would trigger it again.
    removal_permit: Option<mpsc::OwnedPermit<Followup>>,
    log: ApplyLog,
    /// The corruption that caused a snapshot installation to fail, if any.
    install_corruption: Option<Corruption>,
    observer: Option<Box<dyn EntryObserver>>,
}

impl KvStateMachine {
    /// Wraps an open store. The receiver of `followups` must be drained; its capacity should be [`MAX_FOLLOWUPS`].
    pub fn new(
        store: Store,
        options: StateMachineOptions,
        transport: PeerTransport,
        databases: Arc<ReceivedDatabases>,
        followups: mpsc::Sender<Followup>,
        leases: Arc<LeaseTimers>,
    ) -> KvStateMachine {
        let state_machine = KvStateMachine {
            store,
            options,
            transport,
            databases,
            tokens: Arc::new(Tokens::None),
            pending_removal: None,
            removal_permit: followups.clone().try_reserve_owned().ok(),
            followups,
            leases,
            log: ApplyLog::new(options.warn_after),
            install_corruption: None,
            observer: None,
        };
        state_machine.connect_members();
        state_machine
    }

    /// Keeps `tokens` up to date as entries are applied.
    pub fn with_tokens(self, tokens: Arc<Tokens>) -> KvStateMachine {
        KvStateMachine { tokens, ..self }
    }

    /// Passes every applied entry to `observer`.
    pub fn with_observer(self, observer: Option<Box<dyn EntryObserver>>) -> KvStateMachine {
        KvStateMachine { observer, ..self }
    }

    fn observe(&self, entry: &Entry, is_replayed: bool) {
        if !is_replayed && let Some(observer) = &self.observer {
            observer.on_applied(entry, self.store.outcome());
        }
    }

    /// Syncs the transport's peers with the store's member list. Existing streams stay open, because after a snapshot
    /// they already carry the leader's next entries.
    fn connect_members(&self) {
        let members = self.store.reader().members();
        let peers = self.transport.peers();
        for removed_id in peers
            .iter()
            .filter(|id| members.iter().all(|member| member.id != **id))
        {
            self.transport.remove_peer(*removed_id);
        }
        for member in members
            .iter()
            .filter(|member| member.id != self.options.local)
        {
            if peers.contains(&member.id) {
                self.update_peer(member.id, &member.peer_urls)
            } else {
                self.add_peer(member.id, &member.peer_urls)
            }
        }
    }

    fn update_peer(&self, id: MemberId, urls: &[String]) {
        if let Err(error) = self.transport.update_peer(id, urls) {
            tracing::error!(remote_peer_id = %id, %error, "a member has invalid peer URLs");
        }
    }

    fn add_peer(&self, id: MemberId, urls: &[String]) {
        if let Err(error) = self.transport.add_peer(id, urls) {
            tracing::error!(remote_peer_id = %id, %error, "a member has invalid peer URLs");
        }
    }

    fn enqueue_followup(&self, followup: Followup) {
        if self.followups.try_send(followup).is_err() {
            tracing::warn!(
                "dropped a background task triggered by an applied entry, because the task queue is full"
            );
        }
    }

    fn notify_self_removed(&mut self) {
        // This follow-up is only sent once, because it makes the member stop.
        if let Some(permit) = self.removal_permit.take() {
            permit.send(Followup::SelfRemoved);
        }
    }

    /// Disconnects a removed member once Raft has completed the removal. Until then, the removed member still needs its
    /// connections, either to learn about the removal or to tell the other members about it.
    fn complete_removal(&mut self) {
        match self.pending_removal.take() {
            Some(id) if id == self.options.local => self.notify_self_removed(),
            Some(id) => self.transport.remove_peer(id),
            None => {}
        }
    }

    fn on_membership_changed(&mut self, event: &MembershipEvent) {
        match event {
            MembershipEvent::Added { id, urls, learner } => {
                tracing::info!(
                    local_member_id = %self.options.local, added_peer_id = %id,
                    added_peer_peer_urls = %quoted_list(urls),
                    added_peer_is_learner = learner, "added member"
                );
                if *id != self.options.local {
                    self.add_peer(*id, urls);
                }
            }
            MembershipEvent::Promoted { id } => {
                tracing::info!(local_member_id = %self.options.local, promoted_member_id = %id, "promote member");
            }
            MembershipEvent::Updated { id, urls } => {
                if *id != self.options.local {
                    self.update_peer(*id, urls);
                }
            }
            MembershipEvent::Removed { id } => {
                tracing::info!(local_member_id = %self.options.local, removed_remote_peer_id = %id, "removed member");
                self.pending_removal = Some(*id);
            }
        }
    }
}

/// Terminates the apply thread, and with it the process, because a committed entry cannot be applied.
fn stop_applying(error: impl Display) -> ! {
    // The Raft node catches the unwind and reports the message as its reason for stopping. Avoid `panic!`, which would
    // log the message an extra time before that report.
    resume_unwind(Box::new(error.to_string()))
}

/// Fails if the cluster version has risen above this member's.
fn check_version(local: Version, cluster: Option<Version>) -> Result<(), String> {
    detect_downgrade(local, cluster)
        .map_err(|error| format!("{error}, or {}", advice_for_newer_cluster(error.cluster)))
}

impl StateMachine for KvStateMachine {
    type Response = ProposalResult;
    type Image = Image;

    fn applied(&self) -> (u64, u64) {
        self.store.applied()
    }

    fn stored_conf_state(&self) -> Option<ConfState> {
        (self.store.applied().0 > 0).then(|| ConfState::clone(&self.store.reader().conf_state()))
    }

    fn durable(&self) -> Arc<AtomicU64> {
        self.store.durable()
    }

    fn apply(&mut self, entry: Entry) -> Option<(u64, ProposalResult)> {
        failpoint!("beforeApplyOneEntryNormal");
        let is_replayed = entry.index <= self.store.applied().0;
        let applied = match self.store.apply(entry.index, entry.term, &entry.data) {
            Ok(applied) => applied,
            Err(error) => stop_applying(error),
        };
        self.observe(&entry, is_replayed);
        if let Some(change) = &applied.leases {
            self.leases.applied(change);
        }
        match applied.side_effect {
            None => {}
            // Do this before the entry is reported as applied, which is when the client receives its token.
            Some(
                side_effect @ (SideEffect::RememberToken { .. } | SideEffect::ForgetTokens(_)),
            ) => {
                self.tokens.apply(&side_effect);
            }
            Some(side_effect) => {
                if let SideEffect::ClusterVersion { current, .. } = side_effect
                    && let Err(error) = check_version(self.options.version, Some(current))
                {
                    stop_applying(error);
                }
                self.enqueue_followup(Followup::SideEffect(side_effect));
            }
        }
        self.log.applied(
            &entry.data,
            &applied.outcome,
            self.store.last_apply_duration(),
        );
        Some((
            applied.request_id?,
            applied.outcome.map_err(ServerError::Apply),
        ))
    }

    fn conf_change(
        &mut self,
        entry: &Entry,
        change: &ConfChange,
    ) -> ConfChangeVerdict<ProposalResult> {
        failpoint!("beforeApplyOneConfChange");
        let is_replayed = entry.index <= self.store.applied().0;
        let verdict = self.store.conf_change(entry.index, change);
        match &verdict {
            Ok(event) => self.on_membership_changed(event),
            // Other members may have handled this entry differently. etcd also stops here.
            Err(error @ MembershipError::Malformed(_)) => stop_applying(error),
            Err(error) => {
                tracing::warn!(%error, index = entry.index, "rejected a membership change")
            }
        }
        self.observe(entry, is_replayed);
        if is_replayed {
            self.complete_removal();
        }
        ConfChangeVerdict {
            accepted: verdict.is_ok(),
            response: match verdict {
                Ok(_) => Ok(Response::Empty),
                Err(error) => Err(match error.to_apply_error() {
                    Some(rejection) => ServerError::Apply(rejection),
                    None => ServerError::Other(error.to_string()),
                }),
            },
        }
    }

    fn set_conf_state(&mut self, index: u64, term: u64, conf_state: ConfState) {
        if let Err(error) = self.store.set_conf_state(index, term, &conf_state) {
            stop_applying(error);
        }
        self.complete_removal();
    }

    fn publish(&mut self) {
        if let Err(error) = self.store.publish() {
            stop_applying(error);
        }
        self.leases
            .sent_changes
            .mark_applied(self.store.applied().0);
    }

    fn image(&mut self) -> Result<(Snapshot, Image), SnapshotError> {
        let image = self
            .store
            .image()
            .map_err(|error| SnapshotError::new("taking a snapshot of the database", error))?;
        Ok((image.snapshot().clone(), image))
    }

    fn image_bytes(&self) -> Option<u64> {
        let reader = self.store.reader();
        Some(reader.size() + reader.uncommitted_bytes() as u64)
    }

    fn admit_late_entries(&mut self, bytes: usize) -> bool {
        self.store.admit_late_entries(bytes)
    }

    fn persists_on_snapshot(&self) -> bool {
        true
    }

    fn durable_snapshot(&mut self) -> Result<Option<Snapshot>, SnapshotError> {
        // The snapshot can only be saved once the database contains its entries.
        self.store.reader().start_flush();
        Ok(self.store.snapshot())
    }

    fn install(&mut self, snapshot: &Snapshot) -> Result<(), SnapshotError> {
        v2_data::check(self.options.drop_v2_data, Some(snapshot), &[])
            .map_err(|error| SnapshotError::new("installing a snapshot", error))?;
        let metadata = snapshot.metadata.clone().unwrap_or_default();
        let database = self
            .databases
            .locate_verified(snapshot)
            .map_err(|(error, cause)| {
                self.install_corruption = cause;
                error
            })?;
        let action = format!("installing {}", database.display());
        let install_error = |error: &dyn Display| SnapshotError::new(action.clone(), error);
        tracing::info!(
            current_applied_index = self.store.applied().0,
            incoming_leader_snapshot_index = metadata.index,
            incoming_leader_snapshot_term = metadata.term,
            "applying snapshot"
        );
        failpoint!("applyBeforeOpenSnapshot");
        if let Err(error) = self.store.install_prepared(&database, &metadata) {
            self.install_corruption = data_fault::classify_open_error(&error);
            return Err(install_error(&error));
        }
        if let Some(observer) = &self.observer {
            observer.on_snapshot_installed(metadata.index);
        }
        self.databases.release(metadata.index);
        self.tokens.revoke_all();
        check_version(self.options.version, self.store.reader().cluster_version())
            .map_err(|error| install_error(&error))?;
        self.connect_members();
        if self.store.reader().is_removed(self.options.local) {
            self.notify_self_removed();
        }
        tracing::info!(
            snapshot_index = metadata.index,
            snapshot_term = metadata.term,
            "applied snapshot"
        );
        Ok(())
    }

    fn install_damage(&self) -> Option<Corruption> {
        self.install_corruption
    }

    fn elected_early(&mut self, term: u64) {
        self.leases.elected_early(term);
    }

    fn leadership(&mut self, is_leader: bool, term: u64) {
        if is_leader {
            let table = self.store.reader().leases();
            let table = table.read();
            self.leases.promote(term, table.iter());
        } else {
            self.leases.demote();
        }
    }
}
