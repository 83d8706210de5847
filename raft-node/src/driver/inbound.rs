//! Received messages: checked by the rules of [`admit`], then stepped.

use std::{mem, time::Duration};

use bytes::Bytes;
use raft::StateRole;
use transport_core::{
    MemberId,
    raftpb::{Message, MessageType},
};

use super::{Driver, read_index::Origin};
use crate::admit::{self, DropReason, View};

/// Smaller payloads are copied, because a slice keeps the whole receive buffer in memory.
const COPY_BELOW_BYTES: usize = 16 << 10;

/// A leader's MsgTimeoutNow, which makes this member campaign. It waits until everything here is durable.
///
/// It expires with the transfer. The leader gives up after an election timeout; it then appends entries again, which
/// it does not do during a transfer.
pub(super) struct DeferredTimeoutNow {
    message: raft::eraftpb::Message,
    last_index: u64,
    until: Duration,
}

impl Driver {
    /// Steps a received message if the rules admit it.
    pub(crate) fn message(&mut self, now: Duration, message: Message) {
        let verdict = self.admit(&message);
        self.notice_lost_log(&message, verdict);
        self.notice_commit(&message, verdict);
        match verdict {
            Ok(_) if self.log_lost => {}
            Ok(kind) => {
                self.changes
                    .received(kind, &message, &self.configuration.voters);
                self.step(now, kind, message);
            }
            Err(reason) => self.dropped(now, reason, &message),
        }
    }

    pub(super) fn admit(&self, message: &Message) -> Result<MessageType, DropReason> {
        let raft = &self.raw.raft;
        let log = &raft.raft_log;
        let term_at = |index| {
            // raft-rs answers 0 for positions that it does not have.
            let known = index + 1 >= log.first_index() && index <= log.last_index();
            log.term(index).ok().filter(|_| known)
        };
        admit::admit(
            message,
            &View {
                id: self.id,
                term: raft.term,
                is_leader: raft.state == StateRole::Leader,
                committed: log.committed,
                last_index: log.last_index(),
                term_at: &term_at,
                is_removed: &*self.is_removed,
                backlog: self.backlog(),
            },
        )
    }

    fn step(&mut self, now: Duration, kind: MessageType, mut message: Message) {
        match kind {
            MessageType::ReadIndex if self.is_leader() => {
                let context = message.entries.pop().unwrap_or_default().data;
                let from = MemberId(message.from);
                self.reads.add(
                    now,
                    Origin::Remote {
                        from,
                        context: Bytes::copy_from_slice(&context),
                    },
                );
                return;
            }
            MessageType::Append | MessageType::Propose => copy_small_payloads(&mut message),
            MessageType::Heartbeat => self.follows_heartbeat = true,
            // Leadership would come back at once.
            MessageType::TimeoutNow if self.holds_up().is_some() => return,
            _ if self.is_leader() => self.notice_response(kind, &message),
            _ => {}
        }
        let from = message.from;
        let Ok(mut message) = raft::eraftpb::Message::try_from(message) else {
            self.metrics.message_dropped(DropReason::UnknownType);
            return;
        };
        if kind == MessageType::TimeoutNow && !self.may_campaign() {
            self.deferred_timeout_now = Some(DeferredTimeoutNow {
                message,
                last_index: self.raw.raft.raft_log.last_index(),
                until: now + self.config.election_timeout(),
            });
            return;
        }
        let stepped = if kind == MessageType::Propose && self.is_leader() {
            let appended = self.append_as_leader(message.take_entries().into_vec());
            self.proposed_by_follower();
            appended
        } else if kind == MessageType::Append {
            self.step_append(message)
        } else {
            self.raw.step(message)
        };
        match stepped {
            Ok(()) => {}
            Err(raft::Error::StepPeerNotFound) => {
                self.metrics.message_dropped(DropReason::UnknownMember);
            }
            Err(raft::Error::ProposalDropped) => {
                self.metrics.message_dropped(DropReason::ProposalDropped);
            }
            Err(error) => {
                tracing::warn!(remote_peer_id = %MemberId(from), %error, "raft refused a message");
            }
        }
        self.election.settle(&mut self.raw.raft);
    }

    fn dropped(&mut self, now: Duration, reason: DropReason, message: &Message) {
        self.metrics.message_dropped(reason);
        let from = MemberId(message.from);
        match reason {
            DropReason::JointConsensus | DropReason::InvalidConfChange
                if now >= self.conflict_quiet_until =>
            {
                self.conflict_quiet_until = now + Duration::from_secs(10);
                tracing::error!(
                    local_member_id = %self.id,
                    remote_peer_id = %from,
                    term = message.term,
                    index = message.index,
                    reason = reason.as_str(),
                    "dropped entries that this member can never accept; it will fall behind"
                );
            }
            _ => tracing::debug!(
                remote_peer_id = %from,
                message_type = message.msg_type,
                reason = reason.as_str(),
                "dropped a message"
            ),
        }
    }

    /// Campaigns after a deferred MsgTimeoutNow, as soon as everything is durable. Drops an expired one.
    pub(super) fn handle_deferred_timeout_now(&mut self, now: Duration) {
        let Some(call) = &self.deferred_timeout_now else {
            return;
        };
        let raft = &self.raw.raft;
        let stands = now < call.until
            && raft.term == call.message.term
            && raft.raft_log.last_index() == call.last_index;
        if stands && !self.may_campaign() {
            return;
        }
        if let Some(call) = self.deferred_timeout_now.take().filter(|_| stands) {
            // raft returns no error for a message that was admitted.
            let _ = self.raw.step(call.message);
            self.election.settle(&mut self.raw.raft);
        }
    }

    /// Logs when this member begins to drop received entries, and when it accepts them again.
    pub(super) fn notice_backlog(&mut self) {
        let backlog = self.backlog();
        if self.backlog == backlog {
            return;
        }
        let before = mem::replace(&mut self.backlog, backlog);
        match (backlog, before) {
            (Some(reason), _) => tracing::warn!(
                local_member_id = %self.id,
                reason = reason.as_str(),
                unapplied_bytes = self.unapplied_bytes,
                unwritten_bytes = self.jobs.bytes(),
                "too far behind; dropping received entries"
            ),
            (None, Some(reason)) => tracing::info!(
                local_member_id = %self.id,
                reason = reason.as_str(),
                "caught up; accepting received entries again"
            ),
            (None, None) => {}
        }
    }

    /// Why received entries are dropped at present, if they are.
    fn backlog(&self) -> Option<DropReason> {
        if self.is_backlogged() {
            Some(DropReason::ApplyBacklog)
        } else if self.jobs.bytes() > self.config.wal_backlog_bytes_max {
            Some(DropReason::WalBacklog)
        } else {
            None
        }
    }
}

/// Copies small payloads; see [`COPY_BELOW_BYTES`].
fn copy_small_payloads(message: &mut Message) {
    for entry in &mut message.entries {
        if entry.data.len() < COPY_BELOW_BYTES {
            entry.data = Bytes::copy_from_slice(&entry.data);
        }
    }
}
