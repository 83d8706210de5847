//! Decides when a member defragments, compacts, disarms its alarm, or logs what is filling the quota.
//!
//! This is a pure state machine that takes sizes and the time, and returns the next step. Invariant: a revision is
//! never compacted while it is within the retention period or the retained number of revisions.

use std::{collections::VecDeque, mem, time::Duration};

use super::ages::Ages;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(60 * 60);

/// Thresholds as percentages of the quota. A member starts to reclaim space at `NEAR_PERCENT`, and may clear its NOSPACE alarm
/// below `CLEAR_PERCENT`.
const NEAR_PERCENT: u64 = 80;
const CLEAR_PERCENT: u64 = 90;
/// The compaction threshold in a cluster that includes upstream etcd members. etcd uses up to twice as many pages for
/// the same data, and relies on this member's compactions to free them.
const NEAR_PERCENT_WITH_ETCD_PEERS: u64 = NEAR_PERCENT / 2;
/// Minimum amount of space that a defragmentation must be able to reclaim. Near the quota, this is `DEFRAG_GAIN_PERCENT`
/// percent of the quota. For routine defragmentation, it is `ROUTINE_DEFRAG_GAIN_BYTES`.
const DEFRAG_GAIN_PERCENT: u64 = 5;
const ROUTINE_DEFRAG_GAIN_BYTES: u64 = 100 << 20;
/// Routine defragmentation compares the file size with the peak usage in this window, rather than with the current
/// usage. Under Kubernetes, pages are freed and refilled every 5 minutes.
const PEAK_WINDOW: Duration = Duration::from_secs(30 * 60);
/// Maximum delay before a routine defragmentation. Each member has its own delay, so that members do not all defragment
/// at the same time.
pub(super) const MAX_ROUTINE_DEFRAG_DELAY: Duration = Duration::from_secs(10 * 60);
/// Minimum interval between defragmentations while there is no alarm.
const DEFRAG_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// How long the file size must stay below [`CLEAR_PERCENT`] before the alarm is cleared. The wait is longer if the alarm recurs
/// within an hour.
const SETTLE_TIME: Duration = Duration::from_secs(10);
const USAGE_LOG_INTERVAL: Duration = Duration::from_secs(10 * 60);
/// Number of consecutive compactions that each discard half of the expired history. Subsequent compactions discard all
/// expired history. They are rate-limited, because each compaction makes every member hash all its data.
const PARTIAL_COMPACTIONS: u32 = 2;
const COMPACTIONS_PER_RETENTION: u32 = 10;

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
    /// Whether the disk is so full that the member rejects writes.
    pub is_disk_full: bool,
    /// Whether history may be compacted.
    pub may_compact: bool,
    /// Whether any other member runs upstream etcd.
    pub has_etcd_peers: bool,
}

/// The logged reason for a routine defragmentation, far from the quota.
pub(super) const ROUTINE_DEFRAG_REASON: &str = "tidy";

/// The next action to take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Defragment, for this reason.
    Defrag(&'static str),
    /// Compact at this revision.
    Compact(i64),
    /// Clear this member's alarm, which has been active for the given time.
    Disarm(Duration),
    /// Log what is filling the quota.
    LogUsage,
}

/// The space management settings.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub quota: Option<u64>,
    pub auto_defrag: bool,
    /// The retention period. More recent history is never compacted.
    pub retention: Duration,
    /// The number of most recent revisions to retain.
    pub retained_revisions: i64,
    /// This member's delay before a routine defragmentation, up to [`MAX_ROUTINE_DEFRAG_DELAY`].
    pub routine_defrag_delay: Duration,
}

/// The state of the space management rules. Times are measured from the member's startup.
#[derive(Debug)]
pub(super) struct Rules {
    limits: Limits,
    /// The peak usage for each minute in the window.
    peaks: VecDeque<(Duration, u64)>,
    pub ages: Ages,
    wasteful_since: Option<Duration>,
    /// The revision at the last check, if a defragmentation was due then.
    defrag_due_at: Option<i64>,
    /// When the last defragmentation finished, and how many consecutive ones have reclaimed little space.
    last_defrag: Option<(Duration, u32)>,
    /// The free bytes before the last defragmentation.
    free_before_defrag: u64,
    /// The number of compactions since usage crossed the threshold, and the time of the last one.
    compactions: (u32, Duration),
    alarm_since: Option<Duration>,
    /// The start times of the alarms in the last hour.
    alarms: VecDeque<Duration>,
    clearable_since: Option<Duration>,
    near_quota_since: Option<Duration>,
    usage_logged_at: Option<Duration>,
}

