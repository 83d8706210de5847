//! The Ready loop's sans-IO core: wraps `raft::RawNode`, takes inputs and the time, and returns effects.
//!
//! [`Driver`] only decides in which order things happen. This file handles ticks and events, `inbound` handles messages,
//! and `ready` handles raft's output. Every other module is a component that owns its state and rules.
//!
//! Invariants (raft-rs panics otherwise):
//!
//! * Nothing is stepped between `ready` and `advance_append_async`.
//! * Readys are reported as persisted in order.
//! * The applied index never decreases, and reaches a snapshot only after that snapshot is durable.
//! * Elections start only while everything is durable.

mod apply_progress;
mod catch_up;
#[cfg(test)]
mod change_tests;
mod commit_index;
mod commits;
mod context;
mod drop_log;
mod election;
mod failover;
mod fence;
mod flow;
#[cfg(test)]
mod fuzz_tests;
#[cfg(test)]
mod harness;
mod inbound;
mod leader_commit;
pub(crate) mod logger;
mod lost_log;
mod membership;
mod monitor;
mod outbox;
mod persistence;
mod proposals;
mod proposer;
mod read_index;
mod ready;
mod snapshot_sender;
mod snapshots;
#[cfg(test)]
mod stall_tests;
mod step_down;
mod successor;
#[cfg(test)]
mod tests;
mod transfer;
mod wal_reads;

