//! Checks that clients are served while a majority is healthy, and that a member that cannot serve reports it.
//!
//! [`availability`](super::availability) decides when these rules apply.
//!
//! The bound is three election timeouts by the slowest clock, 3.3 s.
//!
//! | subject | rule |
//! |---|---|
//! | client | It waits 0.5 s for a put, a read or a renewal, and then tries the next member. Once it has been trying for as long as the bound, the next healthy member serves it. |
//! | renewed lease | A lease with a TTL of 8 s does not expire while such a client renews it every second. |
//! | abandoned lease | It is revoked within its TTL plus 3 s plus the bound. A new leader restarts this period. |
//! | watch | It receives an event within the bound after the first member has applied it, or it is closed. |
//! | ready member | A member that serves no linearizable reads does not respond `SERVING` to gRPC health checks for longer than the bound. |
//! | full disk | If a member cannot save a snapshot, it rejects puts at most 6 s plus the bound after that snapshot was due. This rule does not require a majority. |
//!
//! The rules for watches and ready members apply to healthy members, and to those whose disk is full or hung. A watch
//! may wait for a hung disk until the request timeout. A member that is partitioned or has a slow disk may keep its
//! clients waiting, as in etcd.

use std::{collections::BTreeMap, fmt::Write, ops::Range, time::Duration};

use kvstore::pb::etcdserverpb::{LeaseKeepAliveRequest, PutRequest};

use super::{
    CheckResult,
    availability::{
        SERVICE_MAX, can_detect_lag, faults_affecting, find_steady, healthy_majority,
        steady_majority,
    },
    leases::REVOCATION_MAX,
    report_violation,
    watches::{event_revision, expected_events},
};
use crate::{
    history::{History, InjectedFault, Probe, RECOVERY_TIMEOUT, Time, Watch, summarize},
    model::Model,
    plan::{CLOCK_RATES, Fault, Volume},
};

/// Probes that are further apart than this say nothing about the time between them.
const PROBE_GAP_MAX: Duration = Duration::from_secs(1);
/// Maximum time from when a snapshot is due until it fails. It waits for a database commit, which takes at most 5 s.
const SNAPSHOT_MAX: Duration = Duration::from_secs(6);
/// The 7 s request timeout, as measured by the slowest clock.
const STALL_MAX: Duration = Duration::from_millis(700_000 / CLOCK_RATES[0] as u64);
/// How many failed attempts a report shows.
const MAX_ATTEMPTS_SHOWN: usize = 12;

/// Checks that once a client has retried for [`SERVICE_MAX`], the next healthy member serves it.
pub fn check_clients_served(history: &History) -> CheckResult {
    for failed_attempts in &history.retried_requests {
        for (index, attempt) in failed_attempts.iter().enumerate() {
            let time = attempt.time.start.saturating_sub(SERVICE_MAX)..attempt.time.end;
            if attempt.time.start >= failed_attempts[0].time.start + SERVICE_MAX
                && let Some(healthy) = steady_majority(history, &time)
                && healthy.contains(&attempt.member)
            {
                let mut evidence =
                    format!("{}  the members {healthy:?} are well\n", Time(time.start));
                for attempt in &failed_attempts[index.saturating_sub(MAX_ATTEMPTS_SHOWN)..=index] {
                    // Writing to a `String` cannot fail.
                    let _ = writeln!(evidence, "{attempt}");
                }
                return report_violation("service: a client is not served", time.end, evidence);
            }
        }
    }
    Ok(())
}

/// Checks that no member reports itself ready for [`SERVICE_MAX`] while it serves no reads.
pub fn check_readiness_probes(history: &History) -> CheckResult {
    // For each member, the period of its current streak of false readiness reports.
    let mut false_ready_streaks: BTreeMap<usize, Range<Duration>> = BTreeMap::new();
    for Probe {
        member,
        time,
        read_error: lie,
        ..
    } in &history.probes
    {
        let (streak, Some(error)) = (false_ready_streaks.remove(member), lie) else {
            continue;
        };
        let streak = streak.filter(|streak| time.start < streak.end + PROBE_GAP_MAX);
        let since = streak.map_or(time.start, |streak| streak.start);
        false_ready_streaks.insert(*member, since..time.end);
        let window = time.start.saturating_sub(SERVICE_MAX)..time.end;
        if time.start >= since + SERVICE_MAX
            && can_detect_lag(history, *member, &window)
            && steady_majority(history, &window).is_some()
        {
            let evidence = format!(
                "{}  from now on, n{member} says that it is ready and serves no read\n{}  it still answers: {error}",
                Time(since),
                Time(time.end)
            );
            return report_violation(
                "service: a ready member does not answer",
                time.end,
                evidence,
            );
        }
    }
    Ok(())
}

