//! A member assembled as in `start`, but on a simulated disk: WAL, store, state machine, node, and a transport without
//! peers.
//!
//! Invariant: when [`SimulatedMember::stop`] returns, all threads have exited and no disk handle remains.

use std::{
    path::Path,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::FutureExt;
use kvstore::{
    Image, Reader, Store, StoreConfig,
    backend::bolt::BoltBackend,
    membership::{Member, json},
    version::Version,
};
use node_member_core::{
    error::ProposalResult,
    lease_timers::LeaseTimers,
    peers::{
        inbound::{Inbound, PeerTransport},
        raft_transport::RaftTransport,
        received_databases::ReceivedDatabases,
    },
    state_machine::{KvStateMachine, MAX_FOLLOWUPS, StateMachineOptions},
};
use parking_lot::Mutex;
use raft_node::{
    ConfChangeVerdict, DurableLog, DurableLogOptions, Node, NodeConfig, SnapshotError,
    StateMachine,
    disk::{Access, Disk},
    wal::{Metadata, Prepare},
};
use rand::{RngExt, rngs::StdRng};
use tokio::sync::mpsc;
use tokio_util::task::TaskTracker;
use transport_core::{
    ClusterId, MemberId,
    raftpb::{ConfChange, ConfState, Entry, Snapshot},
};
use transport_http::{Transport, TransportConfig};

use crate::{
    disk::{InstrumentedDisk, SNAP_DIR, STORE_FILE, StoreFile, WAL_DIR},
    model::Ledger,
};

const ID: MemberId = MemberId(0x8e9e_05c5_2164_694d);
const CLUSTER: ClusterId = ClusterId(0xcdf8_18e1_94e3_a8ba);

/// Settings that are constant for a seed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SeedSettings {
    segment_bytes: u64,
    segments_max: usize,
    snapshots_max: usize,
    prepare: Prepare,
    snapshot_count: u64,
    catch_up_entries: u64,
    /// Number of peer URLs; with many, the first log entry is longer than a sector.
    url_count: usize,
}

impl SeedSettings {
    pub(crate) fn generate(rng: &mut StdRng) -> Self {
        SeedSettings {
            segment_bytes: [1024, 2048, 4096, 16384][rng.random_range(0..4)],
            segments_max: rng.random_range(1..4),
            snapshots_max: rng.random_range(1..4),
            prepare: if rng.random_bool(0.2) {
                Prepare::Background
            } else {
                Prepare::Inline
            },
            snapshot_count: [2, 5, 10, 25][rng.random_range(0..4)],
            catch_up_entries: rng.random_range(0..10),
            url_count: if rng.random_bool(0.2) { 60 } else { 1 },
        }
    }
}

/// Settings that vary between processes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FlushSettings {
    flush_interval: Duration,
    flush_bytes: usize,
    backlog_bytes_max: usize,
    row_cache_bytes: usize,
}

impl FlushSettings {
    pub(crate) fn generate(rng: &mut StdRng) -> Self {
        let millis = [0, 0, 1, 3, 1000][rng.random_range(0..5)];
        let flush_bytes = [1, 1000, 1 << 20][rng.random_range(0..3)];
        FlushSettings {
            flush_interval: Duration::from_millis(millis),
            flush_bytes,
            // Slightly more than one flush, so that the apply thread sometimes waits for the backend.
            backlog_bytes_max: flush_bytes + 1000,
            row_cache_bytes: [0, 4096][rng.random_range(0..2)],
        }
    }
}

/// A running member.
pub(crate) struct SimulatedMember {
    pub node: Arc<Node<ProposalResult>>,
    pub reader: Reader,
    /// The last index that survives a crash, as reported by the store.
    pub durable: Arc<AtomicU64>,
    /// The store's applied index when it was opened.
    pub opened_index: u64,
    /// The error that stopped the store's threads.
    pub store_error: Arc<Mutex<Option<String>>>,
    transport: PeerTransport,
    tasks: TaskTracker,
}