impl Rules {
    pub(super) fn new(limits: Limits) -> Rules {
        Rules {
            limits,
            peaks: VecDeque::new(),
            ages: Ages::default(),
            wasteful_since: None,
            defrag_due_at: None,
            last_defrag: None,
            free_before_defrag: 0,
            compactions: (0, Duration::ZERO),
            alarm_since: None,
            alarms: VecDeque::new(),
            clearable_since: None,
            near_quota_since: None,
            usage_logged_at: None,
        }
    }

    /// Whether a file of this size may have raised the alarm.
    pub(super) fn is_full(&self, size: u64) -> bool {
        self.reaches_quota_percent(size, CLEAR_PERCENT)
    }

    /// Whether a file of this size could soon be full.
    pub(super) fn is_near_quota(&self, size: u64) -> bool {
        self.reaches_quota_percent(size, NEAR_PERCENT)
    }

    /// Whether `in_use` bytes on this member could correspond to a nearly full database on an upstream etcd member.
    pub(super) fn may_fill_etcd_peer(&self, in_use: u64) -> bool {
        self.reaches_quota_percent(in_use, NEAR_PERCENT_WITH_ETCD_PEERS)
    }

    fn needs_compaction(&self, usage: SpaceUsage) -> bool {
        self.is_near_quota(usage.in_use)
            || (usage.has_etcd_peers && self.may_fill_etcd_peer(usage.in_use))
    }

    fn reaches_quota_percent(&self, bytes: u64, percent: u64) -> bool {
        let quota = self.limits.quota.map(u128::from);
        quota.is_some_and(|quota| u128::from(bytes) * 100 >= quota * u128::from(percent))
    }

    /// Returns the next step to execute, if any. Call this about once per second.
    pub(super) fn next(&mut self, now: Duration, usage: SpaceUsage) -> Option<Step> {
        self.record_usage(now, usage);
        (self.disarm(now).or_else(|| self.compact(now, usage)))
            .or_else(|| self.defrag(now, usage))
            .or_else(|| self.log_usage(now, usage))
    }

    /// Records that a defragmentation finished or failed, having reclaimed `freed` of the `free` bytes.
    pub(super) fn record_defrag(&mut self, now: Duration, free: u64, freed: u64) {
        let ineffective_runs = self
            .last_defrag
            .map_or(0, |(_, ineffective_runs)| ineffective_runs);
        self.last_defrag = Some((
            now,
            if freed < free / 2 {
                ineffective_runs + 1
            } else {
                0
            },
        ));
        self.wasteful_since = None;
        self.free_before_defrag = free;
    }

    fn record_usage(&mut self, now: Duration, usage: SpaceUsage) {
        match self.peaks.back_mut() {
            Some((time, peak)) if now - *time < MINUTE => *peak = usage.in_use.max(*peak),
            _ => self.peaks.push_back((now, usage.in_use)),
        }
        self.peaks
            .retain(|(time, _)| now - *time < PEAK_WINDOW + MINUTE);
        self.ages.record(now, usage.revision, self.limits.retention);
        let freed = usage
            .size
            .saturating_sub(usage.in_use)
            .saturating_sub(self.free_before_defrag);
        // Reset the backoff after a large deletion, since the next defragmentation has new pages to reclaim.
        if self.reaches_quota_percent(freed, DEFRAG_GAIN_PERCENT) {
            self.last_defrag = self.last_defrag.map(|(time, _)| (time, 0));
        }
        self.alarms.retain(|time| now - *time < HOUR);
        if usage.has_alarm && self.alarm_since.is_none() {
            self.alarms.push_back(now);
        }
        let since = |since: Option<Duration>, holds: bool| holds.then(|| since.unwrap_or(now));
        let peak = self.peaks.iter().map(|(_, peak)| *peak).max().unwrap_or(0);
        // Wait for a full window, because the usage before startup is unknown.
        let is_wasteful = now >= PEAK_WINDOW
            && usage.size / 2 >= peak
            && usage.size.saturating_sub(usage.in_use) >= ROUTINE_DEFRAG_GAIN_BYTES;
        self.wasteful_since = since(self.wasteful_since, is_wasteful);
        self.alarm_since = since(self.alarm_since, usage.has_alarm);
        self.clearable_since = since(
            self.clearable_since,
            usage.has_alarm && !self.is_full(usage.size),
        );
        self.near_quota_since = since(
            self.near_quota_since,
            self.reaches_quota_percent(usage.in_use, NEAR_PERCENT),
        );
        if !self.needs_compaction(usage) {
            self.compactions.0 = 0;
        }
    }

