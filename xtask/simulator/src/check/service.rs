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
        MAX_OUTAGE, can_detect_lag, faults_affecting, find_steady_period, healthy_majority,
        steady_majority,
    },
    leases::MAX_REVOCATION_DELAY,
    report_violation,
    watches::{event_revision, expected_events},
};
use crate::{
    history::{History, InjectedFault, Probe, RECOVERY_TIMEOUT, Time, Watch, summarize},
    model::Model,
    plan::{CLOCK_RATES, Fault, Volume},
};

/// Probes that are further apart than this say nothing about the time between them.
const MAX_PROBE_GAP: Duration = Duration::from_secs(1);
/// Maximum time from when a snapshot is due until it fails. It waits for a database commit, which takes at most 5 s.
const MAX_SNAPSHOT_DELAY: Duration = Duration::from_secs(6);
/// The 7 s request timeout, as measured by the slowest clock.
const MAX_STALL: Duration = Duration::from_millis(700_000 / CLOCK_RATES[0] as u64);
/// How many failed attempts a report shows.
const MAX_ATTEMPTS_SHOWN: usize = 12;

/// Checks that once a client has retried for [`MAX_OUTAGE`], the next healthy member serves it.
pub fn check_clients_served(history: &History) -> CheckResult {
    for failed_attempts in &history.retried_requests {
        for (index, attempt) in failed_attempts.iter().enumerate() {
            let period = attempt.time.start.saturating_sub(MAX_OUTAGE)..attempt.time.end;
            if attempt.time.start >= failed_attempts[0].time.start + MAX_OUTAGE
                && let Some(healthy) = steady_majority(history, &period)
                && healthy.contains(&attempt.member)
            {
                let mut evidence =
                    format!("{}  the members {healthy:?} are well\n", Time(period.start));
                for attempt in &failed_attempts[index.saturating_sub(MAX_ATTEMPTS_SHOWN)..=index] {
                    // Writing to a `String` cannot fail.
                    let _ = writeln!(evidence, "{attempt}");
                }
                return report_violation("service: a client is not served", period.end, evidence);
            }
        }
    }
    Ok(())
}

