//! Invalid histories of a three-member cluster. Member 0 is the leader, and its disk hangs from second 20 to 50.

use testkit::request;

use super::*;
use crate::{
    history::{FailedAttempt, Probe},
    plan::Volume,
};

const HUNG_DISK: Fault = Fault::HungDisk { writes: false };

/// Sets up a history with `fault` instead of the hung disk, and then applies `change`.
fn with_fault(fault: Fault, change: impl FnOnce(&mut History)) -> impl FnOnce(&mut History) {
    move |history| {
        history.formed_at = Some(secs(2));
        history.machines.push((secs(0), vec![0, 1, 2]));
        history
            .starts
            .extend([0, 1, 2].map(|member| (secs(0), member)));
        history.add_fault(fault, &[0], 20, 50);
        change(history);
    }
}

/// Sets up a history with the hung disk, and then applies two changes.
fn with_hung_disk(
    first: impl FnOnce(&mut History),
    second: impl FnOnce(&mut History),
) -> impl FnOnce(&mut History) {
    with_fault(HUNG_DISK, |history| {
        first(history);
        second(history);
    })
}

/// Records a failed client attempt at `member` in each of these seconds.
fn failed_attempts(member: usize, from: u64, to: u64) -> impl FnOnce(&mut History) {
    let attempt = move |at| FailedAttempt {
        member,
        time: secs(at)..secs(at),
        method: PutRequest::PATH,
        error: ServerError::Timeout,
    };
    move |history| {
        history
            .retried_requests
            .push((from..=to).map(attempt).collect())
    }
}

fn elect(history: &mut History, at: u64, member: usize) {
    let term = history.leaders.len() as u64 + 1;
    history.leaders.push(Leadership {
        at: secs(at),
        member,
        term,
    });
}

#[test]
fn a_healthy_member_serves_after_three_election_timeouts() {
    assert_accepted(with_fault(HUNG_DISK, failed_attempts(1, 21, 24)));
    assert_accepted(with_fault(HUNG_DISK, failed_attempts(0, 21, 40)));
    for fault in [
        HUNG_DISK,
        Fault::FullDisk,
        Fault::Kill,
        Fault::Cut,
        Fault::Pause,
    ] {
        assert_violation("not served", with_fault(fault, failed_attempts(1, 21, 25)));
    }
}

#[test]
fn availability_is_not_required_without_a_healthy_majority() {
    let with_second_fault = |fault, from, to| {
        with_hung_disk(failed_attempts(1, 21, 25), move |history| {
            history.add_fault(fault, &[2], from, to)
        })
    };
    assert_accepted(with_second_fault(Fault::Kill, 15, 40));
    // The member is still recovering.
    assert_accepted(with_second_fault(Fault::Kill, 13, 14));
    assert_violation("not served", with_second_fault(Fault::Kill, 1, 9));
    assert_violation(
        "not served",
        with_second_fault(Fault::Clock { seconds: 9 }, 15, 40),
    );
    assert_accepted(with_hung_disk(failed_attempts(1, 21, 25), |history| {
        history.starts.push((secs(15), 2))
    }));
    assert_accepted(with_hung_disk(failed_attempts(1, 21, 25), |history| {
        history.formed_at = Some(secs(30))
    }));
    assert_accepted(with_fault(Fault::Learner, failed_attempts(1, 21, 40)));
}

#[test]
fn availability_is_not_required_under_a_leader_with_flaky_links() {
    assert_accepted(with_fault(Fault::Deaf, failed_attempts(1, 21, 40)));
    assert_accepted(with_fault(Fault::Cut, failed_attempts(1, 51, 58)));
    assert_violation(
        "not served",
        with_fault(Fault::Deaf, |history| {
            elect(history, 22, 1);
            failed_attempts(1, 21, 40)(history);
        }),
    );
}

#[test]
fn a_new_fault_or_a_lost_election_restarts_the_time_limit() {
    let campaign = |history: &mut History| history.election_events.push((secs(22), 2));
    assert_accepted(with_hung_disk(failed_attempts(1, 21, 25), campaign));
    assert_violation(
        "not served",
        with_hung_disk(failed_attempts(1, 21, 26), campaign),
    );
    assert_accepted(with_hung_disk(failed_attempts(1, 21, 25), |history| {
        history.add_fault(Fault::Kill, &[0], 23, 50)
    }));
    // The first election is won, and the second campaign is not by a healthy member.
    assert_violation(
        "not served",
        with_hung_disk(failed_attempts(1, 21, 25), |history| {
            history.election_events.push((secs(22), 1));
            elect(history, 22, 2);
        }),
    );
    assert_violation(
        "not served",
        with_hung_disk(failed_attempts(1, 21, 25), |history| {
            history.election_events.push((secs(22), 0))
        }),
    );
}

