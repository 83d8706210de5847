//! Puts: many keys at once, and single ones beside other work.

use std::{
    ops::Range,
    time::{Duration, Instant},
};

use anyhow::Result;
use testkit::request::{self, put};

use super::percentile;
use crate::{
    client::Client,
    workers::{Workers, spread},
};

/// Number of clients that put many keys.
const LOADERS: usize = 16;
/// Largest number of keys in one transaction, and of bytes in their values.
const TXN_KEYS_MAX: u64 = 100;
const TXN_BYTES_MAX: u64 = 1 << 20;
/// Largest number of attempts at one write.
const WRITE_TRIES: usize = 4;
/// Size of a single value.
const VALUE_BYTES: usize = 256;

/// The name under which [`load`] puts the key with this number.
pub fn key_name(number: u64) -> String {
    format!("bench/{number:08}")
}

/// Puts the keys with these numbers.
pub async fn load(endpoint: &str, keys: Range<u64>, value_bytes: usize) -> Result<()> {
    let clients = vec![Client::lazy(endpoint)?; LOADERS];
    let per_txn = (TXN_BYTES_MAX / value_bytes.max(1) as u64).clamp(1, TXN_KEYS_MAX);
    let end = keys.end;
    let firsts = keys.step_by(per_txn as usize);
    let write = move |client: Client, first: u64| async move {
        let put = |key: u64| put(key_name(key), vec![b'v'; value_bytes]);
        let txn = request::txn((first..end.min(first + per_txn)).map(put));
        persistently(|| client.call(txn.clone())).await?;
        Ok(())
    };
    spread(clients, firsts, write).await
}

/// Repeats a write that has failed. After some gigabytes, a virtual disk may pause for longer than a call can wait.
async fn persistently<T, E, F: Future<Output = Result<T, E>>>(
    write: impl Fn() -> F,
) -> Result<T, E> {
    for _ in 1..WRITE_TRIES {
        if let Ok(done) = write().await {
            return Ok(done);
        }
    }
    write().await
}

/// Puts during a step.
pub struct Puts {
    /// Duration of the step.
    pub seconds: f64,
    pub puts_per_second: f64,
    pub p99_us: f64,
}

/// Lets some clients put, each its own key, until the work is done.
pub async fn puts_beside(
    url: &str,
    putters: usize,
    work: impl Future<Output = Result<()>>,
) -> Result<Puts> {
    let mut workers = Workers::default();
    for putter in 0..putters {
        let client = Client::lazy(url)?;
        let stop = workers.stop();
        workers.spawn(async move {
            let key = format!("beside/{putter}");
            let mut times = Vec::new();
            while !stop.is_cancelled() {
                let begun = Instant::now();
                persistently(|| client.put(&key, [b'v'; VALUE_BYTES])).await?;
                times.push(begun.elapsed());
            }
            Ok(times)
        });
    }
    let begun = Instant::now();
    work.await?;
    let seconds = begun.elapsed().as_secs_f64();
    let mut times: Vec<Duration> = workers.finish().await?.concat();
    Ok(Puts {
        seconds,
        puts_per_second: times.len() as f64 / seconds,
        p99_us: percentile(&mut times, 0.99),
    })
}
