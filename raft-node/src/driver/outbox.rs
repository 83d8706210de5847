//! Decides when each outgoing message is sent. A leader replicates in parallel with its own write (Raft thesis, §10.2.1).
//!
//! Invariant: messages keep raft's order. (etcd 3.7 reverses it, which is correct but slow.) etcd:
//! server/etcdserver/raft.go, `processMessages`.

use std::{collections::HashMap, mem, time::Duration};

use go_fmt::duration;
use raft::Ready;
use transport_core::{
    MemberId,
    raftpb::{Message, MessageType},
};

use super::{context::Context, fence, persistence::Persistence, snapshot_sender::SnapshotSender};
use crate::{NodeConfig, append_responses::retain_newest};

/// Routes outgoing messages.
pub(crate) struct Outbox {
    /// See [`Transport::carries_commit_term`](crate::Transport::carries_commit_term).
    pub sends_commit_term: bool,
    /// The leader's messages that are waiting for its term to become durable.
    deferred: Vec<Message>,
    heartbeats: Heartbeats,
    /// When late heartbeats were last logged.
    late_logged_at: Option<Duration>,
}

impl Outbox {
    pub(super) fn new(config: &NodeConfig) -> Self {
        Outbox {
            sends_commit_term: false,
            deferred: Vec::new(),
            heartbeats: Heartbeats::new(config.tick * config.heartbeat_ticks as u32),
            late_logged_at: None,
        }
    }

    /// Splits a Ready's messages into those that can be sent immediately, and those that must wait until the Ready is
    /// durable. `removed_member` is a member whose removal is committed but not yet durable.
    ///
    /// A leader sends in parallel with its own write, once its term is durable. At a follower, only promises of
    /// durability wait. raft-rs would hold back all messages of a follower, and delay every linearizable read by an
    /// fsync.
    pub(super) fn split(
        &mut self,
        cx: &mut Context,
        ready: &mut Ready,
        persistence: &Persistence,
        removed_member: Option<u64>,
    ) -> (Vec<Message>, Vec<Message>) {
        let reveals_removal = |m: &Message| Some(m.to) == removed_member && m.commit > 0;
        let mut immediate: Vec<Message> = cx.convert(ready.take_messages());
        let mut waiting: Vec<_> = immediate.extract_if(.., |m| reveals_removal(m)).collect();
        if !persistence.is_vote_durable() {
            // Only a sole voter leads before its own vote is durable. After a crash, it would lead again in the same
            // term, but with different entries than its learners have. Heartbeats are dropped, because the next tick
            // sends new ones.
            immediate.retain(|m| m.kind() != Some(MessageType::Heartbeat));
            self.deferred.append(&mut immediate);
        }
        let persisted_messages = ready.take_persisted_messages();
        let mut persisted_messages: Vec<Message> = if self.sends_commit_term {
            // This never wraps a message, because this crate sets no other field that etcd lacks.
            persisted_messages
                .into_iter()
                .map(Message::from_raft_rs)
                .collect()
        } else {
            cx.convert(persisted_messages)
        };
        waiting.extend(
            persisted_messages.extract_if(.., |m| promises_durability(m) || reveals_removal(m)),
        );
        immediate.append(&mut persisted_messages);
        (immediate, waiting)
    }

    /// Sends messages. Snapshot messages go to `snapshots`, because they still need the state machine's image.
    pub(super) fn send(
        &mut self,
        cx: &mut Context,
        now: Duration,
        messages: Vec<Message>,
        snapshots: &mut SnapshotSender,
    ) {
        let mut messages = cx.without_removed(messages);
        retain_newest(&mut messages);
        for mut message in messages {
            match message.kind() {
                Some(MessageType::Snapshot) => {
                    snapshots.send(cx, message);
                    continue;
                }
                // This lets the leader tell a slow disk from lost entries. Raft itself ignores the field.
                Some(MessageType::HeartbeatResponse)
                    if cx.log().persisted < cx.log().last_index() =>
                {
                    message.index = cx.log().last_index();
                }
                Some(MessageType::Heartbeat) => {
                    fence::advertise(&mut message);
                    self.check_heartbeat(cx, now, MemberId(message.to));
                }
                _ => {}
            }
            cx.effects.send.push(message);
        }
    }

