//! A durable, replicated key-value store built from `transport-core`, `transport-http`, `raft-node` and `kvstore`, with
//! its own HTTP API and metrics. `raft-node-replica` contributes only the transport adapter and the Raft thread.
//!
//! ```sh
//! for id in 1 2 3; do
//!   cargo run -p node-bin --example replicated_store -- $id target/store$id 127.0.0.1:800$id 127.0.0.1:700{1,2,3} &
//! done
//! curl -X PUT -d hello 127.0.0.1:8001/kv/greeting
//! curl 127.0.0.1:8002/kv/greeting
//! curl 127.0.0.1:8003/metrics
//! ```

use std::{error::Error, io, path::PathBuf, sync::Arc, sync::atomic::AtomicU64, time::Duration};

use axum::{Router, extract::Path, http::StatusCode, routing::get, routing::put};
use bytes::Bytes;
use kvstore::pb::etcdserverpb::{PutRequest, RangeRequest, RequestHeader};
use kvstore::{ApplyError, Image, Reader, Request, Store, StoreConfig, membership};
use metrics_exporter_prometheus::PrometheusBuilder;
use raft_node::{ConfChangeVerdict, DurableLog, DurableLogOptions, Node, NodeConfig};
use raft_node::{SnapshotError, StateMachine, disk::RealDisk, wal::Metadata};
use raft_node_replica::{NodeTransport, RaftRuntime};
use transport_core::raftpb::{ConfChange, ConfState, Entry, Snapshot};
use transport_core::{ClusterId, MemberId};
use transport_http::{SnapDir, SnapshotSource, TransportConfig};

type AppResult<T> = Result<T, Box<dyn Error + Send + Sync>>;
type KvNode = Arc<Node<Result<(), ApplyError>>>;

#[tokio::main]
async fn main() -> AppResult<()> {
    run(&Vec::from_iter(std::env::args().skip(1))).await
}

/// Runs one member until it fails. It may be killed at any time.
pub(crate) async fn run(arguments: &[String]) -> AppResult<()> {
    let [id, dir, address, members @ ..] = arguments else {
        return Err("usage: ID DIRECTORY CLIENT_ADDRESS PEER_ADDRESS_1 PEER_ADDRESS_2 …".into());
    };
    // All layers use the global recorder by default.
    let metrics = PrometheusBuilder::new().install_recorder()?;
    let raft = RaftRuntime::start(true)?;
    let startup = start(MemberId(id.parse()?), dir.into(), members.to_vec());
    let (node, reader) = raft.handle().spawn(startup).await??;

    let write_node = node.clone();
    let read_node = node.clone();
    let scrape_handle = metrics.clone();
    let routes = Router::new()
        .route(
            "/kv/{key}",
            put(|key, value| respond(write(write_node, key, value))),
        )
        .route(
            "/kv/{key}",
            get(|key| respond(read(read_node, reader, key))),
        )
        .route("/metrics", get(async move || scrape_handle.render()));
    let listener = tokio::net::TcpListener::bind(address).await?;
    tokio::spawn(axum::serve(listener, routes).into_future());
    loop {
        match tokio::time::timeout(Duration::from_secs(5), node.failure()).await {
            Ok(cause) => return Err(cause.into()),
            Err(_) => metrics.run_upkeep(),
        }
    }
}

async fn start(id: MemberId, dir: PathBuf, members: Vec<String>) -> AppResult<(KvNode, Reader)> {
    let node_id = id;
    let cluster_id = ClusterId(1);
    let snap_dir = dir.join("snap");
    std::fs::create_dir_all(&snap_dir)?;
    let options = DurableLogOptions::new(Arc::new(RealDisk), dir.join("wal"), snap_dir.clone());
    let mut log = DurableLog::open_or_create(
        &options,
        Metadata {
            node_id,
            cluster_id,
        },
    )?;
    let store = Store::open(StoreConfig::new(snap_dir.join("db")))?;

    let mut config = TransportConfig::new(id, cluster_id);
    let received_dir = snap_dir.clone();
    config.snapshot_sink = Arc::new(SnapDir::new(&snap_dir, &config.recorder));
    let transport = NodeTransport::start(config, move |snapshot| {
        let file = received_dir.join(SnapDir::file_name(snapshot.index()));
        kvstore::prepare_received(&file, snapshot)
    })?;
    let mut initial_members = Vec::new();
    for (number, address) in (1..).zip(members) {
        let member = membership::Member {
            id: MemberId(number),
            peer_urls: vec![format!("http://{address}")],
            ..Default::default()
        };
        if member.id == id {
            _ = transport.peers().listen(address).await?
        } else {
            transport.peers().add_peer(member.id, &member.peer_urls)?
        }
        initial_members.push((member.id, membership::json::member(&member).into()));
    }
    if log.is_empty() {
        log.bootstrap(&initial_members)?;
    }
    let mut config = NodeConfig::new(id, cluster_id);
    let reader = store.reader();
    // Deliberately low, so that you can see snapshots happen.
    config.snapshot_count = 100;
    config.catch_up_entries = 10;
    let node = transport.start_node(config, log, StoreStateMachine { store, snap_dir })?;
    Ok((node, reader))
}