use std::{
    mem,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use raft::StateRole;
use transport_core::MemberId;

use self::{
    apply_progress::ApplyProgress,
    commits::CommitNotifier,
    context::Context,
    drop_log::DropLog,
    election::Election,
    failover::Failover,
    flow::Flows,
    leader_commit::LeaderCommit,
    membership::Membership,
    monitor::{HealthInputs, Monitor},
    outbox::Outbox,
    persistence::Persistence,
    proposer::{Proposer, append_as_leader},
    read_index::{Origin, ReadIndex},
    snapshot_sender::SnapshotSender,
    snapshots::Snapshots,
    step_down::StepDown,
    successor::Successors,
    transfer::Transfer,
};
pub(crate) use self::{context::Effects, snapshots::ALL_APPLIED};
use crate::{
    Fault, Health, NodeConfig, Role, Status, TransferError,
    log::Log,
    messages::{Event, Proposal},
    metrics::Metrics,
    observation::{Step, observe},
    transport::IsRemoved,
};

/// The raft state of one member.
///
/// Pass it a batch of inputs, then call [`run_until_idle`](Driver::run_until_idle) and carry out the returned [`Effects`].
pub(crate) struct Driver {
    cx: Context,

    // Requests.
    proposer: Proposer,
    reads: ReadIndex,
    membership: Membership,

    // The stages of a Ready.
    pub outbox: Outbox,
    persistence: Persistence,
    apply: ApplyProgress,

    // Replication and log compaction.
    flows: Flows,
    commits: CommitNotifier,
    leader_commit: LeaderCommit,
    pub snapshots: Snapshots,
    pub snapshot_sender: SnapshotSender,

    // Leadership.
    pub election: Election,
    failover: Failover,
    transfer: Transfer,
    step_down: StepDown,

    // Health.
    monitor: Monitor,
    drop_log: DropLog,
    rival: lost_log::Rival,
    log_lost: bool,
}

impl Driver {
    /// Creates a driver for a log that is fully durable. The state machine must contain `applied`, and the log must have
    /// the configuration at that index. `durable` is shared with the state machine.
    pub(crate) fn new(
        config: NodeConfig,
        log: Log,
        applied: u64,
        durable: Arc<AtomicU64>,
        is_removed: IsRemoved,
        metrics: Arc<Metrics>,
    ) -> Result<Self, raft::Error> {
        let mut cx = Context::new(config, log, applied, is_removed, metrics)?;
        commit_index::commit_proven_entries(&mut cx);
        let mut election = Election::new(cx.config.seed, cx.config.election_ticks);
        let nonce = election.nonce();
        election.restore_timeout(&mut cx.raw_node.raft);
        let config = &cx.config;
        let log = cx.raw_node.store();
        Ok(Driver {
            proposer: Proposer::new(nonce),
            reads: ReadIndex::new(config.id, nonce, config.read_retry, config.request_timeout),
            membership: Membership::new(&log.conf_state()),
            outbox: Outbox::new(config),
            persistence: Persistence::new(log.term_and_vote()),
            apply: ApplyProgress::new(applied),
            flows: Flows::default(),
            commits: CommitNotifier::default(),
            leader_commit: LeaderCommit::default(),
            snapshots: Snapshots::new(log, durable),
            snapshot_sender: SnapshotSender::default(),
            election,
            failover: Failover::default(),
            transfer: Transfer::default(),
            step_down: StepDown::default(),
            monitor: Monitor::new(config),
            drop_log: DropLog::default(),
            rival: lost_log::Rival::default(),
            log_lost: false,
            cx,
        })
    }

    /// Runs the Ready loop until raft has nothing left to do.
    pub(crate) fn run_until_idle(&mut self, now: Duration) -> Effects {
        loop {
            for proposal in self.transfer.release(&self.cx) {
                self.handle_message(now, proposal);
            }
            let cx = &mut self.cx;
            self.snapshot_sender.report_unsent(cx);
            self.membership
                .resume(cx, self.persistence.durable_ready_number());
            self.election.resume(cx, now, &self.persistence);
            self.election
                .tick_early(cx, self.monitor.health(), &self.persistence);
            if self.failover.next_campaign_at(cx).is_some() {
                let is_fit_to_lead =
                    self.monitor.health() == Health::Well && self.persistence.is_all_durable(cx);
                self.failover.campaign(cx, now, is_fit_to_lead);
                self.election.restore_timeout(&mut cx.raw_node.raft);
            }
            self.proposer.flush(cx, now, &mut self.commits);
            self.transfer.advance(cx, &self.flows, &mut self.commits);
            self.reads.flush(cx, now);
            self.commits.flush(cx, now);
            let catch_up = &mut self.snapshot_sender.catch_up;
            self.flows
                .flush_appends(cx, now, self.commits.announced(), catch_up);
            if cx.effects.fatal.is_some() || !cx.raw_node.has_ready() {
                return mem::take(&mut cx.effects);
            }
            self.handle_ready(now);
        }
    }

    /// Queues local proposals.
    pub(crate) fn propose(&mut self, now: Duration, proposals: impl IntoIterator<Item = Proposal>) {
        self.proposer.queue.add(now, proposals);
    }

    /// Withdraws queued proposals that were canceled. If they were applied later, they could overwrite a newer write.
    pub(crate) fn withdraw(&mut self, is_awaited: impl Fn(u64) -> bool) {
        self.proposer.queue.withdraw(is_awaited);
    }

    /// Queues a batch of linearizable reads, which the raft loop identifies by `ticket`.
    pub(crate) fn read(&mut self, now: Duration, ticket: u64) {
        self.reads.add(now, Origin::Local(ticket));
    }

    /// Handles a report from another loop, or a request from a node handle.
    pub(crate) fn handle_event(&mut self, now: Duration, event: Event) {
        let cx = &mut self.cx;
        // Sending a reply fails only if the request was canceled.
        match event {
            Event::Persisted { number } => self.on_persisted(now, number),
            Event::Applied { index, bytes } => self.on_applied(index, bytes),
            Event::ConfChange(change) => self.membership.queue_validated(change),
            Event::SnapshotTaken(snapshot) => {
                self.snapshots.on_taken(cx, snapshot, self.apply.index())
            }
            Event::SnapshotFile(file) => {
                let catch_up = &mut self.snapshot_sender.catch_up;
                self.snapshots
                    .on_written(cx, now, file, &mut self.persistence, catch_up);
            }
            Event::SnapshotSaved { index } => self.snapshots.on_saved(cx, now, index),
            Event::WalRead(read) => self.snapshot_sender.catch_up.reads.on_finished(read),
            Event::Unreachable(id) => self.flows.on_unreachable(cx, id.0),
            Event::ConnectionRefused(id) => {
                self.snapshot_sender.catch_up.on_follower_exit(now, id);
                self.failover.on_connection_refused(cx, now, id);
            }
            Event::Removed => self.membership.on_removal_reported(),
            Event::SnapshotImage { to, index } => {
                self.snapshot_sender.catch_up.on_snapshot_sent(to, index)
            }
            Event::SnapshotReport { to, ok } => {
                let delivered_index = self.snapshot_sender.on_finished(cx, now, to, ok);
                if cx.is_leader() && delivered_index == Some(cx.log().last_index()) {
                    // etcd does not advance its applied index when it installs a snapshot, so its reads wait for the next
                    // entry. If this one is dropped because of a transfer, the next leader appends its own.
                    let _ = append_as_leader(cx, vec![Default::default()], &mut self.commits);
                }
            }
            Event::Transfer { to, reply } => drop(reply.send(self.transfer_leadership(to))),
            Event::Successor { excluded, reply } => {
                let successor = self
                    .successors()
                    .best(|id, _| !excluded.contains(&MemberId(id)));
                let _ = reply.send(successor.map(MemberId));
            }
            Event::Progress(reply) => drop(reply.send(cx.progress())),
            Event::ForceSnapshot { index } => self.snapshots.force(index),
            Event::ReclaimSpace => self.snapshots.reclaim_space(cx),
            Event::CampaignAlone => self.election.request_early_tick(),
            Event::AdvanceElection { ticks } => self.election.advance(&mut cx.raw_node.raft, ticks),
        }
        self.election.restore_timeout(&mut self.cx.raw_node.raft);
    }

    /// Advances raft's clock by one tick. `reported_fault` is a fault that another thread or the application has detected.
    pub(crate) fn tick(&mut self, now: Duration, reported_fault: Option<Fault>) {
        let cx = &mut self.cx;
        self.election
            .tick(cx, self.monitor.health(), &self.persistence);
        self.transfer.tick(cx);
        self.flows.tick(cx);
        self.leader_commit.tick(cx, &mut self.reads);
        // A suspected leader stops being reported without any change in raft.
        self.failover.tick();
        self.observe_leadership();
        self.check_health(reported_fault);
        self.maybe_step_down(now);
        let backlog = self.backlog();
        let cx = &mut self.cx;
        self.drop_log.log_backlog(
            cx,
            backlog,
            self.apply.pending_bytes(),
            self.persistence.pending_bytes(),
        );
        self.proposer.tick(cx, now);
        self.reads.expire(cx, now);
        self.persistence.tick(cx);
        self.snapshots.tick(cx, now);
        self.snapshots
            .maybe_take(cx, self.apply.index(), &self.membership);
        self.snapshot_sender.report_due_failures(cx, now);
        let is_quiet = |cx: &Context, id: MemberId| self.flows.is_quiet(cx, id.0);
        self.snapshot_sender.catch_up.tick(cx, now, is_quiet);
    }

    /// See [`Node::expects_leader`](crate::Node::expects_leader).
    pub(crate) fn expects_leader(&self) -> bool {
        self.transfer.is_recent() || self.proposer.announced_term(&self.cx).is_some()
    }

    /// Returns the remaining writes when the node stops.
    pub(crate) fn stop(&mut self) -> Effects {
        self.persistence.write_commit_index(&mut self.cx);
        mem::take(&mut self.cx.effects)
    }

    fn transfer_leadership(&mut self, to: MemberId) -> Result<(), TransferError> {
        if !self.is_leader() {
            return Err(TransferError::NotLeader);
        }
        if !self.cx.raw_node.raft.prs().conf().voters().contains(to.0) {
            return Err(TransferError::NotVoter(to));
        }
        self.transfer.start(&mut self.cx, to.0);
        Ok(())
    }

    /// Gives up leadership if this member is holding up the cluster and another member can take over.
    fn maybe_step_down(&mut self, now: Duration) {
        let is_blocked = self.step_down.tick(&self.cx, now, self.monitor.health());
        let Some(fault) = self
            .unfit_to_lead_reason()
            .or(is_blocked.then_some(Fault::NoCommits))
        else {
            return;
        };
        let successor = match fault {
            Fault::NoCommits => self
                .successors()
                .for_blocked_leader(&self.snapshot_sender.catch_up),
            _ => self.successors().for_unhealthy_leader(&self.persistence),
        };
        if let Some(to) = successor
            && self.transfer.target(&self.cx).is_none()
            && self.step_down.try_start(&self.cx, now, to, fault)
        {
            self.commits.announce(&self.cx);
            match fault {
                Fault::NoCommits => self.step_down.force_election(&mut self.cx, to),
                _ => self.transfer.start(&mut self.cx, to),
            }
        }
    }

    fn successors(&self) -> Successors<'_> {
        Successors {
            cx: &self.cx,
            flows: &self.flows,
            voters: self.membership.voters(),
            failed_target: self.step_down.failed_target(self.cx.term()),
        }
    }

    /// Returns why this member should not lead: it is behind, its data is corrupt, or its log must not grow.
    fn unfit_to_lead_reason(&self) -> Option<Fault> {
        let health = self.monitor.health();
        let is_unfit = |fault: &Fault| *fault == Fault::Damaged || self.snapshot_is_overdue();
        health.behind().or(health.fault().filter(is_unfit))
    }

    fn snapshot_is_overdue(&self) -> bool {
        self.snapshots.is_overdue(&self.cx)
    }

    fn check_health(&mut self, reported_fault: Option<Fault>) {
        let cx = &mut self.cx;
        let new_health = self.monitor.tick(HealthInputs {
            reported_fault,
            syncing_ready: self.persistence.oldest_sync(),
            committed: self.leader_commit.index().max(cx.log().committed),
            applied: self.apply.index(),
            last_index: cx.leader().map(|_| cx.log().last_index()),
            has_others: cx.is_following() || (cx.is_leader() && self.membership.voters().len() > 1),
        });
        if let Some(health) = new_health {
            logger::log_health(cx.id(), health);
            cx.metrics.set_health(health);
            cx.effects.health = new_health;
        }
    }
}

