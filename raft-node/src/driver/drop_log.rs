//! Rate-limited logging of dropped incoming messages.

use std::{mem, time::Duration};

use transport_core::{MemberId, raftpb::Message};

use super::context::Context;
use crate::admit::DropReason;

/// Remembers what was last logged.
#[derive(Default)]
pub(super) struct DropLog {
    /// Dropped invalid entries are not logged as an error again before this time.
    conflict_quiet_until: Duration,
    backlog: Option<DropReason>,
}

impl DropLog {
    /// Counts and logs a message that failed validation.
    pub(super) fn log_dropped(
        &mut self,
        cx: &Context,
        now: Duration,
        reason: DropReason,
        message: &Message,
    ) {
        cx.metrics.message_dropped(reason);
        let from = MemberId(message.from);
        match reason {
            DropReason::JointConsensus | DropReason::InvalidConfChange
                if now >= self.conflict_quiet_until =>
            {
                self.conflict_quiet_until = now + Duration::from_secs(10);
                tracing::error!(
                    local_member_id = %cx.id(),
                    remote_peer_id = %from,
                    term = message.term,
                    index = message.index,
                    reason = reason.as_str(),
                    "dropped invalid Raft entries; this member will fall behind"
                );
            }
            _ => tracing::debug!(
                remote_peer_id = %from,
                message_type = message.msg_type,
                reason = reason.as_str(),
                "dropped a Raft message"
            ),
        }
    }

    /// Logs when this member starts to drop incoming entries, and when it accepts them again.
    pub(super) fn log_backlog(
        &mut self,
        cx: &Context,
        backlog: Option<DropReason>,
        unapplied_bytes: usize,
        unwritten_bytes: usize,
    ) {
        if self.backlog == backlog {
            return;
        }
        let before = mem::replace(&mut self.backlog, backlog);
        match (backlog, before) {
            (Some(reason), _) => tracing::warn!(
                local_member_id = %cx.id(),
                reason = reason.as_str(),
                unapplied_bytes,
                unwritten_bytes,
                "too far behind; dropping received entries"
            ),
            (None, Some(reason)) => tracing::info!(
                local_member_id = %cx.id(),
                reason = reason.as_str(),
                "caught up; accepting received entries again"
            ),
            (None, None) => {}
        }
    }
}
