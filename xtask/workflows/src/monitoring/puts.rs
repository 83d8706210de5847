//! A steady load of puts. Its errors do not count: the cluster has faults on purpose.

use std::time::Duration;

use tokio::{task::JoinSet, time::sleep};

use crate::{client::Client, workspace::Outcome};

/// Clients that put. Dropping them ends the load.
pub struct Puts {
    _clients: JoinSet<()>,
}

impl Puts {
    /// Starts clients that each put values of this size to a key of their own, with a pause after each.
    pub fn start(endpoint: &str, clients: usize, bytes: usize, pause_ms: u64) -> Outcome<Puts> {
        let (client, mut tasks) = (Client::lazy(endpoint)?, JoinSet::new());
        for number in 0..clients {
            let (client, value) = (client.clone(), vec![b'v'; bytes]);
            tasks.spawn(async move {
                loop {
                    let _ = client.put(format!("load/{number}"), &value).await;
                    sleep(Duration::from_millis(pause_ms)).await;
                }
            });
        }
        Ok(Puts { _clients: tasks })
    }

    /// About 40 small puts a second.
    pub fn light(endpoint: &str) -> Outcome<Puts> {
        Puts::start(endpoint, 1, 100, 25)
    }
}