#[test]
fn elections_with_pre_vote_must_not_fail_indefinitely() {
    let campaigns = |history: &mut History| {
        history
            .election_events
            .extend((22..45).map(|at| (secs(at), 2)))
    };
    assert_accepted(with_hung_disk(failed_attempts(1, 21, 32), campaigns));
    assert_violation(
        "not served",
        with_hung_disk(failed_attempts(1, 21, 40), campaigns),
    );
    assert_accepted(with_hung_disk(failed_attempts(1, 21, 40), |history| {
        history.settings.flags.push("--pre-vote=false".into());
        campaigns(history);
    }));
}

#[test]
fn a_ready_member_must_respond() {
    let false_ready_probes = |seconds: &'static [u64], successful_second: u64| {
        move |history: &mut History| {
            history.probes.extend(seconds.iter().map(|at| Probe {
                member: 0,
                time: secs(*at)..secs(*at) + Duration::from_millis(500),
                is_ready: Some(true),
                read_error: (*at != successful_second).then_some(ServerError::Timeout),
            }));
        }
    };
    let five_seconds = &[21, 22, 23, 24, 25];
    assert_violation(
        "ready member",
        with_fault(HUNG_DISK, false_ready_probes(five_seconds, 0)),
    );
    assert_violation(
        "ready member",
        with_fault(Fault::FullDisk, false_ready_probes(five_seconds, 0)),
    );
    assert_accepted(with_fault(HUNG_DISK, false_ready_probes(five_seconds, 23)));
    assert_accepted(with_fault(HUNG_DISK, false_ready_probes(&[21, 25], 0)));
    assert_accepted(with_fault(Fault::Cut, false_ready_probes(five_seconds, 0)));
}

#[test]
fn a_watch_must_make_progress_or_close() {
    // The cluster applies revision 5 at second 25.
    let watch = |arrival: Option<u64>, end| {
        move |history: &mut History| {
            history.record_apply(25, Request::Put(put(5)));
            let event = Event {
                kv: Some(kv(5)),
                ..Default::default()
            };
            let response = WatchResponse {
                events: vec![event],
                ..Default::default()
            };
            history.watches.push(Watch {
                member: 0,
                time: secs(15)..secs(end),
                request: request::watch("key", "", 5),
                responses: Vec::from_iter(arrival.map(|at| (secs(at), response))),
            });
        }
    };
    assert_accepted(with_fault(HUNG_DISK, watch(Some(34), 55)));
    assert_violation("silent", with_fault(HUNG_DISK, watch(None, 39)));
    assert_accepted(with_fault(Fault::FullDisk, watch(None, 28)));
    assert_violation("silent", with_fault(Fault::FullDisk, watch(None, 29)));
    assert_violation("silent", with_fault(Fault::FullDisk, watch(Some(51), 55)));
    assert_accepted(with_fault(Fault::Pause, watch(Some(51), 55)));
}

/// Grants a second lease, with an 8 s TTL, at second 18, and revokes it at `revoked_at`.
fn lease_until(revoked_at: u64) -> impl Fn(&mut History) + Copy {
    move |history| {
        history.record_apply(18, Request::LeaseGrant(LeaseGrantRequest { id: 8, ttl: 8 }));
        history.record_apply(
            revoked_at,
            Request::LeaseRevoke(LeaseRevokeRequest { id: 8 }),
        );
    }
}

#[test]
fn a_renewed_lease_must_not_expire() {
    let renewed_until =
        |at| move |history: &mut History| history.renewed_leases.push((8, secs(at)));
    assert_violation(
        "renewed lease",
        with_hung_disk(lease_until(27), renewed_until(30)),
    );
    assert_accepted(with_hung_disk(lease_until(27), renewed_until(19)));
    assert_accepted(with_hung_disk(lease_until(27), |history| {
        renewed_until(30)(history);
        history.add_fault(Fault::Kill, &[1], 22, 23);
    }));
}

#[test]
fn an_abandoned_lease_must_expire() {
    assert_accepted(with_fault(HUNG_DISK, lease_until(30)));
    assert_violation("abandoned", with_fault(HUNG_DISK, lease_until(40)));
    assert_accepted(with_hung_disk(lease_until(40), |history| {
        elect(history, 30, 1)
    }));
    assert_accepted(with_hung_disk(lease_until(40), |history| {
        history.record_rpc(
            19,
            LeaseKeepAliveRequest { id: 8 },
            Err(ServerError::Timeout),
        )
    }));
}

#[test]
fn a_member_that_cannot_save_a_snapshot_rejects_puts() {
    let put_at = |at, entries: i64, disk| {
        with_fault(Fault::FullDisk, move |history| {
            history.settings.flags.push("--snapshot-count=2".into());
            history.faults[0].1.disk = disk;
            (5..5 + entries)
                .for_each(|revision| history.record_apply(22, Request::Put(put(revision))));
            history.record_apply(at, Request::Put(put(5 + entries)));
            history.acknowledge(at, put(5 + entries), 5 + entries);
        })
    };
    assert_violation("without snapshots", put_at(35, 3, Some(Volume::Data)));
    assert_accepted(put_at(35, 3, Some(Volume::Log)));
    assert_accepted(put_at(35, 2, None));
    assert_accepted(put_at(30, 3, None));
    assert_accepted(put_at(51, 3, None));
}
