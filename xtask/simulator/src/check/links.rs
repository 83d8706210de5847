//! Entries cross a link once, and health tells a cluster that is slow from one that is down.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use kvstore::pb::etcdserverpb::PutRequest;

use super::{Checked, broken, wellness::faults};
use crate::{
    history::{Harm, History, RECOVERY_MAX, Time},
    plan::Fault,
};

/// Bytes of a link beside entries: heartbeats, reads, and the heads of messages.
const OTHER_BYTES: usize = 4 << 20;
/// The request timeout of 7 s by the slowest clock, and some ticks.
const BLOCKED_MAX: Duration = Duration::from_secs(9);
/// A client that waits so long has reached raft.
const PROPOSED_AFTER: Duration = Duration::from_millis(400);
/// With syncs up to this time, a new segment of the log is ready within the request timeout.
const SLOW_MS_MAX: u64 = 1500;

/// Without a fault that loses messages, a link carries the log once.
pub fn traffic(history: &History) -> Checked {
    let loses_nothing = |(time, harm): &(Range<Duration>, Harm)| match harm.fault {
        Fault::Narrow { .. } | Fault::HungDisk { .. } => true,
        // Before the clients have written anything large.
        Fault::Kill => time.start < RECOVERY_MAX / 2,
        _ => false,
    };
    if history.snapshots > 0 || !history.faults.iter().all(loses_nothing) {
        return Ok(());
    }
    let log = log_bytes(history);
    let most = log + log / 10 + OTHER_BYTES * history.leaders.len();
    match history.traffic.iter().find(|(_, bytes)| **bytes > most) {
        None => Ok(()),
        Some(((from, to), bytes)) => {
            let evidence = format!("n{from} has sent {bytes} bytes to n{to}; the log has {log}");
            broken("links: entries are sent again", history.end, evidence)
        }
    }
}

fn log_bytes(history: &History) -> usize {
    let sizes = history
        .applied
        .iter()
        .map(|it| (it.index, it.entry.data.len()));
    BTreeMap::from_iter(sizes).into_values().sum()
}

/// Under one leader and without a restart, a follower behind a narrow link catches up with at most one snapshot and few
/// needless bytes. Clients only put here, so the follower needs each value once: in the snapshot, or as an entry.
pub fn catching_up(history: &History) -> Checked {
    // Only the theme for this rule sets it.
    if history.settings.flag("--snapshot-compression") != Some("false") {
        return Ok(());
    }
    let mut all = history.faults.iter().map(|(_, harm)| harm);
    let narrow = all
        .clone()
        .find(|harm| matches!(harm.fault, Fault::Narrow { .. }));
    let (Some(&[follower]), [first, ..]) =
        (narrow.map(|harm| &harm.members[..]), &history.leaders[..])
    else {
        return Ok(());
    };
    let is_covered = |harm: &Harm| {
        use Fault::*;
        matches!(harm.fault, Narrow { .. } | Firewall | Deaf | Mute | Kill)
            && !harm.members.contains(&first.member)
    };
    let restarts = history.faults.iter().any(|(time, harm)| {
        harm.fault == Fault::Kill
            && harm.members.contains(&follower)
            && time.start >= RECOVERY_MAX / 2
    });
    if restarts
        || !all.all(is_covered)
        || history.leaders.iter().any(|it| it.member != first.member)
    {
        return Ok(());
    }
    let mut snapshots = history
        .receivers
        .iter()
        .filter(|(at, member)| *member == follower && *at >= RECOVERY_MAX / 2);
    if let Some((at, _)) = snapshots.nth(1) {
        let evidence = format!("{}  n{follower} begins to receive it", Time(*at));
        return broken("links: a follower needs a second snapshot", *at, evidence);
    }
    let needed = log_bytes(history);
    let carried = history
        .traffic
        .get(&(first.member, follower))
        .copied()
        .unwrap_or(0);
    if carried > needed + (needed / 5).max(OTHER_BYTES) {
        let evidence = format!("n{follower} has got {carried} bytes; the log has {needed}");
        return broken(
            "links: catching up carries needless bytes",
            history.end,
            evidence,
        );
    }
    Ok(())
}

/// A leader does not stay ready while it commits nothing.
pub fn blocked_leaders(history: &History) -> Checked {
    let ready = history.probes.iter().filter(|it| it.is_ready == Some(true));
    for probe in ready {
        let member = probe.member;
        let at = probe.time.start;
        let leader = history.leaders.iter().rfind(|it| it.at <= at);
        let Some(leader) = leader.filter(|leader| leader.member == member) else {
            continue;
        };
        let applied = history.applied.iter().rfind(|it| it.at <= probe.time.end);
        let since = applied.map_or(leader.at, |it| it.at.max(leader.at));
        let has_resigned = |(then, who): &(Duration, usize)| {
            *who == member && (leader.at..probe.time.end).contains(then)
        };
        if at < since + BLOCKED_MAX
            || history.unrest.iter().any(has_resigned)
            || faults(history, member, &(leader.at..probe.time.end))
                .next()
                .is_some()
        {
            continue;
        }
        let blocked = history.calls::<PutRequest>().find(|call| {
            let has_waited = call.answer.is_err() && call.ended >= call.sent + PROPOSED_AFTER;
            call.member == member && has_waited && (since..at - BLOCKED_MAX).contains(&call.sent)
        });
        if let Some(call) = blocked {
            let evidence = format!("{call}\n{}  nothing was applied, and it is ready", Time(at));
            return broken(
                "health: a leader that commits nothing is ready",
                at,
                evidence,
            );
        }
    }
    Ok(())
}

/// While all disks are equally slow, all members stay ready and the leader stays. The first syncs cannot show that yet.
pub fn slow_disks(history: &History) -> Checked {
    let [(time, harm)] = &history.faults[..] else {
        return Ok(());
    };
    let is_slow = matches!(harm.fault, Fault::SlowDisk { ms } if ms <= SLOW_MS_MAX);
    if !is_slow || harm.members.len() < history.settings.members {
        return Ok(());
    }
    let time = time.start + RECOVERY_MAX..time.end;
    let mut probes = history
        .probes
        .iter()
        .filter(|it| time.contains(&it.time.start));
    let unready = probes.find(|probe| probe.is_ready == Some(false));
    let elected = history.leaders.iter().find(|it| time.contains(&it.at));
    let found = (unready.map(|it| (it.time.start, it.member, "is not ready")))
        .or(elected.map(|it| (it.at, it.member, "takes over")));
    found.map_or(Ok(()), |(at, member, what)| {
        let evidence = format!("{}  n{member} {what}", Time(at));
        broken("health: a slow disk counts as down", at, evidence)
    })
}
