//! Records what was sent, and checks the transport's guarantees with each arrival.
//!
//! The ledger is outside the members and survives their restarts. It records a violation instead of panicking, because
//! a panic would only end one task of the transport.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    hash::{DefaultHasher, Hash, Hasher},
};

use transport_core::raftpb::Message;

use super::{
    message::{Channel, Class, Id, Stamp},
    snapshots::Snapshots,
};

type Flow = (Id, Id, Channel, Class);

#[derive(Default)]
pub(crate) struct Ledger {
    /// The newest message sent on each flow: the sender's incarnation, and the message number.
    last_sent: HashMap<Flow, (u64, u64)>,
    /// The newest message received on each flow.
    last_received: HashMap<Flow, (u64, u64)>,
    /// Posted messages, whose order may vary.
    posted: HashSet<(Id, Id, Class, u64, u64)>,
    pub snapshots: Snapshots,
    /// Links that must deliver a message sent at this time or later.
    expected_deliveries: BTreeMap<(Id, Id), u64>,
    /// How long the links took to recover, in milliseconds.
    pub recovery_times: Vec<u64>,
    pub violations: Vec<String>,
    /// Number of received messages by channel and class.
    pub arrivals: BTreeMap<(Channel, Class), u64>,
    trace: DefaultHasher,
}

impl Ledger {
    /// Creates the stamp for the next message of a flow.
    pub(crate) fn send(
        &mut self,
        now: u64,
        from: Id,
        to: Id,
        incarnation: u64,
        channel: Channel,
        class: Class,
    ) -> Stamp {
        let newest = self
            .last_sent
            .entry((from, to, channel, class))
            .or_default();
        *newest = match *newest {
            (last_incarnation, number) if last_incarnation == incarnation => {
                (incarnation, number + 1)
            }
            _ => (incarnation, 1),
        };
        let stamp = Stamp {
            from,
            to,
            incarnation,
            channel,
            class,
            number: newest.1,
            sent_at: now,
        };
        if class == Class::Snapshot {
            self.snapshots.record_send(stamp);
        }
        stamp
    }

    /// Checks a message that reached the raft of `member`.
    pub(crate) fn record_arrival(&mut self, now: u64, member: Id, message: &Message) {
        let Some(stamp) = Stamp::from_message(message) else {
            return self.record_violation(now, member, "was never sent", message);
        };
        (now, member, stamp).hash(&mut self.trace);
        *self
            .arrivals
            .entry((stamp.channel, stamp.class))
            .or_default() += 1;
        let flow = (stamp.from, stamp.to, stamp.channel, stamp.class);
        let sequence = (stamp.incarnation, stamp.number);
        if stamp.to != member {
            self.record_violation(now, member, "is for another member", &stamp);
        }
        if self
            .last_sent
            .get(&flow)
            .is_none_or(|newest| sequence > *newest)
        {
            self.record_violation(now, member, "is not sent yet", &stamp);
        }
        if stamp.class == Class::Snapshot
            && let Some(problem) = self.snapshots.step(stamp)
        {
            self.record_violation(now, member, problem, &stamp);
        }
        if matches!(stamp.channel, Channel::Pipeline | Channel::Snapshot) {
            let key = (
                stamp.from,
                stamp.to,
                stamp.class,
                stamp.incarnation,
                stamp.number,
            );
            if !self.posted.insert(key) {
                self.record_violation(now, member, "was posted twice", &stamp);
            }
        } else {
            let newest = self.last_received.entry(flow).or_default();
            if sequence == *newest {
                self.record_violation(now, member, "came twice on a stream", &stamp);
            } else if sequence < *newest {
                self.record_violation(now, member, "came out of order on a stream", &stamp);
            } else {
                *newest = sequence;
            }
        }
        let link = (stamp.from, stamp.to);
        if self
            .expected_deliveries
            .get(&link)
            .is_some_and(|since| stamp.sent_at >= *since)
        {
            let since = self.expected_deliveries.remove(&link).unwrap();
            self.recovery_times.push(now - since);
        }
    }

