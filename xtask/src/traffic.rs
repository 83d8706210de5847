//! A light load that gives the console something to show: puts, reads and a watch at each member, in slow waves.
//!
//! Errors do not count, because people stop members to see what happens. The keys are few and the history is compacted,
//! so the load can run for days.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::{self, JoinHandle, sleep},
    time::{Duration, Instant},
};

use serde_json::json;

use crate::gateway::Gateway;

/// Keys that each member gets.
const KEYS: u64 = 2000;
/// Puts between two compactions, and between two leases.
const ROUNDS: [u64; 2] = [3000, 50];
/// Pause after an error.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The clients. Dropping this stops them.
pub struct Traffic {
    is_over: Arc<AtomicBool>,
    clients: Vec<JoinHandle<()>>,
}

impl Traffic {
    /// Starts a client for each of these client URLs.
    pub fn start(endpoints: &[String]) -> Traffic {
        let is_over = Arc::<AtomicBool>::default();
        let clients = endpoints.iter().enumerate().map(|(number, url)| {
            let gateway = Gateway::new(url);
            let is_over = is_over.clone();
            thread::spawn(move || run(&gateway, number, &is_over))
        });
        Traffic {
            clients: clients.collect(),
            is_over,
        }
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        self.is_over.store(true, Relaxed);
        // A client that has panicked has said so.
        self.clients
            .drain(..)
            .for_each(|client| drop(client.join()));
    }
}

fn run(gateway: &Gateway, number: usize, is_over: &AtomicBool) {
    let begun = Instant::now();
    let value = "v".repeat(1000);
    let mut watch = None;
    for round in (1..).take_while(|_| !is_over.load(Relaxed)) {
        let key = format!("load/{number}/{}", round % KEYS);
        let mut step = || {
            let revision = gateway.put(&key, &value)?;
            let mut open = match watch.take() {
                Some(open) => open,
                None => gateway.watch(
                    &format!("load/{number}/"),
                    &format!("load/{number}0"),
                    revision,
                )?,
            };
            while open.puts()?.last().is_none_or(|(seen, _)| *seen < revision) {}
            watch = Some(open);
            (0..=number).try_for_each(|_| gateway.get(&key).map(drop))?;
            if round % ROUNDS[0] == 0 {
                gateway.call("kv/compaction", &json!({ "revision": revision }))?;
            }
            if round % ROUNDS[1] == 0 {
                gateway.call("lease/grant", &json!({ "TTL": 60 }))?;
            }
            anyhow::Ok(())
        };
        let wave = (begun.elapsed().as_secs_f64() / 18.0 + 2.0 * number as f64).sin();
        sleep(step().map_or(RETRY_PAUSE, |()| {
            Duration::from_secs_f64(1.0 / (14.0 + 8.0 * wave))
        }));
    }
}
