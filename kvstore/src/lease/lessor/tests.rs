//! The lessor in simulated time.

use proptest::prelude::*;

use super::*;

const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// A lessor and the current time.
struct TestLessor {
    lessor: Lessor,
    started_at: Instant,
    now: Instant,
}

impl TestLessor {
    fn new(checkpoints: bool) -> TestLessor {
        let started_at = Instant::now();
        TestLessor {
            lessor: Lessor::new(ELECTION_TIMEOUT, checkpoints),
            started_at,
            now: started_at,
        }
    }

    /// A leader of term 2 with these leases, as (id, granted TTL, checkpointed TTL).
    fn leader(checkpoints: bool, leases: &[(i64, i64, i64)]) -> TestLessor {
        let mut fixture = TestLessor::new(checkpoints);
        fixture.promote(leases.iter().copied());
        fixture
    }

    fn promote(&mut self, leases: impl IntoIterator<Item = (i64, i64, i64)>) {
        let leases = leases.into_iter().map(|(id, granted_s, checkpointed_s)| {
            let times = LeaseTimes {
                granted_s,
                checkpointed_s,
            };
            (id, times)
        });
        self.lessor.promote(self.now, 2, leases);
    }

    /// Sets the time, in milliseconds since the start.
    fn at_ms(&mut self, ms: u64) -> &mut TestLessor {
        self.now = self.started_at + Duration::from_millis(ms);
        self
    }

    fn grant(&mut self, id: i64, ttl_s: i64) {
        self.lessor.granted(self.now, id, ttl_s);
    }

    fn renew(&mut self, id: i64) -> Renewal {
        self.lessor.renew(self.now, id)
    }

    fn expired(&mut self) -> Vec<i64> {
        self.lessor.take_expired(self.now)
    }

    fn remaining_ms(&self, id: i64) -> Option<u128> {
        let remaining = self.lessor.remaining(self.now, id);
        remaining.map(|remaining| remaining.as_millis())
    }

    fn checkpoints(&mut self) -> Vec<(i64, i64)> {
        let checkpoints = self.lessor.take_checkpoints(self.now).into_iter();
        checkpoints.map(|c| (c.id, c.remaining_ttl)).collect()
    }
}

#[test]
fn an_expired_lease_is_returned_until_its_revocation_is_applied() {
    let mut leader = TestLessor::leader(false, &[]);
    leader.grant(7, 2);
    assert!(leader.at_ms(1_999).expired().is_empty());
    assert_eq!(leader.at_ms(2_000).expired(), [7]);
    assert!(leader.at_ms(4_999).expired().is_empty());
    assert_eq!(leader.at_ms(5_000).expired(), [7]);
    leader.lessor.revoked(7);
    assert!(leader.at_ms(60_000).expired().is_empty());
    assert_eq!(leader.renew(7), Renewal::Unknown);
}

#[test]
fn a_renewed_lease_has_its_full_ttl() {
    let mut leader = TestLessor::leader(false, &[]);
    leader.grant(7, 10);
    assert_eq!(leader.at_ms(9_000).renew(7), Renewal::Renewed { ttl_s: 10 });
    assert_eq!(leader.at_ms(12_500).remaining_ms(7), Some(6_500));
    assert!(leader.at_ms(18_999).expired().is_empty());
    assert_eq!(leader.at_ms(19_000).expired(), [7]);
}

#[test]
fn an_expired_lease_cannot_be_renewed() {
    let mut leader = TestLessor::leader(false, &[]);
    leader.grant(7, 2);
    assert_eq!(leader.at_ms(2_000).renew(7), Renewal::Ended);
    assert_eq!(leader.remaining_ms(7), Some(0));
    leader.expired();
    assert_eq!(leader.at_ms(2_100).renew(7), Renewal::Ended);
}

#[test]
fn a_follower_neither_revokes_nor_renews_leases() {
    let mut follower = TestLessor::new(true);
    follower.grant(7, 2);
    assert_eq!(follower.renew(7), Renewal::NotPrimary);
    assert!(follower.at_ms(3_600_000).expired().is_empty());
    assert!(follower.checkpoints().is_empty());
    let mut former_leader = TestLessor::leader(true, &[(7, 400, 0)]);
    former_leader.lessor.demote();
    assert_eq!(former_leader.renew(7), Renewal::NotPrimary);
    assert!(former_leader.at_ms(3_600_000).expired().is_empty());
    assert!(former_leader.checkpoints().is_empty());
    assert_eq!(former_leader.remaining_ms(7), None);
}