async fn write(node: KvNode, Path(key): Path<String>, value: Bytes) -> AppResult<Bytes> {
    let mut header = RequestHeader::default();
    let mut put = PutRequest::default();
    header.id = raft_node::request_id();
    put.key = key.into();
    put.value = value;
    let entry = Request::Put(put).encode(&header);
    node.propose(header.id, entry).await??;
    metrics::counter!("store_puts_total").increment(1);
    Ok(Bytes::new())
}

/// Performs a linearizable read. A missing key returns an empty value.
async fn read(node: KvNode, reader: Reader, Path(key): Path<String>) -> AppResult<Bytes> {
    node.read_index().await?;
    let range = RangeRequest {
        key: key.into(),
        ..Default::default()
    };
    let mut response = tokio::task::spawn_blocking(move || reader.range(&range)).await??;
    Ok(response.kvs.pop().unwrap_or_default().value)
}

async fn respond(
    request: impl Future<Output = AppResult<Bytes>>,
) -> Result<Bytes, (StatusCode, String)> {
    let outcome = async { tokio::time::timeout(Duration::from_secs(5), request).await? }.await;
    outcome.map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, error.to_string()))
}

/// Adapts the store to Raft's state machine trait. A panic here stops the node, because a committed entry must not be
/// skipped.
struct StoreStateMachine {
    store: Store,
    snap_dir: PathBuf,
}

impl StateMachine for StoreStateMachine {
    type Response = Result<(), ApplyError>;
    type Image = Database;

    fn apply(&mut self, entry: Entry) -> Option<(u64, Self::Response)> {
        let applied = self.store.apply(entry.index, entry.term, &entry.data);
        let applied = applied.expect("applying an entry");
        Some((applied.request_id?, applied.outcome.map(drop)))
    }
    fn conf_change(
        &mut self,
        entry: &Entry,
        change: &ConfChange,
    ) -> ConfChangeVerdict<Self::Response> {
        let accepted = self.store.conf_change(entry.index, change).is_ok();
        let response = Ok(());
        ConfChangeVerdict { accepted, response }
    }
    fn set_conf_state(&mut self, index: u64, term: u64, state: ConfState) {
        let result = self.store.set_conf_state(index, term, &state);
        result.expect("storing the members");
    }
    fn publish(&mut self) {
        self.store.publish().expect("publishing entries");
    }
    fn applied(&self) -> (u64, u64) {
        self.store.applied()
    }
    fn stored_conf_state(&self) -> Option<ConfState> {
        (self.applied().0 > 0).then(|| ConfState::clone(&self.store.reader().conf_state()))
    }
    fn durable(&self) -> Arc<AtomicU64> {
        self.store.durable()
    }
    fn durable_snapshot(&mut self) -> Result<Option<Snapshot>, SnapshotError> {
        Ok(self.store.snapshot())
    }
    fn image(&mut self) -> Result<(Snapshot, Database), SnapshotError> {
        let image = (self.store.image()).map_err(|error| SnapshotError::new("reading", error))?;
        Ok((image.snapshot().clone(), Database(image, 0)))
    }
    fn install(&mut self, snapshot: &Snapshot) -> Result<(), SnapshotError> {
        let file = self.snap_dir.join(SnapDir::file_name(snapshot.index()));
        let result = (self.store).install(&file, &snapshot.metadata.clone().unwrap_or_default());
        result.map_err(|error| SnapshotError::new("installing", error))
    }
}

/// A snapshot's database and the current read offset.
struct Database(Image, u64);

impl SnapshotSource for Database {
    fn len(&self) -> u64 {
        self.0.bytes()
    }
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        (self.0.read(self.1, buf)).inspect(|read| self.1 += *read as u64)
    }
}
