//! When a cluster must serve although a fault is at work.
//!
//! Invariant: these functions look only at faults, starts and elections, and never at what clients were answered.
//!
//! - A member is well if no fault has hit it for 10 s, and it has run for as long. A change of the members hits all of
//!   them. A jump of the wall clock and a transfer of leadership hit none.
//! - Nothing is promised until a new cluster has heard from all its members once.
//! - Nothing is promised under a leader whose links work in part, or did in the last 10 s: raft may keep such a leader.
//!   These are links that are slow, lossy, reset, deaf, closed to some members only, or just back after a cut, a pause
//!   or a power loss.
//! - The bound begins again when any fault begins or ends.
//! - The bound also begins again with each lost election: a well member campaigns, resigns or joins a new term, and no
//!   well member leads 0.5 s later. Timeouts are random, so votes can split. With pre-vote, this excuse ends after 10 s
//!   without a leader. Without pre-vote it does not end, because a member with a short log can disturb each election.

use std::{ops::Range, time::Duration};

use crate::{
    history::{Harm, History, RECOVERY_MAX},
    plan::{CLOCK_RATES, Fault},
};

/// The default election timeout of 1 s, by the slowest clock.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(100_000 / CLOCK_RATES[0] as u64);
/// Longest time without service: two election timeouts until a member campaigns, and one for the election and the first
/// entry.
pub const SERVICE_MAX: Duration = ELECTION_TIMEOUT.saturating_mul(3);
/// An election is lost if no well member leads after this time.
const ELECTION_MAX: Duration = Duration::from_millis(500);
/// With pre-vote, so long a row of lost elections is no bad luck any more.
const BAD_LUCK_MAX: Duration = Duration::from_secs(10);
/// Distance between two periods that [`find_steady`] tries.
const STEP: Duration = Duration::from_millis(250);

type Period = Range<Duration>;

/// The members that are well during a whole period. `None` if they are no majority, or if a leader has links that work
/// in part: raft may keep such a leader for ever.
pub fn majority(history: &History, time: &Period) -> Option<Vec<usize>> {
    history.formed.filter(|formed| *formed <= time.start)?;
    let (_, all) = history.machines.iter().rfind(|(at, _)| *at <= time.start)?;
    let is_well = |member: &usize| {
        let mut starts = history
            .starts
            .iter()
            .filter(|(_, started)| started == member);
        faults(history, *member, time).next().is_none()
            && !starts.any(|(at, _)| lasts_into(&(*at..*at), time))
    };
    let well: Vec<_> = all.iter().copied().filter(is_well).collect();
    let elected_by = |at| history.leaders.partition_point(|leader| leader.at <= at);
    let leaders = &history.leaders[elected_by(time.start).saturating_sub(1)..elected_by(time.end)];
    let is_flaky = |(of_fault, harm): &(Period, Harm)| match harm.fault {
        Fault::Split
        | Fault::Deaf
        | Fault::Firewall
        | Fault::Unreachable
        | Fault::Reject(_)
        | Fault::SlowNetwork { .. }
        | Fault::Narrow { .. }
        | Fault::PacketLoss { .. }
        | Fault::Reset => true,
        // The connections come back one by one.
        Fault::Cut | Fault::Mute | Fault::Pause | Fault::PowerLoss => of_fault.end < time.end,
        _ => false,
    };
    let has_flaky_leader = leaders
        .iter()
        .any(|leader| faults(history, leader.member, time).any(is_flaky));
    (2 * well.len() > all.len() && !has_flaky_leader).then_some(well)
}

/// Like [`majority`], but only if no fault begins or ends in the period, and no election is lost.
pub fn steady(history: &History, time: &Period) -> Option<Vec<usize>> {
    let well = majority(history, time)?;
    let is_steady =
        !changes(history).any(|at| time.contains(&at)) && !has_bad_luck(history, &well, time);
    is_steady.then_some(well)
}

/// The first steady period of a length within a longer one, of those that `fits` accepts.
pub fn find_steady(
    history: &History,
    within: Period,
    length: Duration,
    fits: impl Fn(&Period) -> bool,
) -> Option<Period> {
    let starts = (0..).map(|steps| within.start + STEP * steps);
    let periods = starts.map(|start| start..start + length);
    let mut periods = periods.take_while(|time| time.end <= within.end);
    periods.find(|time| fits(time) && steady(history, time).is_some())
}

/// For how many seconds service was due while a member was unwell.
pub fn watched_seconds(history: &History) -> u64 {
    let is_watched = |at: &Duration| {
        let has_fault = history.faults.iter().any(|(time, _)| time.contains(at));
        has_fault && steady(history, &(at.saturating_sub(SERVICE_MAX)..*at)).is_some()
    };
    let seconds = (0..history.end.as_secs()).map(Duration::from_secs);
    seconds.filter(is_watched).count() as u64
}

/// Whether a member can know that it is behind, and say so: it is well, or only its disk is full or hangs.
pub fn can_tell(history: &History, member: usize, time: &Period) -> bool {
    faults(history, member, time)
        .all(|(_, harm)| harm.fault.fills_disk() || matches!(harm.fault, Fault::HungDisk { .. }))
}

/// The faults that hit a member in a period, or from which it may still recover then.
pub fn faults<'a>(
    history: &'a History,
    member: usize,
    time: &'a Period,
) -> impl Iterator<Item = &'a (Period, Harm)> {
    history.faults.iter().filter(move |(of_fault, harm)| {
        let hits = match harm.fault {
            Fault::Clock { .. } | Fault::MoveLeader => false,
            fault => fault.changes_members() || harm.members.contains(&member),
        };
        hits && lasts_into(of_fault, time)
    })
}

fn lasts_into(fault: &Period, time: &Period) -> bool {
    fault.start <= time.end && time.start < fault.end + RECOVERY_MAX
}

/// When faults have begun or ended.
fn changes(history: &History) -> impl Iterator<Item = Duration> {
    history
        .faults
        .iter()
        .flat_map(|(time, _)| [time.start, time.end])
}

/// Whether a well member takes part in an election that is lost by chance. Timeouts are random, so votes can split, and
/// a member with a shorter log can campaign first.
fn has_bad_luck(history: &History, well: &[usize], time: &Period) -> bool {
    let leads_at = |at: Duration| {
        let leader = history.leaders.iter().rfind(|leader| leader.at <= at);
        leader.is_some_and(|leader| {
            let has_resigned = |(then, member): &(Duration, usize)| {
                *member == leader.member && (leader.at..at).contains(then)
            };
            well.contains(&leader.member) && !history.unrest.iter().any(has_resigned)
        })
    };
    let unrest = || {
        let of_well = history
            .unrest
            .iter()
            .filter(|(_, member)| well.contains(member));
        of_well.map(|(at, _)| *at)
    };
    let has_pre_vote = history.settings.flag("--pre-vote") != Some("false");
    let is_chance = |at: Duration| {
        let elections = history
            .leaders
            .iter()
            .map(|leader| leader.at + ELECTION_MAX);
        let news = changes(history)
            .chain(elections)
            .filter(|news| *news <= at)
            .max();
        let first = unrest().find(|first| Some(*first) >= news);
        !has_pre_vote || first.is_none_or(|first| at < first + BAD_LUCK_MAX)
    };
    unrest().any(|at| time.contains(&at) && !leads_at(at + ELECTION_MAX) && is_chance(at))
}
