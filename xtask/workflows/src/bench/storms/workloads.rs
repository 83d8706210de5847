//! Overload workloads, and the member that each one targets.

use std::time::Duration;

use serde_json::{Value, json};

/// The maximum number of clients at the gateway, where each needs its own connection.
const MAX_GATEWAY_CLIENTS: usize = 2000;

/// The source address of the busy clients. All other clients use 127.0.0.1.
pub const BUSY_ADDRESS: &str = "127.0.0.2";

/// A group of busy clients, and what they do.
struct Workload {
    name: &'static str,
    operation: Operation,
    connections: usize,
    clients_per_connection: usize,
    /// Whether each connection reads only 1 MB per second.
    is_slow_reader: bool,
    /// The only target that is run with `--short`.
    short_target: Target,
}

#[derive(Clone, Copy)]
enum Operation {
    List,
    /// One transaction lists all keys 100 times.
    Txn,
    /// Puts values of this size.
    Put(usize),
    Watch,
}

const fn workload(
    name: &'static str,
    operation: Operation,
    concurrency: (usize, usize),
    is_slow_reader: bool,
    short_target: Target,
) -> Workload {
    Workload {
        name,
        operation,
        connections: concurrency.0,
        clients_per_connection: concurrency.1,
        is_slow_reader,
        short_target,
    }
}

static WORKLOADS: [Workload; 6] = [
    workload("lists", Operation::List, (40, 1), false, Target::Leader),
    workload(
        "slow lists",
        Operation::List,
        (100, 1),
        true,
        Target::Gateway,
    ),
    workload("transaction", Operation::Txn, (1, 1), true, Target::Leader),
    workload(
        "large puts",
        Operation::Put(1 << 20),
        (20, 50),
        false,
        Target::Leader,
    ),
    workload(
        "small puts",
        Operation::Put(1000),
        (4, 2500),
        false,
        Target::Follower,
    ),
    workload(
        "watchers",
        Operation::Watch,
        (200, 1),
        true,
        Target::SmallKeys,
    ),
];

/// Where the busy clients and the quiet client send their requests. All but `Follower` use the leader.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Target {
    Leader,
    Follower,
    /// The busy clients send JSON.
    Gateway,
    /// The same amount of data in a million keys.
    SmallKeys,
}

/// A workload and its target.
pub struct OverloadCase {
    workload: &'static Workload,
    pub target: Target,
}

/// Returns all cases, or one per workload if `is_short`.
pub fn all(is_short: bool) -> Vec<OverloadCase> {
    let targets = [
        Target::Leader,
        Target::Follower,
        Target::Gateway,
        Target::SmallKeys,
    ];
    let cases = targets.into_iter().flat_map(|target| {
        WORKLOADS
            .iter()
            .map(move |workload| OverloadCase { workload, target })
    });
    let is_wanted = |case: &OverloadCase| match (case.workload.operation, case.target) {
        _ if is_short => case.target == case.workload.short_target,
        // Puts do not touch the other keys.
        (Operation::Put(_), Target::SmallKeys) => false,
        _ => true,
    };
    cases.filter(is_wanted).collect()
}

impl OverloadCase {
    pub fn name(&self) -> String {
        let target = match self.target {
            Target::Leader => "leader",
            Target::Follower => "follower",
            Target::Gateway => "gateway",
            Target::SmallKeys => "small keys",
        };
        format!("{}, {target}", self.workload.name)
    }

    /// Whether the performance appendix has a row for the case. Results for the other targets are similar to the
    /// leader's, so only their large puts are published, which come closest to the limits.
    pub fn is_published(&self) -> bool {
        self.target == Target::Leader || self.workload.name == "large puts"
    }

    /// Number of keys in the store, and the size of each value.
    pub fn dataset_size(&self) -> (usize, usize) {
        match self.target {
            Target::SmallKeys => (1_000_000, 100),
            _ => (10_000, 10_000),
        }
    }

    /// Returns the load generator's input, with the number of clients divided by `divisor`.
    pub fn load_spec(&self, url: &str, divisor: usize, duration: Duration) -> Value {
        let workload = self.workload;
        let mut connections = workload.connections;
        let mut clients_per_connection = workload.clients_per_connection;
        if self.target == Target::Gateway {
            connections = (connections * clients_per_connection).min(MAX_GATEWAY_CLIENTS);
            clients_per_connection = 1;
        }
        match clients_per_connection {
            1 => connections = connections.div_ceil(divisor),
            _ => clients_per_connection = clients_per_connection.div_ceil(divisor),
        }
        json!({
            "load": "storm",
            "url": url,
            "source": BUSY_ADDRESS,
            "work": match workload.operation {
                Operation::List => json!("list"),
                Operation::Txn => json!("txn"),
                Operation::Put(bytes) => json!({ "put": bytes }),
                Operation::Watch => json!("watch"),
            },
            "gateway": self.target == Target::Gateway,
            "slow": workload.is_slow_reader,
            "connections": connections,
            "clients_per_connection": clients_per_connection,
            "length_ms": duration.as_millis(),
        })
    }
}