#[test]
fn a_new_leader_adds_an_election_timeout_to_each_remaining_ttl() {
    let leader = TestLessor::leader(false, &[(1, 5, 0), (2, 900, 600)]);
    assert_eq!(leader.remaining_ms(1), Some(6_000));
    assert_eq!(leader.remaining_ms(2), Some(601_000));
    assert_eq!(leader.lessor.term(), Some(2));
}

#[test]
fn promote_early_extends_leases_by_two_election_timeouts_despite_renewals() {
    let mut leader = TestLessor::new(false);
    let times = LeaseTimes {
        granted_s: 5,
        checkpointed_s: 0,
    };
    leader.lessor.promote_early(leader.now, 2, [(1, times)]);
    for (at_ms, remaining_ms) in [(0, 7_000), (1_500, 5_500), (3_000, 5_000)] {
        assert_eq!(leader.at_ms(at_ms).renew(1), Renewal::Renewed { ttl_s: 5 });
        assert_eq!(leader.remaining_ms(1), Some(remaining_ms));
    }
    leader.promote([(1, 5, 0)]);
    leader.renew(1);
    assert_eq!(leader.remaining_ms(1), Some(5_000), "as in etcd");
}

#[test]
fn a_renewal_after_promote_early_drops_the_delay_added_to_spread_out_expiries() {
    const LEASES: i64 = 15_000;
    let mut leader = TestLessor::new(false);
    let times = LeaseTimes {
        granted_s: 30,
        checkpointed_s: 0,
    };
    let leases = (1..=LEASES).map(|id| (id, times));
    leader.lessor.promote_early(leader.now, 2, leases);
    // The previous leader may acknowledge 30 s renewals until 2 s after the election.
    for (id, at_ms, remaining_ms) in [
        (LEASES, 0, 32_000),
        (LEASES, 500, 31_500),
        (LEASES - 1, 1_500, 30_500),
        (LEASES - 2, 3_000, 30_000),
    ] {
        assert_eq!(
            leader.at_ms(at_ms).renew(id),
            Renewal::Renewed { ttl_s: 30 }
        );
        assert_eq!(leader.remaining_ms(id), Some(remaining_ms));
    }
    let unrenewed_remaining_ms = leader.remaining_ms(LEASES - 3);
    assert!(
        unrenewed_remaining_ms > Some(48_000),
        "{unrenewed_remaining_ms:?}"
    );
}

#[test]
fn a_lease_granted_after_promote_early_is_not_extended() {
    let mut leader = TestLessor::new(false);
    leader.lessor.promote_early(leader.now, 2, []);
    leader.grant(1, 5);
    assert_eq!(leader.at_ms(500).renew(1), Renewal::Renewed { ttl_s: 5 });
    assert_eq!(leader.remaining_ms(1), Some(5_000));
}

#[test]
fn leases_that_expire_together_are_revoked_at_the_maximum_rate() {
    let mut leader = TestLessor::leader(false, &[]);
    for id in 1..=2_500 {
        leader.grant(id, 2);
    }
    let mut revoked = 0;
    for scan in 0..25 {
        let expired = leader.at_ms(2_000 + 100 * scan).expired();
        assert_eq!(expired.len(), 100, "scan {scan}");
        revoked += expired.len();
        for id in expired {
            leader.lessor.revoked(id);
        }
    }
    assert_eq!(revoked, 2_500);
    assert!(leader.at_ms(10_000).expired().is_empty());
}

#[test]
fn a_new_leader_spreads_expiries_to_750_per_second_and_expires_none_early() {
    let mut leader = TestLessor::new(false);
    leader.promote((1..=3_000).map(|id| (id, 20, 0)));
    let expiring_before = |ms: u64| {
        let cutoff = leader.started_at + Duration::from_millis(ms);
        let expiries = leader.lessor.expiries();
        expiries
            .iter()
            .filter(|(expiry, _)| *expiry < cutoff)
            .count()
    };
    assert_eq!(expiring_before(21_000), 0);
    assert_eq!(expiring_before(22_000), 751);
    assert_eq!(expiring_before(25_000), 3_000);
    // A small number of leases is not delayed.
    let mut leader = TestLessor::new(false);
    leader.promote((1..=999).map(|id| (id, 20, 0)));
    let expected_expiry = leader.started_at + Duration::from_secs(21);
    let expiries = leader.lessor.expiries();
    assert!(
        expiries
            .iter()
            .all(|(expiry, _)| *expiry == expected_expiry)
    );
}

