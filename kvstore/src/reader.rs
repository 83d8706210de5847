//! Reads that run concurrently with applying entries.
//!
//! Readers and the apply thread do not wait for each other: locks are only held long enough to clone a handle or to
//! visit a bounded part of the key index. Published data is immutable.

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
    cancellation::Cancellation,
    error::{ApplyError, FatalError, ImageError},
    file_identity::FileIdentity,
    flush::{Backlog, BlockReason, PendingCommit},
    image::Image,
    lease::Leases,
    membership::{Member, Membership},
    metrics::StoreMetrics,
    mvcc::{
        Deferred, KeyInterval, KeyValueHash, Revision, StreamedResponse,
        deferred::Reads,
        hash::{hash_backend, hash_kv},
        keyspace::Keyspace,
        range::{limit, range},
        txn::{self, txn_read_only},
        view::ReadView,
    },
    operation::Operation,
    pb::etcdserverpb::{
        AlarmMember, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
        response_op::Response as Op,
    },
    version::Version,
};

/// The state that the apply thread publishes to readers.
pub(crate) struct Published {
    pub state: State,
    pub conf_state: Arc<ConfState>,
    pub backlog: Arc<Backlog>,
}

/// The slot through which the apply thread publishes its state. Loading the state writes to no shared memory, so
/// readers on different cores do not contend.
pub(crate) struct Shared {
    published: ArcSwap<Published>,
    pub metrics: Arc<StoreMetrics>,
    pub file: FileIdentity,
}

impl Shared {
    pub(crate) fn new(
        published: Published,
        metrics: Arc<StoreMetrics>,
        file: FileIdentity,
    ) -> Self {
        Shared {
            published: ArcSwap::from_pointee(published),
            metrics,
            file,
        }
    }

    /// Publishes a new auth, membership and alarm state. `local_id` is this member's ID, for metrics.
    pub(crate) fn replace(&self, published: Published, local_id: MemberId) {
        let state = &published.state;
        self.metrics
            .update_metadata(local_id, &state.membership, &state.auth);
        self.published.store(Arc::new(published));
    }

    pub(crate) fn load(&self) -> Guard<Arc<Published>> {
        self.published.load()
    }
}

/// A read handle that is cheap to clone. It remains valid after a snapshot is installed. After the store is closed, it
/// reads the last published state.
#[derive(Clone)]
pub struct Reader {
    shared: Arc<Shared>,
    pub(crate) cancellation: Cancellation,
}

