//! The commit policy, which alone decides when the backend commits. It performs no I/O and never reads the clock.
//!
//! Invariant: no change waits longer than the interval for its commit to become due. In any period of `n` intervals,
//! the timer alone triggers at most `n` + [`BURST`] commits.

use std::time::{Duration, Instant};

use crate::{config::StoreConfig, quota::Quota};

/// A change waits for the interval divided by this, so that later changes can share its commit. With the default
/// interval, that is etcd's 100 ms.
const DELAY_DIVISOR: u32 = 10;
/// Number of commits that may follow each other closely after a quiet period. This lets a short series of writes reach
/// the file as quickly as in etcd, which matters to anyone who then restores from the file alone.
const BURST: u32 = 4;
/// The quota only counts committed data, so a commit is due once the quota divided by this is pending.
const QUOTA_DIVISOR: u64 = 32;

/// Decides when the pending changes are committed.
///
/// 1. A commit follows a change after a tenth of the interval, but is rate-limited by a token bucket to one per
///    interval, with bursts of [`BURST`].
/// 2. It is due immediately once the pending changes reach the row limit, the byte limit or 1/32 of the quota.
/// 3. Whoever needs the file [requests](Self::request) a commit, which is due immediately and takes no token.
pub(super) struct CommitPolicy {
    interval: Duration,
    rows_max: usize,
    bytes_max: usize,
    pending: Option<Changes>,
    /// When the last token was taken, and what then remained in the bucket. Tokens are measured in time: one token is
    /// one interval.
    token_bucket: Option<(Instant, Duration)>,
}

/// A summary of the changes that are waiting for a commit.
struct Changes {
    since: Instant,
    rows: usize,
    bytes: usize,
    is_requested: bool,
}

impl CommitPolicy {
    pub(super) fn new(config: &StoreConfig) -> Self {
        let quota = Quota::new(config.quota_bytes).limit();
        let quota_share = quota.and_then(|quota| usize::try_from(quota / QUOTA_DIVISOR).ok());
        CommitPolicy {
            interval: config.flush_interval,
            rows_max: config.flush_rows,
            bytes_max: config.flush_bytes.min(quota_share.unwrap_or(usize::MAX)),
            pending: None,
            token_bucket: None,
        }
    }

    /// Records changes that need a commit.
    pub(super) fn add(&mut self, now: Instant, rows: usize, bytes: usize) {
        let pending = self.pending.get_or_insert(Changes {
            since: now,
            rows: 0,
            bytes: 0,
            is_requested: false,
        });
        pending.rows += rows;
        pending.bytes += bytes;
    }

    /// Makes the pending changes due immediately. It has no effect on changes that are added after their commit.
    pub(super) fn request(&mut self) {
        if let Some(pending) = &mut self.pending {
            pending.is_requested = true;
        }
    }

    /// Returns the time until the next commit is due, or `None` if there is nothing to commit.
    pub(super) fn due_in(&self, now: Instant) -> Option<Duration> {
        let pending = self.pending.as_ref()?;
        if pending.is_requested || pending.rows >= self.rows_max || pending.bytes >= self.bytes_max
        {
            return Some(Duration::ZERO);
        }
        let waited = now.saturating_duration_since(pending.since);
        let delay = (self.interval / DELAY_DIVISOR).saturating_sub(waited);
        Some(delay.max(self.interval.saturating_sub(self.tokens(now))))
    }

    /// Records that the pending changes are being committed.
    pub(super) fn begin_commit(&mut self, now: Instant) {
        // A full batch takes a token too, so that the timer adds no commits under a load that fills a batch in every
        // interval.
        if self
            .pending
            .take()
            .is_some_and(|pending| !pending.is_requested)
        {
            self.token_bucket = Some((now, self.tokens(now).saturating_sub(self.interval)));
        }
    }

