//! Plans for `--restarts`: a healthy cluster under load, in which one member at a time restarts or transfers leadership.

use rand::Rng;

use super::{Draft, SETTLED_MS, alone};
use crate::plan::{Fault, Plan, Strike, Task};

const RESTARTS: u64 = 8;
/// Time between two restarts, which is enough for the previous member to rejoin.
const INTERVAL_MS: u64 = 3000;
/// How long the clients are busy around each restart.
const BURST_MS: u64 = 500;

impl Plan {
    /// The plan of a seed. Every fourth plan is for replicas.
    pub fn of_restarts(seed: u64) -> Plan {
        let mut draft = Draft::new(seed);
        let length_ms = RESTARTS * INTERVAL_MS;
        let enables_auth = draft.one_of(&[0, 0, 1]);
        draft.client_in(SETTLED_MS / 2, 0, Task::Auth, enables_auth);
        draft.client_in(SETTLED_MS, length_ms, Task::Watch, 3);
        let seconds = (SETTLED_MS + length_ms) / 1000;
        draft.client_in(SETTLED_MS / 3, 0, Task::Renewer { seconds }, 1);
        for at_ms in (0..RESTARTS).map(|restart| SETTLED_MS + restart * INTERVAL_MS) {
            for _ in 0..5 {
                draft.client_in(at_ms, 0, Task::Burst { ms: BURST_MS }, 1);
            }
            let strike = Strike {
                first: draft.one_of(&[0, 0, 0, 1, 2]),
                ..alone(draft.one_of(&[Fault::Stop, Fault::Stop, Fault::MoveLeader]))
            };
            let down_ms = draft.random.random_range(0..BURST_MS);
            draft.strike(at_ms + BURST_MS / 5, down_ms, strike);
        }
        let members = draft.one_of(&[3, 3, 3, 4, 5]);
        // A member that installs a snapshot cannot tell the results of its own proposals in that snapshot.
        draft.flags.push("--snapshot-catchup-entries=5000");
        let mut plan = draft.finish(seed, members);
        plan.settings.graceful = true;
        if seed % 4 == 3 {
            plan.for_replicas()
        } else {
            plan
        }
    }
}
