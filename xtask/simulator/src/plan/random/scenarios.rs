//! Plan scenarios: situations that rarely arise by chance.

use rand::RngExt;

use super::{
    ELECTION_TRIGGERS, FULL_DISK_FAULTS, LONG_FAULT_MS, MAX_FAULT_MS, MEMBERSHIP_TRIGGERS,
    PlanBuilder, REQUESTS, RUN_DURATION_MS, SETTLED_MS, SNAPSHOT_TRIGGERS, STORAGE_TRIGGERS,
    on_leader,
};
use crate::plan::{Fault, Strike, Task, Volume};

impl PlanBuilder {
    /// Chooses a scenario, and returns it with its name.
    pub(super) fn choose_scenario(&mut self) -> (&'static str, fn(&mut PlanBuilder) -> usize) {
        match self.rng.random_range(0..200) {
            0 => ("large", PlanBuilder::large_dataset),
            1..15 => ("handovers", PlanBuilder::leadership_transfers),
            15..35 => ("elections", PlanBuilder::elections),
            35..55 => ("only_voter", PlanBuilder::sole_voter),
            55..75 => ("one_or_two", PlanBuilder::one_or_two_members),
            75..95 => ("snapshots", PlanBuilder::snapshots),
            95..103 => ("overwritten_wals", PlanBuilder::overwritten_wals),
            103..125 => ("one_unwell", PlanBuilder::unhealthy_minority),
            125..130 => ("full_data_disk", PlanBuilder::full_data_disk),
            130..142 => ("lost_data", PlanBuilder::lost_data),
            192..200 => ("refusals", PlanBuilder::refused_connections),
            142 => ("narrow_link", PlanBuilder::low_bandwidth_link),
            143..146 => (
                "reads_beside_a_hanging_disk",
                PlanBuilder::reads_during_hung_disk,
            ),
            146..149 => (
                "no_majority_of_disks",
                PlanBuilder::no_quorum_of_healthy_disks,
            ),
            149..152 => ("slow_disks", PlanBuilder::slow_disks),
            152..156 => ("catching_up", PlanBuilder::follower_catch_up),
            156..164 => ("missed_changes", PlanBuilder::missed_changes),
            164..168 => ("returning_leaders", PlanBuilder::returning_leaders),
            168..172 => ("forgotten", PlanBuilder::forgotten_machine_with_writes),
            _ => ("anything", PlanBuilder::random_mix),
        }
    }
}

/// Each scenario adds its steps, and returns the number of members.
impl PlanBuilder {
    pub(super) fn random_mix(&mut self) -> usize {
        self.add_default_steps();
        let kinds: Vec<_> = (0..self.rng.random_range(2..6))
            .map(|_| self.random_fault())
            .collect();
        let count = self.choose(&[6, 10, 20]);
        self.add_faults(
            count,
            &kinds,
            &[
                &ELECTION_TRIGGERS[..],
                &SNAPSHOT_TRIGGERS,
                &MEMBERSHIP_TRIGGERS,
                &STORAGE_TRIGGERS,
            ]
            .concat(),
        );
        if self.rng.random_ratio(1, 4) {
            // The default, with which a restarted leader prefers its WAL to a larger snapshot.
            self.flags.push("--snapshot-catchup-entries=0");
        }
        self.choose(&[1, 1, 2, 2, 3, 3, 3, 3, 3, 3, 4, 5])
    }

    fn forgotten_machine_with_writes(&mut self) -> usize {
        self.add_client(Task::Keys { bytes: 200 }, REQUESTS / 2);
        self.forgotten_machine()
    }

    /// More data than a member may hold in memory, plus a watcher that never reads. No fault terminates the process.
    pub(super) fn large_dataset(&mut self) -> usize {
        for _ in 0..4 {
            self.add_client(Task::Keys { bytes: 1_200_000 }, REQUESTS / 4);
        }
        self.add_client_during(1000, 0, Task::UnreadWatch, 1);
        self.add_client(Task::Compact, 100);
        self.add_faults(
            5,
            &[Fault::Pause, Fault::FullDisk, Fault::SlowDisk { ms: 50 }],
            &[],
        );
        1
    }

