//! Snapshot checks: databases arrive complete, and the outcome of each transfer is reported.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::message::{Id, Stamp};

/// Maximum duration of a transfer: a dial, five chunks and a response, each at its deadline, plus the response body.
const REPORT_TIMEOUT_MS: u64 = 60_000;

/// The sender, the receiver, and the sender's incarnation.
type Flow = (Id, Id, u64);

#[derive(Default)]
pub(crate) struct Snapshots {
    /// Databases that are complete at their receiver, and whose message has not reached raft yet.
    stored: HashSet<Stamp>,
    stepped: HashSet<Stamp>,
    /// Transfers whose outcome has not been reported yet, with their start times.
    in_flight: BTreeMap<Stamp, u64>,
    tallies: HashMap<Flow, Tally>,
    /// Number of successful and of failed transfers.
    pub outcomes: (u64, u64),
}

#[derive(Default)]
struct Tally {
    sent: u64,
    /// Reports to raft: successful, failed.
    reports: (u64, u64),
    /// Results that the senders received: successful, failed.
    outcomes: (u64, u64),
}

fn count_outcome(pair: &mut (u64, u64), succeeded: bool) {
    *(if succeeded { &mut pair.0 } else { &mut pair.1 }) += 1;
}

impl Snapshots {
    pub(crate) fn record_send(&mut self, stamp: Stamp) {
        self.in_flight.insert(stamp, stamp.sent_at);
        let flow = (stamp.from, stamp.to, stamp.incarnation);
        self.tallies.entry(flow).or_default().sent += 1;
    }

    /// Checks a complete database. Returns what is wrong, if anything.
    pub(crate) fn store(&mut self, stamp: Stamp, bytes: &[u8]) -> Option<&'static str> {
        if stamp.source_fails() {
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
    pub(crate) fn record_report(&mut self, flow: Flow, finished: bool) -> Option<&'static str> {
        let tally = self.tallies.entry(flow).or_default();
        count_outcome(&mut tally.reports, finished);
        (tally.reports.0 + tally.reports.1 > tally.sent).then_some("was reported too often")
    }

    /// Checks the result that the sender of a snapshot received. Returns what is wrong, if anything.
    pub(crate) fn record_outcome(&mut self, stamp: Stamp, accepted: bool) -> Option<&'static str> {
        count_outcome(&mut self.outcomes, accepted);
        let flow = (stamp.from, stamp.to, stamp.incarnation);
        count_outcome(
            &mut self.tallies.entry(flow).or_default().outcomes,
            accepted,
        );
        if self.in_flight.remove(&stamp).is_none() {
            Some("ended twice")
        } else if accepted && !self.stepped.contains(&stamp) {
            Some("was accepted, and nobody has stepped it")
        } else {
            None
        }
    }

    /// The receivers for which a sender that stopped normally did not get exactly one matching report per transfer.
    pub(crate) fn mismatched_receivers(&self, from: Id, incarnation: u64) -> Vec<Id> {
        let mismatched = self
            .tallies
            .iter()
            .filter(|((sender, _, sender_incarnation), tally)| {
                let total = tally.outcomes.0 + tally.outcomes.1;
                (*sender, *sender_incarnation) == (from, incarnation)
                    && (tally.reports != tally.outcomes || total != tally.sent)
            });
        mismatched.map(|((_, to, _), _)| *to).collect()
    }

    /// The sender was killed, so no more reports are expected.
    pub(crate) fn discard_sender(&mut self, from: Id) {
        self.in_flight.retain(|stamp, _| stamp.from != from);
    }

    /// Transfers whose outcome is overdue.
    pub(crate) fn overdue(&mut self, now: u64) -> Vec<Stamp> {
        let overdue = self
            .in_flight
            .iter()
            .filter(|(_, since)| now > *since + REPORT_TIMEOUT_MS);
        let overdue: Vec<Stamp> = overdue.map(|(stamp, _)| *stamp).collect();
        self.in_flight.retain(|stamp, _| !overdue.contains(stamp));
        overdue
    }
}