    fn disarm(&self, now: Duration) -> Option<Step> {
        let wait = backoff(SETTLE_TIME, self.alarms.len().saturating_sub(1) as u32).min(MINUTE);
        let is_due = self.limits.auto_defrag && now - self.clearable_since? >= wait;
        is_due.then_some(Step::Disarm(now - self.alarm_since?))
    }

    fn compact(&mut self, now: Duration, usage: SpaceUsage) -> Option<Step> {
        let (age, oldest) = self.ages.ages_at(now).next()?;
        let (count, last_compacted_at) = self.compactions;
        let oldest = oldest.min(
            usage
                .revision
                .saturating_sub(self.limits.retained_revisions),
        );
        let retention = self.limits.retention;
        let compacted = usage.compacted.max(1);
        let is_backing_off = count > PARTIAL_COMPACTIONS
            && now - last_compacted_at < retention / COMPACTIONS_PER_RETENTION;
        let is_due = self.needs_compaction(usage) && usage.may_compact && !usage.is_compacting;
        if !is_due || is_backing_off || age < retention || oldest <= compacted {
            return None;
        }
        self.compactions = (count.saturating_add(1), now);
        let remaining = if count < PARTIAL_COMPACTIONS {
            (oldest - compacted) / 2
        } else {
            0
        };
        Some(Step::Compact(oldest - remaining))
    }

    /// Defragmentation rewrites the file in place, and etcd's users may copy the file of an idle member. Unless writes are
    /// being rejected, it therefore starts only while they change the file anyway.
    fn defrag(&mut self, now: Duration, usage: SpaceUsage) -> Option<Step> {
        let step = self.due_defrag(now, usage);
        let due_at = mem::replace(&mut self.defrag_due_at, step.map(|_| usage.revision));
        let is_written = due_at.is_some_and(|revision| revision != usage.revision);
        step.filter(|_| is_written || usage.has_alarm || usage.is_disk_full)
    }

    fn due_defrag(&self, now: Duration, usage: SpaceUsage) -> Option<Step> {
        let interval = if usage.has_alarm {
            SECOND
        } else {
            DEFRAG_INTERVAL
        };
        let is_backing_off = (self.last_defrag).is_some_and(|(time, ineffective_runs)| {
            now - time < backoff(interval, ineffective_runs)
        });
        if !self.limits.auto_defrag
            || is_backing_off
            || usage.is_defragmenting
            || usage.is_compacting
        {
            return None;
        }
        let free = usage.size.saturating_sub(usage.in_use);
        // A smaller gain is also worthwhile if it allows the alarm to be cleared.
        let clears_alarm =
            usage.has_alarm && self.is_full(usage.size) && !self.is_full(usage.in_use);
        if clears_alarm
            || (self.reaches_quota_percent(usage.size, NEAR_PERCENT)
                && self.reaches_quota_percent(free, DEFRAG_GAIN_PERCENT))
        {
            return Some(Step::Defrag("near-quota"));
        }
        (now - self.wasteful_since? >= self.limits.routine_defrag_delay)
            .then_some(Step::Defrag(ROUTINE_DEFRAG_REASON))
    }

    fn log_usage(&mut self, now: Duration, usage: SpaceUsage) -> Option<Step> {
        // Log only once usage has stayed near the quota for long enough that a compaction would have reduced it.
        let is_stuck = now - self.near_quota_since? >= SETTLE_TIME && !usage.is_compacting;
        if !is_stuck
            || self
                .usage_logged_at
                .is_some_and(|time| now - time < USAGE_LOG_INTERVAL)
        {
            return None;
        }
        self.usage_logged_at = Some(now);
        Some(Step::LogUsage)
    }
}

/// Returns `wait` doubled `times` times, capped at one hour.
fn backoff(wait: Duration, times: u32) -> Duration {
    wait.saturating_mul(2u32.saturating_pow(times)).min(HOUR)
}

#[cfg(test)]
mod tests;