#[test]
fn long_leases_are_checkpointed() {
    let mut leader = TestLessor::leader(true, &[]);
    leader.grant(1, 900);
    leader.grant(2, 300);
    assert!(leader.at_ms(299_999).checkpoints().is_empty());
    assert_eq!(leader.at_ms(300_500).checkpoints(), [(1, 600)]);
    leader.lessor.checkpointed(leader.now, 1, 600);
    assert!(leader.at_ms(600_000).checkpoints().is_empty());
    assert_eq!(leader.at_ms(600_500).checkpoints(), [(1, 300)]);
    leader.lessor.checkpointed(leader.now, 1, 300);
    assert!(leader.at_ms(899_999).checkpoints().is_empty());
    assert_eq!(leader.at_ms(900_000).expired(), [2, 1]);
}

#[test]
fn unapplied_checkpoints_are_proposed_again_and_renewed_leases_need_none() {
    let mut leader = TestLessor::leader(true, &[]);
    leader.grant(1, 900);
    leader.grant(2, 900);
    assert_eq!(
        leader.at_ms(200_000).renew(2),
        Renewal::Renewed { ttl_s: 900 }
    );
    assert_eq!(leader.at_ms(300_000).checkpoints(), [(1, 600)]);
    assert_eq!(
        leader.at_ms(400_000).renew(2),
        Renewal::Renewed { ttl_s: 900 }
    );
    assert_eq!(leader.at_ms(600_000).checkpoints(), [(1, 300)]);
}

#[test]
fn a_checkpoint_is_reset_before_the_lease_is_renewed() {
    // Needed even if checkpoints are disabled, because another leader may have enabled them.
    let mut leader = TestLessor::leader(false, &[(1, 900, 600)]);
    assert_eq!(leader.renew(1), Renewal::Checkpointed);
    assert_eq!(leader.remaining_ms(1), Some(601_000));
    leader.lessor.checkpointed(leader.now, 1, 0);
    assert_eq!(leader.renew(1), Renewal::Renewed { ttl_s: 900 });
    assert_eq!(leader.remaining_ms(1), Some(900_000));
    // A checkpoint that has only been proposed also blocks renewal, because the reset must follow it in the log.
    let mut leader = TestLessor::leader(true, &[]);
    leader.grant(1, 900);
    assert_eq!(leader.at_ms(300_000).checkpoints(), [(1, 600)]);
    assert_eq!(leader.renew(1), Renewal::Checkpointed);
}

#[test]
fn the_maximum_ttl_does_not_overflow() {
    let mut leader = TestLessor::leader(true, &[(1, crate::lease::TTL_MAX_S, 0)]);
    leader.grant(2, i64::MAX);
    leader.at_ms(86_400_000 * 365);
    assert!(leader.expired().is_empty());
    assert_eq!(leader.checkpoints().len(), 2);
}

proptest! {
    /// After any sequence of operations, each lease has exactly one entry in each of its queues, and eventually
    /// expires.
    #[test]
    fn every_lease_has_one_timer(
        steps in proptest::collection::vec((0u8..8, 1i64..6, 0u64..400_000), 0..80)
    ) {
        let mut leader = TestLessor::leader(true, &[(1, 900, 0), (2, 900, 400)]);
        let mut ms = 0;
        for (step, id, delay_ms) in steps {
            ms += delay_ms;
            leader.at_ms(ms);
            match step {
                0 => if leader.lessor.remaining(leader.now, id).is_none() { leader.grant(id, 700) },
                1 => leader.lessor.revoked(id),
                2 | 3 => drop(leader.renew(id)),
                4 => drop(leader.expired()),
                5 => drop(leader.checkpoints()),
                6 => leader.lessor.checkpointed(leader.now, id, (delay_ms % 3) as i64),
                _ => if delay_ms % 5 == 0 { leader.promote([(1, 900, 0), (3, 5, 0)]) },
            }
            let lessor = &leader.lessor;
            let queued: BTreeSet<_> =
                lessor.timers.iter().map(|(id, timer)| (timer.revoke_at, *id)).collect();
            prop_assert_eq!(&queued, &lessor.revocations);
            let queued = lessor.timers.iter().filter_map(|(id, timer)| Some((timer.checkpoint_at?, *id)));
            prop_assert_eq!(&queued.collect::<BTreeSet<_>>(), &lessor.due_checkpoints);
        }
        leader.at_ms(ms + 2_000_000);
        prop_assert_eq!(leader.expired().len(), leader.lessor.timers.len());
    }
}
