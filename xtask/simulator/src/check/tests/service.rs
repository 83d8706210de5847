//! Spoiled histories of three members. Member 0 leads, and its disk hangs from second 20 to 50.

use testkit::request;

use super::*;
use crate::{
    history::{Miss, Probe},
    plan::Volume,
};

const HUNG: Fault = Fault::HungDisk { writes: false };

/// A history with this fault in place of the hanging disk, and with a change.
fn with(fault: Fault, change: impl FnOnce(&mut History)) -> impl FnOnce(&mut History) {
    move |h| {
        h.formed = Some(s(2));
        h.machines.push((s(0), vec![0, 1, 2]));
        h.starts.extend([0, 1, 2].map(|member| (s(0), member)));
        h.fault(fault, &[0], 20, 50);
        change(h);
    }
}

/// The same, with two changes.
fn with_both(
    first: impl FnOnce(&mut History),
    second: impl FnOnce(&mut History),
) -> impl FnOnce(&mut History) {
    with(HUNG, |h| {
        first(h);
        second(h);
    })
}

/// A client fails at a member in each of these seconds.
fn misses(member: usize, from: u64, to: u64) -> impl FnOnce(&mut History) {
    let miss = move |at| Miss {
        member,
        time: s(at)..s(at),
        method: PutRequest::PATH,
        error: ServerError::Timeout,
    };
    move |h| h.errands.push((from..=to).map(miss).collect())
}

fn elect(history: &mut History, at: u64, member: usize) {
    let term = history.leaders.len() as u64 + 1;
    history.leaders.push(Leadership {
        at: s(at),
        member,
        term,
    });
}

#[test]
fn a_well_member_serves_after_three_election_timeouts() {
    accepts(with(HUNG, misses(1, 21, 24)));
    accepts(with(HUNG, misses(0, 21, 40)));
    for fault in [HUNG, Fault::FullDisk, Fault::Kill, Fault::Cut, Fault::Pause] {
        rejects("not served", with(fault, misses(1, 21, 25)));
    }
}

#[test]
fn nothing_is_promised_without_a_well_majority() {
    let second =
        |fault, from, to| with_both(misses(1, 21, 25), move |h| h.fault(fault, &[2], from, to));
    accepts(second(Fault::Kill, 15, 40));
    // It still recovers.
    accepts(second(Fault::Kill, 13, 14));
    rejects("not served", second(Fault::Kill, 1, 9));
    rejects("not served", second(Fault::Clock { seconds: 9 }, 15, 40));
    accepts(with_both(misses(1, 21, 25), |h| h.starts.push((s(15), 2))));
    accepts(with_both(misses(1, 21, 25), |h| h.formed = Some(s(30))));
    accepts(with(Fault::Learner, misses(1, 21, 40)));
}

#[test]
fn nothing_is_promised_under_a_leader_with_flaky_links() {
    accepts(with(Fault::Deaf, misses(1, 21, 40)));
    accepts(with(Fault::Cut, misses(1, 51, 58)));
    rejects(
        "not served",
        with(Fault::Deaf, |h| {
            elect(h, 22, 1);
            misses(1, 21, 40)(h);
        }),
    );
}

#[test]
fn a_new_fault_or_a_lost_election_begins_the_time_again() {
    let campaign = |h: &mut History| h.unrest.push((s(22), 2));
    accepts(with_both(misses(1, 21, 25), campaign));
    rejects("not served", with_both(misses(1, 21, 26), campaign));
    accepts(with_both(misses(1, 21, 25), |h| {
        h.fault(Fault::Kill, &[0], 23, 50)
    }));
    // This one is won, and that one is not of a well member.
    rejects(
        "not served",
        with_both(misses(1, 21, 25), |h| {
            h.unrest.push((s(22), 1));
            elect(h, 22, 2);
        }),
    );
    rejects(
        "not served",
        with_both(misses(1, 21, 25), |h| h.unrest.push((s(22), 0))),
    );
}

#[test]
fn elections_with_pre_vote_are_not_lost_for_ever() {
    let campaigns = |h: &mut History| h.unrest.extend((22..45).map(|at| (s(at), 2)));
    accepts(with_both(misses(1, 21, 32), campaigns));
    rejects("not served", with_both(misses(1, 21, 40), campaigns));
    accepts(with_both(misses(1, 21, 40), |h| {
        h.settings.flags.push("--pre-vote=false".into());
        campaigns(h);
    }));
}

