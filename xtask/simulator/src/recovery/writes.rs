//! Clients that put new keys and read all keys, on any member.
//!
//! A linearizable read must have every key that was acknowledged or read before it, and no key that an earlier read has
//! shown to be lost. Before a recovery or a restore, the operator says which writes may get lost.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use rand::random_range;
use testkit::request::{all_keys, keys_only, put};
use tokio::time::{sleep, timeout};

use super::{files, machines::Machines, pause};
use crate::{disk::Disks, journal::Journal};

/// The longest pause between two puts, usually and during a crash.
const PUT_INTERVAL_MS: u64 = 400;
const BUSY_PUT_INTERVAL_MS: u64 = 10;
const READ_INTERVAL_MS: u64 = 1000;
const RETRY_DELAY: Duration = Duration::from_millis(200);

pub struct Writes {
    machines: Arc<Machines>,
    journal: Journal,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The keys that must exist, with their revisions.
    required: BTreeMap<Bytes, i64>,
    /// The keys that may have been lost. The next read decides.
    uncertain: BTreeSet<Bytes>,
    lost: BTreeSet<Bytes>,
    /// The rule that a wrong read breaks.
    rule: &'static str,
    is_busy: bool,
}

impl Writes {
    /// Starts the clients, which run as long as the runtime.
    pub fn start(machines: &Arc<Machines>, journal: &Journal, rule: &'static str) -> Arc<Writes> {
        let writes = Arc::new(Writes {
            machines: machines.clone(),
            journal: journal.clone(),
            state: Mutex::default(),
        });
        writes.blame(rule);
        tokio::spawn(writes.clone().keep_writing());
        tokio::spawn(writes.clone().keep_reading());
        writes
    }

    pub fn blame(&self, rule: &'static str) {
        self.state.lock().rule = rule;
    }

    pub fn set_busy(&self, is_busy: bool) {
        self.state.lock().is_busy = is_busy;
    }

    pub fn last_revision(&self) -> i64 {
        let required = &self.state.lock().required;
        required.values().copied().max().unwrap_or(0)
    }

    /// Allows the loss of the writes after `revision`.
    pub fn retain_up_to(&self, revision: i64) {
        let state = &mut *self.state.lock();
        let later = state.required.extract_if(.., |_, own| *own > revision);
        state.uncertain.extend(later.map(|(key, _)| key));
    }

    /// Allows the loss of the writes after the last one that these WALs have.
    pub fn retain_logged(&self, copies: &[Disks]) {
        let requests = Vec::from_iter(copies.iter().flat_map(files::logged_requests));
        let is_logged = |key: &Bytes| {
            let has_key = |request: &Bytes| request.windows(key.len()).any(|bytes| bytes == key);
            requests.iter().any(has_key)
        };
        let required = self.state.lock().required.clone();
        let logged = required.into_iter().filter(|(key, _)| is_logged(key));
        self.retain_up_to(logged.map(|(_, revision)| revision).max().unwrap_or(0));
    }

    async fn keep_writing(self: Arc<Self>) {
        for number in 0..u64::MAX {
            let writes = self.clone();
            tokio::spawn(async move {
                let key = Bytes::from(format!("key-{number:06}"));
                let member = random_range(0..writes.machines.count());
                if let Some(response) = writes.machines.call(member, put(&key, "")).await {
                    let revision = response.header.unwrap_or_default().revision;
                    writes.state.lock().required.insert(key, revision);
                    writes.journal.lock().count("acknowledged writes");
                }
            });
            let is_busy = self.state.lock().is_busy;
            pause(if is_busy {
                BUSY_PUT_INTERVAL_MS
            } else {
                PUT_INTERVAL_MS
            })
            .await;
        }
    }

    async fn keep_reading(self: Arc<Self>) {
        loop {
            let writes = self.clone();
            let member = random_range(0..self.machines.count());
            tokio::spawn(async move { writes.read(member).await });
            pause(READ_INTERVAL_MS).await;
        }
    }

    /// Returns whether the member serves a read within this time.
    pub async fn wait_for_read(&self, member: usize, time: Duration) -> bool {
        let wait = async {
            while !self.read(member).await {
                sleep(RETRY_DELAY).await;
            }
        };
        timeout(time, wait).await.is_ok()
    }

    /// Reads all keys and checks them. Returns whether the member has answered.
    async fn read(&self, member: usize) -> bool {
        let required = self.state.lock().required.clone();
        let Some(response) = self.machines.call(member, keys_only(all_keys())).await else {
            return false;
        };
        let found =
            BTreeMap::from_iter((response.kvs.into_iter()).map(|kv| (kv.key, kv.mod_revision)));
        let state = &mut *self.state.lock();
        let missing = required.keys().find(|key| !found.contains_key(*key));
        let revived = found.keys().find(|key| state.lost.contains(*key));
        for (key, verb) in [(missing, "lacks"), (revived, "has the lost")] {
            if let Some(key) = key {
                let evidence = format!("n{member} {verb} {}", key.escape_ascii());
                self.journal.record_violation(state.rule, evidence);
            }
        }
        let uncertain = state.uncertain.extract_if(.., |_| true);
        state
            .lost
            .extend(uncertain.filter(|key| !found.contains_key(key)));
        state.required.extend(found);
        true
    }
}
