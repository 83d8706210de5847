//! A lease lives as long as it was promised and not much longer, and a lock or an election has one holder.

use std::{fmt::Display, time::Duration};

use kvstore::pb::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest};

use super::{Checked, broken};
use crate::{
    history::{History, Hold, RECOVERY_MAX, Time},
    model::{Lease, Model},
    plan::CLOCK_RATES,
};

/// Maximum delay between a lease's expiry and its revocation. A new leader adds up to two election timeouts.
pub const REVOCATION_MAX: Duration = Duration::from_secs(3);

pub fn lives(history: &History, model: &Model) -> Checked {
    let promised = |call: &dyn Display, (sent, ended), id, ttl: i64| {
        let Some(lease) = model.lease(id, ended) else {
            return broken("lease: it is not in the log", ended, call.to_string());
        };
        // The fastest clock ends it first.
        let until = sent + Duration::from_secs(ttl as u64) * 100 / CLOCK_RATES[1];
        let mut revocations = history.calls::<LeaseRevokeRequest>();
        match lease.revoked {
            Some(at)
                if at < until
                    && !revocations.any(|call| call.request.id == id && call.sent < at) =>
            {
                let evidence = format!("{call}\n{}  the cluster revokes the lease", Time(at));
                broken("lease: it ends before its time", at.max(ended), evidence)
            }
            _ => Ok(()),
        }
    };
    for (call, granted) in history.answers::<LeaseGrantRequest>() {
        promised(call, (call.sent, call.ended), granted.id, granted.ttl)?;
    }
    for (call, renewed) in history.answers::<LeaseKeepAliveRequest>() {
        let id = call.request.id;
        if renewed.ttl > 0 {
            promised(call, (call.sent, call.ended), id, renewed.ttl)?;
        } else if end(model, id, call.sent) > call.ended {
            let evidence = format!("{call}\nno member had revoked the lease by then");
            return broken(
                "lease: a member denies that it exists",
                call.ended,
                evidence,
            );
        }
    }
    model
        .leases
        .iter()
        .try_for_each(|lease| expires(history, lease))
}

/// When the lease that had this id at a time was revoked.
fn end(model: &Model, id: i64, at: Duration) -> Duration {
    model
        .lease(id, at)
        .and_then(|lease| lease.revoked)
        .unwrap_or(Duration::MAX)
}

fn expires(history: &History, lease: &Lease) -> Checked {
    let renewals = history
        .calls::<LeaseKeepAliveRequest>()
        .filter(|call| call.request.id == lease.id);
    let renewed = renewals.fold(lease.granted, |last, call| last.max(call.ended));
    let time = lease.ttl * 100 / CLOCK_RATES[0] + REVOCATION_MAX;
    // A fault may bring a new leader, which gives each lease its whole time again.
    let mut faults: Vec<_> = history
        .faults
        .iter()
        .map(|(time, _)| time.clone())
        .collect();
    // Without pre-vote, a member with a short log can disturb any number of elections.
    if history.settings.flag("--pre-vote") == Some("false") {
        faults.extend(history.unrest.iter().map(|(at, _)| *at..*at));
    }
    faults.sort_by_key(|fault| fault.start);
    let deadline = faults.iter().fold(renewed + time, |deadline, fault| {
        match fault.start < deadline {
            true => deadline.max(fault.end + RECOVERY_MAX + time),
            false => deadline,
        }
    });
    // Without a working cluster, no lease ends; another check tells of that.
    if lease.revoked.unwrap_or(history.end) <= deadline || !history.troubles.is_empty() {
        return Ok(());
    }
    let evidence = format!(
        "{}  the last renewal of {lease:?}\n{}  it still exists",
        Time(renewed),
        Time(deadline)
    );
    broken("lease: it does not expire", deadline, evidence)
}

/// A client holds a name from its answer until it gives it up, or until its lease ends.
pub fn holders(history: &History, model: &Model) -> Checked {
    let held =
        |hold: &Hold| hold.time.start..hold.time.end.min(end(model, hold.lease, hold.time.start));
    let mut holds: Vec<_> = history
        .holds
        .iter()
        .filter(|hold| !held(hold).is_empty())
        .collect();
    holds.sort_by_key(|hold| (&hold.name, hold.time.start));
    for [first, second] in holds.array_windows() {
        if first.name == second.name && held(first).contains(&second.time.start) {
            let line = |hold: &Hold| {
                let Hold { name, lease, .. } = hold;
                let time = held(hold);
                format!(
                    "{}  lease {lease} holds {name:?} until {}\n",
                    Time(time.start),
                    Time(time.end)
                )
            };
            return broken(
                "lock: it has two holders",
                second.time.start,
                line(first) + &line(second),
            );
        }
    }
    Ok(())
}
