//! Scenarios for flow control, and for health checks with slow or hung disks.

use rand::RngExt;

use super::{LONG_FAULT_MS, MAX_FAULT_MS, PlanBuilder, SETTLED_MS, on_leader};
use crate::plan::{Fault, Strike, Task};

/// With this flag, followers catch up from log entries instead of snapshots.
const NO_SNAPSHOTS: &str = "--snapshot-count=100000";

impl PlanBuilder {
    /// A follower behind a low-bandwidth link is missing more entries than a stream's queue can hold.
    pub(super) fn low_bandwidth_link(&mut self) -> usize {
        self.flags.push(NO_SNAPSHOTS);
        for (fault, for_ms) in [
            (Fault::Kill, 8000),
            (Fault::Narrow { mb: 10 }, LONG_FAULT_MS),
        ] {
            self.add_fault_step(
                4000,
                for_ms,
                Strike {
                    first: 1,
                    ..on_leader(fault)
                },
            );
        }
        self.add_client_during(5000, 5000, Task::Put { bytes: 1_000_000 }, 120);
        3
    }

    /// A follower receives a snapshot over a low-bandwidth link, under steady writes. During the transfer, the quorum
    /// depends on it for a while, and its link works in only one direction, so the leader is re-elected.
    pub(super) fn follower_catch_up(&mut self) -> usize {
        self.flags
            .extend(["--snapshot-compression=false", "--pre-vote=true"]);
        let one_way_fault = self.choose(&[Fault::Deaf, Fault::Mute]);
        let at_ms = self.rng.random_range(16_000..24_000);
        let mut faults = vec![
            (1, Fault::Kill, 4000, 9000),
            (1, Fault::Narrow { mb: 1 }, 4000, 100_000),
            (2, Fault::Kill, at_ms, 9000),
            (1, one_way_fault, at_ms + 500, 3000),
        ];
        faults.extend(
            self.rng
                .random_bool(0.5)
                .then_some((1, Fault::Firewall, 4000, 100_000)),
        );
        for (first, fault, at_ms, for_ms) in faults {
            self.add_fault_step(
                at_ms,
                for_ms,
                Strike {
                    first,
                    ..on_leader(fault)
                },
            );
        }
        self.add_client_during(5000, 3000, Task::Put { bytes: 150_000 }, 160);
        // Use many clients, because those that are connected to the follower block.
        for _ in 0..20 {
            self.add_client_during(13_000, 55_000, Task::Put { bytes: 100_000 }, 17);
        }
        3
    }

    /// The leader's disk hangs. Clients send a few writes to the next leader, and then only read.
    pub(super) fn reads_during_hung_disk(&mut self) -> usize {
        self.flags.push(NO_SNAPSHOTS);
        self.add_fault_step(
            SETTLED_MS,
            LONG_FAULT_MS,
            on_leader(Fault::HungDisk { writes: false }),
        );
        self.add_client_during(SETTLED_MS, 5000, Task::Put { bytes: 100_000 }, 20);
        self.add_client_during(
            SETTLED_MS,
            LONG_FAULT_MS,
            Task::Errand { writes: false },
            200,
        );
        3
    }

    /// One follower is down, and the other follower's disk hangs.
    pub(super) fn no_quorum_of_healthy_disks(&mut self) -> usize {
        self.add_availability_clients(true);
        for (first, fault) in [(1, Fault::Kill), (2, Fault::HungDisk { writes: false })] {
            self.add_fault_step(
                SETTLED_MS,
                LONG_FAULT_MS,
                Strike {
                    first,
                    ..on_leader(fault)
                },
            );
        }
        3
    }

    /// All disks are slow, under a steady load.
    pub(super) fn slow_disks(&mut self) -> usize {
        let members = self.choose(&[1, 3, 3, 5]);
        self.add_client(Task::Probe, 100);
        for _ in 0..4 {
            self.add_client(Task::Keys { bytes: 200 }, 30);
        }
        let slow_disk_fault = on_leader(Fault::SlowDisk { ms: 1500 });
        self.add_fault_step(
            SETTLED_MS,
            LONG_FAULT_MS + MAX_FAULT_MS,
            Strike {
                members,
                ..slow_disk_fault
            },
        );
        members
    }
}
