//! The replicated state machine with its backend.
//!
//! Applying an entry only modifies memory. One background thread writes the changes to the backend (`flush`), and
//! another compacts it (`compaction`).
//!
//! Invariant: after a crash, the backend holds exactly the state after some entry, together with that entry's index.
//! The store's owner reapplies the later entries. Entries that the backend already contains are detected and skipped.

mod corrections;
mod force_new_cluster;
mod install;
mod load;
mod logged_state;
mod pacing;
mod stored_state;
mod threads;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Release},
    },
    time::Duration,
};

use bytes::Bytes;
use transport_core::{
    failpoint,
    raftpb::{ConfChange, ConfState, Snapshot},
};

pub use self::stored_state::Stored;
use self::{
    load::{IndexedBackend, load, open_error},
    threads::Threads,
};
use crate::{
    apply::{EntryOutcome, IsAwaited, StateMachine},
    backend::{Backend, BackendError, Batch},
    bolt::UncheckedDatabase,
    config::StoreConfig,
    error::{FatalError, ImageError, OpenError},
    file_identity::FileIdentity,
    image::{Image, build_snapshot, snapshot_at},
    membership::{Membership, MembershipError, MembershipEvent},
    metrics::StoreMetrics,
    mvcc::deferred::RetiredKeyspace,
    position::Position,
    reader::{Published, Reader, Shared},
    response::Applied,
    watch::WatchHub,
};

/// Within a batch of entries, changes are passed to the flush thread each time this many bytes have been applied.
const SUBMIT_BYTES: usize = 1 << 20;
/// Each deleted key counts as this many applied bytes, because a short entry can delete any number of keys.
const DELETED_KEY_BYTES: usize = 256;

/// The replicated state machine.
///
/// Call [`Store::apply`] for each entry and [`Store::publish`] after each batch of entries. Any number of [`Reader`]s
/// can read concurrently. Dropping a store without calling [`Store::close`] commits only the changes that are already
/// queued for the backend. As after a crash, the rest must be reapplied from the raft log.
///
/// ```
/// # use std::sync::Arc;
/// # use kvstore::{Store, StoreConfig, backend::memory::MemoryBackend};
/// let mut store = Store::open_on(StoreConfig::new("unused"), Arc::new(MemoryBackend::default()))?;
/// // A new leader's first entry is empty.
/// store.apply(1, 1, &Default::default())?;
/// store.publish()?;
/// assert_eq!(store.applied(), (1, 1));
/// store.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Store {
    config: Arc<StoreConfig>,
    machine: StateMachine,
    threads: Threads,
    shared: Arc<Shared>,
    watch: WatchHub,
    durable_index: Arc<AtomicU64>,
    /// The last entry applied.
    position: Position,
    /// Index of the last entry whose changes have been passed to the flush thread.
    submitted_index: u64,
    pending_bytes: usize,
    /// Intermediate states to publish for the current batch. One is recorded whenever a key changes after a change to
    /// auth, membership or alarms.
    intermediate_states: Vec<IntermediateState>,
    /// Rows of a configuration change that is waiting for `set_conf_state`. They are held back so that they are not
    /// committed with the previous entry's index.
    staged_rows: Batch,
    /// The membership during a replay; see [`Store::begin_replay`].
    replay_membership: Membership,
    /// See [`Store::defer_reads`].
    is_awaited: Option<Box<IsAwaited>>,
    /// See [`Store::hash_compactions_up_to`].
    hashed_bytes_max: u64,
    /// See [`Store::admit_late_entries`].
    ahead_of_compaction_bytes: u64,
    /// The keyspace that the last snapshot replaced.
    retired_keyspace: Option<RetiredKeyspace>,
}

/// An intermediate state within a batch. Readers load keys and permissions separately, so [`Store::publish`] publishes
/// the states of a batch in order. Otherwise a reader could combine new keys with old permissions, or old keys with new
/// permissions.
struct IntermediateState {
    current_revision: i64,
    compact_revision: i64,
    published: Published,
}

