//! Checks that refused connections cause no election while a majority can still reach the leader, and an early election
//! if the leader has crashed.

use std::time::Duration;

use super::{CheckResult, report_violation};
use crate::{
    history::{History, Time},
    plan::{Connections, Fault},
};

/// How long after an election or another fault all members are expected to follow the leader again.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// Time limit for an early election. No follower's election timeout can expire this soon.
const EARLY_ELECTION_LIMIT: Duration = Duration::from_millis(500);

pub fn check_elections(history: &History) -> CheckResult {
    // Other faults can have effects long after they end.
    let faults = || history.faults.iter().map(|(_, injection)| injection.fault);
    if !faults().all(|fault| matches!(fault, Fault::Reject(_) | Fault::Kill))
        || faults().all(|fault| fault == Fault::Kill)
        || history.settings.flag("--pre-vote") == Some("false")
        || history.settings.members < 3
    {
        return Ok(());
    }
    for (period, injection) in &history.faults {
        let leader = history
            .leaders
            .iter()
            .rfind(|leadership| leadership.at < period.start);
        let nearby_faults = history.faults.iter().filter(|(other, _)| {
            other.start <= period.end && period.start < other.end + SETTLE_TIME
        });
        let Some(leader) = leader.filter(|leadership| {
            leadership.at + SETTLE_TIME <= period.start && nearby_faults.count() == 1
        }) else {
            continue;
        };
        let is_harmless = match (injection.fault, &injection.members[..]) {
            (Fault::Reject(Connections::Inbound | Connections::Outbound), [_])
            | (Fault::Reject(Connections::Among), [_, _]) => true,
            (_, [member]) => *member != leader.member,
            _ => false,
        };
        let deadline = period.start + EARLY_ELECTION_LIMIT;
        let has_crashed = injection.fault == Fault::Kill
            && injection.members == [leader.member]
            && deadline < period.end;
        let elected_at = history
            .leaders
            .iter()
            .map(|leadership| leadership.at)
            .find(|at| period.contains(at));
        // A replica transfers leadership before it writes a slow snapshot, and logs the transfer after the election.
        let was_transferred = |elected_at| {
            let mut transfers = history.snapshot_transfers.iter();
            transfers.any(|(at, member)| {
                *member == leader.member && (elected_at..elected_at + SETTLE_TIME).contains(at)
            })
        };
        let (rule, at) = match elected_at {
            Some(at) if is_harmless && !was_transferred(at) => {
                ("refusal: a leader that a majority hears is deposed", at)
            }
            _ if has_crashed && elected_at.is_none_or(|at| at > deadline) => {
                ("refusal: a crashed leader is not replaced early", deadline)
            }
            _ => continue,
        };
        let evidence = format!(
            "{}  {:?} at {:?}, while n{} leads",
            Time(period.start),
            injection.fault,
            injection.members,
            leader.member
        );
        return report_violation(rule, at, evidence);
    }
    Ok(())
}
