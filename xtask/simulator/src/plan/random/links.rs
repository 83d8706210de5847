//! Themes for flow control, and for health beside slow and hanging disks.

use rand::Rng;

use super::{Draft, FAULT_MS, LONG_FAULT_MS, SETTLED_MS, alone};
use crate::plan::{Fault, Strike, Task};

/// Followers then catch up by entries.
const NO_SNAPSHOTS: &str = "--snapshot-count=100000";

impl Draft {
    /// A follower lacks more than the queue of a stream holds, behind a narrow link.
    pub(super) fn narrow_link(&mut self) -> usize {
        self.flags.push(NO_SNAPSHOTS);
        for (fault, for_ms) in [
            (Fault::Kill, 8000),
            (Fault::Narrow { mb: 10 }, LONG_FAULT_MS),
        ] {
            self.strike(
                4000,
                for_ms,
                Strike {
                    first: 1,
                    ..alone(fault)
                },
            );
        }
        self.client_in(5000, 5000, Task::Put { bytes: 1_000_000 }, 120);
        3
    }

    /// A follower gets a snapshot over a narrow link, beside steady writes. Meanwhile the quorum needs it for a while, and its
    /// link works in one direction only, so the leader is elected again.
    pub(super) fn catching_up(&mut self) -> usize {
        self.flags
            .extend(["--snapshot-compression=false", "--pre-vote=true"]);
        let one_way = self.one_of(&[Fault::Deaf, Fault::Mute]);
        let at_ms = self.random.random_range(16_000..24_000);
        let mut faults = vec![
            (1, Fault::Kill, 4000, 9000),
            (1, Fault::Narrow { mb: 1 }, 4000, 100_000),
            (2, Fault::Kill, at_ms, 9000),
            (1, one_way, at_ms + 500, 3000),
        ];
        faults.extend(
            self.random
                .random_bool(0.5)
                .then_some((1, Fault::Firewall, 4000, 100_000)),
        );
        for (first, fault, at_ms, for_ms) in faults {
            self.strike(
                at_ms,
                for_ms,
                Strike {
                    first,
                    ..alone(fault)
                },
            );
        }
        self.client_in(5000, 3000, Task::Put { bytes: 150_000 }, 160);
        // Many, because a client of the follower waits.
        for _ in 0..20 {
            self.client_in(13_000, 55_000, Task::Put { bytes: 100_000 }, 17);
        }
        3
    }

    /// The disk of the leader hangs. Clients write a little at the next one, and then only read.
    pub(super) fn reads_beside_a_hanging_disk(&mut self) -> usize {
        self.flags.push(NO_SNAPSHOTS);
        self.strike(
            SETTLED_MS,
            LONG_FAULT_MS,
            alone(Fault::HungDisk { writes: false }),
        );
        self.client_in(SETTLED_MS, 5000, Task::Put { bytes: 100_000 }, 20);
        self.client_in(
            SETTLED_MS,
            LONG_FAULT_MS,
            Task::Errand { writes: false },
            200,
        );
        3
    }

    /// One follower is down, and the disk of the other one hangs.
    pub(super) fn no_majority_of_disks(&mut self) -> usize {
        self.witnesses(true);
        for (first, fault) in [(1, Fault::Kill), (2, Fault::HungDisk { writes: false })] {
            self.strike(
                SETTLED_MS,
                LONG_FAULT_MS,
                Strike {
                    first,
                    ..alone(fault)
                },
            );
        }
        3
    }

    /// All disks are slow, under a steady load.
    pub(super) fn slow_disks(&mut self) -> usize {
        let members = self.one_of(&[1, 3, 3, 5]);
        self.client(Task::Probe, 100);
        for _ in 0..4 {
            self.client(Task::Keys { bytes: 200 }, 30);
        }
        let slow = alone(Fault::SlowDisk { ms: 1500 });
        self.strike(
            SETTLED_MS,
            LONG_FAULT_MS + FAULT_MS,
            Strike { members, ..slow },
        );
        members
    }
}
