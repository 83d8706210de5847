//! Deferred reads: responses whose records are read after the request has been applied.
//!
//! The index holds the history of every key, so the result of a read depends only on the point in that history at which
//! it runs, given as a main and sub revision. This is true even for a read in the middle of a write transaction. The
//! apply thread can therefore just record that point for a large read and move on. Only the member whose client is
//! waiting ever reads the records.
//!
//! Invariant: a deferred read either returns the same result as an immediate read or fails with `Compacted`. It holds
//! no backend view between chunks, so it neither prevents page reuse nor keeps pending rows in memory.

use std::{
    fmt,
    net::SocketAddr,
    panic::{RefUnwindSafe, UnwindSafe},
    sync::{Arc, Weak},
    time::Instant,
};

use arc_swap::ArcSwapOption;

use super::{
    keyspace::Keyspace,
    range::{header, range},
    response_pins::{MAX_PIN_AGE, ResponsePin},
    revision::Revision,
    view::ReadView,
};
use crate::{
    cancellation::Cancellation,
    error::ApplyError,
    pb::etcdserverpb::{
        RangeRequest, RangeResponse, ResponseHeader, TxnResponse, response_op::Response,
    },
};

/// The response to a range, delete or transaction, before its records have been read. Pass it to
/// [`Reader::stream_response`](crate::Reader::stream_response) to read them.
///
/// Compaction does not delete those records while this value exists. The protection expires after ten minutes, or after
/// three minutes in which no chunk is read. It also expires once new writes have used half of the space that was left
/// below the quota when a compaction started to wait for it.
#[derive(Clone)]
pub struct Deferred {
    pub(super) response: Response,
    /// The deferred reads, in operation order.
    pub(super) reads: Vec<Read>,
    pub(super) pin: Arc<ReadPin>,
    pub(super) spare_bytes: usize,
}

// The public `Response` enum contains a `Deferred` and must stay unwind safe. These impls are sound because a
// `Deferred` only reads from the store.
impl UnwindSafe for Deferred {}
impl RefUnwindSafe for Deferred {}

impl Deferred {
    /// Lets a `keys_only` response keep this many bytes in memory, if it would otherwise read rows twice for their leases.
    pub fn set_spare_bytes(&mut self, bytes: usize) {
        self.spare_bytes = bytes;
    }

    /// Returns the header of the response. The store sets only its revision.
    pub fn header_mut(&mut self) -> &mut Option<ResponseHeader> {
        match &mut self.response {
            Response::ResponseRange(response) => &mut response.header,
            Response::ResponsePut(response) => &mut response.header,
            Response::ResponseDeleteRange(response) => &mut response.header,
            Response::ResponseTxn(response) => &mut response.header,
        }
    }

    /// Returns the response of a transaction. Its last results may be removed, and their reads are then skipped.
    #[doc(hidden)]
    pub fn txn_mut(&mut self) -> Option<&mut TxnResponse> {
        match &mut self.response {
            Response::ResponseTxn(response) => Some(response),
            _ => None,
        }
    }

    pub(crate) fn is_range(&self) -> bool {
        matches!(self.response, Response::ResponseRange(_))
    }
}

impl PartialEq for Deferred {
    fn eq(&self, other: &Self) -> bool {
        self.response == other.response && self.reads == other.reads
    }
}

impl fmt::Debug for Deferred {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Deferred")
            .field("response", &self.response)
            .field("reads", &self.reads)
            .finish_non_exhaustive()
    }
}

/// A range that has not been read yet.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Read {
    /// The operation that this read belongs to. A transaction's operations, including nested ones, are numbered from 1
    /// in the order in which they start.
    pub operation: usize,
    pub request: RangeRequest,
    /// The first change that this read must not see.
    pub end: Revision,
}

/// Executes or defers the reads of one request.
pub(crate) struct Reads {
    /// Maximum number of bytes to read immediately, or `None` for no limit.
    max_bytes: Option<usize>,
    /// Counts the bytes read so far. Created on the first read, because most requests have none.
    cancellation: Option<Cancellation>,
    operation: usize,
    deferred: Vec<Read>,
}

impl Reads {
    /// Creates a policy that executes all reads immediately.
    pub(crate) fn immediate() -> Reads {
        Reads {
            max_bytes: None,
            cancellation: None,
            operation: 0,
            deferred: Vec::new(),
        }
    }

    /// Creates a policy that executes reads immediately until their total size would exceed `max_bytes`. The read that
    /// crosses the limit is deferred, and so are all later reads.
    pub(crate) fn with_budget(max_bytes: usize) -> Reads {
        Reads {
            max_bytes: Some(max_bytes),
            ..Reads::immediate()
        }
    }

