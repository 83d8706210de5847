//! Passes every member's steps to raft-node's [`Audit`](raft_node::audit::Audit), which checks Raft's invariants.

use std::sync::OnceLock;

use raft_node::audit::{Observation, set_observer};

use crate::{
    journal::Journal,
    system::{self, Process},
};

static JOURNAL: OnceLock<Journal> = OnceLock::new();

/// Starts recording violations in this journal's history. Call it once.
pub fn install(journal: &Journal) {
    JOURNAL.get_or_init(|| journal.clone());
    set_observer(observe);
}

fn observe(observation: &Observation<'_>) {
    let (Some(journal), Some(drive)) = (JOURNAL.get(), system::drive()) else {
        return;
    };
    let now = system::now();
    let process = Process::current();
    system::outside_simulation(|| {
        let state = &mut *journal.lock();
        let Some(member) = state.members.get(&process) else {
            return;
        };
        if state.outsiders.contains(&process) {
            return;
        }
        let disk = |_, dir: &_| drive.disk(dir);
        if let Err(violation) = state.audit.check(process.id(), observation, disk) {
            // A violated invariant would be reported again at every later step.
            let violations = &mut state.history.raft_violations;
            if violations
                .iter()
                .all(|recorded| recorded.2.is_local != violation.is_local)
            {
                violations.push((now, *member, violation));
            }
        }
    });
}
