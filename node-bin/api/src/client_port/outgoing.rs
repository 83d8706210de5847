//! Backpressure on responses. A response is charged to the in-flight budget until it has been written to the socket,
//! and its next chunk is produced only when the client has consumed the previous one.
//!
//! h2 and hyper drop a buffer once they have written its last byte, or when its stream or connection closes. Each chunk
//! ([`Chunk`]) owns its memory permit, so the permit is released at that same moment.
//!
//! Invariant: the next chunk is requested only when less than a quarter of a chunk remains unwritten.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{
            AtomicU64, AtomicUsize,
            Ordering::{Relaxed, SeqCst},
        },
    },
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes};
use futures_util::task::AtomicWaker;
use http_body::{Body, Frame, SizeHint};
use node_admission::in_flight::{Account, Kind, Permit, SMALL_BYTES, Stall};
use node_grpc::response::ResponseBody;
use transport_http::OpenRequest;

/// Memory that h2 needs to queue a frame.
const FRAME_OVERHEAD_BYTES: usize = 256;

/// A chunk of a response, together with its permit from the in-flight budget.
pub(super) struct Chunk {
    bytes: Bytes,
    permit: Permit,
    /// The progress tracker of the response that this chunk belongs to, and the number of bytes that this chunk adds to
    /// the tracker's `unwritten` count.
    progress: Option<(Arc<Progress>, usize)>,
    /// The number of writes that the connection had made when this chunk was queued.
    writes_when_queued: u64,
}

impl Chunk {
    pub(super) fn new(bytes: Bytes, account: &Account) -> Chunk {
        account.progress().unwritten.fetch_add(1, Relaxed);
        Chunk {
            permit: account.charge(Kind::Response, bytes.len() + FRAME_OVERHEAD_BYTES),
            bytes,
            progress: None,
            writes_when_queued: 0,
        }
    }

    /// Splits off the first `length` bytes. The rest keeps the permit and the weight of the whole chunk, because the
    /// buffer is freed only when the rest has been written.
    pub(super) fn split_to(&mut self, length: usize) -> Chunk {
        let account = self.permit.account();
        account.progress().unwritten.fetch_add(1, Relaxed);
        Chunk {
            bytes: self.bytes.split_to(length),
            permit: account.charge(Kind::Response, FRAME_OVERHEAD_BYTES),
            progress: (self.progress.as_ref()).map(|(progress, _)| (Arc::clone(progress), 0)),
            writes_when_queued: self.writes_when_queued,
        }
    }

    /// Whether the connection has so little unsent data that it cannot make other clients wait for memory, even if its
    /// own client never reads that data.
    pub(super) fn is_quiet(&self) -> bool {
        self.permit.account().is_quiet(Kind::Response)
    }
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        if let Some((progress, _)) = &self.progress {
            let connection_progress = self.permit.account().progress();
            connection_progress
                .newest_written
                .fetch_max(self.writes_when_queued, Relaxed);
            let writes = connection_progress.writes.fetch_add(1, Relaxed);
            progress.writes_at_last_progress.store(writes + 1, Relaxed);
        }
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        let connection_progress = self.permit.account().progress();
        connection_progress.unwritten.fetch_sub(1, Relaxed);
        if let Some((progress, weight @ 1..)) = &self.progress {
            progress.unwritten.fetch_sub(*weight, SeqCst);
            progress.sender_waker.wake();
        }
    }
}

struct Progress {
    /// The number of writes that the connection had made when this response last made progress or started waiting.
    writes_at_last_progress: AtomicU64,
    unwritten: AtomicUsize,
    /// The waker of the sending task. It is registered only while that task is waiting for a chunk to be written.
    sender_waker: AtomicWaker,
    /// Keeps the connection from counting as idle until the last chunk has been written.
    _open_request: OpenRequest,
}

/// A response body that is being written to the socket.
pub(super) struct OutgoingBody {
    body: ResponseBody,
    account: Account,
    progress: Arc<Progress>,
    stall: Stall,
    /// Whether the body has been asked for a chunk and has not yielded it yet. If so, it must be polled until it does,
    /// because it may be granted a memory permit in the meantime.
    is_pulling: bool,
}

impl OutgoingBody {
    pub(super) fn new(
        body: ResponseBody,
        account: Account,
        open_request: OpenRequest,
    ) -> OutgoingBody {
        OutgoingBody {
            body,
            account,
            progress: Arc::new(Progress {
                writes_at_last_progress: AtomicU64::default(),
                unwritten: AtomicUsize::default(),
                sender_waker: AtomicWaker::new(),
                _open_request: open_request,
            }),
            stall: Stall::default(),
            is_pulling: false,
        }
    }

    pub(super) fn account(&self) -> &Account {
        &self.account
    }

    /// Starts tracking a chunk as part of this response.
    pub(super) fn track(&self, mut chunk: Chunk) -> Chunk {
        // Count every chunk as at least `SMALL_BYTES`, because a small chunk may keep a large buffer alive.
        let weight = chunk.remaining().max(SMALL_BYTES);
        chunk.writes_when_queued = self.account.progress().writes.load(Relaxed);
        if self.progress.unwritten.fetch_add(weight, SeqCst) == 0 {
            self.progress
                .writes_at_last_progress
                .store(chunk.writes_when_queued, Relaxed);
        }
        chunk.progress = Some((Arc::clone(&self.progress), weight));
        chunk
    }

    /// Drops the body and everything it holds. Chunks that are already queued are still tracked.
    pub(super) fn close(&mut self) {
        self.body = ResponseBody::Empty;
    }

    /// Ready when all chunks have been written.
    pub(super) fn poll_written(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.poll_below(1, cx)
    }

    /// Ready when the client has not read anything for several seconds while other clients are waiting for memory.
    ///
    /// h2 serves a connection's streams round-robin, so writes on the connection's other streams also count as progress
    /// for this response. They stop counting once h2 writes a chunk that was queued after this response last made
    /// progress, because that shows that this stream's own flow-control window is closed.
    pub(super) fn poll_stalled(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let progress = (self.progress.unwritten.load(SeqCst) > 0).then(|| {
            let connection_progress = self.account.progress();
            let last_progress = self.progress.writes_at_last_progress.load(Relaxed);
            if connection_progress.newest_written.load(Relaxed) > last_progress {
                last_progress
            } else {
                connection_progress.writes.load(Relaxed)
            }
        });
        self.stall.poll(&self.account, progress, cx)
    }

    fn poll_below(&self, bytes: usize, cx: &mut Context<'_>) -> Poll<()> {
        let is_below = || self.progress.unwritten.load(SeqCst) < bytes;
        if !is_below() {
            self.progress.sender_waker.register(cx.waker());
            if !is_below() {
                return Poll::Pending;
            }
        }
        Poll::Ready(())
    }
}

impl Body for OutgoingBody {
    type Data = Chunk;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, axum::Error>>> {
        let this = &mut *self;
        if !this.is_pulling && this.progress.unwritten.load(SeqCst) > 0 {
            ready!(this.poll_below(this.account.chunk_bytes() / 4, cx));
        }
        this.is_pulling = true;
        let frame = ready!(Pin::new(&mut this.body).poll_frame(cx));
        this.is_pulling = false;
        let to_chunk = |bytes| this.track(Chunk::new(bytes, &this.account));
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(to_chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