    /// Sends the messages that were waiting for the term to become durable.
    pub(super) fn release(
        &mut self,
        cx: &mut Context,
        now: Duration,
        snapshots: &mut SnapshotSender,
    ) {
        let deferred = mem::take(&mut self.deferred);
        self.send(cx, now, deferred, snapshots);
    }

    pub(super) fn on_leader_change(&mut self, cx: &Context) {
        if !cx.is_leader() {
            self.deferred.clear();
        }
        self.heartbeats.reset();
    }

    /// Counts a late heartbeat, and logs late ones every ten seconds.
    fn check_heartbeat(&mut self, cx: &Context, now: Duration, to: MemberId) {
        let Some(elapsed) = self.heartbeats.observe(to, now) else {
            return;
        };
        cx.metrics.heartbeat_send_failures.increment(1);
        let is_recent = |logged_at| now > logged_at && now < logged_at + Duration::from_secs(10);
        if self.late_logged_at.is_some_and(is_recent) {
            return;
        }
        self.late_logged_at = Some(now);
        tracing::warn!(
            local_member_id = %cx.id(),
            %to,
            heartbeat_interval = %duration::format(cx.config.tick),
            expected_duration = ?(cx.config.tick * 2),
            exceeded_duration = %duration::format(elapsed.saturating_sub(cx.config.tick * 2)),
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
struct Heartbeats {
    late_threshold: Duration,
    last_sent_at: HashMap<MemberId, Duration>,
}

impl Heartbeats {
    /// A heartbeat is late after two intervals.
    fn new(interval: Duration) -> Self {
        Heartbeats {
            late_threshold: interval * 2,
            last_sent_at: HashMap::new(),
        }
    }

    /// Forgets earlier heartbeats, so that the first ones of a new term do not count as late.
    fn reset(&mut self) {
        self.last_sent_at.clear();
    }

    fn observe(&mut self, to: MemberId, now: Duration) -> Option<Duration> {
        let elapsed = now.saturating_sub(self.last_sent_at.insert(to, now)?);
        (elapsed > self.late_threshold).then_some(elapsed)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{driver::harness::Harness, messages::ApplyTask};

    fn message(kind: MessageType, to: u64, index: u64) -> Message {
        Message {
            msg_type: kind as i32,
            to,
            from: 1,
            index,
            ..Message::default()
        }
    }

    /// Returns the messages that are sent, and those that are passed to the state machine. Member 9 was removed.
    fn dispatch(messages: Vec<Message>) -> (Vec<Message>, Vec<Message>) {
        let mut driver = Harness::new(3).driver;
        driver.cx.is_removed = Arc::new(|id| id == MemberId(9));
        driver.outbox.send(
            &mut driver.cx,
            Duration::ZERO,
            messages,
            &mut driver.snapshot_sender,
        );
        let effects = mem::take(&mut driver.cx.effects);
        let snapshots = effects.apply.into_iter().map(|task| match task {
            ApplyTask::Send(message) => *message,
            _ => panic!("another task"),
        });
        (effects.send, snapshots.collect())
    }

    #[test]
    fn message_order_is_preserved_and_removed_members_get_nothing() {
        use MessageType as T;
        let messages: Vec<_> = (1..=4).map(|i| message(T::Append, 2 + i % 2, i)).collect();
        assert_eq!(dispatch(messages.clone()).0, messages);
        let undeliverable = vec![message(T::Append, 9, 1), message(T::Append, 0, 1)];
        assert!(dispatch(undeliverable).0.is_empty());
    }

    #[test]
    fn snapshot_messages_go_to_the_apply_loop_instead_of_the_transport() {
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
        let mut heartbeat_at = |ms| heartbeats.observe(MemberId(2), Duration::from_millis(ms));
        assert_eq!(heartbeat_at(0), None);
        assert_eq!(heartbeat_at(200), None);
        assert_eq!(heartbeat_at(401), Some(Duration::from_millis(201)));
        heartbeats.reset();
        assert_eq!(
            heartbeats.observe(MemberId(2), Duration::from_secs(9)),
            None
        );
    }
}