#[test]
fn a_member_that_is_ready_answers() {
    let lies = |seconds: &'static [u64], truth: u64| {
        move |h: &mut History| {
            h.probes.extend(seconds.iter().map(|at| Probe {
                member: 0,
                time: s(*at)..s(*at) + Duration::from_millis(500),
                is_ready: Some(true),
                lie: (*at != truth).then_some(ServerError::Timeout),
            }));
        }
    };
    let five = &[21, 22, 23, 24, 25];
    rejects("ready member", with(HUNG, lies(five, 0)));
    rejects("ready member", with(Fault::FullDisk, lies(five, 0)));
    accepts(with(HUNG, lies(five, 23)));
    accepts(with(HUNG, lies(&[21, 25], 0)));
    accepts(with(Fault::Cut, lies(five, 0)));
}

#[test]
fn a_watch_advances_or_ends() {
    // The cluster applies revision 5 at second 25.
    let watch = |arrival: Option<u64>, end| {
        move |h: &mut History| {
            h.apply(25, Request::Put(put(5)));
            let event = Event {
                kv: Some(kv(5)),
                ..Default::default()
            };
            let response = WatchResponse {
                events: vec![event],
                ..Default::default()
            };
            h.watches.push(Watch {
                member: 0,
                time: s(15)..s(end),
                request: request::watch("key", "", 5),
                responses: Vec::from_iter(arrival.map(|at| (s(at), response))),
            });
        }
    };
    accepts(with(HUNG, watch(Some(34), 55)));
    rejects("silent", with(HUNG, watch(None, 39)));
    accepts(with(Fault::FullDisk, watch(None, 28)));
    rejects("silent", with(Fault::FullDisk, watch(None, 29)));
    rejects("silent", with(Fault::FullDisk, watch(Some(51), 55)));
    accepts(with(Fault::Pause, watch(Some(51), 55)));
}

/// Grants a second lease of 8 s at second 18, and revokes it.
fn lease_until(revoked: u64) -> impl Fn(&mut History) + Copy {
    move |h| {
        h.apply(18, Request::LeaseGrant(LeaseGrantRequest { id: 8, ttl: 8 }));
        h.apply(revoked, Request::LeaseRevoke(LeaseRevokeRequest { id: 8 }));
    }
}

#[test]
fn a_renewed_lease_stays() {
    let renewed_until = |at| move |h: &mut History| h.renewed.push((8, s(at)));
    rejects(
        "renewed lease",
        with_both(lease_until(27), renewed_until(30)),
    );
    accepts(with_both(lease_until(27), renewed_until(19)));
    accepts(with_both(lease_until(27), |h| {
        renewed_until(30)(h);
        h.fault(Fault::Kill, &[1], 22, 23);
    }));
}

#[test]
fn an_abandoned_lease_ends() {
    accepts(with(HUNG, lease_until(30)));
    rejects("abandoned", with(HUNG, lease_until(40)));
    accepts(with_both(lease_until(40), |h| elect(h, 30, 1)));
    accepts(with_both(lease_until(40), |h| {
        h.call(
            19,
            LeaseKeepAliveRequest { id: 8 },
            Err(ServerError::Timeout),
        )
    }));
}

#[test]
fn a_member_that_cannot_save_a_snapshot_refuses_puts() {
    let put_at = |at, entries: i64, disk| {
        with(Fault::FullDisk, move |h| {
            h.settings.flags.push("--snapshot-count=2".into());
            h.faults[0].1.disk = disk;
            (5..5 + entries).for_each(|revision| h.apply(22, Request::Put(put(revision))));
            h.apply(at, Request::Put(put(5 + entries)));
            h.acknowledge(at, put(5 + entries), 5 + entries);
        })
    };
    rejects("without snapshots", put_at(35, 3, Some(Volume::Data)));
    accepts(put_at(35, 3, Some(Volume::Log)));
    accepts(put_at(35, 2, None));
    accepts(put_at(30, 3, None));
    accepts(put_at(51, 3, None));
}
