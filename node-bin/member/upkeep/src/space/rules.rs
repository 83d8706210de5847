//! Decides when a member defragments, compacts, disarms its alarm, or logs what is filling the quota.
//!
//! This is a pure state machine that takes sizes and the time, and returns the next step. Invariant: a revision is
//! never compacted while it is within the retention period or the retained number of revisions.

use std::{collections::VecDeque, time::Duration};

use super::ages::Ages;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(60 * 60);

/// Thresholds as percentages of the quota. A member starts to reclaim space at `NEAR`, and may clear its NOSPACE alarm
/// below `CLEAR`.
const NEAR: u64 = 80;
const CLEAR: u64 = 90;
/// The compaction threshold in a cluster that includes upstream etcd members. etcd uses up to twice as many pages for
/// the same data, and relies on this member's compactions to free them.
const NEAR_WITH_ETCD_PEERS: u64 = NEAR / 2;
/// Minimum amount of space that a defragmentation must be able to reclaim. Near the quota, this is `SHRINK_GAIN`
/// percent of the quota. For routine defragmentation, it is `TIDY_GAIN_BYTES`.
const SHRINK_GAIN: u64 = 5;
const TIDY_GAIN_BYTES: u64 = 100 << 20;
/// Routine defragmentation compares the file size with the peak usage in this window, rather than with the current
/// usage. Under Kubernetes, pages are freed and refilled every 5 minutes.
const PEAK_WINDOW: Duration = Duration::from_secs(30 * 60);
/// Maximum delay before a routine defragmentation. Each member has its own delay, so that members do not all defragment
/// at the same time.
pub(super) const TIDY_WAIT_MAX: Duration = Duration::from_secs(10 * 60);
/// Minimum interval between defragmentations while there is no alarm.
const SHRINK_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// How long the file size must stay below [`CLEAR`] before the alarm is cleared. The wait is longer if the alarm recurs
/// within an hour.
const SETTLE_TIME: Duration = Duration::from_secs(10);
const EXPLAIN_INTERVAL: Duration = Duration::from_secs(10 * 60);
/// Number of consecutive compactions that each discard half of the expired history. Subsequent compactions discard all
/// expired history. They are rate-limited, because each compaction makes every member hash all its data.
const HALVES: u32 = 2;
const PAUSES_PER_KEPT_TIME: u32 = 10;

/// A member's view of its own space usage.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SpaceUsage {
    pub size: u64,
    pub in_use: u64,
    pub revision: i64,
    /// The revision of the last compaction. `is_compacting` is true while its rows are still being deleted.
    pub compacted: i64,
    pub is_compacting: bool,
    pub is_defragmenting: bool,
    /// Whether this member has a NOSPACE alarm that was raised because its file was full.
    pub has_alarm: bool,
    /// Whether history may be compacted.
    pub may_compact: bool,
    /// Whether any other member runs upstream etcd.
    pub has_etcd_peers: bool,
}

/// The logged reason for a routine defragmentation, far from the quota.
pub(super) const TIDY: &str = "tidy";

/// The next action to take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Defragment, for this reason.
    Shrink(&'static str),
    /// Compact at this revision.
    Compact(i64),
    /// Clear this member's alarm, which has been active for the given time.
    Disarm(Duration),
    /// Log what is filling the quota.
    Explain,
}

/// The space management settings.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub quota: Option<u64>,
    pub auto_defrag: bool,
    /// The retention period. More recent history is never compacted.
    pub kept: Duration,
    /// The number of most recent revisions to retain.
    pub kept_revisions: i64,
    /// This member's delay before a routine defragmentation, up to [`TIDY_WAIT_MAX`].
    pub tidy_wait: Duration,
}

