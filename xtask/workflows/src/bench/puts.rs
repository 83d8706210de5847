//! Put loads: bulk loading of keys, and single puts that run concurrently with other work.

use std::{
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Result;
use rand::{SeedableRng, rngs::StdRng, seq::SliceRandom};
use testkit::request::{self, put};

use super::percentile;
use crate::{
    client::Client,
    workers::{Workers, distribute},
};

/// Number of clients that put many keys.
const LOADERS: usize = 16;
/// The maximum number of keys in one transaction, and of bytes in their values.
const MAX_TXN_KEYS: u64 = 100;
const MAX_TXN_BYTES: u64 = 1 << 20;
/// The maximum number of attempts at one write.
const MAX_WRITE_ATTEMPTS: usize = 4;
/// Size of a single value.
const VALUE_BYTES: usize = 256;

/// The name under which [`load`] puts the key with this number.
pub fn key_name(number: u64) -> String {
    format!("bench/{number:08}")
}

/// Puts the keys with these numbers. As in a real cluster, they are not written in the order of their names.
pub async fn load(endpoint: &str, keys: Range<u64>, value_bytes: usize) -> Result<()> {
    let clients = vec![Client::lazy(endpoint)?; LOADERS];
    let per_txn = (MAX_TXN_BYTES / value_bytes.max(1) as u64).clamp(1, MAX_TXN_KEYS);
    let mut keys = Vec::from_iter(keys);
    keys.shuffle(&mut StdRng::seed_from_u64(0));
    let batch_starts = (0..keys.len()).step_by(per_txn as usize);
    let keys = Arc::<[u64]>::from(keys);
    let write = move |client: Client, start: usize| {
        let batch = keys[start..].iter().take(per_txn as usize);
        let txn = request::txn(batch.map(|key| put(key_name(*key), vec![b'v'; value_bytes])));
        async move {
            with_retries(|| client.call(txn.clone())).await?;
            Ok(())
        }
    };
    distribute(clients, batch_starts, write).await
}

/// Retries a failed write. After a few gigabytes, a virtual disk may stall for longer than the request timeout.
async fn with_retries<T, E, F: Future<Output = Result<T, E>>>(
    write: impl Fn() -> F,
) -> Result<T, E> {
    for _ in 1..MAX_WRITE_ATTEMPTS {
        if let Ok(response) = write().await {
            return Ok(response);
        }
    }
    write().await
}

/// Statistics of the puts that ran during a step.
pub struct PutStats {
    /// Duration of the step.
    pub seconds: f64,
    pub puts_per_second: f64,
    pub p99_us: f64,
}

/// Runs clients that each put their own key, until `work` completes.
pub async fn measure_puts_during(
    url: &str,
    client_count: usize,
    work: impl Future<Output = Result<()>>,
) -> Result<PutStats> {
    let mut workers = Workers::default();
    for index in 0..client_count {
        let client = Client::lazy(url)?;
        let stop = workers.stop_token();
        workers.spawn(async move {
            let key = format!("beside/{index}");
            let mut latencies = Vec::new();
            while !stop.is_cancelled() {
                let started = Instant::now();
                with_retries(|| client.put(&key, [b'v'; VALUE_BYTES])).await?;
                latencies.push(started.elapsed());
            }
            Ok(latencies)
        });
    }
    let started = Instant::now();
    work.await?;
    let seconds = started.elapsed().as_secs_f64();
    let mut latencies: Vec<Duration> = workers.finish().await?.concat();
    Ok(PutStats {
        seconds,
        puts_per_second: latencies.len() as f64 / seconds,
        p99_us: percentile(&mut latencies, 0.99),
    })
}