impl SimulatedMember {
    /// Starts a member from the data on the disk, or bootstraps the cluster if the disk is empty.
    pub(crate) async fn start(
        disk: &InstrumentedDisk,
        settings: &SeedSettings,
        flush: &FlushSettings,
        seed: u64,
        ledger: Arc<Ledger>,
    ) -> Result<SimulatedMember, String> {
        let storage = open_log(disk, settings)?;
        let backend = open_backend(disk)?;

        let store_error = Arc::new(Mutex::new(None));
        let failure = store_error.clone();
        let store = StoreConfig {
            member_id: ID,
            flush_interval: flush.flush_interval,
            flush_bytes: flush.flush_bytes,
            backlog_bytes_max: flush.backlog_bytes_max,
            row_cache_bytes: flush.row_cache_bytes,
            on_fatal: Arc::new(move |error| *failure.lock() = Some(error.to_string())),
            ..StoreConfig::new(STORE_FILE)
        };
        let mut store =
            Store::open_on(store, Arc::new(backend)).map_err(with_context("opening the store"))?;
        store
            .correct_membership(storage.snapshot(), storage.entries())
            .map_err(with_context("correcting the members"))?;
        if let Some(term) = storage.term(store.applied().0) {
            store
                .correct_term(term)
                .map_err(with_context("correcting the term"))?;
        }
        let reader = store.reader();
        let durable = store.durable();
        let opened_index = store.applied().0;

        let node = Arc::new(OnceLock::new());
        let databases = Arc::new(ReceivedDatabases::new(SNAP_DIR));
        let inbound = Inbound {
            reader: reader.clone(),
            databases: databases.clone(),
            node: node.clone(),
        };
        let config = TransportConfig::new(ID, CLUSTER);
        let transport = Transport::start(config, Arc::new(inbound))
            .map_err(with_context("starting the transport"))?;
        let (followup_sender, mut followups) = mpsc::channel(MAX_FOLLOWUPS);
        let options = StateMachineOptions {
            local: ID,
            version: Version::new(3, 6, 0),
            warn_after: Duration::from_secs(60),
            drop_v2_data: false,
        };
        let state_machine = KvStateMachine::new(
            store,
            options,
            transport.clone(),
            databases,
            followup_sender,
            Arc::new(LeaseTimers::new(Duration::from_secs(1), false)),
        );
        let tasks = TaskTracker::new();
        tasks.spawn(async move { while followups.recv().await.is_some() {} });
        let raft_transport = RaftTransport {
            transport: transport.clone(),
            reader: reader.clone(),
        };
        let machine = RecordingStateMachine {
            state_machine,
            ledger,
        };
        let start_result = Node::start(
            node_config(settings, seed),
            storage,
            machine,
            Arc::new(raft_transport),
        );
        let running_node = match start_result {
            Ok(running_node) => Arc::new(running_node),
            Err(error) => {
                transport.stop().await;
                return Err(format!("starting the node: {error}"));
            }
        };
        // Set only here, so it cannot fail.
        let _ = node.set(Arc::downgrade(&running_node));
        Ok(SimulatedMember {
            node: running_node,
            reader,
            durable,
            opened_index,
            store_error,
            transport,
            tasks,
        })
    }

    /// The error that stopped the member, if any.
    pub(crate) fn failure(&self) -> Option<String> {
        let node = self
            .node
            .fatal()
            .now_or_never()
            .map(|reason| reason.to_string());
        node.or_else(|| self.store_error.lock().clone())
    }

    pub(crate) fn durable(&self) -> u64 {
        self.durable.load(Ordering::Acquire)
    }

    /// Stops all threads.
    pub(crate) async fn stop(self) {
        self.node.stop().await;
        self.transport.stop().await;
        self.tasks.close();
        self.tasks.wait().await;
    }
}

fn with_context<E: std::fmt::Display>(action: &'static str) -> impl Fn(E) -> String {
    move |error| format!("{action}: {error}")
}

/// Opens or creates the log like `boot`, for a cluster of one member.
fn open_log(disk: &InstrumentedDisk, settings: &SeedSettings) -> Result<DurableLog, String> {
    disk.create_dir(Path::new(SNAP_DIR))
        .map_err(with_context("creating the directories"))?;
    let options = DurableLogOptions {
        segment_bytes: settings.segment_bytes,
        segments_max: settings.segments_max,
        snapshots_max: settings.snapshots_max,
        prepare: settings.prepare,
        ..DurableLogOptions::new(Arc::new(disk.clone()), WAL_DIR, SNAP_DIR)
    };
    let mut storage =
        if DurableLog::exists(&options).map_err(with_context("looking for the log"))? {
            DurableLog::open_from_record(&options).map_err(with_context("opening the log"))?
        } else {
            let metadata = Metadata {
                node_id: ID,
                cluster_id: CLUSTER,
            };
            DurableLog::create(&options, metadata).map_err(with_context("creating the log"))?
        };
    if storage.is_empty() {
        let urls = (0..settings.url_count).map(|n| format!("http://127.0.0.1:{}", 2380 + n));
        let member = Member {
            id: ID,
            name: "one".into(),
            peer_urls: urls.collect(),
            ..Member::default()
        };
        let members = [(ID, Bytes::from(json::member(&member)))];
        storage
            .bootstrap(&members)
            .map_err(with_context("founding the cluster"))?;
    }
    Ok(storage)
}

