//! A scenario for a member that crashes while it catches up across membership changes.

use super::{PARTIAL_WAL_WRITE, PlanBuilder, REQUESTS, RUN_DURATION_MS, on_leader};
use crate::plan::{Fault, Strike, Task};

/// When the member goes down.
const DOWN_AT_MS: u64 = 4000;
/// When it returns. No client is writing then, so the next large write is its own.
const RESTART_AT_MS: u64 = 28_000;

impl PlanBuilder {
    /// A member misses at least three membership changes, and receives them in one append. It crashes while it writes
    /// them, before it has written the commit index.
    pub(super) fn missed_changes(&mut self) -> usize {
        self.flags.extend([
            "--snapshot-count=100000",
            "--snapshot-catchup-entries=5000",
            "--strict-reconfig-check=false",
        ]);
        let kill_follower = Strike {
            first: 1,
            ..on_leader(Fault::Kill)
        };
        self.add_fault_step(DOWN_AT_MS, RESTART_AT_MS - DOWN_AT_MS, kill_follower);
        self.add_fault_step(DOWN_AT_MS + 1000, 100, on_leader(Fault::Learner));
        let change = self.choose(&[Fault::Learner, Fault::Add, Fault::Remove, Fault::Update]);
        self.add_fault_step(DOWN_AT_MS + 9000, 100, on_leader(change));
        // These entries follow the changes, and fill most of the pages of that write.
        self.add_client_during(RESTART_AT_MS - 8000, 2000, Task::Keys { bytes: 3000 }, 40);

        let crash = Strike {
            cue: Some((PARTIAL_WAL_WRITE.into(), 0)),
            ..on_leader(self.choose(&[Fault::Kill, Fault::Kill, Fault::PowerLoss]))
        };
        self.add_fault_step(RESTART_AT_MS - 1, 100, crash);
        // The member restarts next to a minority or a majority.
        let partition = Strike {
            cue: Some((PARTIAL_WAL_WRITE.into(), 2)),
            members: self.choose(&[1, 2, 3]),
            ..on_leader(Fault::Cut)
        };
        self.add_fault_step(RESTART_AT_MS - 1, 6000, partition);
        for _ in 0..4 {
            let start_ms = RESTART_AT_MS + 2000;
            let keys = Task::Keys { bytes: 200 };
            self.add_client_during(start_ms, RUN_DURATION_MS - start_ms, keys, REQUESTS / 8);
        }
        self.add_client_during(RESTART_AT_MS + 10_000, 10_000, Task::Hash, 3);
        3
    }
}
