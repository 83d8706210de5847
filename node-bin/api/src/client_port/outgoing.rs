//! Backpressure on responses: counts one until the socket has it, and pulls a piece when the client has taken the last.
//!
//! h2 and hyper drop a buffer when they have written its last byte, or when its stream or connection ends. So each piece
//! carries its share. Invariant: the next piece is asked for only while less than a quarter of one is unwritten.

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
use node_member::in_flight::{Account, Kind, SMALL_BYTES, Share, Stall};
use transport_http::OpenRequest;

use crate::grpc::response::ResponseBody;

/// Memory that h2 needs to queue a frame.
const FRAME_BYTES: usize = 256;

/// Bytes of a response, with their share of the budget.
pub(super) struct Piece {
    bytes: Bytes,
    share: Share,
    /// The progress of its response, and what the piece adds to the unwritten bytes.
    progress: Option<(Arc<Progress>, usize)>,
    /// The writes of its connection before it was queued.
    queued_at: u64,
}

impl Piece {
    pub(super) fn new(bytes: Bytes, account: &Account) -> Piece {
        Piece {
            share: account.charge(Kind::Answer, bytes.len() + FRAME_BYTES),
            bytes,
            progress: None,
            queued_at: 0,
        }
    }

    /// Whether the client has so little to read that it keeps nobody waiting, even if it never reads.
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
        if let Some((progress, weight)) = &self.progress {
            progress.unwritten.fetch_sub(*weight, SeqCst);
            progress.sender.wake();
        }
    }
}

struct Progress {
    /// The writes of the connection when this response last moved, or began to wait.
    moved_at: AtomicU64,
    unwritten: AtomicUsize,
    /// Set only while the sender waits for a piece to be written.
    sender: AtomicWaker,
    /// The connection is not idle before the last piece is written.
    _open: OpenRequest,
}

/// The body of a response on its way to the socket.
pub(super) struct Outgoing {
    body: ResponseBody,
    account: Account,
    progress: Arc<Progress>,
    stall: Stall,
    /// Whether a piece is asked for. Then the body is polled until it comes, because it may be granted a turn.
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

    /// Makes a piece part of this response.
    pub(super) fn follow(&self, mut piece: Piece) -> Piece {
        // A small piece may keep a large buffer alive.
        let weight = piece.remaining().max(SMALL_BYTES);
        piece.queued_at = self.account.transfer().writes.load(Relaxed);
        if self.progress.unwritten.fetch_add(weight, SeqCst) == 0 {
            self.progress.moved_at.store(piece.queued_at, Relaxed);
        }
        piece.progress = Some((Arc::clone(&self.progress), weight));
        piece
    }

    /// Drops the body, with all that it holds. The pieces that are on their way are still followed.
    pub(super) fn close(&mut self) {
        self.body = ResponseBody::Empty;
    }

    /// Ready when all pieces are written.
    pub(super) fn poll_written(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.poll_below(1, cx)
    }

    /// Ready when the client has taken nothing for seconds, while others wait.
    ///
    /// h2 serves the streams of a connection in turns. So the writes of the siblings count as progress, until a piece
    /// overtakes this response: then its own window is shut.
    pub(super) fn poll_stalled(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let progress = (self.progress.unwritten.load(SeqCst) > 0).then(|| {
            let (transfer, own) = (
                self.account.transfer(),
                self.progress.moved_at.load(Relaxed),
            );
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