/// Queries for the raft loop.
impl Driver {
    pub(crate) fn status(&self) -> Status {
        let raft = &self.cx.raw_node.raft;
        Status {
            id: self.cx.id(),
            leader: self.failover.reported_leader(&self.cx),
            term: raft.term,
            role: match raft.state {
                StateRole::Follower => Role::Follower,
                StateRole::PreCandidate => Role::PreCandidate,
                StateRole::Candidate => Role::Candidate,
                StateRole::Leader => Role::Leader,
            },
            committed: raft.raft_log.committed,
            applied: self.apply.index(),
            last_index: raft.raft_log.last_index(),
            snapshot_index: self.snapshots.last_index(),
            log_lost: self.log_lost,
        }
    }

    /// Reports the current state to the simulators' observer.
    pub(crate) fn observe(&self) {
        observe(self.cx.id(), || Step::Advanced {
            status: self.status(),
            log: self.cx.raw_node.store(),
        });
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.cx.is_leader()
    }

    pub(crate) fn last_term(&self) -> u64 {
        self.cx.log().last_term()
    }

    /// Returns each member's match index, or nothing if this member is not the leader.
    pub(crate) fn progress(&self) -> Vec<(MemberId, u64)> {
        self.cx.progress()
    }

    /// Returns the number of committed entries that are not yet durable on this member.
    pub(crate) fn unpersisted_count(&self) -> u64 {
        let log = self.cx.log();
        log.committed.saturating_sub(log.persisted)
    }