    /// Advances to the next operation of a transaction.
    pub(crate) fn start_operation(&mut self) {
        self.operation += 1;
    }

    /// Executes a range, or defers it and returns only its header. `end` is the first change that `view` does not see.
    pub(crate) fn range(
        &mut self,
        view: &mut ReadView<'_>,
        end: Revision,
        request: &RangeRequest,
    ) -> Result<RangeResponse, ApplyError> {
        let Some(max_bytes) = self.max_bytes else {
            return range(view, request);
        };
        if max_bytes > 0 && self.deferred.is_empty() {
            view.set_cancellation(
                self.cancellation
                    .get_or_insert_with(|| Cancellation::with_byte_limit(max_bytes)),
            );
            match range(view, request) {
                Err(ApplyError::Interrupted) => {}
                outcome => return outcome,
            }
        }
        let revision = view.resolve(request.revision)?;
        self.deferred.push(Read {
            operation: self.operation,
            request: request.clone(),
            end: end.min(Revision::after(revision)),
        });
        Ok(RangeResponse {
            header: header(view.current),
            ..Default::default()
        })
    }

    pub(crate) fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// Combines the deferred reads with the rest of their response. The caller must be the apply thread, or must still
    /// hold the view that the reads used.
    pub(crate) fn defer(self, response: Response, keyspace: &Arc<SharedKeyspace>) -> Deferred {
        let oldest = self.deferred.iter().map(|read| read.end.main - 1).min();
        let revision = oldest.unwrap_or(i64::MAX);
        Deferred {
            spare_bytes: 0,
            response,
            reads: self.deferred,
            pin: ReadPin::new(keyspace, revision),
        }
    }
}

/// Keeps the records of a deferred response readable.
pub(crate) struct ReadPin {
    keyspace: Arc<SharedKeyspace>,
    /// The oldest revision that the response reads.
    revision: i64,
    pin: Option<ResponsePin>,
}

impl ReadPin {
    /// Pins `revision`, which no compaction may be about to pass.
    pub(crate) fn new(keyspace: &Arc<SharedKeyspace>, revision: i64) -> Arc<ReadPin> {
        Arc::new(ReadPin {
            pin: keyspace
                .get()
                .map(|keyspace| keyspace.index.pin_response(revision)),
            keyspace: keyspace.clone(),
            revision,
        })
    }

    pub(super) fn set_client(&self, client: SocketAddr) {
        if let Some(pin) = &self.pin {
            pin.set_client(client);
        }
    }

    /// Calls `read` with a view of the newest commit. Fails with `Compacted` if that view may no longer contain the
    /// response's rows.
    pub(super) fn with_view<T>(
        &self,
        cancellation: &Cancellation,
        read: impl FnOnce(&ReadView<'_>) -> Result<T, ApplyError>,
    ) -> Result<T, ApplyError> {
        let (Some(keyspace), Some(pin)) = (self.keyspace.get(), &self.pin) else {
            return Err(ApplyError::Compacted);
        };
        pin.record_progress(Instant::now());
        let view = keyspace.unpinned_view().with_cancellation(cancellation);
        // Check the oldest readable revision (the floor) only after taking the view, because compaction raises the
        // floor before it deletes rows.
        if keyspace.index.floor() > self.revision {
            return Err(ApplyError::Compacted);
        }
        read(&view)
    }
}

/// A revocable handle through which streamed responses access the keyspace.
pub(crate) struct SharedKeyspace(ArcSwapOption<Keyspace>);

impl SharedKeyspace {
    pub(crate) fn new(keyspace: Arc<Keyspace>) -> Arc<SharedKeyspace> {
        Arc::new(SharedKeyspace(Some(keyspace).into()))
    }

    fn get(&self) -> Option<Arc<Keyspace>> {
        self.0.load_full()
    }
}

/// A keyspace that has been replaced by a snapshot. Responses that were already in progress can use its index and file
/// until this value is dropped.
pub(crate) struct RetiredKeyspace {
    keyspace: Weak<SharedKeyspace>,
    retired_at: Instant,
}

impl RetiredKeyspace {
    pub(crate) fn new(keyspace: &Arc<SharedKeyspace>) -> RetiredKeyspace {
        RetiredKeyspace {
            keyspace: Arc::downgrade(keyspace),
            retired_at: Instant::now(),
        }
    }

    /// Returns whether the grace period for responses that still use this keyspace has expired.
    pub(crate) fn is_expired(&self) -> bool {
        self.retired_at.elapsed() > MAX_PIN_AGE
    }
}

impl Drop for RetiredKeyspace {
    fn drop(&mut self) {
        if let Some(keyspace) = self.keyspace.upgrade() {
            keyspace.0.store(None);
        }
    }
}
