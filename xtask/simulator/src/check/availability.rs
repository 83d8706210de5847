//! Determines when a cluster must serve clients despite an active fault.
//!
//! Invariant: these functions consider only faults, starts and elections, never the responses that clients received.
//!
//! A member is healthy if no fault has affected it for 10 s, and it has been running for as long. A membership change
//! affects all members. A wall clock jump and a leadership transfer affect none.
//!
//! Service is not required until a new cluster has heard from all its members once.
//!
//! Service is not required under a leader whose links only partly work, or did so in the last 10 s, because raft may
//! keep such a leader. These are links that are slow, lossy, reset, dropping inbound traffic, closed to only some
//! members, or just restored after a partition, a pause or a power loss.
//!
//! The time bound restarts whenever a fault starts or ends.
//!
//! The bound also restarts with each lost election: a healthy member campaigns, steps down or joins a new term, and no
//! healthy member is the leader 0.5 s later. Timeouts are random, so votes can split. With pre-vote, this exemption
//! ends after 10 s without a leader. Without pre-vote it never ends, because a member with a short log can disrupt
//! every election.

use std::{ops::Range, time::Duration};

use crate::{
    history::{History, InjectedFault, RECOVERY_TIMEOUT},
    plan::{CLOCK_RATES, Fault},
};

/// The default election timeout of 1 s, as measured by the slowest clock.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(100_000 / CLOCK_RATES[0] as u64);
/// Maximum time without service: two election timeouts until a member campaigns, and one for the election and the first
/// entry.
pub const MAX_OUTAGE: Duration = ELECTION_TIMEOUT.saturating_mul(3);
/// An election counts as lost if no healthy member is the leader after this time.
const MAX_ELECTION_TIME: Duration = Duration::from_millis(500);
/// With pre-vote, elections that keep failing for this long can no longer be put down to chance.
const MAX_LOST_ELECTION_STREAK: Duration = Duration::from_secs(10);
/// Offset between the successive periods that [`find_steady_period`] tries.
const SEARCH_STEP: Duration = Duration::from_millis(250);

type Period = Range<Duration>;

/// Returns the members that are healthy throughout a period. Returns `None` if they are not a majority, or if a
/// leader's links only partly work, because raft may keep such a leader forever.
pub fn healthy_majority(history: &History, period: &Period) -> Option<Vec<usize>> {
    history
        .formed_at
        .filter(|formed_at| *formed_at <= period.start)?;
    let (_, members) = history
        .machines
        .iter()
        .rfind(|(at, _)| *at <= period.start)?;
    let is_healthy = |member: &usize| {
        let mut starts = history
            .starts
            .iter()
            .filter(|(_, started_member)| started_member == member);
        faults_affecting(history, *member, period).next().is_none()
            && !starts.any(|(at, _)| overlaps_with_recovery(&(*at..*at), period))
    };
    let healthy: Vec<_> = members.iter().copied().filter(is_healthy).collect();
    let leader_count_at = |at| history.leaders.partition_point(|leader| leader.at <= at);
    let leaders = &history.leaders
        [leader_count_at(period.start).saturating_sub(1)..leader_count_at(period.end)];
    let is_flaky = |(fault_period, injection): &(Period, InjectedFault)| match injection.fault {
        Fault::Split
        | Fault::Deaf
        | Fault::Firewall
        | Fault::Unreachable
        | Fault::Reject(_)
        | Fault::SlowNetwork { .. }
        | Fault::Narrow { .. }
        | Fault::PacketLoss { .. }
        | Fault::Reset => true,
        // Connections are re-established one by one.
        Fault::Cut | Fault::Mute | Fault::Pause | Fault::PowerLoss => fault_period.end < period.end,
        _ => false,
    };
    let has_flaky_leader = leaders
        .iter()
        .any(|leader| faults_affecting(history, leader.member, period).any(is_flaky));
    (2 * healthy.len() > members.len() && !has_flaky_leader).then_some(healthy)
}

/// Like [`healthy_majority`], but only if no fault starts or ends in the period, and no election is lost.
pub fn steady_majority(history: &History, period: &Period) -> Option<Vec<usize>> {
    let healthy = healthy_majority(history, period)?;
    let is_steady = !fault_transitions(history).any(|at| period.contains(&at))
        && !has_election_lost_by_chance(history, &healthy, period);
    is_steady.then_some(healthy)
}

