//! Reads while the store applies entries.
//!
//! Readers and the apply thread do not wait for each other: locks are only held to clone a handle or to visit a limited
//! part of the key index. Everything that was published is immutable.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use arc_swap::{ArcSwap, Guard};
use parking_lot::RwLock;
use transport_core::{MemberId, raftpb::ConfState};

use crate::{
    apply::State,
    auth::{AuthStore, Identity},
    backend::{BackendError, View},
    cancellation::Pace,
    error::{ApplyError, FatalError, ImageError},
    flush::{Backlog, Obstacle, PendingCommit},
    image::Image,
    lease::Leases,
    membership::{Member, Membership},
    metrics::StoreMetrics,
    mvcc::{
        Answer, Deferred, KeyInterval, KeyValueHash, Revision,
        deferred::Reads,
        hash::{hash_backend, hash_kv},
        keyspace::Keyspace,
        range::{limit, range},
        txn::{self, txn_read_only},
        view::ReadView,
    },
    operation::Operation,
    own_file::OwnFile,
    pb::etcdserverpb::{
        AlarmMember, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
        response_op::Response as Op,
    },
    version::Version,
};

/// What the apply thread publishes.
pub(crate) struct Published {
    pub state: State,
    pub conf_state: Arc<ConfState>,
    pub backlog: Arc<Backlog>,
}

/// The place where the apply thread publishes the state. Readers on different cores write to no common memory when they
/// load it.
pub(crate) struct Shared {
    published: ArcSwap<Published>,
    pub metrics: Arc<StoreMetrics>,
    pub file: OwnFile,
}

impl Shared {
    pub(crate) fn new(published: Published, metrics: Arc<StoreMetrics>, file: OwnFile) -> Self {
        Shared {
            published: ArcSwap::from_pointee(published),
            metrics,
            file,
        }
    }

    /// Publishes auth, membership and alarms of the member `local`.
    pub(crate) fn replace(&self, published: Published, local: MemberId) {
        let state = &published.state;
        self.metrics.metadata(local, &state.membership, &state.auth);
        self.published.store(Arc::new(published));
    }

    pub(crate) fn load(&self) -> Guard<Arc<Published>> {
        self.published.load()
    }
}

/// A handle for reads; cheap to clone. It continues to work after a snapshot is installed. After the store is closed,
/// it reads the last published state.
#[derive(Clone)]
pub struct Reader {
    shared: Arc<Shared>,
    cancellation: Pace,
}

