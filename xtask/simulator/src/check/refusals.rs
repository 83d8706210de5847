//! Refused connections cause no election while a majority still hears the leader, and an early one if it has crashed.

use std::time::Duration;

use super::{Checked, broken};
use crate::{
    history::{History, Time},
    plan::{Connections, Fault},
};

/// How long after an election or another fault all members are expected to follow the leader again.
const SETTLING: Duration = Duration::from_secs(2);
/// Time limit for an early election. No follower's election timeout can expire this soon.
const EARLY_MAX: Duration = Duration::from_millis(500);

pub fn elections(history: &History) -> Checked {
    // Other faults can have effects long after they end.
    let faults = || history.faults.iter().map(|(_, harm)| harm.fault);
    if !faults().all(|fault| matches!(fault, Fault::Reject(_) | Fault::Kill))
        || faults().all(|fault| fault == Fault::Kill)
        || history.settings.flag("--pre-vote") == Some("false")
        || history.settings.members < 3
    {
        return Ok(());
    }
    for (time, harm) in &history.faults {
        let leader = history.leaders.iter().rfind(|it| it.at < time.start);
        let nearby = history
            .faults
            .iter()
            .filter(|(other, _)| other.start <= time.end && time.start < other.end + SETTLING);
        let Some(leader) =
            leader.filter(|it| it.at + SETTLING <= time.start && nearby.count() == 1)
        else {
            continue;
        };
        let is_harmless = match (harm.fault, &harm.members[..]) {
            (Fault::Reject(Connections::Inbound | Connections::Outbound), [_])
            | (Fault::Reject(Connections::Among), [_, _]) => true,
            (_, [member]) => *member != leader.member,
            _ => false,
        };
        let deadline = time.start + EARLY_MAX;
        let has_crashed =
            harm.fault == Fault::Kill && harm.members == [leader.member] && deadline < time.end;
        let elected = history
            .leaders
            .iter()
            .map(|it| it.at)
            .find(|at| time.contains(at));
        // A replica transfers leadership before it writes a slow snapshot, and logs the transfer after the election.
        let was_transferred = |elected| {
            let mut transfers = history.snapshot_transfers.iter();
            transfers.any(|(at, member)| {
                *member == leader.member && (elected..elected + SETTLING).contains(at)
            })
        };
        let (rule, at) = match elected {
            Some(at) if is_harmless && !was_transferred(at) => {
                ("refusal: a leader that a majority hears is deposed", at)
            }
            _ if has_crashed && elected.is_none_or(|at| at > deadline) => {
                ("refusal: a crashed leader is not replaced early", deadline)
            }
            _ => continue,
        };
        let evidence = format!(
            "{}  {:?} at {:?}, while n{} leads",
            Time(time.start),
            harm.fault,
            harm.members,
            leader.member
        );
        return broken(rule, at, evidence);
    }
    Ok(())
}
