//! Checks that entries cross a link only once, and that health checks distinguish a slow cluster from one that is down.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use kvstore::pb::etcdserverpb::PutRequest;

use super::{CheckResult, availability::faults_affecting, report_violation};
use crate::{
    history::{History, InjectedFault, RECOVERY_TIMEOUT, Time},
    plan::Fault,
};

/// Allowance for a link's traffic other than entries: heartbeats, reads and message headers.
const OVERHEAD_BYTES: usize = 4 << 20;
/// The 7 s request timeout as measured by the slowest clock, plus a few ticks.
const MAX_BLOCKED_TIME: Duration = Duration::from_secs(9);
/// A request that has waited this long has been proposed to raft.
const MAX_PROPOSAL_DELAY: Duration = Duration::from_millis(400);
/// If syncs take at most this long, a new WAL segment is ready within the request timeout.
const MAX_SYNC_MS: u64 = 1500;

/// Checks that a link carries the log only once, unless a fault loses messages.
pub fn check_traffic(history: &History) -> CheckResult {
    let is_lossless = |(period, injection): &(Range<Duration>, InjectedFault)| match injection.fault
    {
        Fault::Narrow { .. } | Fault::HungDisk { .. } => true,
        // A kill loses nothing if it happens before the clients have written anything large.
        Fault::Kill => period.start < RECOVERY_TIMEOUT / 2,
        _ => false,
    };
    if history.snapshots > 0 || !history.faults.iter().all(is_lossless) {
        return Ok(());
    }
    let log_size = log_bytes(history);
    let max_bytes = log_size + log_size / 10 + OVERHEAD_BYTES * history.leaders.len();
    match history
        .traffic
        .iter()
        .find(|(_, bytes)| **bytes > max_bytes)
    {
        None => Ok(()),
        Some(((from, to), bytes)) => {
            let evidence =
                format!("n{from} has sent {bytes} bytes to n{to}; the log has {log_size}");
            report_violation("links: entries are sent again", history.end, evidence)
        }
    }
}

fn log_bytes(history: &History) -> usize {
    let sizes = history
        .applied
        .iter()
        .map(|applied| (applied.index, applied.entry.data.len()));
    BTreeMap::from_iter(sizes).into_values().sum()
}

/// Checks that, under one leader and without a restart, a follower behind a low-bandwidth link catches up with at most
/// one snapshot and few redundant bytes. Clients only put here, so the follower needs each value once: in the snapshot,
/// or as an entry.
pub fn check_catch_up(history: &History) -> CheckResult {
    // Only the plans generated for this rule set this flag.
    if history.settings.flag("--snapshot-compression") != Some("false") {
        return Ok(());
    }
    let mut injections = history.faults.iter().map(|(_, injection)| injection);
    let bandwidth_fault = injections
        .clone()
        .find(|injection| matches!(injection.fault, Fault::Narrow { .. }));
    let (Some(&[follower]), [first_leader, ..]) = (
        bandwidth_fault.map(|injection| &injection.members[..]),
        &history.leaders[..],
    ) else {
        return Ok(());
    };
    let is_covered = |injection: &InjectedFault| {
        use Fault::*;
        matches!(
            injection.fault,
            Narrow { .. } | Firewall | Deaf | Mute | Kill
        ) && !injection.members.contains(&first_leader.member)
    };
    let has_restarted = history.faults.iter().any(|(period, injection)| {
        injection.fault == Fault::Kill
            && injection.members.contains(&follower)
            && period.start >= RECOVERY_TIMEOUT / 2
    });
    if has_restarted
        || !injections.all(is_covered)
        || history
            .leaders
            .iter()
            .any(|leader| leader.member != first_leader.member)
    {
        return Ok(());
    }
    let mut snapshots = history
        .snapshot_receivers
        .iter()
        .filter(|(at, member)| *member == follower && *at >= RECOVERY_TIMEOUT / 2);
    if let Some((at, _)) = snapshots.nth(1) {
        let evidence = format!("{}  n{follower} begins to receive it", Time(*at));
        return report_violation("links: a follower needs a second snapshot", *at, evidence);
    }
    let needed_bytes = log_bytes(history);
    let sent_bytes = history
        .traffic
        .get(&(first_leader.member, follower))
        .copied()
        .unwrap_or(0);
    if sent_bytes > needed_bytes + (needed_bytes / 5).max(OVERHEAD_BYTES) {
        let evidence =
            format!("n{follower} has got {sent_bytes} bytes; the log has {needed_bytes}");
        return report_violation(
            "links: catching up carries needless bytes",
            history.end,
            evidence,
        );
    }
    Ok(())
}

/// Checks that a leader does not stay ready while it commits nothing.
pub fn check_blocked_leaders(history: &History) -> CheckResult {
    let ready_probes = history
        .probes
        .iter()
        .filter(|probe| probe.is_ready == Some(true));
    for probe in ready_probes {
        let member = probe.member;
        let at = probe.time.start;
        let leader = history.leaders.iter().rfind(|leader| leader.at <= at);
        let Some(leader) = leader.filter(|leader| leader.member == member) else {
            continue;
        };
        let last_applied = history
            .applied
            .iter()
            .rfind(|applied| applied.at <= probe.time.end);
        let last_progress_at = last_applied.map_or(leader.at, |applied| applied.at.max(leader.at));
        let has_resigned = |(resigned_at, resigned_member): &(Duration, usize)| {
            *resigned_member == member && (leader.at..probe.time.end).contains(resigned_at)
        };
        if at < last_progress_at + MAX_BLOCKED_TIME
            || history.election_events.iter().any(has_resigned)
            || faults_affecting(history, member, &(leader.at..probe.time.end))
                .next()
                .is_some()
        {
            continue;
        }
        let blocked_put = history.rpcs::<PutRequest>().find(|rpc| {
            let has_waited =
                rpc.response.is_err() && rpc.finished_at >= rpc.sent_at + MAX_PROPOSAL_DELAY;
            rpc.member == member
                && has_waited
                && (last_progress_at..at - MAX_BLOCKED_TIME).contains(&rpc.sent_at)
        });
        if let Some(rpc) = blocked_put {
            let evidence = format!("{rpc}\n{}  nothing was applied, and it is ready", Time(at));
            return report_violation(
                "health: a leader that commits nothing is ready",
                at,
                evidence,
            );
        }
    }
    Ok(())
}

/// Checks that all members stay ready and the leader does not change while all disks are equally slow. The first syncs
/// are exempt, because they cannot show yet that all disks are slow.
pub fn check_slow_disks(history: &History) -> CheckResult {
    let [(fault_period, injection)] = &history.faults[..] else {
        return Ok(());
    };
    let is_slow = matches!(injection.fault, Fault::SlowDisk { ms } if ms <= MAX_SYNC_MS);
    if !is_slow || injection.members.len() < history.settings.members {
        return Ok(());
    }
    let period = fault_period.start + RECOVERY_TIMEOUT..fault_period.end;
    let mut probes = history
        .probes
        .iter()
        .filter(|probe| period.contains(&probe.time.start));
    let unready_probe = probes.find(|probe| probe.is_ready == Some(false));
    let new_leader = history
        .leaders
        .iter()
        .find(|leader| period.contains(&leader.at));
    let problem = (unready_probe.map(|probe| (probe.time.start, probe.member, "is not ready")))
        .or(new_leader.map(|leader| (leader.at, leader.member, "takes over")));
    problem.map_or(Ok(()), |(at, member, description)| {
        let evidence = format!("{}  n{member} {description}", Time(at));
        report_violation("health: a slow disk counts as down", at, evidence)
    })
}
