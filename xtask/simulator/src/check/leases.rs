//! Checks that a lease lasts as long as its TTL promised and not much longer, and that a lock or an election has one
//! holder.

use std::{fmt::Display, time::Duration};

use kvstore::pb::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest};

use super::{CheckResult, report_violation};
use crate::{
    history::{History, LockHold, RECOVERY_TIMEOUT, Time},
    model::{Lease, Model},
    plan::CLOCK_RATES,
};

/// Maximum delay between a lease's expiry and its revocation. A new leader adds up to two election timeouts.
pub const MAX_REVOCATION_DELAY: Duration = Duration::from_secs(3);

pub fn check_lifetimes(history: &History, model: &Model) -> CheckResult {
    let check_ttl = |rpc: &dyn Display, (sent_at, finished_at), id, ttl: i64| {
        let Some(lease) = model.lease(id, finished_at) else {
            return report_violation("lease: it is not in the log", finished_at, rpc.to_string());
        };
        // The fastest clock expires it first.
        let earliest_expiry = sent_at + Duration::from_secs(ttl as u64) * 100 / CLOCK_RATES[1];
        let mut revocations = history.rpcs::<LeaseRevokeRequest>();
        match lease.revoked_at {
            Some(at)
                if at < earliest_expiry
                    && !revocations.any(|rpc| rpc.request.id == id && rpc.sent_at < at) =>
            {
                let evidence = format!("{rpc}\n{}  the cluster revokes the lease", Time(at));
                report_violation(
                    "lease: it ends before its time",
                    at.max(finished_at),
                    evidence,
                )
            }
            _ => Ok(()),
        }
    };
    for (rpc, grant) in history.responses::<LeaseGrantRequest>() {
        check_ttl(rpc, (rpc.sent_at, rpc.finished_at), grant.id, grant.ttl)?;
    }
    for (rpc, renewal) in history.responses::<LeaseKeepAliveRequest>() {
        let id = rpc.request.id;
        if renewal.ttl > 0 {
            check_ttl(rpc, (rpc.sent_at, rpc.finished_at), id, renewal.ttl)?;
        } else if revoked_at(model, id, rpc.sent_at) > rpc.finished_at {
            let evidence = format!("{rpc}\nno member had revoked the lease by then");
            return report_violation(
                "lease: a member denies that it exists",
                rpc.finished_at,
                evidence,
            );
        }
    }
    model
        .leases
        .iter()
        .try_for_each(|lease| check_expiry(history, lease))
}

/// Returns when the lease that had this ID at time `at` was revoked.
fn revoked_at(model: &Model, id: i64, at: Duration) -> Duration {
    model
        .lease(id, at)
        .and_then(|lease| lease.revoked_at)
        .unwrap_or(Duration::MAX)
}

fn check_expiry(history: &History, lease: &Lease) -> CheckResult {
    let renewals = history
        .rpcs::<LeaseKeepAliveRequest>()
        .filter(|rpc| rpc.request.id == lease.id);
    let renewed_at = renewals.fold(lease.granted_at, |last, rpc| last.max(rpc.finished_at));
    let max_lifetime = lease.ttl * 100 / CLOCK_RATES[0] + MAX_REVOCATION_DELAY;
    // A fault may cause a leader change, which resets every lease to its full TTL.
    let mut faults: Vec<_> = history
        .faults
        .iter()
        .map(|(interval, _)| interval.clone())
        .collect();
    // Without pre-vote, a member with a short log can disrupt any number of elections.
    if history.settings.flag("--pre-vote") == Some("false") {
        faults.extend(history.election_events.iter().map(|(at, _)| *at..*at));
    }
    faults.sort_by_key(|fault| fault.start);
    let deadline = faults
        .iter()
        .fold(renewed_at + max_lifetime, |deadline, fault| {
            if fault.start < deadline {
                deadline.max(fault.end + RECOVERY_TIMEOUT + max_lifetime)
            } else {
                deadline
            }
        });
    // Leases do not expire without a working cluster; another check reports that.
    if lease.revoked_at.unwrap_or(history.end) <= deadline || !history.violations.is_empty() {
        return Ok(());
    }
    let evidence = format!(
        "{}  the last renewal of {lease:?}\n{}  it still exists",
        Time(renewed_at),
        Time(deadline)
    );
    report_violation("lease: it does not expire", deadline, evidence)
}

/// Checks that a lock or election has one holder at a time. A client holds it from the response until it releases it,
/// or until its lease expires.
pub fn check_holders(history: &History, model: &Model) -> CheckResult {
    let held_interval = |hold: &LockHold| {
        hold.time.start
            ..hold
                .time
                .end
                .min(revoked_at(model, hold.lease, hold.time.start))
    };
    let mut holds: Vec<_> = history
        .lock_holds
        .iter()
        .filter(|hold| !held_interval(hold).is_empty())
        .collect();
    holds.sort_by_key(|hold| (&hold.name, hold.time.start));
    for [first, second] in holds.array_windows() {
        if first.name == second.name && held_interval(first).contains(&second.time.start) {
            let describe = |hold: &LockHold| {
                let LockHold { name, lease, .. } = hold;
                let interval = held_interval(hold);
                format!(
                    "{}  lease {lease} holds {name:?} until {}\n",
                    Time(interval.start),
                    Time(interval.end)
                )
            };
            return report_violation(
                "lock: it has two holders",
                second.time.start,
                describe(first) + &describe(second),
            );
        }
    }
    Ok(())
}