/// The state of the space management rules. Times are measured from the member's startup.
#[derive(Debug)]
pub(super) struct Rules {
    limits: Limits,
    /// The peak usage for each minute in the window.
    peaks: VecDeque<(Duration, u64)>,
    pub ages: Ages,
    wasteful_since: Option<Duration>,
    /// When the last defragmentation finished, and how many consecutive ones have reclaimed little space.
    shrunk: Option<(Duration, u32)>,
    /// The free bytes before the last defragmentation.
    free_then: u64,
    /// The number of compactions since usage crossed the threshold, and the time of the last one.
    compactions: (u32, Duration),
    alarm_since: Option<Duration>,
    /// The start times of the alarms in the last hour.
    alarms: VecDeque<Duration>,
    calm_since: Option<Duration>,
    near_since: Option<Duration>,
    explained: Option<Duration>,
}

impl Rules {
    pub(super) fn new(limits: Limits) -> Rules {
        Rules {
            limits,
            peaks: VecDeque::new(),
            ages: Ages::default(),
            wasteful_since: None,
            shrunk: None,
            free_then: 0,
            compactions: (0, Duration::ZERO),
            alarm_since: None,
            alarms: VecDeque::new(),
            calm_since: None,
            near_since: None,
            explained: None,
        }
    }

    /// Whether a file of this size may have raised the alarm.
    pub(super) fn is_full(&self, size: u64) -> bool {
        self.reaches(size, CLEAR)
    }

    /// Whether a file of this size could soon be full.
    pub(super) fn is_near(&self, size: u64) -> bool {
        self.reaches(size, NEAR)
    }

    /// Whether `in_use` bytes on this member could correspond to a nearly full database on an upstream etcd member.
    pub(super) fn may_fill_etcd_peer(&self, in_use: u64) -> bool {
        self.reaches(in_use, NEAR_WITH_ETCD_PEERS)
    }

    fn needs_compaction(&self, usage: SpaceUsage) -> bool {
        self.is_near(usage.in_use)
            || (usage.has_etcd_peers && self.may_fill_etcd_peer(usage.in_use))
    }

    fn reaches(&self, bytes: u64, percent: u64) -> bool {
        let quota = self.limits.quota.map(u128::from);
        quota.is_some_and(|quota| u128::from(bytes) * 100 >= quota * u128::from(percent))
    }

    /// Returns the next step to execute, if any. Call this about once per second.
    pub(super) fn next(&mut self, now: Duration, usage: SpaceUsage) -> Option<Step> {
        self.remember(now, usage);
        (self.disarm(now).or_else(|| self.compact(now, usage)))
            .or_else(|| self.shrink(now, usage))
            .or_else(|| self.explain(now, usage))
    }

    /// Records that a defragmentation finished or failed, having reclaimed `freed` of the `free` bytes.
    pub(super) fn shrunk(&mut self, now: Duration, free: u64, freed: u64) {
        let ineffective_runs = self
            .shrunk
            .map_or(0, |(_, ineffective_runs)| ineffective_runs);
        self.shrunk = Some((
            now,
            if freed < free / 2 {
                ineffective_runs + 1
            } else {
                0
            },
        ));
        self.wasteful_since = None;
        self.free_then = free;
    }

