//! Checks of snapshots: databases arrive complete, and the end of each transfer is reported.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::message::{Id, Stamp};

/// Longest time of a transfer: a dial, five chunks and an answer, each at its deadline, and the body of the answer.
const REPORT_WITHIN_MS: u64 = 60_000;

/// A run of the sender, and the receiver.
type Flow = (Id, Id, u64);

#[derive(Default)]
pub(crate) struct Snapshots {
    /// Databases that are complete at their receiver, and whose message has not reached raft yet.
    stored: HashSet<Stamp>,
    stepped: HashSet<Stamp>,
    /// Transfers whose end was not reported yet, by start time.
    open: BTreeMap<Stamp, u64>,
    tallies: HashMap<Flow, Tally>,
    /// Number of successful and of failed transfers.
    pub ended: (u64, u64),
}

#[derive(Default)]
struct Tally {
    sent: u64,
    /// Reports to raft: successful, failed.
    reported: (u64, u64),
    /// Results that the senders received: successful, failed.
    ended: (u64, u64),
}

fn count(pair: &mut (u64, u64), good: bool) {
    *(if good { &mut pair.0 } else { &mut pair.1 }) += 1;
}

impl Snapshots {
    pub(crate) fn sent(&mut self, stamp: Stamp) {
        self.open.insert(stamp, stamp.sent_at);
        let flow = (stamp.from, stamp.to, stamp.life);
        self.tallies.entry(flow).or_default().sent += 1;
    }

    /// Checks a complete database. Returns what is wrong, if anything.
    pub(crate) fn store(&mut self, stamp: Stamp, bytes: &[u8]) -> Option<&'static str> {
        if stamp.breaks_off() {
            Some("is complete, though its source broke off")
        } else if stamp.database() != bytes {
            Some("is not the database that was sent")
        } else if !self.stored.insert(stamp) {
            Some("was stored twice")
        } else {
            None
        }
    }

    /// Checks a snapshot message that reaches raft. Returns what is wrong, if anything.
    pub(crate) fn step(&mut self, stamp: Stamp) -> Option<&'static str> {
        self.stepped.insert(stamp);
        let has_database = self.stored.remove(&stamp);
        (!has_database).then_some("was stepped without its database")
    }

    /// Checks a report to raft. Returns what is wrong, if anything.
    pub(crate) fn reported(&mut self, flow: Flow, finished: bool) -> Option<&'static str> {
        let tally = self.tallies.entry(flow).or_default();
        count(&mut tally.reported, finished);
        (tally.reported.0 + tally.reported.1 > tally.sent).then_some("was reported too often")
    }

    /// Checks the result that the sender of a snapshot received. Returns what is wrong, if anything.
    pub(crate) fn ended(&mut self, stamp: Stamp, accepted: bool) -> Option<&'static str> {
        count(&mut self.ended, accepted);
        let flow = (stamp.from, stamp.to, stamp.life);
        count(&mut self.tallies.entry(flow).or_default().ended, accepted);
        if self.open.remove(&stamp).is_none() {
            Some("ended twice")
        } else if accepted && !self.stepped.contains(&stamp) {
            Some("was accepted, and nobody has stepped it")
        } else {
            None
        }
    }

    /// Members that were stopped normally and did not get a report for each transfer.
    pub(crate) fn unequal(&self, from: Id, life: u64) -> Vec<Id> {
        let of = self.tallies.iter().filter(|((whose, _, which), tally)| {
            let all = tally.ended.0 + tally.ended.1;
            (*whose, *which) == (from, life) && (tally.reported != tally.ended || all != tally.sent)
        });
        of.map(|((_, to, _), _)| *to).collect()
    }

    /// The sender was killed, so no more reports are expected.
    pub(crate) fn forget(&mut self, from: Id) {
        self.open.retain(|stamp, _| stamp.from != from);
    }

    /// Transfers whose end is overdue.
    pub(crate) fn overdue(&mut self, now: u64) -> Vec<Stamp> {
        let late = self
            .open
            .iter()
            .filter(|(_, since)| now > *since + REPORT_WITHIN_MS);
        let late: Vec<Stamp> = late.map(|(stamp, _)| *stamp).collect();
        self.open.retain(|stamp, _| !late.contains(stamp));
        late
    }
}

/// The checks find each violation, and report nothing else.
mod tests {
    use super::{
        super::{
            ledger::Ledger,
            message::{Class, Way},
        },
        *,
    };

    fn sent(ledger: &mut Ledger) -> Stamp {
        ledger.send(0, 1, 2, 1, Way::Snapshot, Class::Snapshot)
    }

    fn violations(run: impl FnOnce(&mut Ledger, Stamp)) -> usize {
        let mut ledger = Ledger::default();
        let stamp = sent(&mut ledger);
        run(&mut ledger, stamp);
        ledger.violations.len()
    }

    #[test]
    fn a_complete_snapshot_with_one_report_is_no_violation() {
        let count = violations(|ledger, stamp| {
            ledger.begin(0, 2, &stamp.message()).unwrap();
            ledger.store(0, 2, &stamp, &stamp.database());
            ledger.arrive(0, 2, &stamp.message());
            ledger.reported(0, 1, 2, 1, true);
            ledger.ended(0, stamp, true);
            let failed = sent(ledger);
            ledger.reported(0, 1, 2, 1, false);
            ledger.ended(0, failed, false);
            ledger.stopped(0, 1, 1);
            ledger.check_expected(REPORT_WITHIN_MS + 1, 1000);
        });
        assert_eq!(count, 0);
    }

    #[test]
    fn a_wrong_database_and_one_in_the_wrong_place_are_caught() {
        let stored = |at, bytes: fn(&Stamp) -> Vec<u8>| {
            violations(|ledger, stamp| {
                let begun = ledger.begin(0, at, &stamp.message());
                ledger.store(0, at, &begun.unwrap(), &bytes(&stamp));
            })
        };
        assert_eq!(stored(2, |stamp| stamp.database().to_vec()), 0);
        assert_eq!(stored(3, |stamp| stamp.database().to_vec()), 1);
        assert_eq!(stored(2, |stamp| [&stamp.database()[..], b"x"].concat()), 1);
        let broken = violations(|ledger, mut stamp| {
            while !stamp.breaks_off() {
                stamp = sent(ledger);
            }
            ledger.store(0, 2, &stamp, &stamp.database());
        });
        assert_eq!(broken, 1);
    }

    #[test]
    fn a_step_without_the_database_is_caught() {
        let count = violations(|ledger, stamp| ledger.arrive(0, 2, &stamp.message()));
        assert_eq!(count, 1);
    }

    #[test]
    fn too_many_and_too_few_reports_are_caught() {
        let twice = violations(|ledger, _| {
            ledger.reported(0, 1, 2, 1, false);
            ledger.reported(0, 1, 2, 1, false);
        });
        let unfounded = violations(|ledger, stamp| ledger.ended(0, stamp, true));
        let never = violations(|ledger, _| ledger.check_expected(REPORT_WITHIN_MS + 1, 1000));
        let unequal = violations(|ledger, stamp| {
            ledger.reported(0, 1, 2, 1, true);
            ledger.ended(0, stamp, false);
            ledger.stopped(0, 1, 1);
        });
        let killed = violations(|ledger, _| {
            ledger.killed(1);
            ledger.check_expected(REPORT_WITHIN_MS + 1, 1000);
        });
        assert_eq!((twice, unfounded, never, unequal, killed), (1, 1, 1, 1, 0));
    }
}
