//! The deterministic state machine: applies entries of the raft log to the replicated state.
//!
//! [`Machine`] holds that state. It has no threads, clock or files. It returns a response for each entry and collects the
//! rows for the backend in `batch`.
//!
//! Invariant: members that apply the same entries to the same state reach the same state. Time, local limits (quota)
//! and disk speed do not matter.

mod decode;
mod dispatch;
mod effect;
mod nested;
mod unread_ranges;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use parking_lot::RwLock;

pub use self::decode::changed_leases;
pub(crate) use self::{
    decode::{Decoded, concerns_cluster, decode, is_put},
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
        compact::Job,
        deferred::SharedKeyspace,
        keyspace::{Keyspace, NEVER_COMPACTED},
        restore::{check_compactions, restore},
        write::{Changes, Writer},
    },
    operation::Operation,
    quota::Quota,
    response::Applied,
    version::{Version, storage_version},
};

/// Bytes of records that an entry reads for a caller who waits, if reads may be deferred. That takes about 0.1 ms.
const READ_BYTES_MAX: usize = 128 << 10;

/// Tells by its request id whether a caller at this member waits for the response of an entry.
pub(crate) type IsAwaited = dyn Fn(u64) -> bool + Send + Sync;

/// The replicated state, as readers see it. Keys and leases advance in place; the rest is copied before it changes.
#[derive(Clone)]
pub(crate) struct State {
    pub keyspace: Arc<Keyspace>,
    /// The same keys, for answers that are sent in pieces.
    pub answered: Arc<SharedKeyspace>,
    pub leases: Arc<RwLock<Leases>>,
    pub auth: Arc<AuthStore>,
    pub membership: Arc<Membership>,
    pub alarms: Arc<Alarms>,
}

impl State {
    /// Checks whether a request may be executed: first alarms, then permissions. The order decides which error a client
    /// gets if both fail (etcd: server/etcdserver/apply/uber_applier.go).
    pub(crate) fn permit(
        &self,
        user: &Identity,
        operation: &Operation<'_>,
    ) -> Result<(), ApplyError> {
        self.alarms.permit(operation)?;
        let keys = |lease| self.leases.read().keys(lease);
        self.auth.check(user, operation, &keys)
    }
}

/// Measures how long each entry takes, for metrics and the log. An entry begins when the one before it in its batch has
/// ended, so that the clock is read once per entry.
#[derive(Default)]
pub(crate) struct Clock {
    last: Option<Instant>,
    pub took: Duration,
}

impl Clock {
    /// An entry begins.
    fn begin(&mut self) {
        self.last.get_or_insert_with(Instant::now);
        self.took = Duration::ZERO;
    }

    /// The entry has ended. Returns how long it took.
    fn end(&mut self) -> Duration {
        let now = Instant::now();
        self.took = self
            .last
            .replace(now)
            .map_or(Duration::ZERO, |last| now - last);
        self.took
    }

    /// The batch has ended.
    pub(crate) fn pause(&mut self) {
        self.last = None;
    }
}

/// What an entry has done to the replicated state. Unlike its response, this is the same on all members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EntryOutcome {
    /// The store's revision after the entry.
    pub revision: i64,
    /// Whether the request was refused. One that only exceeds this member's quota is executed.
    pub is_refused: bool,
    /// Number of keys that it has deleted.
    pub deleted: u32,
    /// For a transaction and then each nested one that ran: whether its compares held.
    pub branches: Vec<bool>,
}

impl EntryOutcome {
    /// Describes an entry that has changed no key.
    pub(crate) fn reset(&mut self, revision: i64, is_refused: bool) {
        (self.revision, self.is_refused, self.deleted) = (revision, is_refused, 0);
        self.branches.clear();
    }
}

/// Applies entries to the state.
pub(crate) struct Machine {
    pub state: State,
    pub writer: Writer,
    pub quota: Quota,
    metrics: Arc<StoreMetrics>,
    /// Rows that must be handed over to the backend.
    pub batch: Batch,
    /// Compactions that must be handed over.
    pub jobs: Vec<Job>,
    /// Whether auth, membership or alarms have changed since the last publication.
    pub metadata_changed: bool,
    /// Puts and deletes since the last publication, for metrics.
    pub changes: Changes,
    pub clock: Clock,
    /// That of the last entry.
    pub outcome: EntryOutcome,
    /// How many bytes of records the current entry reads for its response; it defers the rest. `None`: all.
    read_bytes_max: Option<usize>,
    persist_checkpoints: bool,
    /// Whether data of a v2 client was dropped since the start.
    v2_data_dropped: bool,
}

