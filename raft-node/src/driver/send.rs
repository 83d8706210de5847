//! Which of raft's messages leave when. A leader replicates in parallel with its own write (Raft thesis, §10.2.1).
//!
//! Invariant: messages keep raft's order. (etcd 3.7 reverses it, which is correct but slow.) etcd:
//! server/etcdserver/raft.go, `processMessages`.

use std::{collections::HashMap, time::Duration};

use raft::Ready;
use transport_core::{
    MemberId,
    raftpb::{Message, MessageType},
};

use super::Driver;
use crate::append_responses::keep_newest;

impl Driver {
    /// Sends the messages that may leave at once. Returns those that must wait until this Ready is durable.
    ///
    /// A leader sends in parallel with its own write, once its term is durable. At a follower, only promises of
    /// durability wait. raft-rs would hold back all messages of a follower, and delay every linearizable read by an
    /// fsync.
    pub(super) fn send(&mut self, now: Duration, ready: &mut Ready) -> Vec<Message> {
        // The write of this Ready is not among the jobs yet.
        let durable = self.durable().min(self.number - 1);
        let removed = self.changes.unsynced_removal(durable);
        let tells_removal = |m: &Message| Some(m.to) == removed && m.commit > 0;
        let mut leaders: Vec<Message> = self.convert(ready.take_messages());
        let mut waiting: Vec<_> = leaders.extract_if(.., |m| tells_removal(m)).collect();
        if self.ballot.is_durable() {
            self.dispatch(now, leaders);
        } else {
            // Only a sole voter leads before its own vote is durable. After a crash, it would lead again in the same
            // term, but with other entries than its learners have. Heartbeats need not wait: the next tick sends new
            // ones.
            let unsent = leaders.into_iter();
            let unsent = unsent.filter(|m| m.kind() != Some(MessageType::Heartbeat));
            self.unsent.extend(unsent);
        }
        let mut free: Vec<Message> = self.convert(ready.take_persisted_messages());
        waiting.extend(free.extract_if(.., |m| promises_durability(m) || tells_removal(m)));
        self.dispatch(now, free);
        waiting
    }

    /// Sends messages. Those with a snapshot go to the state machine, which adds the image.
    pub(super) fn dispatch(&mut self, now: Duration, messages: Vec<Message>) {
        let mut messages = self.without_removed(messages);
        keep_newest(&mut messages);
        for message in messages {
            match message.kind() {
                Some(MessageType::Snapshot) => {
                    self.send_snapshot(message);
                    continue;
                }
                Some(MessageType::Heartbeat) => self.check_heartbeat(now, MemberId(message.to)),
                _ => {}
            }
            self.effects.send.push(message);
        }
    }

    /// Drops messages to removed members.
    pub(super) fn without_removed(&self, mut messages: Vec<Message>) -> Vec<Message> {
        messages.retain(|message| message.to != 0 && !(self.is_removed)(MemberId(message.to)));
        messages
    }

    /// Counts a late heartbeat, and logs late ones every ten seconds.
    fn check_heartbeat(&mut self, now: Duration, to: MemberId) {
        let Some(since) = self.heartbeats.observe(to, now) else {
            return;
        };
        self.metrics.heartbeat_send_failures.increment(1);
        let is_quiet = |at| now > at && now < at + Duration::from_secs(10);
        if self.late_logged_at.is_some_and(is_quiet) {
            return;
        }
        self.late_logged_at = Some(now);
        tracing::warn!(
            local_member_id = %self.id,
            %to,
            heartbeat_interval = ?self.config.tick,
            expected_duration = ?(self.config.tick * 2),
            exceeded_duration = ?since.saturating_sub(self.config.tick * 2),
            "leader failed to send out heartbeat on time; took too long, leader is overloaded likely from slow disk"
        );
    }
}

fn promises_durability(message: &Message) -> bool {
    use MessageType as T;
    matches!(
        message.kind(),
        Some(
            T::AppendResponse
                | T::RequestVote
                | T::RequestVoteResponse
                | T::RequestPreVote
                | T::RequestPreVoteResponse
        )
    )
}

/// When the last heartbeat was sent to each member.
///
/// etcd: pkg/contention/contention.go.
pub(crate) struct Heartbeats {
    late_after: Duration,
    last: HashMap<MemberId, Duration>,
}

impl Heartbeats {
    /// A heartbeat is late after two intervals.
    pub(super) fn new(interval: Duration) -> Self {
        Heartbeats {
            late_after: interval * 2,
            last: HashMap::new(),
        }
    }

    /// Leader or term changed: the next heartbeats cannot be late.
    pub(super) fn reset(&mut self) {
        self.last.clear();
    }

    fn observe(&mut self, to: MemberId, now: Duration) -> Option<Duration> {
        let since = now.saturating_sub(self.last.insert(to, now)?);
        (since > self.late_after).then_some(since)
    }
}

#[cfg(test)]
mod tests {
    use std::{mem, sync::Arc};

    use super::*;
    use crate::{driver::harness::Harness, exchange::ApplyTask};

    fn message(kind: MessageType, to: u64, index: u64) -> Message {
        Message {
            msg_type: kind as i32,
            to,
            from: 1,
            index,
            ..Message::default()
        }
    }

    /// The messages that are sent, and those that go to the state machine. Member 9 was removed.
    fn dispatch(messages: Vec<Message>) -> (Vec<Message>, Vec<Message>) {
        let mut driver = Harness::new(3).driver;
        driver.is_removed = Arc::new(|id| id == MemberId(9));
        driver.dispatch(Duration::ZERO, messages);
        let effects = mem::take(&mut driver.effects);
        let snapshots = effects.apply.into_iter().map(|task| match task {
            ApplyTask::Send(message) => *message,
            _ => panic!("another task"),
        });
        (effects.send, snapshots.collect())
    }

    #[test]
    fn order_is_kept_and_removed_members_get_nothing() {
        use MessageType as T;
        let messages: Vec<_> = (1..=4).map(|i| message(T::Append, 2 + i % 2, i)).collect();
        assert_eq!(dispatch(messages.clone()).0, messages);
        let lost = vec![message(T::Append, 9, 1), message(T::Append, 0, 1)];
        assert!(dispatch(lost).0.is_empty());
    }

    #[test]
    fn snapshots_are_separated() {
        use MessageType as T;
        let messages = vec![message(T::Snapshot, 2, 0), message(T::Append, 3, 1)];
        let (sent, snapshots) = dispatch(messages.clone());
        assert_eq!(
            (&snapshots[..], &sent[..]),
            (&messages[..1], &messages[1..])
        );
    }

    #[test]
    fn heartbeats_are_late_after_two_intervals() {
        let mut heartbeats = Heartbeats::new(Duration::from_millis(100));
        let mut beat = |ms| heartbeats.observe(MemberId(2), Duration::from_millis(ms));
        assert_eq!(beat(0), None);
        assert_eq!(beat(200), None);
        assert_eq!(beat(401), Some(Duration::from_millis(201)));
        heartbeats.reset();
        assert_eq!(
            heartbeats.observe(MemberId(2), Duration::from_secs(9)),
            None
        );
    }
}