/// Opens the backend like `BoltBackend::open`: a new file is renamed into place once it is complete.
fn open_backend(disk: &InstrumentedDisk) -> Result<BoltBackend, String> {
    const CACHE_BYTES: usize = 1 << 20;
    let path = Path::new(STORE_FILE);
    let io_error = with_context("opening the backend's file");
    if !disk.exists(path).map_err(&io_error)? {
        let temp_path = path.with_extension("tmp.new");
        if disk.exists(&temp_path).map_err(&io_error)? {
            disk.remove(&temp_path).map_err(&io_error)?;
        }
        let file = StoreFile(disk.create(&temp_path).map_err(&io_error)?);
        drop(
            BoltBackend::with_disk(file, CACHE_BYTES)
                .map_err(with_context("creating the backend"))?,
        );
        disk.rename(&temp_path, path).map_err(&io_error)?;
    }
    disk.sync_dir(Path::new(SNAP_DIR)).map_err(&io_error)?;
    let file = StoreFile(disk.open(path, Access::ReadWrite).map_err(&io_error)?);
    BoltBackend::with_disk(file, CACHE_BYTES).map_err(with_context("opening the backend"))
}

fn node_config(settings: &SeedSettings, seed: u64) -> NodeConfig {
    NodeConfig {
        // A single member elects itself; short ticks make the test faster.
        tick: Duration::from_millis(1),
        election_ticks: 2,
        snapshot_count: settings.snapshot_count,
        catch_up_entries: settings.catch_up_entries,
        request_timeout: Duration::from_secs(60),
        disk_stall_max: Duration::from_secs(60),
        seed: Some(seed),
        ..NodeConfig::new(ID, CLUSTER)
    }
}

/// Records in the ledger what the state machine applies.
struct RecordingStateMachine {
    state_machine: KvStateMachine,
    ledger: Arc<Ledger>,
}

impl StateMachine for RecordingStateMachine {
    type Response = ProposalResult;
    type Image = Image;

    fn applied(&self) -> (u64, u64) {
        self.state_machine.applied()
    }

    fn stored_conf_state(&self) -> Option<ConfState> {
        self.state_machine.stored_conf_state()
    }

    fn durable(&self) -> Arc<AtomicU64> {
        self.state_machine.durable()
    }

    fn apply(&mut self, entry: Entry) -> Option<(u64, ProposalResult)> {
        self.ledger.record_entry(&entry);
        self.state_machine.apply(entry)
    }

    fn conf_change(
        &mut self,
        entry: &Entry,
        change: &ConfChange,
    ) -> ConfChangeVerdict<ProposalResult> {
        self.ledger.record_entry(entry);
        self.state_machine.conf_change(entry, change)
    }

    fn set_conf_state(&mut self, index: u64, term: u64, conf_state: ConfState) {
        self.ledger.record_conf_state(index, &conf_state);
        self.state_machine.set_conf_state(index, term, conf_state);
    }

    fn publish(&mut self) {
        self.state_machine.publish();
    }

    fn image(&mut self) -> Result<(Snapshot, Image), SnapshotError> {
        self.state_machine.image()
    }

    fn persists_on_snapshot(&self) -> bool {
        self.state_machine.persists_on_snapshot()
    }

    fn durable_snapshot(&mut self) -> Result<Option<Snapshot>, SnapshotError> {
        self.state_machine.durable_snapshot()
    }

    fn install(&mut self, snapshot: &Snapshot) -> Result<(), SnapshotError> {
        self.state_machine.install(snapshot)
    }

    fn leadership(&mut self, is_leader: bool, term: u64) {
        self.state_machine.leadership(is_leader, term);
    }
}
