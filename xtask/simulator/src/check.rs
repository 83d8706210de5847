//! Whether a history can be true.
//!
//! All members apply one log, and every answer has a revision. So a replay of the log finds every contradiction; no search
//! for a possible order is needed.
//!
//! | check | rule |
//! |---|---|
//! | raft | A member campaigns only with a recent configuration. A leader has all committed entries, and a majority's votes. Votes and acknowledgements are durable. A proposal is not committed after it has failed with its leader. Where a cluster may lose its data and start again, only the rules about a single member apply. |
//! | agreement | A term has one leader, and does not begin again once a member has followed in it. All members apply the same entry at an index, across restarts. |
//! | KV | Each answer equals the model's. A write without an answer is applied once or never, a refused one never. |
//! | real time | Linearizability: a request sees each revision that any client had received before it was sent, unless it is serializable. |
//! | watch | Each event arrives once and in order, with the right previous value. No report of progress runs ahead. |
//! | lease | A lease lives until its last acknowledged renewal plus its TTL, and ends soon after. |
//! | lock | A lock or an election has one holder at a time. |
//! | hash | Members have the same `HashKV` as each other, and as a store without faults. |
//! | auth, alarm | A read of a role or of the alarms is linearizable. Writes are refused as the model refuses them. |
//! | backup | A snapshot can be restored, and survives a power loss then. It has the keys of one revision, and all that its member had answered. |
//! | liveness | No member panics, or ends without a reason. Each serves a put and a read 10 s after the last fault, and says that it is ready. A member that has ended for lost entries stays down. |
//! | links | The queue of an append stream never overflows. Without a loss or a snapshot, a link carries the log once. Under one leader, a follower behind a narrow link needs at most one snapshot, and 1.2 times the bytes of the log: also beside writes and elections, and on the pipeline alone. |
//! | health | A leader is not ready 9 s after a put if nothing is applied. While all disks are equally slow, all members stay ready, and the leader stays. |
//! | refusal | Refused connections cause no election while a majority still hears the leader. A killed leader is replaced before the election timeout. |
//! | restart | With `--restarts`, no request fails and no lease expires. |
//! | memory | At the end, a member uses at most a constant, its caches, and three times its data. |

mod admin;
mod hashes;
mod keys;
mod leases;
mod ledger;
mod links;
mod members;
mod members_file;
mod mistakes;
mod refusals;
mod restarts;
mod service;
mod watches;
mod wellness;

use std::time::Duration;

pub use self::{mistakes::intact_machines, wellness::watched_seconds};
use crate::{
    history::{History, Time},
    model::Model,
};

/// A broken rule.
#[derive(Debug)]
pub struct Violation {
    /// The name of the check, and what is wrong.
    pub rule: &'static str,
    pub at: Duration,
    /// The facts that contradict each other, a line for each.
    pub evidence: String,
}

type Checked<T = ()> = Result<T, Violation>;

fn broken<T>(rule: &'static str, at: Duration, evidence: String) -> Checked<T> {
    Err(Violation { rule, at, evidence })
}

/// Finds a violation. Of several it returns the earliest, which mostly causes the others.
pub fn check(history: &History) -> Checked {
    members::raft(history)?;
    if history.settings.mistakes {
        return mistakes::healing(history).and_then(|()| members::liveness(history));
    }
    if history.settings.members_file {
        return with_members_file(history);
    }
    let log = members::agreement(history)?;
    restarts::requests(history)?;
    refusals::elections(history)?;
    if history.settings.replica {
        return members::liveness(history).and_then(|()| ledger::linearizable(&history.ledger));
    }
    let model = &Model::replay(&log);
    let checked = [
        members::liveness(history),
        members::memory(history, model),
        keys::answers(history, model),
        keys::real_time(history),
        watches::events(history, model),
        leases::lives(history, model),
        leases::holders(history, model),
        hashes::equal(history, &log),
        admin::roles(history, model),
        admin::alarms(history, model),
        admin::backups(history, model),
        service::errands(history),
        service::probes(history),
        service::watches(history, model),
        service::renewed_leases(history, model),
        service::abandoned_leases(history, model),
        service::full_disks(history),
        links::traffic(history),
        links::catching_up(history),
        links::blocked_leaders(history),
        links::slow_disks(history),
    ];
    let violations = checked.into_iter().filter_map(Result::err);
    violations
        .min_by_key(|violation| violation.at)
        .map_or(Ok(()), Err)
}

/// The checks of service and links do not apply here, because they take every machine for a member.
fn with_members_file(history: &History) -> Checked {
    if let Some((at, number, rule)) = history.volume_violation {
        return broken(rule, at, format!("{}  observed at n{number}", Time(at)));
    }
    members_file::bootstraps(history)?;
    if history.has_second_cluster() {
        return Ok(());
    }
    let log = members::agreement(history)?;
    members_file::changes(history)?;
    members_file::data(history)?;
    members::liveness(history)?;
    keys::answers(history, &Model::replay(&log))?;
    keys::real_time(history)?;
    hashes::equal(history, &log)
}

#[cfg(test)]
mod tests;
