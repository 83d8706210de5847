//! The theme for early elections: connections are refused because of a crash, or because of a firewall.

use rand::Rng;

use super::{Draft, ELECTION, FAULT_MS, LENGTH_MS, REQUESTS, alone};
use crate::plan::{
    Connections::{Among, Both, Inbound, Outbound},
    Fault, Strike, Task,
};

/// The interval between faults that must not affect each other.
const INTERVAL_MS: u64 = 5000;

impl Draft {
    /// One fault at a time, during which clients renew leases at all members. In a third of the plans, further faults
    /// overlap with these.
    pub(super) fn refusals(&mut self) -> usize {
        let [among, both, inbound, outbound] = [Among, Both, Inbound, Outbound].map(Fault::Reject);
        let kinds = [
            Fault::Kill,
            both,
            both,
            both,
            among,
            among,
            inbound,
            outbound,
        ];
        if self.one_of(&[true, true, true, false]) {
            // With the longest permitted interval, a deposed leader trusts its last confirmation for longest.
            self.flags.push("--heartbeat-interval=200");
        }
        for at_ms in (INTERVAL_MS..LENGTH_MS - FAULT_MS).step_by(INTERVAL_MS as usize) {
            let strike = Strike {
                first: self.one_of(&[0, 0, 0, 1]),
                ..alone(self.one_of(&kinds))
            };
            let for_ms = self.one_of(&[15, 150, 1000, 1000, 2000]);
            self.strike(at_ms, for_ms, strike);
            // Half of the leases are granted just before the fault, and half just after it. Many are needed, because a
            // lease is only at risk if the deposed leader renews it last, and well after the new leader did.
            self.client_in(at_ms - 150, 250, Task::RoamingLease, 100);
        }
        if self.random.random_ratio(1, 3) {
            self.usual();
            let others = [Fault::Reset, Fault::MoveLeader, self.fault(), self.fault()];
            self.faults(15, &[&kinds[..], &others].concat(), &ELECTION);
        } else {
            for _ in 0..4 {
                self.client(Task::Keys { bytes: 200 }, REQUESTS / 4);
            }
            self.client(Task::Lock, 10);
        }
        self.one_of(&[3, 3, 3, 4, 5])
    }
}