/// Finds the first steady period of the given length inside `search_range` that `predicate` accepts.
pub fn find_steady_period(
    history: &History,
    search_range: Period,
    length: Duration,
    predicate: impl Fn(&Period) -> bool,
) -> Option<Period> {
    let starts = (0..).map(|steps| search_range.start + SEARCH_STEP * steps);
    let periods = starts.map(|start| start..start + length);
    let mut periods = periods.take_while(|period| period.end <= search_range.end);
    periods.find(|period| predicate(period) && steady_majority(history, period).is_some())
}

/// Counts the seconds in which service was required while a member was unhealthy.
pub fn checked_seconds(history: &History) -> u64 {
    let is_checked = |at: &Duration| {
        let has_fault = history.faults.iter().any(|(period, _)| period.contains(at));
        has_fault && steady_majority(history, &(at.saturating_sub(MAX_OUTAGE)..*at)).is_some()
    };
    let seconds = (0..history.end.as_secs()).map(Duration::from_secs);
    seconds.filter(is_checked).count() as u64
}

/// Whether a member can detect and report that it is behind: it is healthy, or its only fault is a full or hung disk.
pub fn can_detect_lag(history: &History, member: usize, period: &Period) -> bool {
    faults_affecting(history, member, period).all(|(_, injection)| {
        injection.fault.fills_disk() || matches!(injection.fault, Fault::HungDisk { .. })
    })
}

/// The faults that affect a member during a period, or from which it may still be recovering.
pub fn faults_affecting<'a>(
    history: &'a History,
    member: usize,
    period: &'a Period,
) -> impl Iterator<Item = &'a (Period, InjectedFault)> {
    history
        .faults
        .iter()
        .filter(move |(fault_period, injection)| {
            let affects_member = match injection.fault {
                Fault::Clock { .. } | Fault::MoveLeader => false,
                fault => fault.changes_members() || injection.members.contains(&member),
            };
            affects_member && overlaps_with_recovery(fault_period, period)
        })
}

fn overlaps_with_recovery(fault: &Period, period: &Period) -> bool {
    fault.start <= period.end && period.start < fault.end + RECOVERY_TIMEOUT
}

/// The times at which faults started or ended.
fn fault_transitions(history: &History) -> impl Iterator<Item = Duration> {
    history
        .faults
        .iter()
        .flat_map(|(period, _)| [period.start, period.end])
}

/// Whether a healthy member takes part in an election that is lost by chance. Timeouts are random, so votes can split,
/// and a member with a shorter log can campaign first.
fn has_election_lost_by_chance(history: &History, healthy: &[usize], period: &Period) -> bool {
    let has_healthy_leader_at = |at: Duration| {
        let leader = history.leaders.iter().rfind(|leader| leader.at <= at);
        leader.is_some_and(|leader| {
            let has_resigned = |(resigned_at, member): &(Duration, usize)| {
                *member == leader.member && (leader.at..at).contains(resigned_at)
            };
            healthy.contains(&leader.member) && !history.election_events.iter().any(has_resigned)
        })
    };
    let campaign_times = || {
        let healthy_campaigns = history
            .election_events
            .iter()
            .filter(|(_, member)| healthy.contains(member));
        healthy_campaigns.map(|(at, _)| *at)
    };
    let has_pre_vote = history.settings.flag("--pre-vote") != Some("false");
    let is_due_to_chance = |at: Duration| {
        let elections = history
            .leaders
            .iter()
            .map(|leader| leader.at + MAX_ELECTION_TIME);
        let streak_start = fault_transitions(history)
            .chain(elections)
            .filter(|time| *time <= at)
            .max();
        let first = campaign_times().find(|first| Some(*first) >= streak_start);
        !has_pre_vote || first.is_none_or(|first| at < first + MAX_LOST_ELECTION_STREAK)
    };
    campaign_times().any(|at| {
        period.contains(&at)
            && !has_healthy_leader_at(at + MAX_ELECTION_TIME)
            && is_due_to_chance(at)
    })
}
