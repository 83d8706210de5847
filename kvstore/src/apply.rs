//! The deterministic state machine: applies entries of the raft log to the replicated state.
//!
//! [`StateMachine`] holds that state, and uses no threads, wall clock or files. It returns a response for each entry and
//! collects the rows to write to the backend in `batch`.
//!
//! Invariant: members that apply the same entries to the same state reach the same state, regardless of timing, disk
//! speed and local limits such as the quota.

mod decode;
mod dispatch;
mod effect;
mod nested;
mod strip_ranges;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use parking_lot::RwLock;

pub use self::decode::changed_leases;
pub(crate) use self::{
    decode::{Decoded, decode, may_affect_cluster},
    effect::Effect,
};
use crate::{
    alarm::Alarms,
    auth::{AuthStore, Identity},
    backend::{Batch, Bucket, View},
    config::StoreConfig,
    error::{ApplyError, FatalError, RestoreError},
    lease::Leases,
    membership::Membership,
    metrics::StoreMetrics,
    mvcc::{
        compact::CompactionJob,
        deferred::SharedKeyspace,
        keyspace::{Keyspace, NEVER_COMPACTED, Restored},
        restore::check_compactions,
        write::{Changes, Writer},
    },
    operation::Operation,
    quota::Quota,
    response::Applied,
    version::{Version, storage_version},
};

/// Maximum number of bytes of key-value records that are read while an entry is applied, if deferred reads are enabled
/// and a client is waiting for the response. Reading this much takes about 0.1 ms.
const MAX_READ_BYTES: usize = 128 << 10;

/// Given a request ID, returns whether a client of this member is waiting for the response.
pub(crate) type IsAwaited = dyn Fn(u64) -> bool + Send + Sync;

/// The replicated state, as readers see it. Keys and leases are updated in place; everything else is copy-on-write.
#[derive(Clone)]
pub(crate) struct State {
    pub keyspace: Arc<Keyspace>,
    /// A second handle to `keyspace`, for responses that are streamed in chunks. The store can revoke this handle.
    pub response_keyspace: Arc<SharedKeyspace>,
    pub leases: Arc<RwLock<Leases>>,
    pub auth: Arc<AuthStore>,
    pub membership: Arc<Membership>,
    pub alarms: Arc<Alarms>,
}

impl State {
    /// Checks whether a request may be executed: first alarms, then permissions. The order decides which error a client
    /// gets if both fail (etcd: server/etcdserver/apply/uber_applier.go).
    pub(crate) fn check_allowed(
        &self,
        user: &Identity,
        operation: &Operation<'_>,
    ) -> Result<(), ApplyError> {
        self.alarms.check_allowed(operation)?;
        let keys = |lease| self.leases.read().keys(lease);
        self.auth.check(user, operation, &keys)
    }
}

/// Measures how long each entry takes to apply, for metrics and logging. Within a batch, the end time of one entry
/// serves as the start time of the next, so the clock is read only once per entry.
#[derive(Default)]
pub(crate) struct ApplyTimer {
    last: Option<Instant>,
    pub elapsed: Duration,
}

impl ApplyTimer {
    /// Marks the start of an entry.
    fn start_entry(&mut self) {
        self.last.get_or_insert_with(Instant::now);
        self.elapsed = Duration::ZERO;
    }

    /// Marks the end of an entry and returns how long it took.
    fn finish_entry(&mut self) -> Duration {
        let now = Instant::now();
        self.elapsed = self
            .last
            .replace(now)
            .map_or(Duration::ZERO, |last| now - last);
        self.elapsed
    }

    /// Marks the end of a batch.
    pub(crate) fn finish_batch(&mut self) {
        self.last = None;
    }
}

/// The effect of an entry on the replicated state. Unlike the response, it is the same on all members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EntryOutcome {
    /// The store's revision after the entry.
    pub revision: i64,
    /// Whether the request was rejected. A request that merely exceeds this member's quota is still executed.
    pub is_rejected: bool,
    /// Number of keys that the entry deleted.
    pub deleted: u32,
    /// Whether each transaction took its success branch. The top-level transaction comes first, followed by each nested
    /// transaction that ran.
    pub branches: Vec<bool>,
}

impl EntryOutcome {
    /// Resets the outcome to that of an entry that changed no keys.
    pub(crate) fn reset(&mut self, revision: i64, is_rejected: bool) {
        self.revision = revision;
        self.is_rejected = is_rejected;
        self.deleted = 0;
        self.branches.clear();
    }
}

/// Applies entries to the state.
pub(crate) struct StateMachine {
    pub state: State,
    pub writer: Writer,
    pub quota: Quota,
    metrics: Arc<StoreMetrics>,
    /// Rows that have not been passed to the backend yet.
    pub batch: Batch,
    /// Compaction jobs that have not been passed to the background thread yet.
    pub jobs: Vec<CompactionJob>,
    /// Whether auth, membership or alarms have changed since the state was last published.
    pub metadata_changed: bool,
    /// Puts and deletes since the state was last published, for metrics.
    pub changes: Changes,
    pub timer: ApplyTimer,
    /// The outcome of the last entry.
    pub outcome: EntryOutcome,
    /// Maximum number of bytes of key-value records to read while the current entry is applied. Further reads are
    /// deferred. `None` means no limit.
    max_read_bytes: Option<usize>,
    persist_checkpoints: bool,
    /// Whether any data written by a v2 client has been dropped since startup.
    v2_data_dropped: bool,
}

