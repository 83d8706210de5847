//! A theme for a member that crashes while it catches up across membership changes.

use super::{Draft, LENGTH_MS, PARTIAL_WAL_WRITE, REQUESTS, alone};
use crate::plan::{Fault, Strike, Task};

/// When the member goes down.
const DOWN_MS: u64 = 4000;
/// When it returns. No client is writing then, so the next large write is its own.
const BACK_MS: u64 = 28_000;

impl Draft {
    /// A member misses at least three membership changes, and receives them in one append. It crashes while it writes
    /// them, before it has written the commit index.
    pub(super) fn missed_changes(&mut self) -> usize {
        self.flags.extend([
            "--snapshot-count=100000",
            "--snapshot-catchup-entries=5000",
            "--strict-reconfig-check=false",
        ]);
        let follower = Strike {
            first: 1,
            ..alone(Fault::Kill)
        };
        self.strike(DOWN_MS, BACK_MS - DOWN_MS, follower);
        self.strike(DOWN_MS + 1000, 100, alone(Fault::Learner));
        let change = self.one_of(&[Fault::Learner, Fault::Add, Fault::Remove, Fault::Update]);
        self.strike(DOWN_MS + 9000, 100, alone(change));
        // These entries follow the changes, and fill most of the pages of that write.
        self.client_in(BACK_MS - 8000, 2000, Task::Keys { bytes: 3000 }, 40);

        let crash = Strike {
            cue: Some((PARTIAL_WAL_WRITE.into(), 0)),
            ..alone(self.one_of(&[Fault::Kill, Fault::Kill, Fault::PowerLoss]))
        };
        self.strike(BACK_MS - 1, 100, crash);
        // The member restarts next to a minority or a majority.
        let partition = Strike {
            cue: Some((PARTIAL_WAL_WRITE.into(), 2)),
            members: self.one_of(&[1, 2, 3]),
            ..alone(Fault::Cut)
        };
        self.strike(BACK_MS - 1, 6000, partition);
        for _ in 0..4 {
            let start_ms = BACK_MS + 2000;
            let keys = Task::Keys { bytes: 200 };
            self.client_in(start_ms, LENGTH_MS - start_ms, keys, REQUESTS / 8);
        }
        self.client_in(BACK_MS + 10_000, 10_000, Task::Hash, 3);
        3
    }
}
