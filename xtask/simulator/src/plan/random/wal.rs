//! A theme for followers that catch up from the leader's WAL.

use rand::Rng;

use super::{Draft, REQUESTS, alone};
use crate::plan::{Fault, Strike, Task};

const SENDING: &str = "sending entries from the WAL";

impl Draft {
    /// A member is down while one leader after another is cut off, so that their WALs contain overwritten entries. The
    /// others restart before it returns, which leaves only the entries after their last snapshot in memory.
    pub(super) fn overwritten_wals(&mut self) -> usize {
        // With 0, the smaller of the entries and the snapshot is sent.
        let limit = self.one_of(&[
            "--snapshot-catchup-entries=0",
            "--snapshot-catchup-entries=5000",
        ]);
        let segments = self.one_of(&["--max-wals=0", "--max-wals=5"]);
        self.flags.extend([limit, segments]);
        self.client_in(0, 3000, Task::Put { bytes: 50_000 }, 10);
        let bytes = self.one_of(&[0, 0, 200]);
        for _ in 0..20 {
            self.client(Task::Keys { bytes }, REQUESTS / 20);
        }
        self.client(Task::Hash, 10);
        // A leader is cut off first, so the absent member may have a divergent tail too.
        self.strike(5000, 39_000, alone(Fault::Cut));
        for at_ms in (9000..36_000).step_by(4500) {
            self.strike(at_ms, 3000, alone(Fault::Cut));
        }
        let restart = alone(self.one_of(&[Fault::Kill, Fault::PowerLoss]));
        self.strike(
            38_000,
            100,
            Strike {
                members: 5,
                ..restart
            },
        );
        if self.random.random() {
            let fault = self.fault();
            let for_ms = self.length();
            let cue = Some((SENDING.into(), self.one_of(&[0, 2, 20])));
            let first = self.one_of(&[0, 0, 1, 2]);
            self.strike(
                44_000,
                for_ms,
                Strike {
                    cue,
                    first,
                    ..alone(fault)
                },
            );
        }
        5
    }
}
