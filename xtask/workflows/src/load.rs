//! Concurrent clients that write, retry, and record the answers.
//!
//! Each worker has its own keys (see [`crate::history`]). After a failed call it continues at the next endpoint, as
//! etcd's clients do. [`Load::finish`] returns within [`FINISH_DEADLINE`].

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Result, bail};
use bytes::Bytes;
use rand::{Rng, SeedableRng, rngs::StdRng};
use testkit::request::{self, put};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use crate::{
    client::{CALL_DEADLINE, CallError, Client, clients},
    history::{Attempt, Change},
    workers::Workers,
};

/// Largest number of existing keys of a worker.
const LIVE_KEYS_MAX: usize = 64;
/// Pause of a worker after a failed call.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Longest time for all workers to end. One call may still be running.
const FINISH_DEADLINE: Duration = CALL_DEADLINE.saturating_add(Duration::from_secs(5));

/// The record of a load.
#[derive(Default)]
pub struct Report {
    /// All attempts. Those of one worker are in order.
    pub attempts: Vec<Attempt>,
    /// Times of the acknowledgements, ascending.
    pub acknowledged_at: Vec<Instant>,
    /// Duration of the slowest operation, retries included, acknowledged or not.
    pub slowest: Duration,
}

/// A running load.
#[derive(Default)]
pub struct Load {
    acknowledged: Arc<AtomicUsize>,
    workers: Workers<Report>,
}

impl Load {
    /// Starts `workers` workers on the current runtime. Each has its own connections and pauses between two operations.
    pub fn start(endpoints: &[String], workers: usize, pause: Duration, seed: u64) -> Result<Load> {
        let mut load = Load::default();
        for id in 0..workers {
            let clients = clients(endpoints)?;
            let worker = Worker {
                id,
                at: id % clients.len(),
                clients,
                rng: StdRng::seed_from_u64(
                    seed ^ (id as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15),
                ),
                live: Vec::new(),
                fresh: 0,
                report: Report::default(),
            };
            let running = worker.run(pause, load.workers.stop(), load.acknowledged.clone());
            load.workers.spawn(running);
        }
        Ok(load)
    }

    /// Number of acknowledged operations so far.
    pub fn acknowledged(&self) -> usize {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Stops the workers after their current call and returns the record. It is an error if a worker has given up or
    /// does not end in time.
    pub async fn finish(self) -> Result<Report> {
        let ended = self.workers.finish_within(FINISH_DEADLINE, "the load");
        let mut report = Report::default();
        for one in ended.await? {
            report.attempts.extend(one.attempts);
            report.acknowledged_at.extend(one.acknowledged_at);
            report.slowest = report.slowest.max(one.slowest);
        }
        report.acknowledged_at.sort_unstable();
        Ok(report)
    }
}

/// One sequential client.
struct Worker {
    id: usize,
    clients: Vec<Client>,
    at: usize,
    rng: StdRng,
    /// Existing keys with the revision of their last put. Keys of an attempt without an answer are removed.
    live: Vec<(Bytes, i64)>,
    fresh: usize,
    report: Report,
}

impl Worker {
    async fn run(
        mut self,
        pause: Duration,
        stop: CancellationToken,
        acknowledged: Arc<AtomicUsize>,
    ) -> Result<Report> {
        while !stop.is_cancelled() {
            if self.operate(&stop).await? {
                acknowledged.fetch_add(1, Ordering::Relaxed);
            }
            tokio::time::sleep(pause).await;
        }
        Ok(self.report)
    }

    /// Repeats one operation until it is acknowledged or the load stops, each time with new keys and values. Returns
    /// whether it was acknowledged. An error that no retry can fix is returned.
    async fn operate(&mut self, stop: &CancellationToken) -> Result<bool> {
        let started = Instant::now();
        let kind = self.rng.random_range(0..100);
        loop {
            let changes = self.changes(kind);
            let sent = send(&self.clients[self.at], &changes).await;
            self.report.slowest = self.report.slowest.max(started.elapsed());
            let acknowledged = sent.as_ref().ok().copied();
            if let Some(revision) = acknowledged {
                for change in &changes {
                    if let Change::Put(key, _) = change {
                        self.live.push((key.clone(), revision));
                    }
                }
                self.report.acknowledged_at.push(Instant::now());
            }
            self.report.attempts.push(Attempt {
                changes,
                acknowledged,
            });
            match sent {
                Ok(_) => return Ok(true),
                Err(error) if !may_pass(error.code(), error.status.message()) => {
                    bail!("refused permanently: {error}");
                }
                Err(_) if stop.is_cancelled() => return Ok(false),
                Err(_) => {
                    self.at = (self.at + 1) % self.clients.len();
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Chooses the changes of one request, and removes their keys from `live`.
    fn changes(&mut self, kind: u32) -> Vec<Change> {
        match kind {
            0..15 if !self.live.is_empty() => vec![self.delete()],
            15..30 if self.live.len() > 1 => {
                let deleted = self.delete();
                vec![self.put(), self.put(), deleted]
            }
            _ => vec![self.put()],
        }
    }

    fn put(&mut self) -> Change {
        let reuse = !self.live.is_empty()
            && (self.live.len() >= LIVE_KEYS_MAX || self.rng.random_bool(0.4));
        self.fresh += 1;
        let key = if reuse {
            self.take_key().0
        } else {
            format!("load/{}/{}", self.id, self.fresh).into()
        };
        let mut value = format!("{}-{}-", self.id, self.fresh).into_bytes();
        let size = self.rng.random_range(0..256);
        value.extend((0..size).map(|_| self.rng.random::<u8>()));
        Change::Put(key, value.into())
    }

    fn delete(&mut self) -> Change {
        let (key, put_at) = self.take_key();
        Change::Delete(key, put_at)
    }

    fn take_key(&mut self) -> (Bytes, i64) {
        let at = self.rng.random_range(0..self.live.len());
        self.live.swap_remove(at)
    }
}

/// Sends the changes as one put, delete or transaction, and returns the revision of the answer.
async fn send(client: &Client, changes: &[Change]) -> Result<i64, CallError> {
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

/// Whether the same call may succeed later or at another member. A lost connection has one of several codes.
fn may_pass(code: Code, message: &str) -> bool {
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
    fn only_what_may_pass_is_tried_again() {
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
            assert_eq!(may_pass(code, message), expected, "{message}");
        }
    }

    #[tokio::test]
    async fn a_load_that_nobody_answers_ends_when_it_is_told_to() {
        // A free port, so no server listens there.
        let port = crate::cluster::free_ports(1).unwrap()[0];
        let endpoint = format!("http://127.0.0.1:{port}");
        let load = Load::start(&[endpoint], 4, Duration::ZERO, 1).unwrap();
        assert_eq!(load.acknowledged(), 0);
        let report = load.finish().await.unwrap();
        assert!(report.acknowledged_at.is_empty());
    }
}