    /// Checks a snapshot whose database starts to arrive at `member`. Returns its stamp, if it has one.
    pub(crate) fn record_snapshot_start(
        &mut self,
        now: u64,
        member: Id,
        message: &Message,
    ) -> Option<Stamp> {
        let stamp = Stamp::from_message(message).filter(|stamp| stamp.class == Class::Snapshot);
        match &stamp {
            None => self.record_violation(now, member, "was never sent", message),
            Some(stamp) if stamp.to != member => {
                self.record_violation(now, member, "is for another member", stamp);
            }
            Some(_) => {}
        }
        stamp
    }

    /// Checks a complete database.
    pub(crate) fn store(&mut self, now: u64, member: Id, stamp: &Stamp, bytes: &[u8]) {
        (now, member, stamp, bytes).hash(&mut self.trace);
        if let Some(problem) = self.snapshots.store(*stamp, bytes) {
            self.record_violation(now, member, problem, stamp);
        }
    }

    /// Checks a report about a snapshot to raft.
    pub(crate) fn record_report(
        &mut self,
        now: u64,
        from: Id,
        to: Id,
        incarnation: u64,
        finished: bool,
    ) {
        (now, from, to, finished).hash(&mut self.trace);
        if let Some(problem) = self
            .snapshots
            .record_report((from, to, incarnation), finished)
        {
            self.record_violation(now, from, problem, &("a snapshot to", to));
        }
    }

    /// Checks the result that the sender of a snapshot received.
    pub(crate) fn record_outcome(&mut self, now: u64, stamp: Stamp, accepted: bool) {
        if let Some(problem) = self.snapshots.record_outcome(stamp, accepted) {
            self.record_violation(now, stamp.from, problem, &stamp);
        }
    }

    /// A member was stopped normally.
    pub(crate) fn record_stop(&mut self, now: u64, id: Id, incarnation: u64) {
        (now, id, "stopped").hash(&mut self.trace);
        for to in self.snapshots.mismatched_receivers(id, incarnation) {
            let subject = ("snapshots to", to);
            self.record_violation(
                now,
                id,
                "were not reported once each as they ended",
                &subject,
            );
        }
    }

    /// A member was killed.
    pub(crate) fn record_kill(&mut self, id: Id) {
        self.snapshots.discard_sender(id);
    }

    /// From now on, a message from `from` must reach `to` within the limit.
    pub(crate) fn expect_delivery(&mut self, now: u64, from: Id, to: Id) {
        (now, from, to, "expected").hash(&mut self.trace);
        self.expected_deliveries.insert((from, to), now);
    }

    /// The link has failed again, so no message is expected.
    pub(crate) fn cancel_expectation(&mut self, from: Id, to: Id) {
        self.expected_deliveries.remove(&(from, to));
    }

    pub(crate) fn is_delivery_expected(&self, from: Id, to: Id) -> bool {
        self.expected_deliveries.contains_key(&(from, to))
    }

    /// Records a violation for each link that has delivered no message for longer than `limit`, and for each transfer
    /// whose outcome is overdue.
    pub(crate) fn check_deadlines(&mut self, now: u64, limit: u64) {
        for stamp in self.snapshots.overdue(now) {
            self.record_violation(now, stamp.from, "is not reported", &stamp);
        }
        let overdue = self
            .expected_deliveries
            .iter()
            .filter(|(_, since)| now > *since + limit);
        for ((from, to), since) in overdue
            .map(|(link, since)| (*link, *since))
            .collect::<Vec<_>>()
        {
            let elapsed = now - since;
            self.violations.push(format!(
                "{now} ms: {from} to {to} healed {elapsed} ms ago and carries nothing"
            ));
            self.expected_deliveries.remove(&(from, to));
        }
    }

    /// Records another event that must be the same in two runs of a seed.
    pub(crate) fn record_event(&mut self, event: impl Hash) {
        event.hash(&mut self.trace);
    }

