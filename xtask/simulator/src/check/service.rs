//! While a majority is well, clients are served, and a member that cannot serve says so.
//!
//! [`wellness`](super::wellness) decides when these rules apply.
//!
//! The bound is three election timeouts by the slowest clock, 3.3 s.
//!
//! | who | rule |
//! |---|---|
//! | client | It waits 0.5 s for a put, a read or a renewal, and then asks the next member. Once it has tried for the bound, the next well member serves it. |
//! | renewed lease | A lease of 8 s stays while such a client renews it each second. |
//! | abandoned lease | It is revoked within its TTL, 3 s and the bound. A new leader begins this time again. |
//! | watch | It gets an event within the bound after the first member has applied it, or it ends. |
//! | ready member | A member does not answer `SERVING` to gRPC health checks for longer than the bound while it serves no linearizable read. |
//! | full disk | A member refuses puts at most 6 s and the bound after a snapshot was due that it cannot save. This rule needs no majority. |
//!
//! The rules for watches and ready members apply to well members, and to those whose disk is full or hangs. A watch may
//! wait for a hanging disk until the request timeout. A member that is cut off or has a slow disk may let its clients
//! wait, as in Go.

use std::{collections::BTreeMap, fmt::Write, ops::Range, time::Duration};

use kvstore::pb::etcdserverpb::{LeaseKeepAliveRequest, PutRequest};

use super::{
    Checked, broken,
    leases::REVOCATION_MAX,
    watches::{due, revision},
    wellness::{SERVICE_MAX, can_tell, faults, find_steady, majority, steady},
};
use crate::{
    history::{Harm, History, Probe, RECOVERY_MAX, Time, Watch, brief},
    model::Model,
    plan::{CLOCK_RATES, Fault, Volume},
};

/// Probes that are further apart say nothing about the time between them.
const PROBE_GAP_MAX: Duration = Duration::from_secs(1);
/// Longest time from a snapshot that is due to its failure. It waits for a commit of the database, at most 5 s.
const SNAPSHOT_MAX: Duration = Duration::from_secs(6);
/// The request timeout of 7 s, by the slowest clock.
const STALL_MAX: Duration = Duration::from_millis(700_000 / CLOCK_RATES[0] as u64);
/// Failed tries that a report shows.
const MISSES_SHOWN: usize = 12;

/// Once a client has tried for [`SERVICE_MAX`], the next well member serves it.
pub fn errands(history: &History) -> Checked {
    for misses in &history.errands {
        for (count, miss) in misses.iter().enumerate() {
            let time = miss.time.start.saturating_sub(SERVICE_MAX)..miss.time.end;
            if miss.time.start >= misses[0].time.start + SERVICE_MAX
                && let Some(well) = steady(history, &time)
                && well.contains(&miss.member)
            {
                let mut evidence = format!("{}  the members {well:?} are well\n", Time(time.start));
                for miss in &misses[count.saturating_sub(MISSES_SHOWN)..=count] {
                    // A string takes all text.
                    let _ = writeln!(evidence, "{miss}");
                }
                return broken("service: a client is not served", time.end, evidence);
            }
        }
    }
    Ok(())
}

/// A member does not call itself ready for [`SERVICE_MAX`] while it serves no read.
pub fn probes(history: &History) -> Checked {
    // For each member, the time of its last lies in a row.
    let mut lies: BTreeMap<usize, Range<Duration>> = BTreeMap::new();
    for Probe {
        member, time, lie, ..
    } in &history.probes
    {
        let (before, Some(error)) = (lies.remove(member), lie) else {
            continue;
        };
        let before = before.filter(|before| time.start < before.end + PROBE_GAP_MAX);
        let since = before.map_or(time.start, |before| before.start);
        lies.insert(*member, since..time.end);
        let last = time.start.saturating_sub(SERVICE_MAX)..time.end;
        if time.start >= since + SERVICE_MAX
            && can_tell(history, *member, &last)
            && steady(history, &last).is_some()
        {
            let evidence = format!(
                "{}  from now on, n{member} says that it is ready and serves no read\n{}  it still answers: {error}",
                Time(since),
                Time(time.end)
            );
            return broken(
                "service: a ready member does not answer",
                time.end,
                evidence,
            );
        }
    }
    Ok(())
}