impl Store {
    /// Opens the store at `config.path`, creating it if necessary. This reads the file once, to validate it and to
    /// build the index.
    pub fn open(config: StoreConfig) -> Result<Store, OpenError> {
        let unchecked = UncheckedDatabase::open(&config.path, config.backend_cache_bytes);
        let backend = IndexedBackend::from_file(&config, unchecked)?;
        let file = FileIdentity::default();
        let track_result = file.track(&config.path);
        track_result.map_err(|error| open_error(&config.path, BackendError::from(error).into()))?;
        Store::open_with(config, backend, file)
    }

    /// Opens a store on the given backend.
    pub fn open_on(config: StoreConfig, backend: Arc<dyn Backend>) -> Result<Store, OpenError> {
        let backend = IndexedBackend::new(&config, backend)?;
        Store::open_with(config, backend, FileIdentity::default())
    }

    fn open_with(
        config: StoreConfig,
        backend: IndexedBackend,
        file: FileIdentity,
    ) -> Result<Store, OpenError> {
        let config = Arc::new(config);
        let metrics = Arc::new(StoreMetrics::new(
            config.recorder.clone(),
            config.slow_apply,
        ));
        let durable_index = Arc::new(AtomicU64::new(0));
        let (machine, threads, position) = load(&config, backend, &metrics, &durable_index)?;
        durable_index.store(position.index, Release);
        let published = published_state(&machine, &threads, &position);
        metrics.set_quota(machine.quota.limit());
        let shared = Arc::new(Shared::new(published, metrics, file));
        let mut store = Store {
            machine,
            threads,
            watch: WatchHub::new(shared.clone()),
            shared,
            durable_index,
            submitted_index: position.index,
            position,
            pending_bytes: 0,
            intermediate_states: Vec::new(),
            staged_rows: Batch::default(),
            replay_membership: Membership::default(),
            is_awaited: None,
            hashed_bytes_max: u64::MAX,
            ahead_of_compaction_bytes: 0,
            retired_keyspace: None,
            config,
        };
        store.publish()?;
        Ok(store)
    }

    /// Returns the index and term of the last applied entry.
    pub fn applied(&self) -> (u64, u64) {
        (self.position.index, self.position.term)
    }

    /// Returns a shared counter holding the index of the last entry whose changes are durable. It advances in the
    /// background. Do not take a snapshot, release a WAL segment or compact the raft log beyond this index.
    pub fn durable(&self) -> Arc<AtomicU64> {
        self.durable_index.clone()
    }

    /// Returns a handle for reads.
    pub fn reader(&self) -> Reader {
        Reader::new(self.shared.clone())
    }

    /// Returns the hub that manages this store's watchers. The caller must drive it; see [`WatchHub`].
    pub fn watch_hub(&self) -> WatchHub {
        self.watch.clone()
    }

    /// Limits how much [`Store::apply`] reads to build a response. A range, delete or transaction that returns many
    /// records then produces a [`Response::Deferred`](crate::Response::Deferred). If `is_awaited` returns `false` for
    /// the request ID, all of its reads are deferred. This does not affect how the entry modifies the store.
    pub fn defer_reads(&mut self, is_awaited: impl Fn(u64) -> bool + Send + Sync + 'static) {
        self.is_awaited = Some(Box::new(is_awaited));
    }

    /// Suspends [`StoreConfig::hash_compactions`] while more than `bytes` of the database are in use. `HashKV` then
    /// treats a compaction like one from before a restart.
    pub fn hash_compactions_up_to(&mut self, bytes: u64) {
        self.hashed_bytes_max = bytes;
    }

