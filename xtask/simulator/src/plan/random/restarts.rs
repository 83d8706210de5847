//! Plans for `--restarts`: a healthy cluster under load, in which one member at a time restarts or transfers leadership.

use rand::RngExt;

use super::{PlanBuilder, SETTLED_MS, on_leader};
use crate::plan::{Fault, Plan, Strike, Task};

const RESTARTS: u64 = 8;
/// Time between two restarts, which is enough for the previous member to rejoin.
const INTERVAL_MS: u64 = 3000;
/// How long the clients are busy around each restart.
const BURST_MS: u64 = 500;

impl Plan {
    /// Generates the plan for a seed. Every fourth plan is for replicas.
    pub fn restarts_from_seed(seed: u64) -> Plan {
        let mut builder = PlanBuilder::new(seed);
        let duration_ms = RESTARTS * INTERVAL_MS;
        let enables_auth = builder.choose(&[0, 0, 1]);
        builder.add_client_during(SETTLED_MS / 2, 0, Task::Auth, enables_auth);
        builder.add_client_during(SETTLED_MS, duration_ms, Task::Watch, 3);
        let seconds = (SETTLED_MS + duration_ms) / 1000;
        builder.add_client_during(SETTLED_MS / 3, 0, Task::Renewer { seconds }, 1);
        for at_ms in (0..RESTARTS).map(|restart| SETTLED_MS + restart * INTERVAL_MS) {
            for _ in 0..5 {
                builder.add_client_during(at_ms, 0, Task::Burst { ms: BURST_MS }, 1);
            }
            let planned_fault = Strike {
                first: builder.choose(&[0, 0, 0, 1, 2]),
                ..on_leader(builder.choose(&[Fault::Stop, Fault::Stop, Fault::MoveLeader]))
            };
            let down_ms = builder.rng.random_range(0..BURST_MS);
            builder.add_fault_step(at_ms + BURST_MS / 5, down_ms, planned_fault);
        }
        let members = builder.choose(&[3, 3, 3, 4, 5]);
        // A member that installs a snapshot cannot know the results of its own proposals that the snapshot covers.
        builder.flags.push("--snapshot-catchup-entries=5000");
        let mut plan = builder.finish(seed, members);
        plan.settings.graceful = true;
        if seed % 4 == 3 {
            plan.for_replicas()
        } else {
            plan
        }
    }
}