/// A watch gets an event within [`SERVICE_MAX`], or ends. It outlasts a disk that hangs for [`STALL_MAX`].
pub fn watches(history: &History, model: &Model) -> Checked {
    for Watch {
        member,
        time,
        request,
        responses,
    } in &history.watches
    {
        // Another check finds events that are missing or out of order.
        let mut arrivals = responses
            .iter()
            .flat_map(|(at, response)| response.events.iter().map(|_| *at));
        for event in due(request, model) {
            let applied = model.time_of(revision(event));
            let arrival = arrivals.next();
            let waits = time.start.max(applied)..arrival.unwrap_or(time.end);
            let fits = |time: &Range<Duration>| can_tell(history, *member, time);
            let hangs = |(_, harm): &(_, Harm)| matches!(harm.fault, Fault::HungDisk { .. });
            let stall = STALL_MAX * u32::from(faults(history, *member, &waits).any(hangs));
            if let Some(silent) = find_steady(history, waits, SERVICE_MAX + stall, fits) {
                let evidence = format!(
                    "{}  n{member} is asked {}\n{}  the cluster applies {}\n{}  the watch has neither got it nor ended",
                    Time(time.start),
                    brief(request),
                    Time(applied),
                    brief(event),
                    Time(silent.end)
                );
                return broken("service: a watch is silent", silent.end, evidence);
            } else if arrival.is_none() {
                break;
            }
        }
    }
    Ok(())
}

/// A client that renews its lease each second keeps it.
pub fn renewed_leases(history: &History, model: &Model) -> Checked {
    for (id, until) in history.renewed.iter().copied() {
        let Some(lease) = model.lease(id, until) else {
            continue;
        };
        let renewals = history.answers::<LeaseKeepAliveRequest>();
        let renewals = renewals.filter(|(_, renewed)| renewed.id == id && renewed.ttl > 0);
        let last = renewals.fold(lease.granted, |last, (call, _)| last.max(call.sent));
        if let Some(revoked) = lease.revoked.filter(|revoked| *revoked <= until)
            && let Some(well) = majority(history, &(last.min(revoked)..revoked))
        {
            let evidence = format!(
                "{}  the last renewal of lease {id} that works; the members {well:?} stay well\n{}  the cluster revokes it",
                Time(last),
                Time(revoked)
            );
            return broken("service: a renewed lease ends", revoked, evidence);
        }
    }
    Ok(())
}

/// A lease that nobody renews ends, unless a new leader gives it its whole time again.
pub fn abandoned_leases(history: &History, model: &Model) -> Checked {
    for lease in &model.leases {
        let renewals = history.calls::<LeaseKeepAliveRequest>();
        let renewals = renewals.filter(|call| call.request.id == lease.id);
        let renewed = renewals.fold(lease.granted, |last, call| match call.answer {
            Ok(_) => last.max(call.ended),
            // It may still be on its way to the leader.
            Err(_) => last.max(call.ended + RECOVERY_MAX),
        });
        let life = lease.ttl * 100 / CLOCK_RATES[0] + REVOCATION_MAX + SERVICE_MAX;
        let has_one_leader = |time: &Range<Duration>| {
            !history
                .leaders
                .iter()
                .any(|leader| time.contains(&leader.at))
        };
        let abandoned = renewed..lease.revoked.unwrap_or(history.end);
        if let Some(time) = find_steady(history, abandoned, life, has_one_leader) {
            let evidence = format!(
                "{}  nobody renews {lease:?}\n{}  it still exists",
                Time(time.start),
                Time(time.end)
            );
            return broken("service: an abandoned lease stays", time.end, evidence);
        }
    }
    Ok(())
}

/// A member that cannot save a snapshot refuses puts. Otherwise its log grows without a bound, also in memory.
pub fn full_disks(history: &History) -> Checked {
    let count = history.settings.flag("--snapshot-count");
    let Some(count) = count.and_then(|count| count.parse().ok()) else {
        return Ok(());
    };
    for (call, _) in history.answers::<PutRequest>() {
        let member = call.member;
        let time = call.sent.saturating_sub(SNAPSHOT_MAX + SERVICE_MAX)..call.ended;
        // Another fault may delay the snapshot.
        let [(full, harm)] = faults(history, member, &time).collect::<Vec<_>>()[..] else {
            continue;
        };
        if !harm.fault.fills_disk() || !harm.hits_disk(Volume::Data) || full.end < time.end {
            continue;
        }
        let started = history
            .starts
            .iter()
            .rfind(|(at, started)| *started == member && *at < time.end);
        let since = started.map_or(full.start, |(at, _)| full.start.max(*at));
        let applied = history
            .applied
            .iter()
            .filter(|applied| applied.member == member);
        let mut applied = applied.filter(|applied| (since..time.start).contains(&applied.at));
        if let Some(due) = applied.nth(count) {
            let evidence = format!(
                "{}  the disk of n{member} is full\n{}  it has applied more than {count} entries since\n{call}",
                Time(since),
                Time(due.at)
            );
            return broken(
                "service: a member without snapshots takes puts",
                call.ended,
                evidence,
            );
        }
    }
    Ok(())
}
