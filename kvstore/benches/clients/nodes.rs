//! The kubelets of a large cluster renew their leases, through one API server for each member.
//!
//! As in Kubernetes, an update compares the key's `mod_revision`, and each API server watches all leases with their
//! previous values. One compaction runs concurrently with the updates, and deletes a row for each.

use std::{
    cmp::Reverse,
    collections::BinaryHeap,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::{Buf, Bytes};
use kvstore::pb::etcdserverpb::{
    CompactionResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse, WatchResponse,
    compare::{CompareResult, TargetUnion},
};
use parking_lot::Mutex;
use prost::Message;
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use serde::Deserialize;
use serde_json::{Value, json};
use testkit::request;
use tokio::{task::JoinSet, time::timeout};

use crate::{
    BenchResult, connection::Connection, error_text, percentiles, rpcs::RANGE, watches::Watch,
};

const TXN: &str = "/etcdserverpb.KV/Txn";
const COMPACT: &str = "/etcdserverpb.KV/Compact";
/// The range of all leases.
const FIRST_KEY: &str = "/registry/leases/kube-node-lease/";
const END_KEY: &str = "/registry/leases/kube-node-lease0";
/// GKE's largest node pool. The nodes of a pool share most of their names.
const POOL_NODES: u64 = 1000;
/// A kubelet waits up to this fraction longer than its interval, so the order of the renewals keeps changing.
const JITTER: f64 = 0.04;
/// The number of keys created per transaction, and the number of keys per list page.
const CREATE_BATCH_KEYS: usize = 100;
const PAGE_KEYS: i64 = 10_000;
/// Timeout for the entire load.
const LOAD_TIMEOUT: Duration = Duration::from_secs(1800);

/// The servers and the size of the load.
#[derive(Deserialize)]
pub(crate) struct Load {
    /// URLs of the members. Each gets one connection.
    urls: Vec<String>,
    callers_per_connection: usize,
    /// Leases that are missing are created first.
    nodes: u64,
    updates: usize,
    value_bytes: usize,
}

/// A node lease, ordered by when its renewal is due.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Lease {
    due: Reverse<i64>,
    key: Bytes,
    revision: i64,
}

/// The leases that are waiting for renewal. Time is measured in revisions.
struct Schedule {
    leases: BinaryHeap<Lease>,
    jitter_max: i64,
    random: SmallRng,
    updates_left: usize,
}

impl Schedule {
    fn add(&mut self, key: Bytes, revision: i64) {
        let due = Reverse(revision + self.random.random_range(0..=self.jitter_max));
        self.leases.push(Lease { due, key, revision });
    }

    /// Returns the next lease to renew, or `None` once all updates have started.
    fn take(&mut self) -> Option<Lease> {
        self.updates_left = self.updates_left.checked_sub(1)?;
        self.leases.pop()
    }
}

/// State shared by all clients.
struct Kubelets {
    load: Load,
    schedule: Mutex<Schedule>,
    started: Instant,
}

/// Runs the load until all events have arrived and the compaction has ended. Returns the time of the updates, their
/// latencies, and the delays of their events.
pub(crate) async fn run(load: Load) -> BenchResult<Value> {
    let result = timeout(LOAD_TIMEOUT, measure(load)).await;
    result.map_err(|_| format!("the load took longer than {LOAD_TIMEOUT:?}"))?
}

async fn measure(load: Load) -> BenchResult<Value> {
    let mut connections = Vec::new();
    for url in &load.urls {
        connections.push(Connection::open(url, None).await?);
    }
    let first_connection = connections.first().ok_or("there is no URL")?;
    create(first_connection, &load).await?;
    let (schedule, revision) = list(first_connection, &load).await?;
    let mut watches = Vec::new();
    for connection in &connections {
        let watch = request::with_prev_kv(request::watch(FIRST_KEY, END_KEY, revision + 1));
        watches.push(Watch::open(connection, watch, 1).await?);
    }
    println!("measuring");
    let kubelets = Arc::new(Kubelets {
        load,
        schedule: Mutex::new(schedule),
        started: Instant::now(),
    });
    let mut clients = JoinSet::new();
    let mut watchers = JoinSet::new();
    for (connection, watch) in connections.iter().zip(watches) {
        for _ in 0..kubelets.load.callers_per_connection {
            clients.spawn(kubelets.clone().renew(connection.clone()));
        }
        watchers.spawn(kubelets.clone().receive_events(watch));
    }
    let updates = async {
        Ok((
            collect_durations(clients).await?,
            kubelets.started.elapsed(),
        ))
    };
    let compaction = request::physical_compaction(revision);
    let compaction = first_connection.request_response::<CompactionResponse>(COMPACT, &compaction);
    let ((latencies, elapsed), delays, _) =
        tokio::try_join!(updates, collect_durations(watchers), compaction)?;
    Ok(json!({
        "updates": latencies.len(),
        "seconds": elapsed.as_secs_f64(),
        "latency_us": percentiles(latencies),
        "event_us": percentiles(delays),
    }))
}