impl Machine {
    /// Loads the state from a backend view.
    pub(crate) fn load(
        view: Arc<dyn View>,
        config: &StoreConfig,
        metrics: Arc<StoreMetrics>,
    ) -> Result<Machine, RestoreError> {
        let mut leases = Leases::load(&*view, config.min_lease_ttl_s)?;
        let restored = restore(&*view, &mut leases)?;
        let mut batch = Batch::default();
        let mut auth = AuthStore::load(&*view)?;
        auth.ensure_initialised(&mut batch);
        let membership = Membership::load(&*view)?;
        // Go's members store it later than the cluster version.
        let stored = view.get(Bucket::Meta, STORAGE_VERSION)?;
        let due = schema_row(membership.cluster_version());
        if stored != due {
            write_schema(due, &mut batch);
        }
        let mut jobs = Vec::new();
        if restored.compacted > restored.finished {
            // It was decided, but not finished before the store was closed.
            jobs.push(Job {
                at: restored.compacted,
                previous: restored.finished.max(NEVER_COMPACTED),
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
        Ok(Machine {
            writer,
            state: State {
                auth: Arc::new(auth),
                membership: Arc::new(membership),
                alarms: Arc::new(Alarms::load(&*view)?),
                leases: Arc::new(RwLock::new(leases)),
                answered: SharedKeyspace::new(keyspace.clone()),
                keyspace,
            },
            quota: Quota::new(config.quota_bytes),
            metrics,
            batch,
            jobs,
            metadata_changed: true,
            changes: Changes::default(),
            clock: Clock::default(),
            outcome: EntryOutcome::default(),
            read_bytes_max: None,
            persist_checkpoints: config.persist_lease_checkpoints,
            v2_data_dropped: false,
        })
    }

    /// Applies a normal entry. With `is_awaited`, large reads are deferred, and all those that no caller waits for.
    pub(crate) fn apply(
        &mut self,
        index: u64,
        data: &Bytes,
        is_awaited: Option<&IsAwaited>,
    ) -> Result<Applied, FatalError> {
        self.clock.begin();
        self.outcome.reset(self.writer.current, false);
        let unknown = |reason| FatalError::UnknownRequest { index, reason };
        let decoded = decode(data).map_err(|error| unknown(error.to_string()))?;
        let mut applied = Applied::nothing(index, 0);
        match decoded {
            Decoded::Empty => {}
            Decoded::V2(request) => {
                applied.request_id = Some(request.id).filter(|id| *id != 0);
                let effect = request.effect().map_err(|error| error.to_string());
                let effect = effect.map_err(|reason| FatalError::Impossible { index, reason })?;
                self.take_effect(&mut applied, effect)?;
                self.clock.end();
            }
            Decoded::V3 { id, user, request } => {
                applied.request_id = Some(id).filter(|id| *id != 0);
                let bytes_max = |is_awaited| if is_awaited { READ_BYTES_MAX } else { 0 };
                self.read_bytes_max = is_awaited.map(|is_awaited| bytes_max(is_awaited(id)));
                applied.outcome = self.dispatch(&mut applied, &user, &request)?;
                // etcd's metric counts reads of compacted revisions as successes.
                let success = matches!(applied.outcome, Ok(_) | Err(ApplyError::Compacted));
                self.metrics
                    .applied(request.name(), success, self.clock.end());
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

/// Checks that [`Machine::load`] accepts a view. Does not read the rows of the keys.
pub(crate) fn check_rows(view: &dyn View) -> Result<(), RestoreError> {
    Leases::load(view, 0)?;
    AuthStore::load(view)?;
    Membership::load(view)?;
    Alarms::load(view)?;
    check_compactions(view)
}

/// Key of the row with the storage version, which etcd's tools read.
pub(crate) const STORAGE_VERSION: &[u8] = b"storageVersion";

/// The value of that row for a cluster version; `None` if there must be no such row.
pub(crate) fn schema_row(cluster_version: Option<Version>) -> Option<Vec<u8>> {
    storage_version(cluster_version).map(|version| version.to_string().into_bytes())
}

pub(crate) fn write_schema(row: Option<Vec<u8>>, batch: &mut Batch) {
    match row {
        Some(row) => batch.put(Bucket::Meta, STORAGE_VERSION, row),
        None => batch.delete(Bucket::Meta, STORAGE_VERSION),
    }
}
