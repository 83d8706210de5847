//! The Raft term and the revision with which a recovered cluster starts.
//!
//! A recovery cannot know how far the lost members got, so it takes both from the clock.
//!
//! Invariant: they exceed those of every copy, and those that a recovery from the same data can have reached since.

use std::time::SystemTime;

/// The start of 2020, in Unix seconds. Counting from there keeps revisions below 10^14 for decades. Lua clients print larger
/// numbers inexactly.
const ORIGIN_SECONDS: u64 = 1_577_836_800;
/// No cluster sustains more writes than this.
const REVISIONS_PER_SECOND: i64 = 100_000;
/// The minimum distance from a known revision, in case the clock is wrong.
const REVISION_GAP: i64 = 1_000_000_000;
const TERMS_PER_EPOCH: u64 = 1_000_000;

fn seconds_since_origin(now: SystemTime) -> u64 {
    let since_epoch = now.duration_since(SystemTime::UNIX_EPOCH);
    (since_epoch.unwrap_or_default().as_secs()).saturating_sub(ORIGIN_SECONDS)
}

/// The part of a cluster's life between two recoveries. It is stored in the upper digits of the Raft term, so it reaches
/// every member, snapshot and backup, also through etcd. The default is the epoch before the first recovery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Epoch(pub u64);

impl Epoch {
    /// Returns the epoch that a term belongs to.
    pub fn of_term(term: u64) -> Epoch {
        // Without pre-vote, an isolated member raises the term about once a second. That never gets this far.
        const FIRST_RECOVERY: u64 = 1_000_000;
        let epoch = Some(term / TERMS_PER_EPOCH).filter(|epoch| *epoch >= FIRST_RECOVERY);
        Epoch(epoch.unwrap_or(0))
    }

    /// Returns the epoch for a recovery that follows this one.
    pub fn next(self, now: SystemTime) -> Epoch {
        Epoch(
            seconds_since_origin(now)
                .max(self.0 + 1)
                .max(TERMS_PER_EPOCH),
        )
    }

    /// Returns a revision that no client has seen, given the highest one that is known of this epoch. The known one is
    /// rounded, so that a repetition with a slightly older copy still gets a higher result.
    pub fn unused_revision(self, known: i64, now: SystemTime) -> i64 {
        let rounded = known - known % REVISION_GAP;
        let seconds = seconds_since_origin(now).saturating_sub(self.0) as i64;
        let by_clock = seconds.saturating_mul(REVISIONS_PER_SECOND);
        // A restore resets the epoch, so the known revision may come from an earlier recovery, and exceed the clock-based
        // value by that recovery's margin. Add the margin to the clock-based value, so that the result still grows over time.
        let base = if self == Epoch::default() {
            rounded.max(by_clock.saturating_add(rounded.min(2 * REVISION_GAP)))
        } else {
            rounded.saturating_add(by_clock)
        };
        base.saturating_add(2 * REVISION_GAP)
    }

    /// Whether a revision is so high that it may have been reached in this epoch or later.
    pub fn may_have_reached(self, revision: i64) -> bool {
        revision / REVISIONS_PER_SECOND >= self.0 as i64
    }

    /// Returns the term in which this epoch starts.
    pub fn first_term(self) -> u64 {
        self.0 * TERMS_PER_EPOCH
    }

    /// Returns the time of the recovery.
    pub fn unix_seconds(self) -> u64 {
        ORIGIN_SECONDS + self.0
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn at(unix_seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(unix_seconds)
    }

    #[test]
    fn a_repeated_recovery_reuses_no_revision_even_from_the_same_copy() {
        let mut epoch = Epoch::default();
        let mut known = 5000;
        for now in (1_800_000_000..).step_by(100).take(3) {
            let first = epoch.unused_revision(known, at(now));
            assert!(first >= known + 1_000_000_000 && first < 10i64.pow(14));
            assert!(epoch.unused_revision(known - 1000, at(now + 60)) > first + 60 * 50_000);
            assert!(epoch.unused_revision(known, at(0)) >= known + 1_000_000_000);
            epoch = epoch.next(at(now));
            assert!(epoch.may_have_reached(first) && !epoch.may_have_reached(5000));
            known = first + 5000;
        }
        let later = at(1_800_100_000);
        let after_restore = |known| Epoch::default().unused_revision(known, later);
        assert!(after_restore(known) - after_restore(5000) <= 2 * REVISION_GAP);
    }

    #[test]
    fn recoveries_after_a_restored_recovery_reuse_no_revision() {
        let recover = |known, now| Epoch::default().unused_revision(known, at(now));
        let restored = recover(5000, 1_800_000_000);
        let first = recover(restored, 1_800_000_010);
        assert!(recover(restored, 1_800_000_070) > first + 60 * 50_000);
    }

    #[test]
    fn each_recovery_starts_a_later_epoch_even_without_a_clock() {
        assert_eq!(Epoch::of_term(40_000_000), Epoch::default());
        for now in [at(0), at(1_800_000_000)] {
            let first = Epoch::default().next(now);
            assert_eq!(Epoch::of_term(first.first_term() + 999), first);
            assert!(Epoch::default() < first && first < first.next(now));
        }
    }
}
