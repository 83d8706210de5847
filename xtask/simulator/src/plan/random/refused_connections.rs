//! The scenario for early elections: connections are refused because of a crash, or because of a firewall.

use rand::RngExt;

use super::{ELECTION_TRIGGERS, MAX_FAULT_MS, PlanBuilder, REQUESTS, RUN_DURATION_MS, on_leader};
use crate::plan::{
    Connections::{Among, Both, Inbound, Outbound},
    Fault, Strike, Task,
};

/// The interval between faults that must not affect each other.
const INTERVAL_MS: u64 = 5000;

impl PlanBuilder {
    /// One fault at a time, during which clients renew leases at all members. In a third of the plans, further faults
    /// overlap with these.
    pub(super) fn refused_connections(&mut self) -> usize {
        let [reject_among, reject_both, reject_inbound, reject_outbound] =
            [Among, Both, Inbound, Outbound].map(Fault::Reject);
        let kinds = [
            Fault::Kill,
            reject_both,
            reject_both,
            reject_both,
            reject_among,
            reject_among,
            reject_inbound,
            reject_outbound,
        ];
        if self.choose(&[true, true, true, false]) {
            // With the longest permitted interval, a deposed leader trusts its last confirmation for longest.
            self.flags.push("--heartbeat-interval=200");
        }
        for at_ms in (INTERVAL_MS..RUN_DURATION_MS - MAX_FAULT_MS).step_by(INTERVAL_MS as usize) {
            let planned_fault = Strike {
                first: self.choose(&[0, 0, 0, 1]),
                ..on_leader(self.choose(&kinds))
            };
            let for_ms = self.choose(&[15, 150, 1000, 1000, 2000]);
            self.add_fault_step(at_ms, for_ms, planned_fault);
            // Half of the leases are granted just before the fault, and half just after it. Many are needed, because a
            // lease is only at risk if the deposed leader renews it last, and well after the new leader did.
            self.add_client_during(at_ms - 150, 250, Task::RoamingLease, 100);
        }
        if self.rng.random_ratio(1, 3) {
            self.add_default_steps();
            let other_kinds = [
                Fault::Reset,
                Fault::MoveLeader,
                self.random_fault(),
                self.random_fault(),
            ];
            self.add_faults(15, &[&kinds[..], &other_kinds].concat(), &ELECTION_TRIGGERS);
        } else {
            for _ in 0..4 {
                self.add_client(Task::Keys { bytes: 200 }, REQUESTS / 4);
            }
            self.add_client(Task::Lock, 10);
        }
        self.choose(&[3, 3, 3, 4, 5])
    }
}
