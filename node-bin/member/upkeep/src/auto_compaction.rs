//! Decides when to compact history automatically (etcd: etcdserver/api/v3compactor).
//!
//! This module only has the decision logic; the task that drives it is in `tasks`. Every member samples revisions, so a
//! new leader can take over immediately. Invariant: no revision within the configured retention is compacted, and no
//! revision is compacted twice.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use node_config::AutoCompaction;

/// Maximum interval between periodic compactions.
const MAX_PERIOD: Duration = Duration::from_secs(60 * 60);
/// Number of samples per compaction interval.
const SAMPLES: u32 = 10;
/// Minimum interval between samples.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
/// Interval between compactions in revision mode.
const REVISIONS_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// Schedules automatic compactions. Call [`sample`](AutoCompactor::sample) after each
/// [`pause`](AutoCompactor::pause).
#[derive(Debug)]
pub struct AutoCompactor {
    mode: Mode,
    /// The revision of the last compaction.
    last_revision: i64,
}

#[derive(Debug)]
enum Mode {
    Periodic {
        /// Time between two compactions.
        interval: Duration,
        /// The sampled revisions, oldest first. The oldest sample is one retention period old.
        samples: VecDeque<i64>,
        max_samples: usize,
        /// Earliest time of the next compaction; `None` for never.
        due_at: Option<Instant>,
    },
    Revisions {
        retained_revisions: i64,
    },
}

impl AutoCompactor {
    /// Creates a compactor starting at `now` and `revision`, or returns `None` if auto compaction is disabled.
    pub fn new(mode: AutoCompaction, now: Instant, revision: i64) -> Option<AutoCompactor> {
        let mode = match mode {
            AutoCompaction::Off => return None,
            AutoCompaction::Periodic(period) => {
                let interval = period.min(MAX_PERIOD);
                let intervals = period.as_nanos() / sample_interval(interval).as_nanos();
                Mode::Periodic {
                    interval,
                    samples: VecDeque::from([revision]),
                    max_samples: usize::try_from(intervals + 1).unwrap_or(usize::MAX),
                    // The first compaction waits for one whole retention period.
                    due_at: now.checked_add(period),
                }
            }
            AutoCompaction::Revisions(retained_revisions) => Mode::Revisions {
                retained_revisions: i64::try_from(retained_revisions).unwrap_or(i64::MAX),
            },
        };
        Some(AutoCompactor {
            mode,
            last_revision: 0,
        })
    }

    /// Time until the next sample.
    pub fn pause(&self) -> Duration {
        match &self.mode {
            Mode::Periodic { interval, .. } => sample_interval(*interval),
            Mode::Revisions { .. } => REVISIONS_INTERVAL,
        }
    }

    /// Takes a sample. Returns the revision to compact at if a compaction is due and this member is the leader.
    pub fn sample(&mut self, now: Instant, revision: i64, is_leader: bool) -> Option<i64> {
        let target = match &mut self.mode {
            Mode::Periodic {
                samples,
                max_samples,
                due_at,
                ..
            } => {
                let oldest = samples.front().copied();
                samples.push_back(revision);
                if samples.len() > *max_samples {
                    samples.pop_front();
                }
                oldest.filter(|_| due_at.is_some_and(|due_at| now >= due_at))
            }
            Mode::Revisions { retained_revisions } => {
                Some(revision.saturating_sub(*retained_revisions))
            }
        };
        target.filter(|target| is_leader && *target > 0 && *target != self.last_revision)
    }

    /// Records that `revision` is compacted, by this member or by a client.
    pub fn compacted(&mut self, now: Instant, revision: i64) {
        self.last_revision = revision;
        if let Mode::Periodic {
            interval, due_at, ..
        } = &mut self.mode
        {
            *due_at = Some(now + *interval);
        }
    }
}

fn sample_interval(interval: Duration) -> Duration {
    (interval / SAMPLES).max(MIN_SAMPLE_INTERVAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Simulates a leader for some minutes while the revision equals the minute. Returns (minute, revision) of each
    /// compaction.
    fn compactions(mode: AutoCompaction, minutes: u64) -> Vec<(u64, i64)> {
        let started = Instant::now();
        let mut compactor = AutoCompactor::new(mode, started, 0).unwrap();
        let mut history = Vec::new();
        let mut time = Duration::ZERO;
        loop {
            time += compactor.pause();
            let minute = time.as_secs() / 60;
            if minute > minutes {
                return history;
            }
            if let Some(revision) = compactor.sample(started + time, minute as i64, true) {
                compactor.compacted(started + time, revision);
                history.push((minute, revision));
            }
        }
    }

    #[test]
    fn revisions_older_than_the_period_are_compacted() {
        let mode = AutoCompaction::Periodic(10 * MINUTE);
        assert_eq!(compactions(mode, 40), [(12, 1), (22, 11), (32, 21)]);
    }

    #[test]
    fn with_a_long_period_compaction_runs_every_hour() {
        let mode = AutoCompaction::Periodic(180 * MINUTE);
        let history = compactions(mode, 400);
        assert_eq!(history[0], (192, 6));
        for (pair, (minute, revision)) in history.windows(2).zip(&history[1..]) {
            assert_eq!(pair[1].0 - pair[0].0, 60);
            let age = minute - *revision as u64;
            assert!((180..=186).contains(&age), "{age}");
        }
    }

    #[test]
    fn revision_mode_compacts_every_five_minutes_and_retains_the_newest_revisions() {
        let mode = AutoCompaction::Revisions(7);
        assert_eq!(compactions(mode, 20), [(10, 3), (15, 8), (20, 13)]);
    }

    #[test]
    fn only_the_leader_proposes_and_a_new_leader_knows_earlier_revisions() {
        let started = Instant::now();
        let mode = AutoCompaction::Periodic(10 * MINUTE);
        let mut compactor = AutoCompactor::new(mode, started, 1).unwrap();
        for minute in 1..=15 {
            let now = started + minute * MINUTE;
            assert_eq!(compactor.sample(now, 1 + i64::from(minute), false), None);
        }
        // After 16 minutes, the oldest of the eleven samples is from minute 5.
        assert_eq!(compactor.sample(started + 16 * MINUTE, 17, true), Some(6));
    }

    #[test]
    fn a_failed_compaction_is_retried_and_an_unchanged_revision_is_skipped() {
        let started = Instant::now();
        let mode = AutoCompaction::Periodic(10 * MINUTE);
        let mut compactor = AutoCompactor::new(mode, started, 5).unwrap();
        let at_minute = |minute: u32| started + minute * MINUTE;
        let attempts: Vec<_> = (1..=12)
            .filter_map(|minute| compactor.sample(at_minute(minute), 5, true))
            .collect();
        assert_eq!(attempts, [5, 5, 5]);
        compactor.compacted(at_minute(12), 5);
        assert!((13..60).all(|minute| compactor.sample(at_minute(minute), 5, true).is_none()));
        assert_eq!(compactor.sample(at_minute(60), 9, true), None);
    }

    #[test]
    fn extreme_periods_do_not_panic() {
        let now = Instant::now();
        assert!(AutoCompactor::new(AutoCompaction::Off, now, 0).is_none());
        let endless = AutoCompaction::Periodic(Duration::MAX);
        let mut compactor = AutoCompactor::new(endless, now, 1).unwrap();
        assert_eq!(compactor.sample(now + 600 * MINUTE, 9, true), None);
        let tiny = AutoCompaction::Periodic(Duration::from_nanos(1));
        let compactor = AutoCompactor::new(tiny, now, 0).unwrap();
        assert_eq!(compactor.pause(), MIN_SAMPLE_INTERVAL);
    }
}
