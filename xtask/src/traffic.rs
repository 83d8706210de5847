//! A light load that gives the console something to show: puts, reads and a watch on each member, at a slowly
//! oscillating rate.
//!
//! Errors are ignored, because users stop members to see what happens. The key space is small and the history is
//! compacted, so the load can run for days.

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

/// The number of keys written through each member.
const KEYS_PER_MEMBER: u64 = 2000;
/// The number of puts between compactions, and between lease grants.
const PUT_INTERVALS: [u64; 2] = [3000, 50];
/// The delay after an error.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The clients. Dropping this stops them.
pub struct Traffic {
    is_stopped: Arc<AtomicBool>,
    clients: Vec<JoinHandle<()>>,
}

impl Traffic {
    /// Starts a client for each of these client URLs.
    pub fn start(endpoints: &[String]) -> Traffic {
        let is_stopped = Arc::<AtomicBool>::default();
        let clients = endpoints.iter().enumerate().map(|(index, url)| {
            let gateway = Gateway::new(url);
            let is_stopped = is_stopped.clone();
            thread::spawn(move || run(&gateway, index, &is_stopped))
        });
        Traffic {
            clients: clients.collect(),
            is_stopped,
        }
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        self.is_stopped.store(true, Relaxed);
        // If a client panicked, its message has already been printed.
        self.clients
            .drain(..)
            .for_each(|client| drop(client.join()));
    }
}

fn run(gateway: &Gateway, index: usize, is_stopped: &AtomicBool) {
    let started = Instant::now();
    let value = "v".repeat(1000);
    let mut watch = None;
    for round in (1..).take_while(|_| !is_stopped.load(Relaxed)) {
        let key = format!("load/{index}/{}", round % KEYS_PER_MEMBER);
        let mut step = || {
            let revision = gateway.put(&key, &value)?;
            let mut active_watch = match watch.take() {
                Some(active_watch) => active_watch,
                None => gateway.watch(
                    &format!("load/{index}/"),
                    &format!("load/{index}0"),
                    revision,
                )?,
            };
            while active_watch
                .next_puts()?
                .last()
                .is_none_or(|(event_revision, _)| *event_revision < revision)
            {}
            watch = Some(active_watch);
            (0..=index).try_for_each(|_| gateway.get(&key).map(drop))?;
            if round % PUT_INTERVALS[0] == 0 {
                gateway.call("kv/compaction", &json!({ "revision": revision }))?;
            }
            if round % PUT_INTERVALS[1] == 0 {
                gateway.call("lease/grant", &json!({ "TTL": 60 }))?;
            }
            anyhow::Ok(())
        };
        let wave = (started.elapsed().as_secs_f64() / 18.0 + 2.0 * index as f64).sin();
        sleep(step().map_or(RETRY_DELAY, |()| {
            Duration::from_secs_f64(1.0 / (14.0 + 8.0 * wave))
        }));
    }
}