    /// Leases expire while leadership is transferred over a slow network, and the last messages of former leaders
    /// arrive late.
    pub(super) fn leadership_transfers(&mut self) -> usize {
        self.add_default_steps();
        self.add_client(Task::Lease, 800);
        let slow_network = Fault::SlowNetwork {
            ms: self.choose(&[100, 200]),
        };
        self.add_fault_step(
            0,
            RUN_DURATION_MS - MAX_FAULT_MS,
            Strike {
                members: 3,
                ..on_leader(slow_network)
            },
        );
        // Each former leader is unable to send for about one lease TTL.
        for at_ms in (4000..RUN_DURATION_MS - MAX_FAULT_MS).step_by(3000) {
            let trigger = ("became follower".into(), 0);
            let for_ms = self.choose(&[700, 1500, 2200]);
            let mute = Strike {
                cue: Some(trigger),
                ..on_leader(Fault::Mute)
            };
            self.add_fault_step(at_ms, for_ms, mute);
            let transfer = Strike {
                first: 1,
                ..on_leader(Fault::MoveLeader)
            };
            self.add_fault_step(at_ms + 1, 0, transfer);
        }
        3
    }

    /// One leader after another is replaced while proposals are in flight to it, and receives them when it returns.
    pub(super) fn returning_leaders(&mut self) -> usize {
        for _ in 0..4 {
            self.add_client(Task::Keys { bytes: 200 }, REQUESTS / 2);
        }
        for at_ms in (5000..RUN_DURATION_MS - MAX_FAULT_MS).step_by(6000) {
            let fault = self.choose(&[Fault::Pause, Fault::Pause, Fault::Deaf, Fault::Cut]);
            self.add_fault_step(at_ms, 3000, on_leader(fault));
        }
        self.choose(&[3, 3, 5])
    }

    /// Members lose power during elections.
    pub(super) fn elections(&mut self) -> usize {
        self.add_default_steps();
        let kinds = [
            Fault::PowerLoss,
            Fault::PowerLoss,
            Fault::SlowDisk { ms: 400 },
            Fault::Split,
        ];
        self.add_faults(18, &kinds, &ELECTION_TRIGGERS);
        for _ in 0..3 {
            let power_loss = Strike {
                members: 3,
                ..on_leader(Fault::PowerLoss)
            };
            self.add_fault_pair(Fault::Kill, 0, "became leader", power_loss);
        }
        3
    }

    /// Members fail while they send, receive and install snapshots.
    pub(super) fn snapshots(&mut self) -> usize {
        self.add_default_steps();
        for round in 0..6 {
            self.add_fault_step(
                round * 8000,
                6000,
                Strike {
                    first: 1,
                    ..on_leader(Fault::Cut)
                },
            );
        }
        let kinds = [
            Fault::PowerLoss,
            Fault::SlowDisk { ms: 3000 },
            self.random_fault(),
            self.random_fault(),
        ];
        self.add_faults(12, &kinds, &SNAPSHOT_TRIGGERS);
        // Slow transfers of many blocks, which get interrupted.
        if self.rng.random() {
            self.flags.push("--snapshot-bytes-per-second=64KiB");
            self.add_faults(6, &[Fault::Reset], &["receiving database snapshot"]);
        }
        3
    }

    /// The only voter has a learner, as when kubeadm adds a node.
    pub(super) fn sole_voter(&mut self) -> usize {
        self.add_default_steps();
        self.add_fault_step(0, RUN_DURATION_MS - MAX_FAULT_MS, on_leader(Fault::Learner));
        self.add_faults(
            20,
            &[Fault::PowerLoss, Fault::SlowDisk { ms: 3000 }],
            &["became leader"],
        );
        1
    }