impl StateMachine {
    /// Loads the state from a backend view, whose keys and leases have already been read.
    pub(crate) fn load(
        view: Arc<dyn View>,
        restored: Restored,
        leases: Leases,
        config: &StoreConfig,
        metrics: Arc<StoreMetrics>,
    ) -> Result<StateMachine, RestoreError> {
        let mut batch = Batch::default();
        let mut auth = AuthStore::load(&*view)?;
        auth.ensure_initialised(&mut batch);
        let membership = Membership::load(&*view)?;
        // The stored storage version may be out of date, because etcd writes it later than the cluster version.
        let stored = view.get(Bucket::Meta, STORAGE_VERSION)?;
        let expected = storage_version_row(membership.cluster_version());
        if stored != expected {
            write_storage_version(expected, &mut batch);
        }
        let mut jobs = Vec::new();
        if restored.compacted > restored.finished_compaction {
            // A compaction was applied, but did not finish before the store was closed.
            jobs.push(CompactionJob {
                revision: restored.compacted,
                previous: restored.finished_compaction.max(NEVER_COMPACTED),
                hash: false,
            });
        }
        let writer = Writer {
            current: restored.current,
            compacted: restored.compacted,
            ..Writer::default()
        };
        let keyspace = Arc::new(Keyspace::new(
            restored,
            view.clone(),
            config.row_cache_bytes,
        ));
        Ok(StateMachine {
            writer,
            state: State {
                auth: Arc::new(auth),
                membership: Arc::new(membership),
                alarms: Arc::new(Alarms::load(&*view)?),
                leases: Arc::new(RwLock::new(leases)),
                response_keyspace: SharedKeyspace::new(keyspace.clone()),
                keyspace,
            },
            quota: Quota::new(config.quota_bytes),
            metrics,
            batch,
            jobs,
            metadata_changed: true,
            changes: Changes::default(),
            timer: ApplyTimer::default(),
            outcome: EntryOutcome::default(),
            max_read_bytes: None,
            persist_checkpoints: config.persist_lease_checkpoints,
            v2_data_dropped: false,
        })
    }

    /// Applies a normal entry. If `is_awaited` is given, large reads are deferred. If it reports that no client is
    /// waiting for the response, all reads are deferred.
    pub(crate) fn apply(
        &mut self,
        index: u64,
        data: &Bytes,
        is_awaited: Option<&IsAwaited>,
    ) -> Result<Applied, FatalError> {
        self.timer.start_entry();
        self.outcome.reset(self.writer.current, false);
        let unknown_request = |reason| FatalError::UnknownRequest { index, reason };
        let decoded = decode(data).map_err(|error| unknown_request(error.to_string()))?;
        let mut applied = Applied::noop(index, 0);
        match decoded {
            Decoded::Empty => {}
            Decoded::V2(request) => {
                applied.request_id = Some(request.id).filter(|id| *id != 0);
                let effect = request.effect().map_err(|error| error.to_string());
                let effect = effect.map_err(|reason| FatalError::Impossible { index, reason })?;
                self.apply_effect(&mut applied, effect)?;
                self.timer.finish_entry();
            }
            Decoded::V3 { id, user, request } => {
                applied.request_id = Some(id).filter(|id| *id != 0);
                let read_budget = |is_awaited| if is_awaited { MAX_READ_BYTES } else { 0 };
                self.max_read_bytes = is_awaited.map(|is_awaited| read_budget(is_awaited(id)));
                applied.outcome = self.dispatch(&mut applied, &user, &request)?;
                // etcd's metric counts reads of compacted revisions as successes.
                let success = matches!(applied.outcome, Ok(_) | Err(ApplyError::Compacted));
                self.metrics
                    .record_apply(request.name(), success, self.timer.finish_entry());
                if let Err(ApplyError::Backend(reason)) = applied.outcome {
                    return Err(FatalError::Read(reason));
                }
            }
        }
        applied.revision = self.writer.current;
        self.outcome.revision = applied.revision;
        Ok(applied)
    }
}

/// Checks that [`StateMachine::load`] would accept a view, without reading the key rows.
pub(crate) fn check_rows(view: &dyn View) -> Result<(), RestoreError> {
    Leases::load(view, 0)?;
    AuthStore::load(view)?;
    Membership::load(view)?;
    Alarms::load(view)?;
    check_compactions(view)
}

/// Key of the row with the storage version, which etcd's tools read.
pub(crate) const STORAGE_VERSION: &[u8] = b"storageVersion";

/// Returns the storage version row for a cluster version, or `None` if the row must be absent.
pub(crate) fn storage_version_row(cluster_version: Option<Version>) -> Option<Vec<u8>> {
    storage_version(cluster_version).map(|version| version.to_string().into_bytes())
}

pub(crate) fn write_storage_version(row: Option<Vec<u8>>, batch: &mut Batch) {
    match row {
        Some(row) => batch.put(Bucket::Meta, STORAGE_VERSION, row),
        None => batch.delete(Bucket::Meta, STORAGE_VERSION),
    }
}
