//! The themes of plans: situations that chance alone seldom makes.

use rand::Rng;

use super::{
    Draft, ELECTION, FAULT_MS, FULL, LENGTH_MS, LONG_FAULT_MS, MEMBERSHIP, REQUESTS, SETTLED_MS,
    SNAPSHOT, STORAGE, alone,
};
use crate::plan::{Fault, Strike, Task, Volume};

impl Draft {
    /// Chooses a theme, and returns it with its name.
    pub(super) fn theme(&mut self) -> (&'static str, fn(&mut Draft) -> usize) {
        match self.random.random_range(0..200) {
            0 => ("large", Draft::large),
            1..15 => ("handovers", Draft::handovers),
            15..35 => ("elections", Draft::elections),
            35..55 => ("only_voter", Draft::only_voter),
            55..75 => ("one_or_two", Draft::one_or_two),
            75..95 => ("snapshots", Draft::snapshots),
            95..103 => ("overwritten_wals", Draft::overwritten_wals),
            103..125 => ("one_unwell", Draft::one_unwell),
            125..130 => ("full_data_disk", Draft::full_data_disk),
            130..142 => ("lost_data", Draft::lost_data),
            192..200 => ("refusals", Draft::refusals),
            142 => ("narrow_link", Draft::narrow_link),
            143..146 => (
                "reads_beside_a_hanging_disk",
                Draft::reads_beside_a_hanging_disk,
            ),
            146..149 => ("no_majority_of_disks", Draft::no_majority_of_disks),
            149..152 => ("slow_disks", Draft::slow_disks),
            152..156 => ("catching_up", Draft::catching_up),
            156..164 => ("missed_changes", Draft::missed_changes),
            164..168 => ("returning_leaders", Draft::returning_leaders),
            168..172 => ("forgotten", Draft::forgotten),
            _ => ("anything", Draft::anything),
        }
    }
}

/// Each theme adds its steps, and returns the number of members.
impl Draft {
    pub(super) fn anything(&mut self) -> usize {
        self.usual();
        let kinds: Vec<_> = (0..self.random.random_range(2..6))
            .map(|_| self.fault())
            .collect();
        let count = self.one_of(&[6, 10, 20]);
        self.faults(
            count,
            &kinds,
            &[&ELECTION[..], &SNAPSHOT, &MEMBERSHIP, &STORAGE].concat(),
        );
        if self.random.random_ratio(1, 4) {
            // The default, with which a restarted leader prefers its WAL to a larger snapshot.
            self.flags.push("--snapshot-catchup-entries=0");
        }
        self.one_of(&[1, 1, 2, 2, 3, 3, 3, 3, 3, 3, 4, 5])
    }

    fn forgotten(&mut self) -> usize {
        self.client(Task::Keys { bytes: 200 }, REQUESTS / 2);
        self.forgotten_machine()
    }

    /// More data than a member may keep in memory, beside a watcher that does not read. No fault ends the process.
    pub(super) fn large(&mut self) -> usize {
        for _ in 0..4 {
            self.client(Task::Keys { bytes: 1_200_000 }, REQUESTS / 4);
        }
        self.client_in(1000, 0, Task::UnreadWatch, 1);
        self.client(Task::Compact, 100);
        self.faults(
            5,
            &[Fault::Pause, Fault::FullDisk, Fault::SlowDisk { ms: 50 }],
            &[],
        );
        1
    }

    /// Leases end while the leadership moves over a slow network, and the last messages of former leaders come late.
    pub(super) fn handovers(&mut self) -> usize {
        self.usual();
        self.client(Task::Lease, 800);
        let slow = Fault::SlowNetwork {
            ms: self.one_of(&[100, 200]),
        };
        self.strike(
            0,
            LENGTH_MS - FAULT_MS,
            Strike {
                members: 3,
                ..alone(slow)
            },
        );
        // Each former leader is mute for about as long as a lease lives.
        for at_ms in (4000..LENGTH_MS - FAULT_MS).step_by(3000) {
            let cue = ("became follower".into(), 0);
            let for_ms = self.one_of(&[700, 1500, 2200]);
            let mute = Strike {
                cue: Some(cue),
                ..alone(Fault::Mute)
            };
            self.strike(at_ms, for_ms, mute);
            let hand_over = Strike {
                first: 1,
                ..alone(Fault::MoveLeader)
            };
            self.strike(at_ms + 1, 0, hand_over);
        }
        3
    }

    /// One leader after another is replaced while proposals are on their way to it, and receives them when it returns.
    pub(super) fn returning_leaders(&mut self) -> usize {
        for _ in 0..4 {
            self.client(Task::Keys { bytes: 200 }, REQUESTS / 2);
        }
        for at_ms in (5000..LENGTH_MS - FAULT_MS).step_by(6000) {
            let fault = self.one_of(&[Fault::Pause, Fault::Pause, Fault::Deaf, Fault::Cut]);
            self.strike(at_ms, 3000, alone(fault));
        }
        self.one_of(&[3, 3, 5])
    }

