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
    message::{Class, Id, Stamp, Way},
    snapshots::Snapshots,
};

type Flow = (Id, Id, Way, Class);

#[derive(Default)]
pub(crate) struct Ledger {
    /// The newest message sent on each flow: run of the sender, and number.
    sent: HashMap<Flow, (u64, u64)>,
    /// The newest message received on each flow.
    arrived: HashMap<Flow, (u64, u64)>,
    /// Posted messages, whose order may vary.
    posted: HashSet<(Id, Id, Class, u64, u64)>,
    pub snapshots: Snapshots,
    /// Links that must deliver a message sent at this time or later.
    expected: BTreeMap<(Id, Id), u64>,
    /// How long the links took to recover, in milliseconds.
    pub recoveries: Vec<u64>,
    pub violations: Vec<String>,
    /// Number of received messages by channel and class.
    pub arrivals: BTreeMap<(Way, Class), u64>,
    trace: DefaultHasher,
}

impl Ledger {
    /// Creates the stamp for the next message of a flow.
    pub(crate) fn send(
        &mut self,
        now: u64,
        from: Id,
        to: Id,
        life: u64,
        way: Way,
        class: Class,
    ) -> Stamp {
        let newest = self.sent.entry((from, to, way, class)).or_default();
        *newest = match *newest {
            (of_life, number) if of_life == life => (life, number + 1),
            _ => (life, 1),
        };
        let stamp = Stamp {
            from,
            to,
            life,
            way,
            class,
            number: newest.1,
            sent_at: now,
        };
        if class == Class::Snapshot {
            self.snapshots.sent(stamp);
        }
        stamp
    }

    /// Checks a message that reached the raft of `at`.
    pub(crate) fn arrive(&mut self, now: u64, at: Id, message: &Message) {
        let Some(stamp) = Stamp::read(message) else {
            return self.violation(now, at, "was never sent", message);
        };
        (now, at, stamp).hash(&mut self.trace);
        *self.arrivals.entry((stamp.way, stamp.class)).or_default() += 1;
        let flow = (stamp.from, stamp.to, stamp.way, stamp.class);
        let which = (stamp.life, stamp.number);
        if stamp.to != at {
            self.violation(now, at, "is for another member", &stamp);
        }
        if self.sent.get(&flow).is_none_or(|newest| which > *newest) {
            self.violation(now, at, "is not sent yet", &stamp);
        }
        if stamp.class == Class::Snapshot
            && let Some(wrong) = self.snapshots.step(stamp)
        {
            self.violation(now, at, wrong, &stamp);
        }
        if matches!(stamp.way, Way::Pipeline | Way::Snapshot) {
            let key = (stamp.from, stamp.to, stamp.class, stamp.life, stamp.number);
            if !self.posted.insert(key) {
                self.violation(now, at, "was posted twice", &stamp);
            }
        } else {
            let newest = self.arrived.entry(flow).or_default();
            if which == *newest {
                self.violation(now, at, "came twice on a stream", &stamp);
            } else if which < *newest {
                self.violation(now, at, "came out of order on a stream", &stamp);
            } else {
                *newest = which;
            }
        }
        let link = (stamp.from, stamp.to);
        if self
            .expected
            .get(&link)
            .is_some_and(|since| stamp.sent_at >= *since)
        {
            let since = self.expected.remove(&link).unwrap();
            self.recoveries.push(now - since);
        }
    }

    /// Checks a snapshot whose database starts to arrive at `at`. Returns its stamp, if it has one.
    pub(crate) fn begin(&mut self, now: u64, at: Id, message: &Message) -> Option<Stamp> {
        let stamp = Stamp::read(message).filter(|stamp| stamp.class == Class::Snapshot);
        match &stamp {
            None => self.violation(now, at, "was never sent", message),
            Some(stamp) if stamp.to != at => {
                self.violation(now, at, "is for another member", stamp);
            }
            Some(_) => {}
        }
        stamp
    }

    /// Checks a complete database.
    pub(crate) fn store(&mut self, now: u64, at: Id, stamp: &Stamp, bytes: &[u8]) {
        (now, at, stamp, bytes).hash(&mut self.trace);
        if let Some(wrong) = self.snapshots.store(*stamp, bytes) {
            self.violation(now, at, wrong, stamp);
        }
    }

    /// Checks a report about a snapshot to raft.
    pub(crate) fn reported(&mut self, now: u64, from: Id, to: Id, life: u64, finished: bool) {
        (now, from, to, finished).hash(&mut self.trace);
        if let Some(wrong) = self.snapshots.reported((from, to, life), finished) {
            self.violation(now, from, wrong, &("a snapshot to", to));
        }
    }

    /// Checks the result that the sender of a snapshot received.
    pub(crate) fn ended(&mut self, now: u64, stamp: Stamp, accepted: bool) {
        if let Some(wrong) = self.snapshots.ended(stamp, accepted) {
            self.violation(now, stamp.from, wrong, &stamp);
        }
    }

    /// A member was stopped normally.
    pub(crate) fn stopped(&mut self, now: u64, id: Id, life: u64) {
        (now, id, "stopped").hash(&mut self.trace);
        for to in self.snapshots.unequal(id, life) {
            let which = ("snapshots to", to);
            self.violation(now, id, "were not reported once each as they ended", &which);
        }
    }