    /// Applies a normal entry. Readers see the change after [`Store::publish`]. An entry that the store already
    /// contains has no effect and produces an empty response.
    ///
    /// # Errors
    /// Any error is fatal: the member cannot continue, and the process must exit.
    pub fn apply(&mut self, index: u64, term: u64, data: &Bytes) -> Result<Applied, FatalError> {
        if index <= self.position.index {
            return Ok(Applied::noop(index, self.machine.writer.current));
        }
        self.expect_next(index)?;
        let current_revision = self.machine.writer.current;
        let compact_revision = self.machine.writer.compacted;
        let applied = self
            .machine
            .apply(index, data, self.is_awaited.as_deref())?;
        if self.machine.metadata_changed && self.machine.writer.current != current_revision {
            self.machine.metadata_changed = false;
            let published = published_state(&self.machine, &self.threads, &self.position);
            self.intermediate_states.push(IntermediateState {
                current_revision,
                compact_revision,
                published,
            });
        }
        self.position.index = index;
        self.position.term = term;
        self.pending_bytes +=
            data.len() + self.machine.outcome.deleted as usize * DELETED_KEY_BYTES;
        if self.pending_bytes >= SUBMIT_BYTES {
            // Hold back compactions until `publish`, because readers must see a compaction before it removes any rows.
            let jobs = std::mem::take(&mut self.machine.jobs);
            self.submit_to_backlog();
            self.machine.jobs = jobs;
            self.wait_for_capacity()?;
            self.machine.timer.finish_batch();
        }
        Ok(applied)
    }

    /// Returns how long the last [`Store::apply`] of a request took.
    pub fn last_apply_duration(&self) -> Duration {
        self.machine.timer.elapsed
    }

    /// Returns the outcome of the last newly applied entry or configuration change.
    #[doc(hidden)]
    pub fn outcome(&self) -> &EntryOutcome {
        &self.machine.outcome
    }

    fn expect_next(&self, index: u64) -> Result<(), FatalError> {
        if index == self.position.index + 1 {
            return Ok(());
        }
        Err(FatalError::Impossible {
            index,
            reason: format!("the last applied entry is {}", self.position.index),
        })
    }

    /// Validates a configuration change and applies it to the membership. Call [`Store::set_conf_state`] afterwards to
    /// complete the entry, even if the change was rejected.
    pub fn conf_change(
        &mut self,
        index: u64,
        change: &ConfChange,
    ) -> Result<MembershipEvent, MembershipError> {
        let max_learners = self.config.max_learners;
        if index <= self.position.index {
            self.replay_membership.validate(change, max_learners)?;
            return self.replay_membership.apply(change, &mut Batch::default());
        }
        let machine = &mut self.machine;
        let membership = &mut machine.state.membership;
        let result = membership.validate(change, max_learners).and_then(|_| {
            machine.metadata_changed = true;
            Arc::make_mut(membership).apply(change, &mut self.staged_rows)
        });
        (machine.outcome).reset(machine.writer.current, result.is_err());
        result
    }

    /// Completes the configuration change at `index` by recording the new raft configuration.
    pub fn set_conf_state(
        &mut self,
        index: u64,
        term: u64,
        conf_state: &ConfState,
    ) -> Result<(), FatalError> {
        if index <= self.position.index {
            return Ok(());
        }
        self.expect_next(index)?;
        self.position = Position {
            index,
            term,
            conf_state: Some(Arc::new(conf_state.clone())),
        };
        self.machine.batch.ops.append(&mut self.staged_rows.ops);
        self.machine.metadata_changed = true;
        Ok(())
    }