impl Kubelets {
    /// Renews leases until the schedule is exhausted, and returns the latencies. Each value starts with its send time.
    async fn renew(self: Arc<Self>, connection: Connection) -> BenchResult<Vec<Duration>> {
        let mut latencies = Vec::new();
        let mut value = vec![b'v'; self.load.value_bytes];
        loop {
            let Some(Lease { key, revision, .. }) = self.schedule.lock().take() else {
                return Ok(latencies);
            };
            let sent = self.started.elapsed();
            value[..8].copy_from_slice(&(sent.as_micros() as u64).to_be_bytes());
            let is_unchanged = TargetUnion::ModRevision(revision);
            let update = TxnRequest {
                compare: vec![request::compare(&key, CompareResult::Equal, is_unchanged)],
                success: vec![request::op(request::put(&key, &value))],
                failure: vec![request::op(request::get(&key))],
            };
            let response: TxnResponse = connection.request_response(TXN, &update).await?;
            latencies.push(self.started.elapsed() - sent);
            let header = response.header.filter(|_| response.succeeded);
            let header = header.ok_or("an update has met a conflict")?;
            self.schedule.lock().add(key, header.revision);
        }
    }

    /// Receives the event of each update. Returns the delays since the updates began.
    async fn receive_events(self: Arc<Self>, mut watch: Watch) -> BenchResult<Vec<Duration>> {
        let mut delays = Vec::with_capacity(self.load.updates);
        while delays.len() < self.load.updates {
            let on_message = |received: &Bytes, message: &[u8]| {
                let response = WatchResponse::decode(received.slice_ref(message));
                let response = response.map_err(error_text)?;
                let now = self.started.elapsed();
                if response.canceled {
                    return Err("the watch was canceled".into());
                }
                for event in response.events {
                    let record = event.prev_kv.and(event.kv);
                    let mut value = record.ok_or("an event lacks its previous value")?.value;
                    delays.push(now - Duration::from_micros(value.get_u64()));
                }
                Ok(())
            };
            watch.for_each_message(on_message).await?;
        }
        Ok(delays)
    }
}

async fn collect_durations(
    mut tasks: JoinSet<BenchResult<Vec<Duration>>>,
) -> BenchResult<Vec<Duration>> {
    let mut durations = Vec::new();
    while let Some(result) = tasks.join_next().await {
        durations.append(&mut result.map_err(error_text)??);
    }
    Ok(durations)
}

/// Returns the key of a node's lease, with a GKE-style node name. Consecutive node numbers are in different pools.
fn key(node: u64, nodes: u64) -> String {
    let pools = nodes.div_ceil(POOL_NODES);
    let scramble = |number: u64| number.wrapping_mul(0x9e37_79b9) as u32;
    let pool = node % pools;
    let index_in_pool = node / pools;
    let group = scramble(pool + 1);
    let suffix = scramble(index_in_pool) as u16;
    format!("{FIRST_KEY}gke-production-pool-{pool}-{group:08x}-{suffix:04x}")
}

/// Creates all leases unless they already exist. The leases of a smaller cluster are a subset of them. Also leaves as
/// much history behind as one run does.
async fn create(connection: &Connection, load: &Load) -> BenchResult {
    let count_request = request::count_only(request::range(FIRST_KEY, END_KEY));
    let existing: RangeResponse = connection.request_response(RANGE, &count_request).await?;
    if existing.count as u64 == load.nodes {
        return Ok(());
    }
    let value = vec![b'v'; load.value_bytes];
    let total_puts = load.nodes + load.updates as u64;
    for first in (0..total_puts).step_by(CREATE_BATCH_KEYS) {
        let put = |number| request::put(key(number % load.nodes, load.nodes), &value);
        let puts = request::txn((first..total_puts).take(CREATE_BATCH_KEYS).map(put));
        connection
            .request_response::<TxnResponse>(TXN, &puts)
            .await?;
    }
    Ok(())
}

/// Lists the leases. Returns their schedule and the current revision.
async fn list(connection: &Connection, load: &Load) -> BenchResult<(Schedule, i64)> {
    let mut schedule = Schedule {
        leases: BinaryHeap::new(),
        jitter_max: (load.nodes as f64 * JITTER) as i64,
        random: SmallRng::seed_from_u64(load.nodes),
        updates_left: load.updates,
    };
    let mut request = RangeRequest {
        limit: PAGE_KEYS,
        ..request::keys_only(request::range(FIRST_KEY, END_KEY))
    };
    loop {
        let page: RangeResponse = connection.request_response(RANGE, &request).await?;
        let next = page.kvs.last().map(|last| [&last.key[..], b"\0"].concat());
        for record in page.kvs {
            schedule.add(record.key, record.mod_revision);
        }
        match next.filter(|_| page.more) {
            Some(next) => request.key = next.into(),
            None => return Ok((schedule, page.header.unwrap_or_default().revision)),
        }
    }
}