    /// Returns whether the state machine or its snapshots are too far behind to accept new entries.
    pub(crate) fn is_backlogged(&self) -> bool {
        self.apply.pending_bytes() > self.cx.config.apply_backlog_bytes_max
            || self.snapshot_is_overdue()
    }

    /// Returns whether local proposals currently stay in their queue.
    pub(crate) fn holds_proposals(&self) -> bool {
        self.proposer.must_wait(&self.cx)
    }

    /// Returns when the next iteration must run, even if no input arrives.
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        let campaign = self.failover.next_campaign_at(&self.cx);
        self.commits.deadline().into_iter().chain(campaign).min()
    }

    /// Returns whether completing the pending WAL write would let raft make progress.
    ///
    /// Usually it would not, and the wake-up can be skipped. A follower learns the commit index from a later message, and
    /// the leader's write tends to finish before any follower's, so it does not complete a quorum.
    pub(crate) fn awaits_disk(&self) -> bool {
        let is_waiting = self.unpersisted_count() > 0
            || self.election.is_deferred()
            || self.membership.is_waiting();
        match self.cx.raw_node.raft.state {
            StateRole::Follower => is_waiting,
            StateRole::Leader => is_waiting || commits::depends_on_own_write(&self.cx),
            StateRole::Candidate | StateRole::PreCandidate => true,
        }
    }
}
