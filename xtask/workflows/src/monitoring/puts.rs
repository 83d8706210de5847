//! A steady load of puts. Errors are ignored, because the cluster has injected faults.

use std::time::Duration;

use anyhow::Result;
use tokio::time::sleep;

use crate::{client::Client, workers::Workers};

/// Starts clients that each put values of this size to their own key, with a delay after each put, until they are
/// dropped.
pub fn start(
    endpoint: &str,
    clients: usize,
    value_bytes: usize,
    delay_ms: u64,
) -> Result<Workers<()>> {
    let client = Client::lazy(endpoint)?;
    let mut workers = Workers::default();
    for number in 0..clients {
        let client = client.clone();
        let value = vec![b'v'; value_bytes];
        workers.spawn(async move {
            loop {
                let _ = client.put(format!("load/{number}"), &value).await;
                sleep(Duration::from_millis(delay_ms)).await;
            }
        });
    }
    Ok(workers)
}

/// About 40 small puts a second.
pub fn start_light(endpoint: &str) -> Result<Workers<()>> {
    start(endpoint, 1, 100, 25)
}