    /// Makes applied changes visible to readers and passes them to the flush thread. Blocks while the backlog is full.
    /// Call this after each batch of entries, before responding to clients.
    pub fn publish(&mut self) -> Result<(), FatalError> {
        let machine = &mut self.machine;
        let metrics = &self.shared.metrics;
        machine.timer.finish_batch();
        metrics.record_changes(&std::mem::take(&mut machine.changes));
        let current_revision = machine.writer.current;
        let compact_revision = machine.writer.compacted;
        failpoint!("beforeWritebackBuf");
        for state in self.intermediate_states.drain(..) {
            machine
                .state
                .keyspace
                .publish(state.current_revision, state.compact_revision);
            self.shared.replace(state.published, self.config.member_id);
        }
        machine
            .state
            .keyspace
            .publish(current_revision, compact_revision);
        failpoint!("afterWritebackBuf");
        if machine.metadata_changed {
            machine.metadata_changed = false;
            let published = published_state(machine, &self.threads, &self.position);
            self.shared.replace(published, self.config.member_id);
        }
        self.watch.publish();
        self.retired_keyspace
            .take_if(|retired| retired.is_expired());
        self.submit_to_backlog();
        self.wait_for_capacity()?;
        let keys = self.machine.state.keyspace.index.live_keys();
        let metrics = &self.shared.metrics;
        metrics.record_publish(current_revision, compact_revision, keys);
        self.threads.backlog.update_metrics(metrics);
        Ok(())
    }

    fn submit_to_backlog(&mut self) {
        let batch = &mut self.machine.batch;
        let jobs = &mut self.machine.jobs;
        if self.submitted_index == self.position.index && batch.is_empty() && jobs.is_empty() {
            return;
        }
        for job in jobs.iter_mut() {
            job.hash &= self.machine.state.keyspace.sizes.in_use() <= self.hashed_bytes_max;
        }
        let position = self.position.clone();
        let revision = self.machine.writer.current;
        let backlog = &self.threads.backlog;
        let tombstones = &mut self.machine.writer.tombstones;
        backlog.enqueue(batch, tombstones, position, revision, jobs);
        self.submitted_index = self.position.index;
        self.pending_bytes = 0;
    }

    fn wait_for_capacity(&self) -> Result<(), FatalError> {
        let bytes_max = self.config.backlog_bytes_max;
        if let Some(wait_duration) = self.threads.backlog.wait_for_capacity(bytes_max)? {
            self.shared.metrics.record_backlog_wait(wait_duration);
        }
        Ok(())
    }

    /// Commits all applied changes to the backend and waits for the commit to finish.
    pub fn flush(&mut self) -> Result<(), FatalError> {
        self.publish()?;
        self.threads.backlog.flush()
    }

    /// Returns an image of the last commit, for sending to a lagging member. This does not block other operations.
    pub fn image(&self) -> Result<Image, ImageError> {
        self.reader().image()
    }

    /// Returns the raft snapshot message that covers all applied entries, or `None` if there is nothing to snapshot
    /// yet. Do not write it to disk until [`durable`](Self::durable) has reached its index.
    pub fn snapshot(&self) -> Option<Snapshot> {
        let snapshot = snapshot_at(&self.position, &self.machine.state.membership);
        Some(snapshot).filter(|snapshot| snapshot.index() > 0 && has_configuration(snapshot))
    }

    /// Returns the raft snapshot message for the last commit, or `None` if there is none yet.
    pub fn durable_snapshot(&self) -> Result<Option<Snapshot>, ImageError> {
        match build_snapshot(&*self.reader().last_commit()) {
            // A database from etcd 3.4 has no raft configuration until the first commit.
            Ok(snapshot) => Ok(Some(snapshot).filter(has_configuration)),
            Err(ImageError::Empty) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Commits all changes to the backend and stops the background threads.
    pub fn close(mut self) -> Result<(), FatalError> {
        self.publish()?;
        self.threads.stop(false)
    }
}

fn has_configuration(snapshot: &Snapshot) -> bool {
    let metadata = snapshot.metadata.as_ref();
    metadata.is_some_and(|metadata| metadata.conf_state.is_some())
}

fn published_state(machine: &StateMachine, threads: &Threads, position: &Position) -> Published {
    Published {
        state: machine.state.clone(),
        conf_state: position.conf_state.clone().unwrap_or_default(),
        backlog: threads.backlog.clone(),
    }
}
