//! Backpressure on responses. A response is charged to the in-flight budget until it has been written to the socket,
//! and its next chunk is produced only when the client has consumed the previous one.
//!
//! h2 and hyper drop a buffer once they have written its last byte, or when its stream or connection closes. Each chunk
//! ([`Piece`]) owns its memory permit, so the permit is released at that same moment.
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
use node_admission::in_flight::{Account, Kind, SMALL_BYTES, Share, Stall};
use node_grpc::response::ResponseBody;
use transport_http::OpenRequest;

/// Memory that h2 needs to queue a frame.
const FRAME_BYTES: usize = 256;

/// A chunk of a response, together with its permit from the in-flight budget.
pub(super) struct Piece {
    bytes: Bytes,
    share: Share,
    /// The progress tracker of the response that this chunk belongs to, and the number of bytes that this chunk adds to
    /// the tracker's `unwritten` count.
    progress: Option<(Arc<Progress>, usize)>,
    /// The number of writes that the connection had made when this chunk was queued.
    queued_at: u64,
}

impl Piece {
    pub(super) fn new(bytes: Bytes, account: &Account) -> Piece {
        account.transfer().unwritten.fetch_add(1, Relaxed);
        Piece {
            share: account.charge(Kind::Answer, bytes.len() + FRAME_BYTES),
            bytes,
            progress: None,
            queued_at: 0,
        }
    }

    /// Splits off the first `length` bytes. The rest keeps the permit and the weight of the whole chunk, because the
    /// buffer is freed only when the rest has been written.
    pub(super) fn split_to(&mut self, length: usize) -> Piece {
        let account = self.share.account();
        account.transfer().unwritten.fetch_add(1, Relaxed);
        Piece {
            bytes: self.bytes.split_to(length),
            share: account.charge(Kind::Answer, FRAME_BYTES),
            progress: (self.progress.as_ref()).map(|(progress, _)| (Arc::clone(progress), 0)),
            queued_at: self.queued_at,
        }
    }

    /// Whether the connection has so little unsent data that it cannot make other clients wait for memory, even if its
    /// own client never reads that data.
    pub(super) fn is_quiet(&self) -> bool {
        self.share.account().is_quiet(Kind::Answer)
    }
}

impl Buf for Piece {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        if let Some((progress, _)) = &self.progress {
            let transfer = self.share.account().transfer();
            transfer.newest_written.fetch_max(self.queued_at, Relaxed);
            let writes = transfer.writes.fetch_add(1, Relaxed);
            progress.moved_at.store(writes + 1, Relaxed);
        }
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        let transfer = self.share.account().transfer();
        transfer.unwritten.fetch_sub(1, Relaxed);
        if let Some((progress, weight @ 1..)) = &self.progress {
            progress.unwritten.fetch_sub(*weight, SeqCst);
            progress.sender.wake();
        }
    }
}

struct Progress {
    /// The number of writes that the connection had made when this response last made progress or started waiting.
    moved_at: AtomicU64,
    unwritten: AtomicUsize,
    /// The waker of the sending task. It is registered only while that task is waiting for a chunk to be written.
    sender: AtomicWaker,
    /// Keeps the connection from counting as idle until the last chunk has been written.
    _open: OpenRequest,
}

/// A response body that is being written to the socket.
pub(super) struct Outgoing {
    body: ResponseBody,
    account: Account,
    progress: Arc<Progress>,
    stall: Stall,
    /// Whether the body has been asked for a chunk and has not yielded it yet. If so, it must be polled until it does,
    /// because it may be granted a memory permit in the meantime.
    is_pulling: bool,
}

impl Outgoing {
    pub(super) fn new(body: ResponseBody, account: Account, open: OpenRequest) -> Outgoing {
        Outgoing {
            body,
            account,
            progress: Arc::new(Progress {
                moved_at: AtomicU64::default(),
                unwritten: AtomicUsize::default(),
                sender: AtomicWaker::new(),
                _open: open,
            }),
            stall: Stall::default(),
            is_pulling: false,
        }
    }

    pub(super) fn account(&self) -> &Account {
        &self.account
    }

    /// Starts tracking a chunk as part of this response.
    pub(super) fn follow(&self, mut piece: Piece) -> Piece {
        // Count every chunk as at least `SMALL_BYTES`, because a small chunk may keep a large buffer alive.
        let weight = piece.remaining().max(SMALL_BYTES);
        piece.queued_at = self.account.transfer().writes.load(Relaxed);
        if self.progress.unwritten.fetch_add(weight, SeqCst) == 0 {
            self.progress.moved_at.store(piece.queued_at, Relaxed);
        }
        piece.progress = Some((Arc::clone(&self.progress), weight));
        piece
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
            let transfer = self.account.transfer();
            let own = self.progress.moved_at.load(Relaxed);
            match transfer.newest_written.load(Relaxed) > own {
                true => own,
                false => transfer.writes.load(Relaxed),
            }
        });
        self.stall.poll(&self.account, progress, cx)
    }

    fn poll_below(&self, bytes: usize, cx: &mut Context<'_>) -> Poll<()> {
        let is_below = || self.progress.unwritten.load(SeqCst) < bytes;
        if !is_below() {
            self.progress.sender.register(cx.waker());
            if !is_below() {
                return Poll::Pending;
            }
        }
        Poll::Ready(())
    }
}

impl Body for Outgoing {
    type Data = Piece;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Piece>, axum::Error>>> {
        let this = &mut *self;
        if !this.is_pulling && this.progress.unwritten.load(SeqCst) > 0 {
            ready!(this.poll_below(this.account.piece_bytes() / 4, cx));
        }
        this.is_pulling = true;
        let frame = ready!(Pin::new(&mut this.body).poll_frame(cx));
        this.is_pulling = false;
        let piece = |bytes| this.follow(Piece::new(bytes, &this.account));
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