    fn remember(&mut self, now: Duration, usage: SpaceUsage) {
        match self.peaks.back_mut() {
            Some((at, peak)) if now - *at < MINUTE => *peak = usage.in_use.max(*peak),
            _ => self.peaks.push_back((now, usage.in_use)),
        }
        self.peaks
            .retain(|(at, _)| now - *at < PEAK_WINDOW + MINUTE);
        self.ages.record(now, usage.revision, self.limits.kept);
        let freed = usage
            .size
            .saturating_sub(usage.in_use)
            .saturating_sub(self.free_then);
        // Reset the backoff after a large deletion, since the next defragmentation has new pages to reclaim.
        if self.reaches(freed, SHRINK_GAIN) {
            self.shrunk = self.shrunk.map(|(at, _)| (at, 0));
        }
        self.alarms.retain(|at| now - *at < HOUR);
        if usage.has_alarm && self.alarm_since.is_none() {
            self.alarms.push_back(now);
        }
        let since = |since: Option<Duration>, holds: bool| holds.then(|| since.unwrap_or(now));
        let peak = self.peaks.iter().map(|(_, peak)| *peak).max().unwrap_or(0);
        // Wait for a full window, because the usage before startup is unknown.
        let is_wasteful = now >= PEAK_WINDOW
            && usage.size / 2 >= peak
            && usage.size.saturating_sub(usage.in_use) >= TIDY_GAIN_BYTES;
        self.wasteful_since = since(self.wasteful_since, is_wasteful);
        self.alarm_since = since(self.alarm_since, usage.has_alarm);
        self.calm_since = since(
            self.calm_since,
            usage.has_alarm && !self.is_full(usage.size),
        );
        self.near_since = since(self.near_since, self.reaches(usage.in_use, NEAR));
        if !self.needs_compaction(usage) {
            self.compactions.0 = 0;
        }
    }

    fn disarm(&self, now: Duration) -> Option<Step> {
        let wait = doubled(SETTLE_TIME, self.alarms.len().saturating_sub(1) as u32).min(MINUTE);
        let is_due = self.limits.auto_defrag && now - self.calm_since? >= wait;
        is_due.then_some(Step::Disarm(now - self.alarm_since?))
    }

    fn compact(&mut self, now: Duration, usage: SpaceUsage) -> Option<Step> {
        let (age, oldest) = self.ages.at(now).next()?;
        let (count, last) = self.compactions;
        let oldest = oldest.min(usage.revision.saturating_sub(self.limits.kept_revisions));
        let kept = self.limits.kept;
        let compacted = usage.compacted.max(1);
        let is_resting = count > HALVES && now - last < kept / PAUSES_PER_KEPT_TIME;
        let is_due = self.needs_compaction(usage) && usage.may_compact && !usage.is_compacting;
        if !is_due || is_resting || age < kept || oldest <= compacted {
            return None;
        }
        self.compactions = (count.saturating_add(1), now);
        let left = if count < HALVES {
            (oldest - compacted) / 2
        } else {
            0
        };
        Some(Step::Compact(oldest - left))
    }

    fn shrink(&self, now: Duration, usage: SpaceUsage) -> Option<Step> {
        let interval = if usage.has_alarm {
            SECOND
        } else {
            SHRINK_INTERVAL
        };
        let is_resting = (self.shrunk)
            .is_some_and(|(at, ineffective_runs)| now - at < doubled(interval, ineffective_runs));
        if !self.limits.auto_defrag || is_resting || usage.is_defragmenting || usage.is_compacting {
            return None;
        }
        let free = usage.size.saturating_sub(usage.in_use);
        // A smaller gain is also worthwhile if it allows the alarm to be cleared.
        let ends_alarm = usage.has_alarm && self.is_full(usage.size) && !self.is_full(usage.in_use);
        if ends_alarm || (self.reaches(usage.size, NEAR) && self.reaches(free, SHRINK_GAIN)) {
            return Some(Step::Shrink("near-quota"));
        }
        (now - self.wasteful_since? >= self.limits.tidy_wait).then_some(Step::Shrink(TIDY))
    }

    fn explain(&mut self, now: Duration, usage: SpaceUsage) -> Option<Step> {
        // Log only once usage has stayed near the quota for long enough that a compaction would have reduced it.
        let is_stuck = now - self.near_since? >= SETTLE_TIME && !usage.is_compacting;
        if !is_stuck || self.explained.is_some_and(|at| now - at < EXPLAIN_INTERVAL) {
            return None;
        }
        self.explained = Some(now);
        Some(Step::Explain)
    }
}

/// Returns `wait` doubled `times` times, capped at one hour.
fn doubled(wait: Duration, times: u32) -> Duration {
    wait.saturating_mul(2u32.saturating_pow(times)).min(HOUR)
}

#[cfg(test)]
mod tests;