/// Tests that the checks detect each kind of violation and report no false positives.
mod tests {
    use super::{
        super::{
            ledger::Ledger,
            message::{Channel, Class},
        },
        *,
    };

    fn send_snapshot(ledger: &mut Ledger) -> Stamp {
        ledger.send(0, 1, 2, 1, Channel::Snapshot, Class::Snapshot)
    }

    fn count_violations(run: impl FnOnce(&mut Ledger, Stamp)) -> usize {
        let mut ledger = Ledger::default();
        let stamp = send_snapshot(&mut ledger);
        run(&mut ledger, stamp);
        ledger.violations.len()
    }

    #[test]
    fn a_complete_snapshot_with_one_report_is_not_a_violation() {
        let count = count_violations(|ledger, stamp| {
            ledger
                .record_snapshot_start(0, 2, &stamp.message())
                .unwrap();
            ledger.store(0, 2, &stamp, &stamp.database());
            ledger.record_arrival(0, 2, &stamp.message());
            ledger.record_report(0, 1, 2, 1, true);
            ledger.record_outcome(0, stamp, true);
            let failed_stamp = send_snapshot(ledger);
            ledger.record_report(0, 1, 2, 1, false);
            ledger.record_outcome(0, failed_stamp, false);
            ledger.record_stop(0, 1, 1);
            ledger.check_deadlines(REPORT_TIMEOUT_MS + 1, 1000);
        });
        assert_eq!(count, 0);
    }

    #[test]
    fn a_wrong_or_misrouted_database_is_caught() {
        let violations_for = |receiver, bytes: fn(&Stamp) -> Vec<u8>| {
            count_violations(|ledger, stamp| {
                let started_stamp = ledger.record_snapshot_start(0, receiver, &stamp.message());
                ledger.store(0, receiver, &started_stamp.unwrap(), &bytes(&stamp));
            })
        };
        assert_eq!(violations_for(2, |stamp| stamp.database().to_vec()), 0);
        assert_eq!(violations_for(3, |stamp| stamp.database().to_vec()), 1);
        assert_eq!(
            violations_for(2, |stamp| [&stamp.database()[..], b"x"].concat()),
            1
        );
        let failed_source = count_violations(|ledger, mut stamp| {
            while !stamp.source_fails() {
                stamp = send_snapshot(ledger);
            }
            ledger.store(0, 2, &stamp, &stamp.database());
        });
        assert_eq!(failed_source, 1);
    }

    #[test]
    fn a_snapshot_stepped_without_its_database_is_caught() {
        let count = count_violations(|ledger, stamp| ledger.record_arrival(0, 2, &stamp.message()));
        assert_eq!(count, 1);
    }

    #[test]
    fn duplicate_missing_and_mismatched_snapshot_reports_are_caught() {
        let reported_twice = count_violations(|ledger, _| {
            ledger.record_report(0, 1, 2, 1, false);
            ledger.record_report(0, 1, 2, 1, false);
        });
        let never_stepped = count_violations(|ledger, stamp| ledger.record_outcome(0, stamp, true));
        let never_reported =
            count_violations(|ledger, _| ledger.check_deadlines(REPORT_TIMEOUT_MS + 1, 1000));
        let mismatched = count_violations(|ledger, stamp| {
            ledger.record_report(0, 1, 2, 1, true);
            ledger.record_outcome(0, stamp, false);
            ledger.record_stop(0, 1, 1);
        });
        let killed = count_violations(|ledger, _| {
            ledger.record_kill(1);
            ledger.check_deadlines(REPORT_TIMEOUT_MS + 1, 1000);
        });
        assert_eq!(
            (
                reported_twice,
                never_stepped,
                never_reported,
                mismatched,
                killed
            ),
            (1, 1, 1, 1, 0)
        );
    }
}