    /// A member was killed.
    pub(crate) fn killed(&mut self, id: Id) {
        self.snapshots.forget(id);
    }

    /// From now on, a message from `from` must reach `to` within the limit.
    pub(crate) fn owe(&mut self, now: u64, from: Id, to: Id) {
        (now, from, to, "expected").hash(&mut self.trace);
        self.expected.insert((from, to), now);
    }

    /// The link has failed again, so no message is expected.
    pub(crate) fn excuse(&mut self, from: Id, to: Id) {
        self.expected.remove(&(from, to));
    }

    pub(crate) fn is_owed(&self, from: Id, to: Id) -> bool {
        self.expected.contains_key(&(from, to))
    }

    /// Links that have delivered no message for longer than `limit`, and transfers whose end is overdue.
    pub(crate) fn check_expected(&mut self, now: u64, limit: u64) {
        for stamp in self.snapshots.overdue(now) {
            self.violation(now, stamp.from, "is not reported", &stamp);
        }
        let late = self
            .expected
            .iter()
            .filter(|(_, since)| now > *since + limit);
        for ((from, to), since) in late
            .map(|(link, since)| (*link, *since))
            .collect::<Vec<_>>()
        {
            let waited = now - since;
            self.violations.push(format!(
                "{now} ms: {from} to {to} healed {waited} ms ago and carries nothing"
            ));
            self.expected.remove(&(from, to));
        }
    }

    /// Records another event that must be the same in two runs of a seed.
    pub(crate) fn note(&mut self, event: impl Hash) {
        event.hash(&mut self.trace);
    }

    /// A hash of all events, to compare two runs.
    pub(crate) fn trace(&self) -> u64 {
        self.trace.finish()
    }

    fn violation(&mut self, now: u64, at: Id, what: &str, which: &dyn std::fmt::Debug) {
        self.violations
            .push(format!("{now} ms, at {at}: {which:?} {what}"));
    }
}

/// The checks find each violation, and report nothing else.
mod tests {
    use super::*;

    const FLOW: (Id, Id, u64) = (1, 2, 1);

    fn sent(ledger: &mut Ledger, count: usize, way: Way) -> Vec<Message> {
        let (from, to, life) = FLOW;
        (0..count)
            .map(|_| ledger.send(0, from, to, life, way, Class::Append).message())
            .collect()
    }

    fn violations(arrive: impl FnOnce(&mut Ledger)) -> usize {
        let mut ledger = Ledger::default();
        arrive(&mut ledger);
        ledger.violations.len()
    }

    #[test]
    fn ordered_and_lost_messages_are_no_violation() {
        let count = violations(|ledger| {
            let messages = sent(ledger, 5, Way::MsgApp);
            for index in [0, 1, 3, 4] {
                ledger.arrive(0, 2, &messages[index]);
            }
            // After a restart, the sender starts again with 1.
            let again = ledger.send(0, 1, 2, 2, Way::MsgApp, Class::Append);
            ledger.arrive(0, 2, &again.message());
        });
        assert_eq!(count, 0);
    }

    #[test]
    fn a_stream_that_repeats_or_reorders_is_caught() {
        for order in [vec![0, 0], vec![1, 0], vec![0, 2, 1]] {
            let count = violations(|ledger| {
                let messages = sent(ledger, 3, Way::Message);
                for index in &order {
                    ledger.arrive(0, 2, &messages[*index]);
                }
            });
            assert_eq!(count, 1, "{order:?}");
        }
    }

    #[test]
    fn posts_may_come_in_any_order_but_once_only() {
        for (order, expected) in [(vec![1, 0], 0), (vec![0, 1, 0], 1)] {
            let count = violations(|ledger| {
                let messages = sent(ledger, 2, Way::Pipeline);
                for index in &order {
                    ledger.arrive(0, 2, &messages[*index]);
                }
            });
            assert_eq!(count, expected, "{order:?}");
        }
    }

    #[test]
    fn an_invented_a_changed_and_a_misled_message_are_caught() {
        let mut other = Ledger::default();
        let early = sent(&mut other, 2, Way::MsgApp).remove(1);
        let count = violations(|ledger| {
            let message = sent(ledger, 1, Way::MsgApp).remove(0);
            ledger.arrive(0, 2, &early);
            let mut changed = message.clone();
            changed.commit += 1;
            ledger.arrive(0, 2, &changed);
            ledger.arrive(0, 2, &Message::default());
        });
        assert_eq!(count, 3);
        let count = violations(|ledger| {
            let message = sent(ledger, 1, Way::MsgApp).remove(0);
            ledger.arrive(0, 3, &message);
        });
        assert_eq!(count, 1);
    }

    #[test]
    fn a_healed_link_must_carry_something_sent_since() {
        let run = |sent_at: u64| {
            violations(|ledger| {
                let before = ledger.send(sent_at, 1, 2, 1, Way::MsgApp, Class::Append);
                ledger.owe(100, 1, 2);
                ledger.arrive(150, 2, &before.message());
                ledger.check_expected(1100, 1000);
                ledger.check_expected(1101, 1000);
            })
        };
        assert_eq!((run(99), run(100)), (1, 0));
    }
}
