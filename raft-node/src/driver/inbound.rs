//! Handles incoming messages: validates them with [`admit`], passes them to the driver's components, and steps raft.

use std::time::Duration;

use bytes::Bytes;
use transport_core::{
    MemberId,
    raftpb::{Message, MessageType},
};

use super::{
    Driver, commit_index, lost_log, proposer::append_as_leader, read_index::Origin,
    transfer::ANNOUNCEMENT,
};
use crate::admit::{self, DropReason, View};

/// Smaller payloads are copied, because a slice keeps the whole receive buffer in memory.
const COPY_THRESHOLD_BYTES: usize = 16 << 10;

impl Driver {
    /// Handles a message from another member.
    pub(crate) fn handle_message(&mut self, now: Duration, message: Message) {
        let verdict = self.admit(&message);
        let cx = &mut self.cx;
        let voters = self.membership.voters();
        let would_depose = message.term < cx.term() && self.election.needs_no_votes(cx);
        if self
            .rival
            .is_unproven(cx, voters, would_depose, now, verdict)
        {
            return (self.drop_log).log_dropped(cx, now, DropReason::UnknownMember, &message);
        }
        if let Some(evidence) = lost_log::evidence(cx, voters, &message, verdict) {
            self.log_lost = true;
            cx.fatal(format!("this member has lost data: {evidence}"));
        }
        self.leader_commit.observe(cx, &message, verdict);
        match verdict {
            Ok(_) if self.log_lost => {}
            Ok(kind) => {
                self.membership.on_message(kind, &message);
                self.step(now, kind, message);
                self.end_suspicion();
            }
            Err(reason) => self.drop_log.log_dropped(cx, now, reason, &message),
        }
    }

    pub(super) fn admit(&self, message: &Message) -> Result<MessageType, DropReason> {
        let raft = &self.cx.raw_node.raft;
        let log = &raft.raft_log;
        let term_at = |index| {
            // raft-rs returns term 0 for indexes that it does not have.
            let is_in_log = index + 1 >= log.first_index() && index <= log.last_index();
            log.term(index).ok().filter(|_| is_in_log)
        };
        admit::admit(
            message,
            &View {
                id: self.cx.id(),
                term: raft.term,
                is_leader: self.is_leader(),
                committed: log.committed,
                last_index: log.last_index(),
                term_at: &term_at,
                is_removed: &*self.cx.is_removed,
                backlog: self.backlog(),
            },
        )
    }

    fn step(&mut self, now: Duration, kind: MessageType, mut message: Message) {
        let from = MemberId(message.from);
        match kind {
            MessageType::ReadIndex if self.is_leader() => {
                let context = message.entries.pop().unwrap_or_default().data;
                let context = Bytes::copy_from_slice(&context);
                return self.reads.add(now, Origin::Remote { from, context });
            }
            MessageType::Append | MessageType::Propose => copy_small_payloads(&mut message),
            // This member would have to step down again immediately.
            MessageType::TimeoutNow if self.unfit_to_lead_reason().is_some() => return,
            _ if self.is_leader() => self.flows.observe(&mut self.cx, kind, &message),
            _ => {}
        }
        let cx = &mut self.cx;
        let mut lifted_fence = None;
        match kind {
            // Only a stale member of an earlier cluster requests this vote. If it won, it would replace the log.
            MessageType::RequestPreVote | MessageType::RequestVote
                if self.election.needs_no_votes(cx) =>
            {
                return cx.metrics.message_dropped(DropReason::UnknownMember);
            }
            MessageType::RequestPreVote | MessageType::RequestVote
                if !self.failover.admits_request(cx, now, &message) =>
            {
                return;
            }
            MessageType::Propose => match self.transfer.admit(cx, message) {
                Some(admitted) => message = admitted,
                None => return,
            },
            MessageType::Heartbeat => lifted_fence = self.proposer.on_heartbeat(cx, &message),
            MessageType::HeartbeatResponse if message.context == ANNOUNCEMENT => {
                self.transfer.on_acknowledged(cx, &message)
            }
            _ => {}
        }
        let Ok(mut message) = raft::eraftpb::Message::try_from(message) else {
            return cx.metrics.message_dropped(DropReason::UnknownType);
        };
        let result = match kind {
            MessageType::TimeoutNow => {
                return self
                    .election
                    .timeout_now(cx, now, message, &self.persistence);
            }
            MessageType::Propose if cx.is_leader() => {
                let entries = message.take_entries().into_vec();
                let result = append_as_leader(cx, entries, &mut self.commits);
                self.commits.proposed_by_follower(cx);
                result
            }
            MessageType::Append => {
                let committed = cx.log().committed;
                let has_conf_change = message.entries.iter().any(commit_index::is_conf_change);
                let result = self.leader_commit.step_append(cx, message);
                commit_index::avoid_partial_bootstrap_commit(cx, committed);
                if has_conf_change {
                    commit_index::commit_proven_entries(cx);
                }
                result
            }
            MessageType::Heartbeat => {
                let committed = cx.log().committed;
                let result = cx.raw_node.step(message);
                commit_index::avoid_partial_bootstrap_commit(cx, committed);
                if let Some(fence) = lifted_fence {
                    fence.lift(&mut cx.raw_node.raft, from);
                }
                result
            }
            _ => cx.raw_node.step(message),
        };
        match result {
            Ok(()) => {}
            Err(raft::Error::StepPeerNotFound) => {
                cx.metrics.message_dropped(DropReason::UnknownMember)
            }
            Err(raft::Error::ProposalDropped) => {
                cx.metrics.message_dropped(DropReason::ProposalDropped)
            }
            Err(error) => tracing::warn!(remote_peer_id = %from, %error, "raft refused a message"),
        }
        self.election.restore_timeout(&mut cx.raw_node.raft);
    }

    /// Returns why incoming entries are currently dropped, if they are.
    pub(super) fn backlog(&self) -> Option<DropReason> {
        if self.is_backlogged() || self.is_full_follower() {
            Some(DropReason::ApplyBacklog)
        } else if self.persistence.pending_bytes() > self.cx.config.wal_backlog_bytes_max {
            Some(DropReason::WalBacklog)
        } else {
            None
        }
    }

    /// Returns whether a follower's entries have used up their common budget.
    ///
    /// Invariant: the total falls below the limit without further appends. The WAL and the state machine catch up by
    /// themselves, and more than `snapshot_bytes` of applied entries cause a snapshot. Entries that only wait to be
    /// committed do not count, because a new leader must append one more to commit them.
    fn is_full_follower(&self) -> bool {
        let config = &self.cx.config;
        let queued_bytes = self.persistence.pending_bytes() + self.apply.pending_bytes();
        let bytes_max = config
            .follower_bytes_max
            .max(config.snapshot_bytes.saturating_mul(2));
        !self.is_leader()
            && queued_bytes as u64 + self.snapshots.uncovered_bytes(self.apply.index()) > bytes_max
    }
}

/// Copies small payloads; see [`COPY_THRESHOLD_BYTES`].
fn copy_small_payloads(message: &mut Message) {
    for entry in &mut message.entries {
        if entry.data.len() < COPY_THRESHOLD_BYTES {
            entry.data = Bytes::copy_from_slice(&entry.data);
        }
    }
}