    /// A cluster grows to two members and shrinks to one, so there is no third member to help.
    pub(super) fn one_or_two_members(&mut self) -> usize {
        self.add_default_steps();
        self.add_faults(6, &[Fault::Replace], &[]);
        for (removed_member, first) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
            let power_loss = Strike {
                first,
                ..on_leader(Fault::PowerLoss)
            };
            self.add_fault_pair(Fault::Replace, removed_member, "removed member", power_loss);
        }
        let kinds = [Fault::PowerLoss, self.random_fault()];
        self.add_faults(6, &kinds, &MEMBERSHIP_TRIGGERS);
        2
    }

    /// A minority has one long fault, in a quiet or a busy cluster.
    pub(super) fn unhealthy_minority(&mut self) -> usize {
        let is_quiet = self.rng.random_bool(0.5);
        let members = self.choose(&[3, 3, 3, 5]);
        self.add_availability_clients(!is_quiet);
        let (clients, times, leases) = if is_quiet {
            (1, self.choose(&[2, 4, 8]), self.choose(&[0, 0, 1]))
        } else {
            (2, REQUESTS / 4, 10)
        };
        for _ in 0..clients {
            self.add_client(Task::Keys { bytes: 3000 }, times);
        }
        self.add_client(Task::Lease, leases);
        let hung_disk = Fault::HungDisk {
            writes: self.rng.random(),
        };
        let any_fault = self.random_fault();
        let full_disk = self.choose(&FULL_DISK_FAULTS);
        let planned_fault = Strike {
            first: self.choose(&[0, 0, 1]),
            members: self.choose(&[1, members / 2]),
            disk: self.random_volume(),
            ..on_leader(self.choose(&[hung_disk, hung_disk, full_disk, any_fault, any_fault]))
        };
        let at_ms = SETTLED_MS + self.random_duration_ms();
        // This lease is abandoned at about the start of the fault.
        self.add_client_during(at_ms - 2000, 0, Task::Renewer { seconds: 0 }, 1);
        self.add_fault_step(at_ms, LONG_FAULT_MS, planned_fault);
        members
    }

    /// The database's disk is full, but the database file has free pages, and the WAL has space on its own disk.
    pub(super) fn full_data_disk(&mut self) -> usize {
        self.log_disk = true;
        self.add_availability_clients(true);
        self.add_client_during(0, 3000, Task::Keys { bytes: 100_000 }, 60);
        self.add_client_during(4000, 2000, Task::Errand { writes: true }, 60);
        self.add_client_during(7000, RUN_DURATION_MS - 7000, Task::Compact, 30);
        let planned_fault = Strike {
            first: self.choose(&[0, 1]),
            disk: Some(Volume::Data),
            ..on_leader(self.choose(&FULL_DISK_FAULTS))
        };
        self.add_fault_step(
            SETTLED_MS + 5000,
            LONG_FAULT_MS + MAX_FAULT_MS,
            planned_fault,
        );
        self.choose(&[1, 3])
    }

    /// A member loses its files. Half of these clusters have grown the way kubeadm builds them: the first member's
    /// flags list only itself.
    pub(super) fn lost_data(&mut self) -> usize {
        let writes = self.rng.random();
        self.add_availability_clients(writes);
        let times = self.choose(&[10, REQUESTS / 4]);
        self.add_client(Task::Keys { bytes: 200 }, times);
        self.add_client(Task::Hash, 3);
        let loss = on_leader(self.choose(&[Fault::Wipe, Fault::Wipe, Fault::Rollback]));
        let for_ms = self.random_duration_ms();
        if self.rng.random() {
            let first = self.choose(&[0, 1]);
            self.add_fault_step(SETTLED_MS, for_ms, Strike { first, ..loss });
            return self.choose(&[3, 3, 5]);
        }
        self.add_fault_step(1000, 0, on_leader(Fault::Learner));
        self.add_fault_step(12_000, 0, on_leader(Fault::Learner));
        // The first member is the leader, or the third one after it.
        let (transferee, first) = self.choose(&[(0, 0), (1, 2)]);
        self.add_fault_step(
            20_000,
            0,
            Strike {
                first: transferee,
                ..on_leader(Fault::MoveLeader)
            },
        );
        self.add_fault_step(21_000, for_ms, Strike { first, ..loss });
        1
    }
}