    fn tokens(&self, now: Instant) -> Duration {
        let capacity = self.interval.saturating_mul(BURST);
        self.token_bucket.map_or(capacity, |(taken_at, remaining)| {
            let refill = now.saturating_duration_since(taken_at);
            remaining.saturating_add(refill).min(capacity)
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::btree_set, prelude::*};

    use super::*;

    const DUE_NOW: Option<Duration> = Some(Duration::ZERO);

    fn policy(adjust: impl FnOnce(&mut StoreConfig)) -> CommitPolicy {
        let mut config = StoreConfig::new("unused");
        adjust(&mut config);
        CommitPolicy::new(&config)
    }

    /// Adds one row at each of these times, and returns the times of the commits in the first minute. All times are in
    /// milliseconds, and multiples of 10.
    fn commits(mut policy: CommitPolicy, changes: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let start = Instant::now();
        let mut changes = changes.into_iter().peekable();
        let mut commits = Vec::new();
        for ms in (0..60_000).step_by(10) {
            let now = start + Duration::from_millis(ms);
            if changes.next_if_eq(&ms).is_some() {
                policy.add(now, 1, 100);
            }
            if policy.due_in(now) == DUE_NOW {
                policy.begin_commit(now);
                commits.push(ms);
            }
        }
        commits
    }

    #[test]
    fn a_few_changes_are_committed_after_100_ms() {
        let changes = [0, 50, 200, 400, 600, 5000];
        assert_eq!(commits(policy(|_| {}), changes), [100, 300, 500, 700, 5100]);
    }

    #[test]
    fn a_steady_load_is_committed_once_per_interval() {
        assert_eq!(
            commits(policy(|_| {}), (0..4000).step_by(200)),
            [100, 300, 500, 700, 1100, 2100, 3100, 4100]
        );
        let slow = policy(|config| config.flush_interval = Duration::from_secs(10));
        assert_eq!(
            commits(slow, (0..30_000).step_by(100)),
            [1000, 2100, 3200, 4300, 11_000, 21_000, 31_000]
        );
    }

    #[test]
    fn the_interval_may_be_zero_or_infinite() {
        let commits_with_interval =
            |interval| commits(policy(|config| config.flush_interval = interval), [0, 10]);
        assert_eq!(commits_with_interval(Duration::ZERO), [0, 10]);
        assert!(commits_with_interval(Duration::MAX).is_empty());
    }

    #[test]
    fn a_full_batch_is_due_immediately() {
        let now = Instant::now();
        for (quota_bytes, rows, bytes) in [
            (0, 5000, 0),
            (0, 0, 8 << 20),
            (-1, 0, 8 << 20),
            (32_000, 0, 1000),
        ] {
            let mut policy = policy(|config| config.quota_bytes = quota_bytes);
            policy.add(
                now,
                usize::saturating_sub(rows, 1),
                usize::saturating_sub(bytes, 1),
            );
            assert_eq!(policy.due_in(now), Some(Duration::from_millis(100)));
            policy.add(now, 1, 1);
            assert_eq!(
                policy.due_in(now),
                DUE_NOW,
                "{quota_bytes}, {rows}, {bytes}"
            );
        }
    }

    #[test]
    fn the_timer_adds_no_commits_between_full_batches() {
        let policy = policy(|config| config.flush_rows = 50);
        let mut commits = commits(policy, (0..10_000).step_by(10));
        commits.retain(|ms| (1000..10_000).contains(ms));
        assert_eq!(commits.len(), 18);
        assert!(commits.windows(2).all(|pair| pair[1] - pair[0] == 500));
    }

    #[test]
    fn a_requested_commit_covers_only_pending_changes_and_is_not_rate_limited() {
        let mut policy = policy(|_| {});
        let now = Instant::now();
        for _ in 0..2 * BURST {
            policy.request();
            assert_eq!(policy.due_in(now), None);
            policy.add(now, 1, 100);
            assert_eq!(policy.due_in(now), Some(Duration::from_millis(100)));
            policy.request();
            assert_eq!(policy.due_in(now), DUE_NOW);
            policy.begin_commit(now);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn commits_meet_their_deadline_and_respect_the_rate_limit(steps in btree_set(0..3000u64, 0..200)) {
            let changes: Vec<_> = steps.iter().map(|step| step * 10).collect();
            let commits = commits(policy(|_| {}), changes.clone());
            for change in changes {
                prop_assert!(commits.iter().any(|commit| (change..=change + 1000).contains(commit)));
            }
            for (first_index, first) in commits.iter().enumerate() {
                for (count, last) in (1..).zip(&commits[first_index..]) {
                    prop_assert!(count <= (last - first) / 1000 + u64::from(BURST));
                }
            }
        }
    }
}
