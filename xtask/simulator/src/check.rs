//! Checks whether a history is valid.
//!
//! All members apply the same log, and every response has a revision. Replaying the log therefore finds every
//! contradiction, without searching for a possible order.
//!
//! | check | rule |
//! |---|---|
//! | raft | A member campaigns only with a recent configuration. A leader has all committed entries and the votes of a majority. Votes and acknowledgements are durable. A proposal is not committed after it has failed because its leader was lost. If a cluster may lose its data and start over, only the rules about a single member apply. |
//! | agreement | A term has one leader, and does not start again once a member has been a follower in it. All members apply the same entry at each index, across restarts. |
//! | KV | Each response matches the model's. A write that gets no response is applied at most once, and a rejected write is never applied. |
//! | real time | Linearizability: unless a request is serializable, it observes every revision that any client had received before it was sent. |
//! | watch | Each event arrives exactly once and in order, with the correct previous value. No progress notification runs ahead of the events. |
//! | lease | A lease stays alive until its last acknowledged renewal plus its TTL, and expires soon after. |
//! | lock | A lock or an election has one holder at a time. |
//! | hash | Members have the same `HashKV` as each other, and as a fault-free store. |
//! | auth, alarm | Reads of roles and alarms are linearizable. Writes are rejected whenever the model rejects them. |
//! | backup | A snapshot can be restored, and the result survives a power loss. It contains the keys of a single revision, and everything that its member had acknowledged. |
//! | liveness | No member panics or exits without a reason. Each member serves a put and a read 10 s after the last fault, and reports that it is ready. A member that has exited because of lost entries stays down. |
//! | links | The queue of an append stream never overflows. Without a loss or a snapshot, the log is sent over a link only once. Under a single leader, a follower behind a low-bandwidth link needs at most one snapshot and 1.2 times the size of the log. This also holds during writes and elections, and when only the pipeline is used. |
//! | health | A leader is not ready 9 s after a put if nothing has been applied. While all disks are equally slow, all members stay ready and the leader does not change. |
//! | refusal | Refused connections cause no election while a majority still receives the leader's messages. A killed leader is replaced before the election timeout. |
//! | restart | With `--restarts`, no request fails and no lease expires. |
//! | memory | At the end of a run, a member uses at most a constant amount of memory, plus its caches, plus three times the size of its data. |

mod admin;
mod availability;
mod hashes;
mod keys;
mod leases;
mod ledger;
mod links;
mod members;
mod members_file;
mod mistakes;
mod refused_connections;
mod restarts;
mod service;
mod watches;

use std::time::Duration;

pub use self::{availability::checked_seconds, mistakes::intact_machines};
use crate::{
    history::{History, Time},
    model::Model,
};

/// A violated rule.
#[derive(Debug)]
pub struct Violation {
    /// The name of the check, and what is wrong.
    pub rule: &'static str,
    pub at: Duration,
    /// The facts that contradict each other, one per line.
    pub evidence: String,
}

type CheckResult<T = ()> = Result<T, Violation>;

fn report_violation<T>(rule: &'static str, at: Duration, evidence: String) -> CheckResult<T> {
    Err(Violation { rule, at, evidence })
}

/// Checks a history. If there are several violations, returns the earliest, which usually causes the others.
pub fn check(history: &History) -> CheckResult {
    members::check_raft_invariants(history)?;
    if history.settings.recovery {
        return members::check_liveness(history);
    }
    if history.settings.mistakes {
        return mistakes::check_self_healing(history)
            .and_then(|()| members::check_liveness(history));
    }
    if history.settings.members_file {
        return check_members_file_run(history);
    }
    let log = members::check_agreement(history)?;
    restarts::check_requests(history)?;
    refused_connections::check_elections(history)?;
    if history.settings.replica {
        return members::check_liveness(history)
            .and_then(|()| ledger::check_linearizable(&history.ledger_rpcs));
    }
    let model = &Model::replay(&log);
    let results = [
        members::check_liveness(history),
        members::check_memory(history, model),
        keys::check_responses(history, model),
        keys::check_real_time_order(history),
        watches::check_events(history, model),
        leases::check_lifetimes(history, model),
        leases::check_holders(history, model),
        hashes::check_hashes_match(history, &log),
        admin::check_roles(history, model),
        admin::check_alarms(history, model),
        admin::check_backups(history, model),
        service::check_clients_served(history),
        service::check_readiness_probes(history),
        service::check_watch_latency(history, model),
        service::check_renewed_leases(history, model),
        service::check_abandoned_leases(history, model),
        service::check_full_disks(history),
        links::check_traffic(history),
        links::check_catch_up(history),
        links::check_blocked_leaders(history),
        links::check_slow_disks(history),
    ];
    let violations = results.into_iter().filter_map(Result::err);
    violations
        .min_by_key(|violation| violation.at)
        .map_or(Ok(()), Err)
}

/// The service and link checks do not apply here, because they assume that every machine is a member.
fn check_members_file_run(history: &History) -> CheckResult {
    if let Some((at, machine_id, rule)) = history.volume_violation {
        return report_violation(rule, at, format!("{}  observed at n{machine_id}", Time(at)));
    }
    members_file::check_bootstraps(history)?;
    if history.has_second_cluster() {
        return Ok(());
    }
    let log = members::check_agreement(history)?;
    members_file::check_changes(history)?;
    members_file::check_data(history)?;
    members::check_liveness(history)?;
    keys::check_responses(history, &Model::replay(&log))?;
    keys::check_real_time_order(history)?;
    hashes::check_hashes_match(history, &log)
}

#[cfg(test)]
mod tests;