    /// A hash of all events, to compare two runs.
    pub(crate) fn trace(&self) -> u64 {
        self.trace.finish()
    }

    fn record_violation(
        &mut self,
        now: u64,
        member: Id,
        problem: &str,
        subject: &dyn std::fmt::Debug,
    ) {
        self.violations
            .push(format!("{now} ms, at {member}: {subject:?} {problem}"));
    }
}

/// Tests that the checks detect each kind of violation and report no false positives.
mod tests {
    use super::*;

    const FLOW: (Id, Id, u64) = (1, 2, 1);

    fn send_messages(ledger: &mut Ledger, count: usize, channel: Channel) -> Vec<Message> {
        let (from, to, incarnation) = FLOW;
        (0..count)
            .map(|_| {
                ledger
                    .send(0, from, to, incarnation, channel, Class::Append)
                    .message()
            })
            .collect()
    }

    fn count_violations(scenario: impl FnOnce(&mut Ledger)) -> usize {
        let mut ledger = Ledger::default();
        scenario(&mut ledger);
        ledger.violations.len()
    }

    #[test]
    fn ordered_or_lost_messages_are_not_violations() {
        let count = count_violations(|ledger| {
            let messages = send_messages(ledger, 5, Channel::MsgApp);
            for index in [0, 1, 3, 4] {
                ledger.record_arrival(0, 2, &messages[index]);
            }
            // After a restart, the sender numbers its messages from 1 again.
            let after_restart = ledger.send(0, 1, 2, 2, Channel::MsgApp, Class::Append);
            ledger.record_arrival(0, 2, &after_restart.message());
        });
        assert_eq!(count, 0);
    }

    #[test]
    fn a_stream_that_repeats_or_reorders_is_caught() {
        for order in [vec![0, 0], vec![1, 0], vec![0, 2, 1]] {
            let count = count_violations(|ledger| {
                let messages = send_messages(ledger, 3, Channel::Message);
                for index in &order {
                    ledger.record_arrival(0, 2, &messages[*index]);
                }
            });
            assert_eq!(count, 1, "{order:?}");
        }
    }

    #[test]
    fn posts_may_arrive_in_any_order_but_only_once() {
        for (order, expected) in [(vec![1, 0], 0), (vec![0, 1, 0], 1)] {
            let count = count_violations(|ledger| {
                let messages = send_messages(ledger, 2, Channel::Pipeline);
                for index in &order {
                    ledger.record_arrival(0, 2, &messages[*index]);
                }
            });
            assert_eq!(count, expected, "{order:?}");
        }
    }

    #[test]
    fn spurious_modified_and_misrouted_messages_are_caught() {
        let mut other = Ledger::default();
        let unsent = send_messages(&mut other, 2, Channel::MsgApp).remove(1);
        let count = count_violations(|ledger| {
            let message = send_messages(ledger, 1, Channel::MsgApp).remove(0);
            ledger.record_arrival(0, 2, &unsent);
            let mut modified = message.clone();
            modified.commit += 1;
            ledger.record_arrival(0, 2, &modified);
            ledger.record_arrival(0, 2, &Message::default());
        });
        assert_eq!(count, 3);
        let count = count_violations(|ledger| {
            let message = send_messages(ledger, 1, Channel::MsgApp).remove(0);
            ledger.record_arrival(0, 3, &message);
        });
        assert_eq!(count, 1);
    }

    #[test]
    fn a_healed_link_must_deliver_a_message_sent_after_healing() {
        let run = |sent_at: u64| {
            count_violations(|ledger| {
                let stamp = ledger.send(sent_at, 1, 2, 1, Channel::MsgApp, Class::Append);
                ledger.expect_delivery(100, 1, 2);
                ledger.record_arrival(150, 2, &stamp.message());
                ledger.check_deadlines(1100, 1000);
                ledger.check_deadlines(1101, 1000);
            })
        };
        assert_eq!((run(99), run(100)), (1, 0));
    }
}
