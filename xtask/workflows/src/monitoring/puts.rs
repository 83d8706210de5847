//! A steady load of puts. Its errors do not count: the cluster has faults on purpose.

use std::time::Duration;

use anyhow::Result;
use tokio::time::sleep;

use crate::{client::Client, workers::Workers};

/// Starts clients that each put values of this size to a key of their own, with a pause after each, until they are dropped.
pub fn start(endpoint: &str, clients: usize, bytes: usize, pause_ms: u64) -> Result<Workers<()>> {
    let client = Client::lazy(endpoint)?;
    let mut workers = Workers::default();
    for number in 0..clients {
        let client = client.clone();
        let value = vec![b'v'; bytes];
        workers.spawn(async move {
            loop {
                let _ = client.put(format!("load/{number}"), &value).await;
                sleep(Duration::from_millis(pause_ms)).await;
            }
        });
    }
    Ok(workers)
}

/// About 40 small puts a second.
pub fn light(endpoint: &str) -> Result<Workers<()>> {
    start(endpoint, 1, 100, 25)
}
