//! Concurrent clients that write, retry, and record the responses.
//!
//! Each worker has its own keys (see [`crate::history`]). After a failed request it moves on to the next endpoint, as
//! etcd's clients do. [`Load::finish`] returns within [`FINISH_TIMEOUT`].

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Result, bail};
use bytes::Bytes;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use testkit::request::{self, put};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use crate::{
    client::{Client, RPC_TIMEOUT, RpcError, clients},
    history::{Attempt, Change},
    workers::Workers,
};

/// Maximum number of live keys per worker.
const MAX_LIVE_KEYS: usize = 64;
/// Delay before a worker retries a failed request.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Timeout for all workers to stop. Each may still have one request in flight.
const FINISH_TIMEOUT: Duration = RPC_TIMEOUT.saturating_add(Duration::from_secs(5));

/// The results of a load.
#[derive(Default)]
pub struct Report {
    /// All attempts. Those of one worker are in order.
    pub attempts: Vec<Attempt>,
    /// Times of the acknowledgements, ascending.
    pub acknowledged_at: Vec<Instant>,
    /// Duration of the slowest operation, retries included, acknowledged or not.
    pub max_latency: Duration,
}

/// A running load.
#[derive(Default)]
pub struct Load {
    acknowledged_count: Arc<AtomicUsize>,
    workers: Workers<Report>,
}

impl Load {
    /// Starts `workers` workers on the current runtime. Each has its own connections, and waits for `delay` between
    /// operations.
    pub fn start(endpoints: &[String], workers: usize, delay: Duration, seed: u64) -> Result<Load> {
        let mut load = Load::default();
        for id in 0..workers {
            let clients = clients(endpoints)?;
            let worker = Worker {
                id,
                client_index: id % clients.len(),
                clients,
                rng: StdRng::seed_from_u64(
                    seed ^ (id as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15),
                ),
                live_keys: Vec::new(),
                put_count: 0,
                report: Report::default(),
            };
            let task = worker.run(
                delay,
                load.workers.stop_token(),
                load.acknowledged_count.clone(),
            );
            load.workers.spawn(task);
        }
        Ok(load)
    }

    /// Number of acknowledged operations so far.
    pub fn acknowledged_count(&self) -> usize {
        self.acknowledged_count.load(Ordering::Relaxed)
    }

    /// Stops the workers after their current request, and returns the report. Fails if a worker gave up or does not
    /// stop in time.
    pub async fn finish(self) -> Result<Report> {
        let worker_reports = self.workers.finish_within(FINISH_TIMEOUT, "the load");
        let mut report = Report::default();
        for worker_report in worker_reports.await? {
            report.attempts.extend(worker_report.attempts);
            report.acknowledged_at.extend(worker_report.acknowledged_at);
            report.max_latency = report.max_latency.max(worker_report.max_latency);
        }
        report.acknowledged_at.sort_unstable();
        Ok(report)
    }
}

/// One sequential client.
struct Worker {
    id: usize,
    clients: Vec<Client>,
    client_index: usize,
    rng: StdRng,
    /// Live keys, with the revision of their last put. The keys of an attempt that got no response are removed.
    live_keys: Vec<(Bytes, i64)>,
    put_count: usize,
    report: Report,
}

impl Worker {
    async fn run(
        mut self,
        delay: Duration,
        stop: CancellationToken,
        acknowledged_count: Arc<AtomicUsize>,
    ) -> Result<Report> {
        while !stop.is_cancelled() {
            if self.run_operation(&stop).await? {
                acknowledged_count.fetch_add(1, Ordering::Relaxed);
            }
            tokio::time::sleep(delay).await;
        }
        Ok(self.report)
    }

