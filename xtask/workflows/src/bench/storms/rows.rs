//! The storms, and where they blow.

use std::time::Duration;

use serde_json::{Value, json};

/// Largest number of clients at the gateway, where each needs a connection.
const GATEWAY_CLIENTS_MAX: usize = 2000;

/// The address of the busy clients. All other clients have 127.0.0.1.
pub const BUSY_ADDRESS: &str = "127.0.0.2";

/// A crowd of busy clients.
struct Storm {
    name: &'static str,
    work: Work,
    connections: usize,
    clients_per_connection: usize,
    /// Whether each connection reads only 1 MB a second.
    slow: bool,
    /// Its only place with `--short`.
    short: Place,
}

#[derive(Clone, Copy)]
enum Work {
    List,
    /// One transaction lists all keys 100 times.
    Txn,
    /// With the size of the value.
    Put(usize),
    Watch,
}

const fn storm(
    name: &'static str,
    work: Work,
    crowd: (usize, usize),
    slow: bool,
    short: Place,
) -> Storm {
    Storm {
        name,
        work,
        connections: crowd.0,
        clients_per_connection: crowd.1,
        slow,
        short,
    }
}

static STORMS: [Storm; 6] = [
    storm("lists", Work::List, (40, 1), false, Place::Leader),
    storm("slow lists", Work::List, (100, 1), true, Place::Gateway),
    storm("transaction", Work::Txn, (1, 1), true, Place::Leader),
    storm(
        "large puts",
        Work::Put(1 << 20),
        (20, 50),
        false,
        Place::Leader,
    ),
    storm(
        "small puts",
        Work::Put(1000),
        (4, 2500),
        false,
        Place::Follower,
    ),
    storm("watchers", Work::Watch, (200, 1), true, Place::SmallKeys),
];

/// Where the busy clients and the quiet one call. All but `Follower` are at the leader.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Place {
    Leader,
    Follower,
    /// The busy clients send JSON.
    Gateway,
    /// The same amount of data in a million keys.
    SmallKeys,
}

/// A storm at a place.
pub struct Row {
    storm: &'static Storm,
    pub place: Place,
}

/// All rows, or one for each storm.
pub fn all(is_short: bool) -> Vec<Row> {
    let places = [
        Place::Leader,
        Place::Follower,
        Place::Gateway,
        Place::SmallKeys,
    ];
    let rows = places
        .into_iter()
        .flat_map(|place| STORMS.iter().map(move |storm| Row { storm, place }));
    let is_wanted = |row: &Row| match (row.storm.work, row.place) {
        _ if is_short => row.place == row.storm.short,
        // Puts do not touch the other keys.
        (Work::Put(_), Place::SmallKeys) => false,
        _ => true,
    };
    rows.filter(is_wanted).collect()
}

impl Row {
    pub fn name(&self) -> String {
        let place = match self.place {
            Place::Leader => "leader",
            Place::Follower => "follower",
            Place::Gateway => "gateway",
            Place::SmallKeys => "small keys",
        };
        format!("{}, {place}", self.storm.name)
    }

    /// Number of keys in the store, and the size of each value.
    pub fn data(&self) -> (usize, usize) {
        match self.place {
            Place::SmallKeys => (1_000_000, 100),
            _ => (10_000, 10_000),
        }
    }

    /// The load for the program of the clients, with a crowd that is `divisor` times smaller.
    pub fn load(&self, url: &str, divisor: usize, length: Duration) -> Value {
        let storm = self.storm;
        let mut connections = storm.connections;
        let mut each = storm.clients_per_connection;
        if self.place == Place::Gateway {
            connections = (connections * each).min(GATEWAY_CLIENTS_MAX);
            each = 1;
        }
        match each {
            1 => connections = connections.div_ceil(divisor),
            _ => each = each.div_ceil(divisor),
        }
        json!({
            "load": "storm",
            "url": url,
            "source": BUSY_ADDRESS,
            "work": match storm.work {
                Work::List => json!("list"),
                Work::Txn => json!("txn"),
                Work::Put(bytes) => json!({ "put": bytes }),
                Work::Watch => json!("watch"),
            },
            "gateway": self.place == Place::Gateway,
            "slow": storm.slow,
            "connections": connections,
            "clients_per_connection": each,
            "length_ms": length.as_millis(),
        })
    }
}