impl Reader {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Reader {
            shared,
            cancellation: Cancellation::default(),
        }
    }

    /// Returns a handle whose ranges, transactions and hashes can be canceled through `cancellation`.
    pub fn with_cancellation(&self, cancellation: Cancellation) -> Reader {
        Reader {
            shared: self.shared.clone(),
            cancellation,
        }
    }

    /// Executes a range request at the requested revision, or at the current one by default.
    ///
    /// # Errors
    /// Returns `FutureRevision`, `Compacted` or `Interrupted`, or `Backend` if the store is corrupt.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, ApplyError> {
        self.timed(|| self.range_with_view(request, |view| view))
    }

    /// A fast path for [`range`](Self::range) that finishes within microseconds. Returns `None` if the request needs
    /// disk I/O or a long key scan.
    pub fn range_in_memory(
        &self,
        request: &RangeRequest,
    ) -> Option<Result<RangeResponse, ApplyError>> {
        unless_interrupted(self.timed(|| self.range_with_view(request, |view| view.in_memory())))
    }

    /// Runs a range and records it in the metrics.
    fn timed<T>(&self, range: impl FnOnce() -> Result<T, ApplyError>) -> Result<T, ApplyError> {
        let started = Instant::now();
        let outcome = range();
        // Interrupted reads would distort the metric.
        if !matches!(outcome, Err(ApplyError::Interrupted)) {
            self.shared
                .metrics
                .record_range(outcome.is_ok(), started.elapsed());
        }
        outcome
    }

    fn range_with_view(
        &self,
        request: &RangeRequest,
        restrict: impl Fn(ReadView<'_>) -> ReadView<'_>,
    ) -> Result<RangeResponse, ApplyError> {
        let published = self.shared.load();
        if request.range_end.is_empty() {
            // A single-key lookup does not need to block compaction. If it races with one, retry with a view that does.
            match range(&restrict(published.state.keyspace.unpinned_view()), request) {
                Err(ApplyError::Compacted) => {}
                other => return other,
            }
        }
        let view = published.state.keyspace.view(request.revision);
        range(
            &restrict(view.with_cancellation(&self.cancellation)),
            request,
        )
    }

    /// Determines the revision at which a range will be read, without reading any records. Pass the result to
    /// [`stream_response`](Self::stream_response).
    ///
    /// # Errors
    /// Returns `FutureRevision` or `Compacted` if the requested revision cannot be read.
    pub fn defer_range(&self, request: &RangeRequest) -> Result<Deferred, ApplyError> {
        let published = self.shared.load();
        let mut reads = Reads::with_budget(0);
        let mut view = published.state.keyspace.view(request.revision);
        let end = Revision::after(view.current);
        let response = reads.range(&mut view, end, request);
        let response =
            response.inspect_err(|_| self.shared.metrics.record_range(false, Duration::ZERO))?;
        Ok(reads.defer(
            Op::ResponseRange(response),
            &published.state.response_keyspace,
        ))
    }

    /// Like [`range`](Self::range), but stops at the limit, which is useful for paginating. `count` is the number of
    /// keys visited, and is at most one more than the limit.
    ///
    /// # Errors
    /// See [`range`](Self::range).
    pub fn range_page(&self, request: &RangeRequest) -> Result<RangeResponse, ApplyError> {
        let published = self.shared.load();
        let view = published.state.keyspace.view(request.revision);
        range(
            &view.stop_at_limit().with_cancellation(&self.cancellation),
            request,
        )
    }

    /// Like [`range_page`](Self::range_page), but also stops after the record that brings the total size to `bytes`.
    ///
    /// # Errors
    /// See [`range`](Self::range).
    pub fn range_page_within(
        &self,
        request: &RangeRequest,
        bytes: usize,
    ) -> Result<RangeResponse, ApplyError> {
        let published = self.shared.load();
        let view = published.state.keyspace.view(request.revision);
        let interval = KeyInterval::new(&request.key, &request.range_end);
        let limit = limit(request).unwrap_or(usize::MAX);
        let keys = view.keys_within(interval, view.resolve(request.revision)?, limit, bytes)?;
        let request = RangeRequest {
            limit: i64::try_from(keys).unwrap_or(i64::MAX),
            ..request.clone()
        };
        range(
            &view.stop_at_limit().with_cancellation(&self.cancellation),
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
        txn_read_only(&mut view, request, &mut Reads::immediate())
    }

    /// Like [`txn_read_only`](Self::txn_read_only), but returns `None` if it needs disk I/O or a long key scan.
    pub fn txn_in_memory(&self, request: &TxnRequest) -> Option<Result<TxnResponse, ApplyError>> {
        let published = self.shared.load();
        let mut view = published.state.keyspace.view(0).in_memory();
        unless_interrupted(txn_read_only(&mut view, request, &mut Reads::immediate()))
    }

    /// Evaluates the comparisons of a read-only transaction without executing its ranges. Pass the result to
    /// [`stream_response`](Self::stream_response).
    ///
    /// # Errors
    /// See [`range`](Self::range).
    pub fn defer_txn(&self, request: &TxnRequest) -> Result<Deferred, ApplyError> {
        let published = self.shared.load();
        let mut reads = Reads::with_budget(0);
        let mut view = published
            .state
            .keyspace
            .view(0)
            .with_cancellation(&self.cancellation);
        let response = txn_read_only(&mut view, request, &mut reads)?;
        Ok(reads.defer(
            Op::ResponseTxn(response),
            &published.state.response_keyspace,
        ))
    }

    /// Returns the maximum memory in bytes that [`stream_response`](Self::stream_response) needs for sorting, or 0 if no range is sorted.
    ///
    /// # Errors
    /// See [`stream_response`](Self::stream_response).
    pub fn bytes_to_sort(&self, deferred: &Deferred) -> Result<usize, ApplyError> {
        StreamedResponse::bytes_to_sort(deferred, &self.cancellation)
    }

    /// Computes the length of a deferred response and prepares to stream it in chunks. This only needs the key index,
    /// unless a range is sorted by value or returns leased keys with `keys_only`.
    ///
    /// # Errors
    /// Returns `Compacted` or `Interrupted`, or `Backend` if the store is corrupt.
    pub fn stream_response(&self, deferred: &Deferred) -> Result<StreamedResponse, ApplyError> {
        let plan = || StreamedResponse::plan(deferred, &self.cancellation);
        if deferred.is_range() {
            self.timed(plan)
        } else {
            plan()
        }
    }

    /// Checks whether a transaction could be executed now.
    ///
    /// # Errors
    /// Returns `FutureRevision`, `Compacted`, `KeyNotFound` or `LeaseNotFound`, or `Backend` if the store is corrupt.
    pub fn check_txn(&self, request: &TxnRequest) -> Result<(), ApplyError> {
        let published = self.shared.load();
        txn::check(
            &published.state.keyspace.view(0),
            &published.state.leases.read(),
            request,
        )
        .map(drop)
    }

    /// Returns the hash of the history up to `revision` (0 means the current revision), together with the current
    /// revision. All members with the same compaction revision return the same hash.
    ///
    /// # Errors
    /// Returns `FutureRevision` or `Compacted`, or `Backend` if the store is corrupt.
    pub fn hash_kv(&self, revision: i64) -> Result<(KeyValueHash, i64), ApplyError> {
        let started = Instant::now();
        let outcome = hash_kv(
            &self.shared.load().state.keyspace,
            revision,
            &self.cancellation,
        );
        self.shared.metrics.hash_revision.record(started.elapsed());
        outcome
    }

    /// Visits each key in an interval in ascending order, with the size of its current record in bytes. Older revisions
    /// are not counted, and no rows are read. `visit` must return quickly, because it blocks writes.
    ///
    /// # Errors
    /// Returns `Interrupted` if the read is canceled.
    pub fn for_each_size(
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
        view.for_each_size(interval, visit)
    }

    /// Returns the hashes recorded by recent compactions, newest first. The list is empty if
    /// [`StoreConfig::hash_compactions`](crate::StoreConfig::hash_compactions) is off.
    pub fn compaction_hashes(&self) -> Vec<KeyValueHash> {
        self.shared.load().state.keyspace.hashes.newest_first()
    }

    /// Returns a hash of the backend as of its last commit, together with the current revision. The hash can differ
    /// between members.
    pub fn hash(&self) -> Result<(u32, i64), ApplyError> {
        let started = Instant::now();
        let published = self.shared.load();
        let read_state = published.state.keyspace.read_states.load();
        let hash = hash_backend(
            &*read_state.view,
            &read_state.corruption,
            &self.cancellation,
        )?;
        self.shared.metrics.hash.record(started.elapsed());
        Ok((hash, published.state.keyspace.current()))
    }

    /// Returns the current revision. An empty store is at revision 1.
    pub fn revision(&self) -> i64 {
        self.shared.load().state.keyspace.current()
    }

    /// Returns the revision of the last compaction, or -1 if there has been none. Earlier revisions cannot be read.
    pub fn compact_revision(&self) -> i64 {
        self.shared.load().state.keyspace.compacted()
    }

    /// Returns the revision of the last compaction whose rows have been deleted, or -1 if there has been none.
    pub fn finished_compaction(&self) -> i64 {
        self.shared.load().state.keyspace.finished_compaction()
    }

    /// Returns the replicated membership.
    pub fn membership(&self) -> Arc<Membership> {
        self.shared.load().state.membership.clone()
    }

    /// Returns the members in ascending ID order.
    pub fn members(&self) -> Vec<Member> {
        self.shared
            .load()
            .state
            .membership
            .members()
            .cloned()
            .collect()
    }

    /// Looks up a member by ID.
    pub fn member(&self, id: MemberId) -> Option<Member> {
        self.shared.load().state.membership.member(id).cloned()
    }

    /// Returns whether the member has been removed, in which case its ID cannot be reused.
    pub fn is_removed(&self, id: MemberId) -> bool {
        self.shared.load().state.membership.is_removed(id)
    }

    /// Returns the cluster version, or `None` until it is set.
    pub fn cluster_version(&self) -> Option<Version> {
        self.shared.load().state.membership.cluster_version()
    }

    /// Returns whether auth is enabled. This is cheaper than [`auth`](Self::auth), so it suits per-request checks.
    pub fn auth_enabled(&self) -> bool {
        self.shared.load().state.auth.enabled()
    }

    /// Returns the auth state.
    pub fn auth(&self) -> Arc<AuthStore> {
        self.shared.load().state.auth.clone()
    }

    /// Checks a request as if it were applied now: first alarms, then permissions.
    pub fn permit(&self, user: &Identity, operation: &Operation<'_>) -> Result<(), ApplyError> {
        self.shared.load().state.check_allowed(user, operation)
    }

    /// Returns the lease table. Hold its lock only briefly, because the apply thread needs it.
    pub fn leases(&self) -> Arc<RwLock<Leases>> {
        self.shared.load().state.leases.clone()
    }

    /// Returns the active alarms.
    pub fn alarms(&self) -> Vec<AlarmMember> {
        self.shared.load().state.alarms.list(0)
    }

    /// Returns the size of the backend in bytes as of its last commit.
    pub fn size(&self) -> u64 {
        self.shared.load().state.keyspace.sizes.total()
    }

    /// Returns the number of bytes in use in the backend as of its last commit.
    pub fn size_in_use(&self) -> u64 {
        self.shared.load().state.keyspace.sizes.in_use()
    }

    /// Returns the size in bytes of the applied changes that have not been committed yet.
    pub fn uncommitted_bytes(&self) -> usize {
        self.shared.load().backlog.bytes()
    }

    /// Returns whether changes cannot be stored because the disk is full.
    pub fn disk_is_full(&self) -> bool {
        self.shared
            .load()
            .state
            .keyspace
            .sizes
            .disk_is_full
            .load(Relaxed)
    }

    /// Returns whether a read or commit has found a corrupt page or row. I/O errors do not count as corruption.
    pub fn has_found_corruption(&self) -> bool {
        let read_state = self.shared.load().state.keyspace.read_states.load();
        read_state.corruption.is_set()
    }

    /// Returns whether the database file was deleted, moved or replaced while the store had it open. Reads and commits
    /// still work in that case, but the data will be missing after a restart. This method blocks on the file system.
    pub fn file_is_gone(&self) -> bool {
        self.shared.file.is_gone()
    }

    /// Returns how long the commit in progress has taken so far, or zero if there is none. A large delete is written
    /// in parts, and only the current part counts. The last part includes the sync of all of them.
    pub fn commit_duration(&self) -> Duration {
        self.shared.load().backlog.commit_duration()
    }

    /// Returns the current raft configuration.
    pub fn conf_state(&self) -> Arc<ConfState> {
        self.shared.load().conf_state.clone()
    }

    /// Returns an image of the backend's last commit, for sending to another member.
    pub fn image(&self) -> Result<Image, ImageError> {
        let state = self.shared.load().state.keyspace.read_states.load();
        Image::new(
            state.view.clone(),
            state.corruption.clone(),
            self.shared.metrics.clone(),
        )
    }

    /// Starts committing all published changes and returns immediately.
    pub fn start_flush(&self) -> PendingCommit {
        PendingCommit::start(self.shared.load().backlog.clone())
    }

    /// Like [`image`](Self::image), but includes all published changes. Blocks until they are committed, even if the
    /// disk is full. Use [`start_flush`](Self::start_flush) to avoid blocking.
    pub fn flushed_image(&self) -> Result<Image, ImageError> {
        let flush_result = self.shared.load().backlog.flush();
        flush_result
            .map_err(|error| ImageError::Backend(BackendError::Other(error.to_string())))?;
        self.image()
    }

    /// Defragments the backend while reads and writes continue, and calls `on_done` with the result on a store thread. On
    /// success, the file contains no row that was compacted before this call.
    ///
    /// Defragmentation waits for the last compaction to finish, and for any [`Image`] or [`StreamedResponse`] that still needs
    /// compacted rows. It fails if those readers block it for over a minute.
    pub fn defragment(&self, on_done: impl FnOnce(Result<(), FatalError>) + Send + 'static) {
        self.shared.load().backlog.defragment(Box::new(on_done));
    }

    /// Returns what the running defragmentation is blocked on, if anything.
    pub fn defragmentation_block_reason(&self) -> Option<BlockReason> {
        let published = self.shared.load();
        *published.backlog.blockers.defragmentation.lock()
    }

    pub(crate) fn keyspace(&self) -> Arc<Keyspace> {
        self.shared.load().state.keyspace.clone()
    }

    /// Returns a view of the backend's last commit.
    pub(crate) fn last_commit(&self) -> Arc<dyn View> {
        let published = self.shared.load();
        published.state.keyspace.read_states.load().view.clone()
    }
}

fn unless_interrupted<T>(outcome: Result<T, ApplyError>) -> Option<Result<T, ApplyError>> {
    Some(outcome).filter(|outcome| !matches!(outcome, Err(ApplyError::Interrupted)))
}
