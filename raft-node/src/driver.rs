//! The sans-IO core around `raft::RawNode`: takes inputs and the time, and returns effects. Has no threads, clock or I/O.
//!
//! Invariants (raft-rs panics otherwise):
//!
//! * Nothing is stepped between `ready` and `advance_append_async`.
//! * Readys are reported as persisted in order.
//! * The applied index only rises, and reaches a snapshot only when that is durable.
//! * Elections start only while everything is durable.

mod catch_up;
#[cfg(test)]
mod change_tests;
mod changes;
mod commits;
mod election;
mod flow;
#[cfg(test)]
mod fuzz_tests;
mod hand_over;
#[cfg(test)]
mod harness;
mod inbound;
mod jobs;
mod leaders_commit;
pub(crate) mod logger;
mod lost_log;
mod monitor;
mod proposals;
mod read_index;
mod ready;
mod requests;
mod send;
mod snapshots;
#[cfg(test)]
mod stall_tests;
#[cfg(test)]
mod tests;

use std::{
    collections::VecDeque,
    mem,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use raft::{Config, RawNode, StateRole};
use transport_core::{
    MemberId,
    raftpb::{ConfChange, ConfState, HardState, Message},
};

use self::{
    catch_up::CatchUp,
    changes::Changes,
    commits::Commits,
    election::Election,
    flow::Flows,
    hand_over::HandOvers,
    inbound::DeferredTimeoutNow,
    jobs::{Ballot, Jobs},
    leaders_commit::LeadersCommit,
    monitor::{HealthInputs, Monitor},
    proposals::{Appended, Forwarded, ProposalQueue},
    read_index::ReadIndex,
    send::Heartbeats,
    snapshots::Snapshots,
};
use crate::{
    Health, Leadership, NodeConfig, ProposeError, ReadError, Role, Status, TransferError, Trouble,
    admit::DropReason,
    conf_change,
    exchange::{ApplyTask, Event, FileTask, WalTask},
    log::Log,
    metrics::Metrics,
    transport::IsRemoved,
};

/// The durable index of a state machine that is saved by its snapshots: each applied entry may be in one.
pub(crate) const ALL_APPLIED: u64 = u64::MAX;

/// Work for the other loops.
///
/// The order within each list matters, the order between lists does not: committed entries are returned only when
/// they are durable.
#[derive(Default)]
pub(crate) struct Effects {
    pub send: Vec<Message>,
    pub wal: Vec<WalTask>,
    pub apply: Vec<ApplyTask>,
    pub files: Vec<FileTask>,
    pub failed_proposals: Vec<(u64, ProposeError)>,
    /// Tickets of reads, with their index.
    pub confirmed_reads: Vec<(u64, u64)>,
    pub failed_reads: Vec<(u64, ReadError)>,
    pub leadership: Option<Leadership>,
    pub health: Option<Health>,
    /// Why the node cannot continue.
    pub fatal: Option<String>,
}

/// The state of one member, around raft-rs.
///
/// Call [`settle`](Driver::settle) after each batch of inputs and carry out its [`Effects`].
pub(crate) struct Driver {
    raw: RawNode<Log>,
    id: MemberId,
    config: NodeConfig,
    is_removed: IsRemoved,
    metrics: Arc<Metrics>,
    election: Election,
    heartbeats: Heartbeats,
    reads: ReadIndex,
    proposal_queue: ProposalQueue,
    appended: Appended,
    forwarded: Forwarded,
    commits: Commits,
    /// Whether a heartbeat has come since the last append.
    follows_heartbeat: bool,
    flows: Flows,
    /// Reused for the ids of the followers. Empty between calls.
    followers: Vec<u64>,
    changes: Changes,
    jobs: Jobs,
    monitor: Monitor,
    hand_overs: HandOvers,
    snapshots: Snapshots,
    catch_up: CatchUp,
    /// See [`Transport::continues_snapshots`](crate::Transport::continues_snapshots).
    pub continues_snapshots: bool,
    /// See [`StateMachine::persists_on_snapshot`](crate::StateMachine::persists_on_snapshot).
    pub persists_on_snapshot: bool,
    /// Number of the last Ready.
    number: u64,
    /// A commit index that is not written yet. It waits for the next write.
    lazy_state: Option<HardState>,
    ballot: Ballot,
    /// A leader's messages that wait until its term is durable.
    unsent: Vec<Message>,
    /// Received snapshots that are not installed yet: index and configuration.
    installing: VecDeque<(u64, ConfState)>,
    /// The configuration at the state machine's index. While a snapshot is being installed, raft's own is newer.
    configuration: ConfState,
    deferred_timeout_now: Option<DeferredTimeoutNow>,
    /// The last entry published by the state machine. While a snapshot is being installed, raft's applied index is
    /// higher.
    published: u64,
    leaders_commit: LeadersCommit,
    /// Size of the committed entries that are not applied yet.
    unapplied_bytes: usize,
    leadership: Leadership,
    /// Whether the state machine must still be told that this member leads.
    unannounced: bool,
    log_lost: bool,
    /// Conflicting entries are not logged again before this time.
    conflict_quiet_until: Duration,
    /// When late heartbeats were last logged.
    late_logged_at: Option<Duration>,
    /// The last logged value.
    backlog: Option<DropReason>,
    effects: Effects,
}

impl Driver {
    /// A driver for a log in which everything is durable. The state machine contains `applied`, and the log has the
    /// configuration at that index. `durable` is shared with the state machine.
    pub(crate) fn new(
        config: NodeConfig,
        log: Log,
        applied: u64,
        durable: Arc<AtomicU64>,
        is_removed: IsRemoved,
        metrics: Arc<Metrics>,
    ) -> Result<Self, raft::Error> {
        let mut election = Election::new(config.seed, config.election_ticks);
        let nonce = election.nonce();
        let snapshots = Snapshots::new(&log, durable);
        let (term, vote) = log.ballot();
        let configuration = conf_change::next_conf_state(&log.conf_state(), &ConfChange::default());
        let mut raw = RawNode::new(
            &raft_config(&config, applied),
            log,
            &logger::logger(config.id),
        )?;
        election.settle(&mut raw.raft);
        Ok(Driver {
            id: config.id,
            is_removed,
            metrics,
            election,
            heartbeats: Heartbeats::new(config.tick * config.heartbeat_ticks as u32),
            reads: ReadIndex::new(config.id, nonce, config.read_retry, config.request_timeout),
            proposal_queue: ProposalQueue::default(),
            appended: Appended::default(),
            forwarded: Forwarded::default(),
            commits: Commits::default(),
            follows_heartbeat: false,
            flows: Flows::default(),
            followers: Vec::new(),
            changes: Changes::default(),
            jobs: Jobs::default(),
            monitor: Monitor::new(&config),
            hand_overs: HandOvers::default(),
            snapshots,
            catch_up: CatchUp::default(),
            continues_snapshots: false,
            persists_on_snapshot: false,
            number: 0,
            lazy_state: None,
            ballot: Ballot::new(term, vote),
            unsent: Vec::new(),
            installing: VecDeque::new(),
            configuration,
            deferred_timeout_now: None,
            published: applied,
            leaders_commit: LeadersCommit::default(),
            unapplied_bytes: 0,
            leadership: Leadership::default(),
            unannounced: false,
            log_lost: false,
            conflict_quiet_until: Duration::ZERO,
            late_logged_at: None,
            backlog: None,
            effects: Effects::default(),
            raw,
            config,
        })
    }

    /// Handles an event.
    pub(crate) fn event(&mut self, now: Duration, event: Event) {
        match event {
            Event::Persisted { number } => self.persisted(now, number),
            Event::Applied { index, bytes } => self.applied(index, bytes),
            Event::ConfChange(change) => self.conf_change(change),
            Event::SnapshotTaken(snapshot) => self.snapshot_taken(snapshot),
            Event::SnapshotFile(snapshot) => self.snapshot_written(now, snapshot.map(|s| *s)),
            Event::SnapshotSaved { index } => self.snapshot_saved(now, index),
            Event::Unreachable(id) => self.unreachable(id.0),
            Event::SnapshotImage { to, index } => self.catch_up.sending(to, index),
            Event::SnapshotReport { to, ok } => self.snapshot_report(now, to, ok),
            Event::Transfer { to, reply } => {
                // The caller may have given up.
                let _ = reply.send(self.transfer(to));
            }
            Event::Successor { excluded, reply } => {
                let successor = self.successor(|id, _| !excluded.contains(&MemberId(id)));
                // The caller may have given up.
                let _ = reply.send(successor.map(MemberId));
            }
            Event::Progress(reply) => {
                // The caller may have given up.
                let _ = reply.send(self.progress());
            }
            Event::ForceSnapshot { index } => self.snapshots.force(index),
            Event::GiveBackSpace => self.give_back_space(),
            Event::AdvanceElection { ticks } => self.election.advance(&mut self.raw.raft, ticks),
        }
        self.election.settle(&mut self.raw.raft);
    }

    /// Advances raft's clock by one tick. `reported` is a trouble that another thread or the owner has found.
    pub(crate) fn tick(&mut self, now: Duration, reported: Option<Trouble>) {
        let stands_back = self.stands_back();
        if self.is_leader() || (self.may_campaign() && !stands_back) {
            // A member that replays an old configuration, or has lost its log, must not depose a working leader.
            if self.leader().is_none_or(|leader| (self.is_removed)(leader)) {
                self.election.advance_alone(&mut self.raw.raft);
            }
            self.raw.tick();
            self.election.settle(&mut self.raw.raft);
        } else if self.raw.raft.state == StateRole::Follower {
            // This member does not campaign now. But the lease of a lost leader must expire,
            // or this member would refuse its vote to others.
            self.raw.raft.election_elapsed += 1;
        }
        self.tick_flows();
        self.ask_for_commit();
        self.check_health(reported);
        self.hand_over(now);
        self.notice_backlog();
        self.expire(now);
        self.flush_lazy_state();
        self.tick_snapshots(now);
        self.tick_catch_up(now);
    }

    /// Returns the remaining writes when the node stops.
    pub(crate) fn stop(&mut self) -> Effects {
        self.write_lazy_state();
        mem::take(&mut self.effects)
    }

    /// Lets raft work until it has nothing left to do. Call it after each batch of inputs.
    pub(crate) fn settle(&mut self, now: Duration) -> Effects {
        loop {
            self.report_failed_sends();
            self.continue_change();
            self.handle_deferred_timeout_now(now);
            self.flush_proposals(now);
            self.flush_reads(now);
            self.flush_commit(now);
            self.flush_appends(now);
            if self.effects.fatal.is_some() || !self.raw.has_ready() {
                break;
            }
            self.ready(now);
        }
        mem::take(&mut self.effects)
    }

    fn transfer(&mut self, to: MemberId) -> Result<(), TransferError> {
        if !self.is_leader() {
            return Err(TransferError::NotLeader);
        }
        if !self.raw.raft.prs().conf().voters().contains(to.0) {
            return Err(TransferError::NotVoter(to));
        }
        // The successor may lose contact to the others, and then cannot find out what is committed.
        self.announce_commit();
        self.raw.transfer_leader(to.0);
        Ok(())
    }

    /// Reports a change of this member's health.
    fn check_health(&mut self, reported: Option<Trouble>) {
        let changed = self.monitor.tick(HealthInputs {
            reported,
            syncing: self.jobs.oldest_sync(),
            committed: self
                .leaders_commit
                .index
                .max(self.raw.raft.raft_log.committed),
            applied: self.published,
            last_index: self.leader().map(|_| self.raw.raft.raft_log.last_index()),
            has_others: self
                .leader()
                .is_some_and(|leader| leader != self.id || self.configuration.voters.len() > 1),
        });
        if let Some(health) = changed {
            logger::health(self.id, health);
            self.metrics.show(health);
            self.effects.health = changed;
        }
    }

    /// Whether everything is durable, as an election requires.
    fn may_campaign(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        self.jobs.oldest_sync().is_none()
            && log.unstable_entries().is_empty()
            && log.unstable_snapshot().is_none()
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    fn fatal(&mut self, reason: impl ToString) {
        self.effects.fatal.get_or_insert_with(|| reason.to_string());
    }
}

impl Driver {
    /// The status of the node, as raft knows it.
    pub(crate) fn status(&self) -> Status {
        let raft = &self.raw.raft;
        Status {
            id: self.id,
            leader: self.leader(),
            term: raft.term,
            role: match raft.state {
                StateRole::Follower => Role::Follower,
                StateRole::PreCandidate => Role::PreCandidate,
                StateRole::Candidate => Role::Candidate,
                StateRole::Leader => Role::Leader,
            },
            committed: raft.raft_log.committed,
            applied: self.published,
            last_index: raft.raft_log.last_index(),
            snapshot_index: self.snapshots.last(),
            log_lost: self.log_lost,
        }
    }

    fn leader(&self) -> Option<MemberId> {
        let leader = self.raw.raft.leader_id;
        (leader != raft::INVALID_ID).then_some(MemberId(leader))
    }

    /// Committed entries that the disk of this member does not have yet.
    pub(crate) fn unpersisted(&self) -> u64 {
        let log = &self.raw.raft.raft_log;
        log.committed.saturating_sub(log.persisted)
    }

    /// Whether the state machine or its snapshots are too far behind for new entries.
    pub(crate) fn is_backlogged(&self) -> bool {
        self.unapplied_bytes > self.config.apply_backlog_bytes_max || self.snapshot_is_overdue()
    }

    /// At a leader, the index up to which each member's log matches; otherwise empty.
    pub(crate) fn progress(&self) -> Vec<(MemberId, u64)> {
        if !self.is_leader() {
            return Vec::new();
        }
        let prs = self.raw.raft.prs();
        let member = |id| prs.conf().voters().contains(id) || prs.conf().learners().contains(&id);
        let known = prs.iter().filter(|(id, _)| member(**id));
        known.map(|(id, p)| (MemberId(*id), p.matched)).collect()
    }
}

fn raft_config(config: &NodeConfig, applied: u64) -> Config {
    Config {
        id: config.id.0,
        election_tick: config.election_ticks,
        heartbeat_tick: config.heartbeat_ticks,
        applied,
        // raft-rs only probes, and `flow` adds the entries.
        max_size_per_msg: 0,
        max_inflight_msgs: config.appends_in_flight_max,
        max_committed_size_per_ready: config.committed_bytes_max,
        max_uncommitted_size: config.uncommitted_bytes_max,
        check_quorum: true,
        pre_vote: config.pre_vote,
        // Done later; see `commits`.
        skip_bcast_commit: true,
        ..Config::default()
    }
}