    /// Repeats one operation until it is acknowledged or the load stops, each time with new keys and values. Returns
    /// whether it was acknowledged. An error that no retry can fix is returned.
    async fn run_operation(&mut self, stop: &CancellationToken) -> Result<bool> {
        let started = Instant::now();
        let kind = self.rng.random_range(0..100);
        loop {
            let changes = self.choose_changes(kind);
            let result = send(&self.clients[self.client_index], &changes).await;
            self.report.max_latency = self.report.max_latency.max(started.elapsed());
            let acknowledged_revision = result.as_ref().ok().copied();
            if let Some(revision) = acknowledged_revision {
                for change in &changes {
                    if let Change::Put(key, _) = change {
                        self.live_keys.push((key.clone(), revision));
                    }
                }
                self.report.acknowledged_at.push(Instant::now());
            }
            self.report.attempts.push(Attempt {
                changes,
                acknowledged_revision,
            });
            match result {
                Ok(_) => return Ok(true),
                Err(error) if !is_retryable(error.code(), error.status.message()) => {
                    bail!("refused permanently: {error}");
                }
                Err(_) if stop.is_cancelled() => return Ok(false),
                Err(_) => {
                    self.client_index = (self.client_index + 1) % self.clients.len();
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Chooses the changes of one request, and removes their keys from `live_keys`.
    fn choose_changes(&mut self, kind: u32) -> Vec<Change> {
        match kind {
            0..15 if !self.live_keys.is_empty() => vec![self.delete()],
            15..30 if self.live_keys.len() > 1 => {
                let delete = self.delete();
                vec![self.put(), self.put(), delete]
            }
            _ => vec![self.put()],
        }
    }

    fn put(&mut self) -> Change {
        let should_reuse_key = !self.live_keys.is_empty()
            && (self.live_keys.len() >= MAX_LIVE_KEYS || self.rng.random_bool(0.4));
        self.put_count += 1;
        let key = if should_reuse_key {
            self.take_key().0
        } else {
            format!("load/{}/{}", self.id, self.put_count).into()
        };
        let mut value = format!("{}-{}-", self.id, self.put_count).into_bytes();
        let size = self.rng.random_range(0..256);
        value.extend((0..size).map(|_| self.rng.random::<u8>()));
        Change::Put(key, value.into())
    }

    fn delete(&mut self) -> Change {
        let (key, put_revision) = self.take_key();
        Change::Delete(key, put_revision)
    }

    fn take_key(&mut self) -> (Bytes, i64) {
        let index = self.rng.random_range(0..self.live_keys.len());
        self.live_keys.swap_remove(index)
    }
}

/// Sends the changes as one put, delete or transaction, and returns the revision in the response.
async fn send(client: &Client, changes: &[Change]) -> Result<i64, RpcError> {
    let header = match changes {
        [Change::Put(key, value)] => client.call(put(key, value)).await?.header,
        [Change::Delete(key, _)] => client.call(request::delete(key, "")).await?.header,
        _ => {
            let operations = changes.iter().map(|change| match change {
                Change::Put(key, value) => request::op(put(key, value)),
                Change::Delete(key, _) => request::op(request::delete(key, "")),
            });
            client.call(request::txn(operations)).await?.header
        }
    };
    Ok(header.unwrap_or_default().revision)
}

/// Whether the same request may succeed later or on another member. A lost connection can have one of several codes.
fn is_retryable(code: Code, message: &str) -> bool {
    match code {
        Code::InvalidArgument
        | Code::OutOfRange
        | Code::NotFound
        | Code::Unimplemented
        | Code::PermissionDenied
        | Code::Unauthenticated
        | Code::DataLoss => false,
        // "too many requests" is temporary; a full database is not.
        Code::ResourceExhausted => !message.contains("database space exceeded"),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_transient_errors_are_retryable() {
        for (code, message, expected) in [
            (Code::Unavailable, "etcdserver: leader changed", true),
            (Code::Unknown, "transport error", true),
            (
                Code::ResourceExhausted,
                "etcdserver: too many requests",
                true,
            ),
            (
                Code::ResourceExhausted,
                "etcdserver: mvcc: database space exceeded",
                false,
            ),
            (
                Code::InvalidArgument,
                "etcdserver: key is not provided",
                false,
            ),
        ] {
            assert_eq!(is_retryable(code, message), expected, "{message}");
        }
    }

    #[tokio::test]
    async fn the_load_generator_stops_cleanly_when_no_server_is_listening() {
        // A free port, so no server listens there.
        let port = crate::cluster::free_ports(1).unwrap()[0];
        let endpoint = format!("http://127.0.0.1:{port}");
        let load = Load::start(&[endpoint], 4, Duration::ZERO, 1).unwrap();
        assert_eq!(load.acknowledged_count(), 0);
        let report = load.finish().await.unwrap();
        assert!(report.acknowledged_at.is_empty());
    }
}