    /// Members lose power in elections.
    pub(super) fn elections(&mut self) -> usize {
        self.usual();
        let kinds = [
            Fault::PowerLoss,
            Fault::PowerLoss,
            Fault::SlowDisk { ms: 400 },
            Fault::Split,
        ];
        self.faults(18, &kinds, &ELECTION);
        for _ in 0..3 {
            let all = Strike {
                members: 3,
                ..alone(Fault::PowerLoss)
            };
            self.pair((Fault::Kill, 0), "became leader", all);
        }
        3
    }

    /// Members fail while they send, receive and install snapshots.
    pub(super) fn snapshots(&mut self) -> usize {
        self.usual();
        for turn in 0..6 {
            self.strike(
                turn * 8000,
                6000,
                Strike {
                    first: 1,
                    ..alone(Fault::Cut)
                },
            );
        }
        let kinds = [
            Fault::PowerLoss,
            Fault::SlowDisk { ms: 3000 },
            self.fault(),
            self.fault(),
        ];
        self.faults(12, &kinds, &SNAPSHOT);
        // Slow transfers of many blocks, which break.
        if self.random.random() {
            self.flags.push("--snapshot-bytes-per-second=64KiB");
            self.faults(6, &[Fault::Reset], &["receiving database snapshot"]);
        }
        3
    }

    /// The only voter has a learner, as when kubeadm adds a node.
    pub(super) fn only_voter(&mut self) -> usize {
        self.usual();
        self.strike(0, LENGTH_MS - FAULT_MS, alone(Fault::Learner));
        self.faults(
            20,
            &[Fault::PowerLoss, Fault::SlowDisk { ms: 3000 }],
            &["became leader"],
        );
        1
    }

    /// A cluster grows to two members and shrinks to one, where no third can help.
    pub(super) fn one_or_two(&mut self) -> usize {
        self.usual();
        self.faults(6, &[Fault::Replace], &[]);
        for (removed, first) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
            let one = Strike {
                first,
                ..alone(Fault::PowerLoss)
            };
            self.pair((Fault::Replace, removed), "removed member", one);
        }
        let kinds = [Fault::PowerLoss, self.fault()];
        self.faults(6, &kinds, &MEMBERSHIP);
        2
    }

    /// A minority has one long fault, in a quiet or a busy cluster.
    pub(super) fn one_unwell(&mut self) -> usize {
        let is_quiet = self.random.random_bool(0.5);
        let members = self.one_of(&[3, 3, 3, 5]);
        self.witnesses(!is_quiet);
        let (clients, times, leases) = match is_quiet {
            true => (1, self.one_of(&[2, 4, 8]), self.one_of(&[0, 0, 1])),
            false => (2, REQUESTS / 4, 10),
        };
        for _ in 0..clients {
            self.client(Task::Keys { bytes: 3000 }, times);
        }
        self.client(Task::Lease, leases);
        let hung = Fault::HungDisk {
            writes: self.random.random(),
        };
        let any = self.fault();
        let full = self.one_of(&FULL);
        let strike = Strike {
            first: self.one_of(&[0, 0, 1]),
            members: self.one_of(&[1, members / 2]),
            disk: self.volume(),
            ..alone(self.one_of(&[hung, hung, full, any, any]))
        };
        let at_ms = SETTLED_MS + self.length();
        // This lease is abandoned at about the start of the fault.
        self.client_in(at_ms - 2000, 0, Task::Renewer { seconds: 0 }, 1);
        self.strike(at_ms, LONG_FAULT_MS, strike);
        members
    }

    /// The disk of the database is full, but its file has free pages, and the log has room on a disk of its own.
    pub(super) fn full_data_disk(&mut self) -> usize {
        self.log_disk = true;
        self.witnesses(true);
        self.client_in(0, 3000, Task::Keys { bytes: 100_000 }, 60);
        self.client_in(4000, 2000, Task::Errand { writes: true }, 60);
        self.client_in(7000, LENGTH_MS - 7000, Task::Compact, 30);
        let strike = Strike {
            first: self.one_of(&[0, 1]),
            disk: Some(Volume::Data),
            ..alone(self.one_of(&FULL))
        };
        self.strike(SETTLED_MS + 5000, LONG_FAULT_MS + FAULT_MS, strike);
        self.one_of(&[1, 3])
    }

    /// A member loses its files. Half of these clusters have grown as kubeadm builds them: the flags of the first member
    /// name only itself.
    pub(super) fn lost_data(&mut self) -> usize {
        let writes = self.random.random();
        self.witnesses(writes);
        let times = self.one_of(&[10, REQUESTS / 4]);
        self.client(Task::Keys { bytes: 200 }, times);
        self.client(Task::Hash, 3);
        let loss = alone(self.one_of(&[Fault::Wipe, Fault::Wipe, Fault::Rollback]));
        let for_ms = self.length();
        if self.random.random() {
            let first = self.one_of(&[0, 1]);
            self.strike(SETTLED_MS, for_ms, Strike { first, ..loss });
            return self.one_of(&[3, 3, 5]);
        }
        self.strike(1000, 0, alone(Fault::Learner));
        self.strike(12_000, 0, alone(Fault::Learner));
        // The first member is the leader, or the third one after it.
        let (to, first) = self.one_of(&[(0, 0), (1, 2)]);
        self.strike(
            20_000,
            0,
            Strike {
                first: to,
                ..alone(Fault::MoveLeader)
            },
        );
        self.strike(21_000, for_ms, Strike { first, ..loss });
        1
    }
}