/// Checks that a watch receives each event within [`SERVICE_MAX`], or is closed. A hung disk may add [`STALL_MAX`].
pub fn check_watch_latency(history: &History, model: &Model) -> CheckResult {
    for Watch {
        member,
        time,
        request,
        responses,
    } in &history.watches
    {
        // Missing or reordered events are detected by another check.
        let mut arrivals = responses
            .iter()
            .flat_map(|(at, response)| response.events.iter().map(|_| *at));
        for event in expected_events(request, model) {
            let applied_at = model.revision_time(event_revision(event));
            let arrival = arrivals.next();
            let wait_period = time.start.max(applied_at)..arrival.unwrap_or(time.end);
            let is_applicable = |time: &Range<Duration>| can_detect_lag(history, *member, time);
            let is_hung_disk = |(_, injection): &(_, InjectedFault)| {
                matches!(injection.fault, Fault::HungDisk { .. })
            };
            let stall = STALL_MAX
                * u32::from(faults_affecting(history, *member, &wait_period).any(is_hung_disk));
            if let Some(silent_period) =
                find_steady(history, wait_period, SERVICE_MAX + stall, is_applicable)
            {
                let evidence = format!(
                    "{}  n{member} is asked {}\n{}  the cluster applies {}\n{}  the watch has neither got it nor ended",
                    Time(time.start),
                    summarize(request),
                    Time(applied_at),
                    summarize(event),
                    Time(silent_period.end)
                );
                return report_violation("service: a watch is silent", silent_period.end, evidence);
            } else if arrival.is_none() {
                break;
            }
        }
    }
    Ok(())
}

/// Checks that a lease does not expire while a client renews it every second.
pub fn check_renewed_leases(history: &History, model: &Model) -> CheckResult {
    for (id, until) in history.renewed_leases.iter().copied() {
        let Some(lease) = model.lease(id, until) else {
            continue;
        };
        let renewals = history.responses::<LeaseKeepAliveRequest>();
        let renewals = renewals.filter(|(_, renewed)| renewed.id == id && renewed.ttl > 0);
        let last = renewals.fold(lease.granted_at, |last, (rpc, _)| last.max(rpc.sent_at));
        if let Some(revoked) = lease.revoked_at.filter(|revoked| *revoked <= until)
            && let Some(healthy) = healthy_majority(history, &(last.min(revoked)..revoked))
        {
            let evidence = format!(
                "{}  the last renewal of lease {id} that works; the members {healthy:?} stay well\n{}  the cluster revokes it",
                Time(last),
                Time(revoked)
            );
            return report_violation("service: a renewed lease ends", revoked, evidence);
        }
    }
    Ok(())
}

/// Checks that a lease that nobody renews expires, unless a new leader resets it to its full TTL.
pub fn check_abandoned_leases(history: &History, model: &Model) -> CheckResult {
    for lease in &model.leases {
        let renewals = history.calls::<LeaseKeepAliveRequest>();
        let renewals = renewals.filter(|rpc| rpc.request.id == lease.id);
        let renewed_at = renewals.fold(lease.granted_at, |last, rpc| match rpc.response {
            Ok(_) => last.max(rpc.finished_at),
            // The renewal may still be on its way to the leader.
            Err(_) => last.max(rpc.finished_at + RECOVERY_TIMEOUT),
        });
        let max_lifetime = lease.ttl * 100 / CLOCK_RATES[0] + REVOCATION_MAX + SERVICE_MAX;
        let has_one_leader = |time: &Range<Duration>| {
            !history
                .leaders
                .iter()
                .any(|leader| time.contains(&leader.at))
        };
        let abandoned_period = renewed_at..lease.revoked_at.unwrap_or(history.end);
        if let Some(time) = find_steady(history, abandoned_period, max_lifetime, has_one_leader) {
            let evidence = format!(
                "{}  nobody renews {lease:?}\n{}  it still exists",
                Time(time.start),
                Time(time.end)
            );
            return report_violation("service: an abandoned lease stays", time.end, evidence);
        }
    }
    Ok(())
}

/// Checks that a member that cannot save a snapshot rejects puts. Otherwise its log would grow without bound, in memory
/// too.
pub fn check_full_disks(history: &History) -> CheckResult {
    let count = history.settings.flag("--snapshot-count");
    let Some(count) = count.and_then(|count| count.parse().ok()) else {
        return Ok(());
    };
    for (rpc, _) in history.responses::<PutRequest>() {
        let member = rpc.member;
        let time = rpc.sent_at.saturating_sub(SNAPSHOT_MAX + SERVICE_MAX)..rpc.finished_at;
        // Another fault may delay the snapshot.
        let [(full_period, injection)] =
            faults_affecting(history, member, &time).collect::<Vec<_>>()[..]
        else {
            continue;
        };
        if !injection.fault.fills_disk()
            || !injection.affects_disk(Volume::Data)
            || full_period.end < time.end
        {
            continue;
        }
        let last_start = history
            .starts
            .iter()
            .rfind(|(at, started_member)| *started_member == member && *at < time.end);
        let since = last_start.map_or(full_period.start, |(at, _)| full_period.start.max(*at));
        let applied = history
            .applied
            .iter()
            .filter(|applied| applied.member == member);
        let mut applied = applied.filter(|applied| (since..time.start).contains(&applied.at));
        if let Some(snapshot_trigger) = applied.nth(count) {
            let evidence = format!(
                "{}  the disk of n{member} is full\n{}  it has applied more than {count} entries since\n{rpc}",
                Time(since),
                Time(snapshot_trigger.at)
            );
            return report_violation(
                "service: a member without snapshots takes puts",
                rpc.finished_at,
                evidence,
            );
        }
    }
    Ok(())
}
