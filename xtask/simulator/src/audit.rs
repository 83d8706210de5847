//! Passes the steps of all members to raft-node's [`Audit`](raft_node::audit::Audit), which checks Raft's invariants.

use std::sync::OnceLock;

use raft_node::audit::{Observation, set_observer};

use crate::{
    journal::Journal,
    system::{self, Process},
};

static JOURNAL: OnceLock<Journal> = OnceLock::new();

/// Makes violations go to the history in this journal. Call it once.
pub fn install(journal: &Journal) {
    JOURNAL.get_or_init(|| journal.clone());
    set_observer(observe);
}

fn observe(observation: &Observation<'_>) {
    let (Some(journal), Some(drive)) = (JOURNAL.get(), system::drive()) else {
        return;
    };
    let at = system::now();
    let process = Process::current();
    system::outside(|| {
        let pages = &mut *journal.open();
        let Some(member) = pages.members.get(&process) else {
            return;
        };
        if pages.outsiders.contains(&process) {
            return;
        }
        let disk = |_, dir: &_| drive.disk(dir);
        if let Err(violation) = pages.audit.check(process.id(), observation, disk) {
            // A broken invariant is reported again at each further step.
            let violations = &mut pages.history.raft_violations;
            if violations
                .iter()
                .all(|it| it.2.is_local != violation.is_local)
            {
                violations.push((at, *member, violation));
            }
        }
    });
}
