//! A sole member, and a forgotten machine from an earlier cluster with the same ID.

use rand::RngExt;

use super::{PlanBuilder, on_leader};
use crate::plan::Fault;

/// By this time, the member has data and has outlasted the first seconds after its bootstrap.
const ESTABLISHED_MS: u64 = 16_000;
/// How long the forgotten machine runs.
const POWERED_ON_MS: u64 = 25_000;

impl PlanBuilder {
    /// Adds the forgotten machine, and restarts the member while that machine runs. The caller adds clients that write
    /// from the start.
    pub(super) fn forgotten_machine(&mut self) -> usize {
        self.add_fault_step(ESTABLISHED_MS, POWERED_ON_MS, on_leader(Fault::Forgotten));
        for _ in 0..self.choose(&[0, 2, 5]) {
            let at_ms = ESTABLISHED_MS + self.rng.random_range(POWERED_ON_MS / 3..POWERED_ON_MS);
            let restart = on_leader(self.choose(&[Fault::Kill, Fault::PowerLoss, Fault::Stop]));
            self.add_fault_step(at_ms, 100, restart);
        }
        if self.rng.random_ratio(3, 4) {
            // After its first snapshot, the member no longer watches for unknown peers.
            self.flags.push("--snapshot-count=100000");
        }
        1
    }
}
