//! A scenario for followers that catch up from the leader's WAL.

use rand::RngExt;

use super::{PlanBuilder, REQUESTS, on_leader};
use crate::plan::{Fault, Strike, Task};

const SENDING_FROM_WAL_TRIGGER: &str = "sending entries from the WAL";

impl PlanBuilder {
    /// A member is down while one leader after another is cut off, so that their WALs contain overwritten entries. The
    /// others restart before it returns, which leaves only the entries after their last snapshot in memory.
    pub(super) fn overwritten_wals(&mut self) -> usize {
        // With 0, the smaller of the entries and the snapshot is sent.
        let catchup_entries_flag = self.choose(&[
            "--snapshot-catchup-entries=0",
            "--snapshot-catchup-entries=5000",
        ]);
        let max_wals_flag = self.choose(&["--max-wals=0", "--max-wals=5"]);
        self.flags.extend([catchup_entries_flag, max_wals_flag]);
        self.add_client_during(0, 3000, Task::Put { bytes: 50_000 }, 10);
        let bytes = self.choose(&[0, 0, 200]);
        for _ in 0..20 {
            self.add_client(Task::Keys { bytes }, REQUESTS / 20);
        }
        self.add_client(Task::Hash, 10);
        // A leader is cut off first, so the absent member may have a divergent tail too.
        self.add_fault_step(5000, 39_000, on_leader(Fault::Cut));
        for at_ms in (9000..36_000).step_by(4500) {
            self.add_fault_step(at_ms, 3000, on_leader(Fault::Cut));
        }
        let restart = on_leader(self.choose(&[Fault::Kill, Fault::PowerLoss]));
        self.add_fault_step(
            38_000,
            100,
            Strike {
                members: 5,
                ..restart
            },
        );
        if self.rng.random() {
            let fault = self.random_fault();
            let for_ms = self.random_duration_ms();
            let cue = Some((SENDING_FROM_WAL_TRIGGER.into(), self.choose(&[0, 2, 20])));
            let first = self.choose(&[0, 0, 1, 2]);
            self.add_fault_step(
                44_000,
                for_ms,
                Strike {
                    cue,
                    first,
                    ..on_leader(fault)
                },
            );
        }
        5
    }
}