/// Checks that no member reports itself ready for [`MAX_OUTAGE`] while it serves no reads.
pub fn check_readiness_probes(history: &History) -> CheckResult {
    // For each member, the period of its current streak of false readiness reports.
    let mut false_ready_streaks: BTreeMap<usize, Range<Duration>> = BTreeMap::new();
    for Probe {
        member,
        time,
        read_error,
        ..
    } in &history.probes
    {
        let (streak, Some(error)) = (false_ready_streaks.remove(member), read_error) else {
            continue;
        };
        let streak = streak.filter(|streak| time.start < streak.end + MAX_PROBE_GAP);
        let streak_start = streak.map_or(time.start, |streak| streak.start);
        false_ready_streaks.insert(*member, streak_start..time.end);
        let window = time.start.saturating_sub(MAX_OUTAGE)..time.end;
        if time.start >= streak_start + MAX_OUTAGE
            && can_detect_lag(history, *member, &window)
            && steady_majority(history, &window).is_some()
        {
            let evidence = format!(
                "{}  from now on, n{member} says that it is ready and serves no read\n{}  it still answers: {error}",
                Time(streak_start),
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

/// Checks that a watch receives each event within [`MAX_OUTAGE`], or is closed. A hung disk may add [`MAX_STALL`].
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
            let is_applicable = |period: &Range<Duration>| can_detect_lag(history, *member, period);
            let is_hung_disk = |(_, injection): &(_, InjectedFault)| {
                matches!(injection.fault, Fault::HungDisk { .. })
            };
            let stall = MAX_STALL
                * u32::from(faults_affecting(history, *member, &wait_period).any(is_hung_disk));
            if let Some(silent_period) =
                find_steady_period(history, wait_period, MAX_OUTAGE + stall, is_applicable)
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
    for (id, renewed_until) in history.renewed_leases.iter().copied() {
        let Some(lease) = model.lease(id, renewed_until) else {
            continue;
        };
        let renewals = history.responses::<LeaseKeepAliveRequest>();
        let renewals = renewals.filter(|(_, renewal)| renewal.id == id && renewal.ttl > 0);
        let renewed_at = renewals.fold(lease.granted_at, |renewed_at, (rpc, _)| {
            renewed_at.max(rpc.sent_at)
        });
        if let Some(revoked_at) = lease
            .revoked_at
            .filter(|revoked_at| *revoked_at <= renewed_until)
            && let Some(healthy) =
                healthy_majority(history, &(renewed_at.min(revoked_at)..revoked_at))
        {
            let evidence = format!(
                "{}  the last renewal of lease {id} that works; the members {healthy:?} stay well\n{}  the cluster revokes it",
                Time(renewed_at),
                Time(revoked_at)
            );
            return report_violation("service: a renewed lease ends", revoked_at, evidence);
        }
    }
    Ok(())
}

/// Checks that a lease that nobody renews expires, unless a new leader resets it to its full TTL.
pub fn check_abandoned_leases(history: &History, model: &Model) -> CheckResult {
    for lease in &model.leases {
        let renewals = history.rpcs::<LeaseKeepAliveRequest>();
        let renewals = renewals.filter(|rpc| rpc.request.id == lease.id);
        let renewed_at = renewals.fold(lease.granted_at, |last, rpc| match rpc.response {
            Ok(_) => last.max(rpc.finished_at),
            // The renewal may still be on its way to the leader.
            Err(_) => last.max(rpc.finished_at + RECOVERY_TIMEOUT),
        });
        let max_lifetime = lease.ttl * 100 / CLOCK_RATES[0] + MAX_REVOCATION_DELAY + MAX_OUTAGE;
        let has_one_leader = |period: &Range<Duration>| {
            !history
                .leaders
                .iter()
                .any(|leader| period.contains(&leader.at))
        };
        let abandoned_period = renewed_at..lease.revoked_at.unwrap_or(history.end);
        if let Some(period) =
            find_steady_period(history, abandoned_period, max_lifetime, has_one_leader)
        {
            let evidence = format!(
                "{}  nobody renews {lease:?}\n{}  it still exists",
                Time(period.start),
                Time(period.end)
            );
            return report_violation("service: an abandoned lease stays", period.end, evidence);
        }
    }
    Ok(())
}

/// Checks that a member that cannot save a snapshot rejects puts. Otherwise its log would grow without bound, in memory
/// too.
pub fn check_full_disks(history: &History) -> CheckResult {
    let snapshot_count = history.settings.flag("--snapshot-count");
    let Some(snapshot_count) =
        snapshot_count.and_then(|snapshot_count| snapshot_count.parse().ok())
    else {
        return Ok(());
    };
    for (rpc, _) in history.responses::<PutRequest>() {
        let member = rpc.member;
        let period = rpc.sent_at.saturating_sub(MAX_SNAPSHOT_DELAY + MAX_OUTAGE)..rpc.finished_at;
        // Another fault may delay the snapshot.
        let [(full_period, injection)] =
            faults_affecting(history, member, &period).collect::<Vec<_>>()[..]
        else {
            continue;
        };
        if !injection.fault.fills_disk()
            || !injection.affects_disk(Volume::Data)
            || full_period.end < period.end
        {
            continue;
        }
        let last_start = history
            .starts
            .iter()
            .rfind(|(at, started_member)| *started_member == member && *at < period.end);
        let full_since = last_start.map_or(full_period.start, |(at, _)| full_period.start.max(*at));
        let applied = history
            .applied
            .iter()
            .filter(|applied| applied.member == member);
        let mut applied =
            applied.filter(|applied| (full_since..period.start).contains(&applied.at));
        if let Some(snapshot_trigger) = applied.nth(snapshot_count) {
            let evidence = format!(
                "{}  the disk of n{member} is full\n{}  it has applied more than {snapshot_count} entries since\n{rpc}",
                Time(full_since),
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