impl Reader {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Reader {
            shared,
            cancellation: Pace::default(),
        }
    }

    /// A handle whose ranges, transactions and hashes can be cancelled.
    #[doc(alias = "with_cancellation")]
    pub fn paced(&self, cancellation: Pace) -> Reader {
        Reader {
            shared: self.shared.clone(),
            cancellation,
        }
    }

    /// Executes a range at the current revision, or at the one in the request.
    ///
    /// # Errors
    /// `FutureRevision`, `Compacted`, `Interrupted`; `Backend` if the store is damaged.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, ApplyError> {
        self.timed(|| self.range_in(request, |view| view))
    }

    /// As [`range`](Self::range), within microseconds: `None` if that would read the backend or scan many keys.
    pub fn range_in_memory(
        &self,
        request: &RangeRequest,
    ) -> Option<Result<RangeResponse, ApplyError>> {
        uninterrupted(self.timed(|| self.range_in(request, |view| view.in_memory())))
    }

    /// Counts a range in the metrics.
    fn timed<T>(&self, range: impl FnOnce() -> Result<T, ApplyError>) -> Result<T, ApplyError> {
        let began = Instant::now();
        let outcome = range();
        // Interrupted reads would distort the metric.
        if !matches!(outcome, Err(ApplyError::Interrupted)) {
            self.shared.metrics.ranged(outcome.is_ok(), began.elapsed());
        }
        outcome
    }

    fn range_in(
        &self,
        request: &RangeRequest,
        limited: impl Fn(ReadView<'_>) -> ReadView<'_>,
    ) -> Result<RangeResponse, ApplyError> {
        let published = self.shared.load();
        if request.range_end.is_empty() {
            // A single lookup needs no pin, but a compaction may have overtaken it.
            match range(&limited(published.state.keyspace.unpinned_view()), request) {
                Err(ApplyError::Compacted) => {}
                other => return other,
            }
        }
        let view = published.state.keyspace.view(request.revision);
        range(
            &limited(view.with_cancellation(&self.cancellation)),
            request,
        )
    }

    /// Decides the revision of a range, and reads nothing yet. Continue with [`answer`](Self::answer).
    ///
    /// # Errors
    /// `FutureRevision`, `Compacted`.
    pub fn defer_range(&self, request: &RangeRequest) -> Result<Deferred, ApplyError> {
        let (published, mut reads) = (self.shared.load(), Reads::within(0));
        let mut view = published.state.keyspace.view(request.revision);
        let end = Revision::after(view.current);
        let response = reads.range(&mut view, end, request);
        let response =
            response.inspect_err(|_| self.shared.metrics.ranged(false, Duration::ZERO))?;
        Ok(reads.defer(Op::ResponseRange(response), &published.state.answered))
    }

    /// As [`range`](Self::range), but stops at the limit: `count` is the number of keys visited, at most one more than
    /// the limit. Use it to read a range in parts.
    ///
    /// # Errors
    /// Those of [`range`](Self::range).
    pub fn range_part(&self, request: &RangeRequest) -> Result<RangeResponse, ApplyError> {
        let published = self.shared.load();
        let view = published.state.keyspace.view(request.revision);
        range(
            &view.within_limit().with_cancellation(&self.cancellation),
            request,
        )
    }

    /// As [`range_part`](Self::range_part), but the part also ends with the record that makes it `bytes` long.
    ///
    /// # Errors
    /// Those of [`range`](Self::range).
    pub fn range_part_within(
        &self,
        request: &RangeRequest,
        bytes: usize,
    ) -> Result<RangeResponse, ApplyError> {
        let published = self.shared.load();
        let view = published.state.keyspace.view(request.revision);
        let interval = KeyInterval::new(&request.key, &request.range_end);
        let limit = limit(request).unwrap_or(usize::MAX);
        let keys = view.keys_within(interval, view.resolve(request.revision)?, (limit, bytes))?;
        let request = RangeRequest {
            limit: i64::try_from(keys).unwrap_or(i64::MAX),
            ..request.clone()
        };
        range(
            &view.within_limit().with_cancellation(&self.cancellation),
            &request,
        )
    }

    /// Executes a transaction that consists only of ranges (see [`is_read_only`](crate::is_read_only)) at the current
    /// revision.
    pub fn txn_read_only(&self, request: &TxnRequest) -> Result<TxnResponse, ApplyError> {
        let published = self.shared.load();
        let mut view = published
            .state
            .keyspace
            .view(0)
            .with_cancellation(&self.cancellation);
        txn_read_only(&mut view, request, &mut Reads::at_once())
    }

    /// As [`txn_read_only`](Self::txn_read_only); `None` if that would read the backend or scan many keys.
    pub fn txn_in_memory(&self, request: &TxnRequest) -> Option<Result<TxnResponse, ApplyError>> {
        let published = self.shared.load();
        let mut view = published.state.keyspace.view(0).in_memory();
        uninterrupted(txn_read_only(&mut view, request, &mut Reads::at_once()))
    }

    /// Evaluates the compares of a read-only transaction, and reads none of its ranges yet. Continue with
    /// [`answer`](Self::answer).
    ///
    /// # Errors
    /// Those of [`range`](Self::range).
    pub fn defer_txn(&self, request: &TxnRequest) -> Result<Deferred, ApplyError> {
        let (published, mut reads) = (self.shared.load(), Reads::within(0));
        let mut view = published
            .state
            .keyspace
            .view(0)
            .with_cancellation(&self.cancellation);
        let response = txn_read_only(&mut view, request, &mut reads)?;
        Ok(reads.defer(Op::ResponseTxn(response), &published.state.answered))
    }

    /// Most bytes that [`answer`](Self::answer) needs to sort the ranges of a response; 0 if all are in key order.
    ///
    /// # Errors
    /// Those of [`answer`](Self::answer).
    pub fn bytes_to_sort(&self, deferred: &Deferred) -> Result<usize, ApplyError> {
        Answer::bytes_to_sort(deferred, &self.cancellation)
    }

    /// Finds the length of a deferred response, and prepares to read it in pieces. That needs only the key index,
    /// unless values decide the order, or keys with leases are returned without their values.
    ///
    /// # Errors
    /// `Compacted`, `Interrupted`; `Backend` if the store is damaged.
    pub fn answer(&self, deferred: &Deferred) -> Result<Answer, ApplyError> {
        let plan = || Answer::plan(deferred, &self.cancellation);
        match deferred.is_range() {
            true => self.timed(plan),
            false => plan(),
        }
    }

    /// Checks whether a transaction could be executed now. Call it before proposing a transaction that writes and also
    /// reads at a given revision: once it is in the log, members of different versions treat a compacted revision
    /// differently.
    ///
    /// # Errors
    /// `FutureRevision`, `Compacted`, `KeyNotFound`, `LeaseNotFound`; `Backend` if the store is damaged.
    pub fn check_txn(&self, request: &TxnRequest) -> Result<(), ApplyError> {
        let published = self.shared.load();
        txn::check(
            &published.state.keyspace.view(0),
            &published.state.leases.read(),
            request,
        )
        .map(drop)
    }

    /// The hash of the history up to `revision` (0: the current one), and the current revision. All members with the
    /// same compact revision return the same hash.
    ///
    /// # Errors
    /// `FutureRevision`, `Compacted`; `Backend` if the store is damaged.
    pub fn hash_kv(&self, revision: i64) -> Result<(KeyValueHash, i64), ApplyError> {
        let began = Instant::now();
        let outcome = hash_kv(
            &self.shared.load().state.keyspace,
            revision,
            &self.cancellation,
        );
        self.shared.metrics.hash_revision.record(began.elapsed());
        outcome
    }

    /// Visits each key of an interval in ascending order, with the bytes of its record. History does not count, and no
    /// row is read. `visit` must return quickly, because it delays writes.
    ///
    /// # Errors
    /// `Interrupted`.
    pub fn each_size(
        &self,
        interval: KeyInterval<'_>,
        visit: &mut dyn FnMut(&[u8], u64),
    ) -> Result<(), ApplyError> {
        let published = self.shared.load();
        let view = published
            .state
            .keyspace
            .view(0)
            .with_cancellation(&self.cancellation);
        view.each_size(interval, visit)
    }

    /// The hashes of the last compactions, newest first. Empty if
    /// [`StoreConfig::hash_compactions`](crate::StoreConfig::hash_compactions) is off.
    pub fn compaction_hashes(&self) -> Vec<KeyValueHash> {
        self.shared.load().state.keyspace.hashes.newest_first()
    }

    /// The hash of the whole backend at its last commit, and the current revision. It differs between members.
    pub fn hash(&self) -> Result<(u32, i64), ApplyError> {
        let began = Instant::now();
        let published = self.shared.load();
        let read_state = published.state.keyspace.read_states.load();
        let hash = hash_backend(
            &*read_state.view,
            &read_state.corruption,
            &self.cancellation,
        )?;
        self.shared.metrics.hash.record(began.elapsed());
        Ok((hash, published.state.keyspace.current()))
    }

    /// The current revision. An empty store is at 1.
    pub fn revision(&self) -> i64 {
        self.shared.load().state.keyspace.current()
    }

    /// Revision of the last compaction; −1 if there was none. Earlier revisions cannot be read.
    pub fn compact_revision(&self) -> i64 {
        self.shared.load().state.keyspace.compacted()
    }

    /// Revision of the last compaction whose rows are deleted; −1 if there was none.
    pub fn finished_compaction(&self) -> i64 {
        self.shared.load().state.keyspace.finished()
    }

    /// The replicated membership.
    pub fn membership(&self) -> Arc<Membership> {
        self.shared.load().state.membership.clone()
    }

    /// The members by ascending id.
    pub fn members(&self) -> Vec<Member> {
        self.shared
            .load()
            .state
            .membership
            .members()
            .cloned()
            .collect()
    }

    /// The member with this id.
    pub fn member(&self, id: MemberId) -> Option<Member> {
        self.shared.load().state.membership.member(id).cloned()
    }

    /// Whether the member was removed. Its id cannot be used again.
    pub fn is_removed(&self, id: MemberId) -> bool {
        self.shared.load().state.membership.is_removed(id)
    }

    /// The cluster version; `None` until it is set.
    pub fn cluster_version(&self) -> Option<Version> {
        self.shared.load().state.membership.cluster_version()
    }

    /// Whether auth is enabled. Cheaper than [`auth`](Self::auth), for checks of every request.
    pub fn auth_enabled(&self) -> bool {
        self.shared.load().state.auth.enabled()
    }

    /// The auth state.
    pub fn auth(&self) -> Arc<AuthStore> {
        self.shared.load().state.auth.clone()
    }

    /// Checks a request as if it were applied now: first alarms, then permissions.
    pub fn permit(&self, user: &Identity, operation: &Operation<'_>) -> Result<(), ApplyError> {
        self.shared.load().state.permit(user, operation)
    }

    /// The lease table. Hold its lock only briefly, because the apply thread needs it.
    pub fn leases(&self) -> Arc<RwLock<Leases>> {
        self.shared.load().state.leases.clone()
    }

    /// The active alarms.
    pub fn alarms(&self) -> Vec<AlarmMember> {
        self.shared.load().state.alarms.list(0)
    }

    /// Size of the backend in bytes at its last commit.
    pub fn size(&self) -> u64 {
        self.shared.load().state.keyspace.sizes.total()
    }

    /// Bytes of the backend in use at its last commit.
    pub fn size_in_use(&self) -> u64 {
        self.shared.load().state.keyspace.sizes.in_use()
    }

    /// Bytes of applied changes that the database does not have yet.
    #[doc(hidden)]
    pub fn uncommitted_bytes(&self) -> usize {
        self.shared.load().backlog.bytes()
    }

    /// Whether changes cannot be stored because the disk is full.
    pub fn disk_is_full(&self) -> bool {
        self.shared
            .load()
            .state
            .keyspace
            .sizes
            .disk_is_full
            .load(Relaxed)
    }

    /// Whether a page or a row of the database has failed its checks in a read or a commit. An I/O error does not count.
    pub fn has_found_corruption(&self) -> bool {
        let read_state = self.shared.load().state.keyspace.read_states.load();
        read_state.corruption.is_found()
    }

    /// Whether the database file was deleted, moved or replaced while the store had it open. Reads and commits still
    /// work then, but no later start finds them. Blocks.
    pub fn file_is_gone(&self) -> bool {
        self.shared.file.is_gone()
    }

    /// How long the commit in progress has taken so far; zero if there is none.
    pub fn commit_duration(&self) -> Duration {
        self.shared.load().backlog.commit_duration()
    }

    /// The current raft configuration.
    pub fn conf_state(&self) -> Arc<ConfState> {
        self.shared.load().conf_state.clone()
    }

    /// The state of the backend's last commit, to be sent to another member.
    pub fn image(&self) -> Result<Image, ImageError> {
        let state = self.shared.load().state.keyspace.read_states.load();
        Image::new(
            state.view.clone(),
            state.corruption.clone(),
            self.shared.metrics.clone(),
        )
    }

    /// Begins to commit all published changes, and returns at once.
    pub fn begin_flush(&self) -> PendingCommit {
        PendingCommit::begin(self.shared.load().backlog.clone())
    }

    /// As [`image`](Self::image), but with all published changes. Blocks until they are committed, also on a full disk; see
    /// [`begin_flush`](Self::begin_flush).
    pub fn flushed_image(&self) -> Result<Image, ImageError> {
        let flushed = self.shared.load().backlog.flush();
        flushed.map_err(|error| ImageError::Backend(BackendError::Other(error.to_string())))?;
        self.image()
    }

    /// Defragments the backend while reads and writes continue. `ended` is called with the result on a thread of the
    /// store. After a success, the file has no row that was compacted before this call. The defragmentation waits for
    /// the last compaction. It also waits for an [`Image`] or an [`Answer`] that holds such rows, and fails after a minute.
    pub fn defragment(&self, ended: impl FnOnce(Result<(), FatalError>) + Send + 'static) {
        self.shared.load().backlog.defragment(Box::new(ended));
    }

    /// What the running defragmentation waits for, if anything.
    pub fn defragmentation_obstacle(&self) -> Option<Obstacle> {
        let published = self.shared.load();
        *published.backlog.obstacles.of_defragmentation.lock()
    }

    pub(crate) fn keyspace(&self) -> Arc<Keyspace> {
        self.shared.load().state.keyspace.clone()
    }

    /// A view of the backend's last commit.
    pub(crate) fn last_commit(&self) -> Arc<dyn View> {
        let published = self.shared.load();
        published.state.keyspace.read_states.load().view.clone()
    }
}

fn uninterrupted<T>(outcome: Result<T, ApplyError>) -> Option<Result<T, ApplyError>> {
    Some(outcome).filter(|outcome| !matches!(outcome, Err(ApplyError::Interrupted)))
}
