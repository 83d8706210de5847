//! Whether a history can be true.
//!
//! All members apply one log, and every answer has a revision. So a replay of the log finds every contradiction; no search
//! for a possible order is needed.

mod admin;
mod hashes;
mod keys;
mod leases;
mod ledger;
mod links;
mod members;
mod mistakes;
mod service;
mod watches;
mod wellness;

use std::time::Duration;

pub use self::wellness::watched_seconds;
use crate::{history::History, model::Model};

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
    if history.settings.mistakes {
        return mistakes::healing(history).and_then(|()| members::liveness(history));
    }
    let log = members::agreement(history)?;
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

#[cfg(test)]
mod tests;
