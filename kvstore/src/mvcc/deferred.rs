//! Responses whose records are read later.
//!
//! The index has the history of every key, so a read needs only its place among the changes: the first change that it
//! does not see. That also holds for a read in the middle of a transaction that writes. The apply thread therefore notes
//! a large read and goes on, and only a member whose client waits ever reads the records.
//!
//! Invariant: a deferred read returns what it would have returned at once, or fails as `Compacted`. Between two pieces it
//! holds no view of the backend, so it keeps no pages from reuse and no pending rows in memory.

use std::{
    fmt,
    net::SocketAddr,
    panic::{RefUnwindSafe, UnwindSafe},
    sync::{Arc, Weak},
    time::Instant,
};

use arc_swap::ArcSwapOption;

use super::{
    answer_pins::{AGE_MAX, AnswerPin},
    keyspace::Keyspace,
    range::{header, range},
    revision::Revision,
    view::ReadView,
};
use crate::{
    cancellation::Pace,
    error::ApplyError,
    pb::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader, response_op::Response},
};

/// The response of a range, a delete or a transaction, without the records that it returns.
/// [`Reader::answer`](crate::Reader::answer) adds them.
///
/// Until it is dropped, compaction does not delete those records. That ends after ten minutes, or after three in
/// which no piece is read. Near the quota it ends within seconds.
#[derive(Clone)]
pub struct Deferred {
    pub(super) response: Response,
    /// In the order of their operations.
    pub(super) reads: Vec<Read>,
    pub(super) hold: Arc<ReadPin>,
}

// A released `Response` is unwind safe. This only reads the store.
impl UnwindSafe for Deferred {}
impl RefUnwindSafe for Deferred {}

impl Deferred {
    /// The header of the response. The store sets only its revision.
    pub fn header_mut(&mut self) -> &mut Option<ResponseHeader> {
        match &mut self.response {
            Response::ResponseRange(response) => &mut response.header,
            Response::ResponsePut(response) => &mut response.header,
            Response::ResponseDeleteRange(response) => &mut response.header,
            Response::ResponseTxn(response) => &mut response.header,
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

/// A range that is not read yet.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Read {
    /// The operation whose records it returns. Those of a transaction count from 1 in the order in which they begin,
    /// nested ones included.
    pub operation: usize,
    pub request: RangeRequest,
    /// The first change that it does not see.
    pub end: Revision,
}

/// Executes or defers the reads of one request.
pub(crate) struct Reads {
    /// Bytes that are read at once; `None`: all.
    bytes_max: Option<usize>,
    /// Counts those bytes. It is created for the first read, because most requests have none.
    cancellation: Option<Pace>,
    operation: usize,
    deferred: Vec<Read>,
}

impl Reads {
    /// Defers nothing.
    pub(crate) fn at_once() -> Reads {
        Reads {
            bytes_max: None,
            cancellation: None,
            operation: 0,
            deferred: Vec::new(),
        }
    }

    /// Defers the read that exceeds `bytes_max`, and all after it.
    pub(crate) fn within(bytes_max: usize) -> Reads {
        Reads {
            bytes_max: Some(bytes_max),
            ..Reads::at_once()
        }
    }

    /// The next operation of a transaction begins.
    pub(crate) fn begin_operation(&mut self) {
        self.operation += 1;
    }

    /// Executes a range, or defers it and returns only its header. `end` is the first change that `view` does not see.
    pub(crate) fn range(
        &mut self,
        view: &mut ReadView<'_>,
        end: Revision,
        request: &RangeRequest,
    ) -> Result<RangeResponse, ApplyError> {
        let Some(bytes_max) = self.bytes_max else {
            return range(view, request);
        };
        if bytes_max > 0 && self.deferred.is_empty() {
            view.set_cancellation(
                self.cancellation
                    .get_or_insert_with(|| Pace::within(bytes_max)),
            );
            match range(view, request) {
                Err(ApplyError::Interrupted) => {}
                outcome => return outcome,
            }
        }
        let at = view.resolve(request.revision)?;
        self.deferred.push(Read {
            operation: self.operation,
            request: request.clone(),
            end: end.min(Revision::after(at)),
        });
        Ok(RangeResponse {
            header: header(view.current),
            ..Default::default()
        })
    }

    pub(crate) fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// Joins the deferred reads with the rest of their response. The caller must be the apply thread, or still have the
    /// view of the reads.
    pub(crate) fn defer(self, response: Response, keyspace: &Arc<SharedKeyspace>) -> Deferred {
        let oldest = self.deferred.iter().map(|read| read.end.main - 1).min();
        let at = oldest.unwrap_or(i64::MAX);
        let hold = ReadPin {
            pin: keyspace.get().map(|keyspace| keyspace.index.pin_answer(at)),
            keyspace: keyspace.clone(),
            at,
        };
        Deferred {
            response,
            reads: self.deferred,
            hold: Arc::new(hold),
        }
    }
}

/// What keeps the records of an answer readable.
pub(super) struct ReadPin {
    keyspace: Arc<SharedKeyspace>,
    /// The oldest revision that is read.
    at: i64,
    pin: Option<AnswerPin>,
}

impl ReadPin {
    pub(super) fn set_client(&self, client: SocketAddr) {
        if let Some(pin) = &self.pin {
            pin.set_client(client);
        }
    }

    /// Calls `read` with a view of the newest commit. It has the rows of the answer, unless that fails as `Compacted`.
    pub(super) fn with_view<T>(
        &self,
        cancellation: &Pace,
        read: impl FnOnce(&ReadView<'_>) -> Result<T, ApplyError>,
    ) -> Result<T, ApplyError> {
        let (Some(keyspace), Some(pin)) = (self.keyspace.get(), &self.pin) else {
            return Err(ApplyError::Compacted);
        };
        pin.advance(Instant::now());
        let view = keyspace.unpinned_view().with_cancellation(cancellation);
        // The floor rises before rows are deleted. So it is checked after the view is taken.
        if keyspace.index.floor() > self.at {
            return Err(ApplyError::Compacted);
        }
        read(&view)
    }
}

/// The keys that answers read. The store can take them away.
pub(crate) struct SharedKeyspace(ArcSwapOption<Keyspace>);

impl SharedKeyspace {
    pub(crate) fn new(keyspace: Arc<Keyspace>) -> Arc<SharedKeyspace> {
        Arc::new(SharedKeyspace(Some(keyspace).into()))
    }

    fn get(&self) -> Option<Arc<Keyspace>> {
        self.0.load_full()
    }
}

/// Keys that a snapshot has replaced. Answers that began before keep their index and their file, until this is dropped.
pub(crate) struct RetiredKeyspace {
    keyspace: Weak<SharedKeyspace>,
    since: Instant,
}

impl RetiredKeyspace {
    pub(crate) fn new(keyspace: &Arc<SharedKeyspace>) -> RetiredKeyspace {
        RetiredKeyspace {
            keyspace: Arc::downgrade(keyspace),
            since: Instant::now(),
        }
    }

    /// Whether the answers have had their time.
    pub(crate) fn is_overdue(&self) -> bool {
        self.since.elapsed() > AGE_MAX
    }
}

impl Drop for RetiredKeyspace {
    fn drop(&mut self) {
        if let Some(keyspace) = self.keyspace.upgrade() {
            keyspace.0.store(None);
        }
    }
}
