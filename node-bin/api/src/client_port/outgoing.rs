//! Counts a response until the socket has it, and asks for its pieces only while there is room.
//!
//! h2 and hyper drop a buffer when they have written its last byte, or when its stream or connection ends. So each piece
//! carries its share. Invariant: the next piece is asked for only while less than `AHEAD_BYTES` are unwritten.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes};
use futures_util::task::AtomicWaker;
use http_body::{Body, Frame, SizeHint};
use node_member::in_flight::{Account, Kind, PIECE_BYTES, Share, Stall, Taking};

use crate::grpc::{response::ResponseBody, traffic::Traffic};

/// Unwritten bytes of a response at which no more is asked for.
const AHEAD_BYTES: usize = 64 << 10;
/// A smaller piece counts as this much of them, because it may keep a large buffer alive.
const PIECE_BYTES_MIN: usize = AHEAD_BYTES / 4;
/// Memory that h2 needs to queue a frame.
const FRAME_BYTES: usize = 256;

/// Bytes of a response, with their share of the budget.
pub(super) struct Piece {
    bytes: Bytes,
    share: Share,
    /// The progress of its response, and what the piece adds to the unwritten bytes.
    progress: Option<(Arc<Progress>, usize)>,
}

impl Piece {
    pub(super) fn new(bytes: Bytes, account: &Account) -> Piece {
        Piece::within(bytes, account.charge(Kind::Answer, 0))
    }

    fn within(bytes: Bytes, mut share: Share) -> Piece {
        share.resize(bytes.len() + FRAME_BYTES);
        Piece {
            bytes,
            share,
            progress: None,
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
            progress.written.fetch_add(count as u64, SeqCst);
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

#[derive(Default)]
struct Progress {
    written: AtomicU64,
    unwritten: AtomicUsize,
    /// Set only while the sender waits for a piece to be written.
    sender: AtomicWaker,
}

/// The body of a response on its way to the socket.
pub(super) struct Outgoing {
    body: ResponseBody,
    account: Account,
    /// Whether memory is reserved before a piece is asked for.
    reserves: bool,
    reserving: Option<Taking>,
    reserved: Option<Share>,
    progress: Arc<Progress>,
    stall: Stall,
}

impl Outgoing {
    pub(super) fn new(body: ResponseBody, traffic: Traffic, account: Account) -> Outgoing {
        // A body of a known size is in memory already.
        let reserves = traffic == Traffic::Pieces && body.size_hint().exact().is_none();
        Outgoing {
            body,
            account,
            reserves,
            reserving: None,
            reserved: None,
            progress: Arc::default(),
            stall: Stall::default(),
        }
    }

    pub(super) fn account(&self) -> &Account {
        &self.account
    }

    /// Makes a piece part of this response.
    pub(super) fn follow(&self, mut piece: Piece) -> Piece {
        let weight = piece.remaining().max(PIECE_BYTES_MIN);
        self.progress.unwritten.fetch_add(weight, SeqCst);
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

    /// Ready when the client has taken nothing for a minute, while others wait.
    pub(super) fn poll_stalled(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let has_unwritten = self.progress.unwritten.load(SeqCst) > 0;
        let progress = has_unwritten.then(|| self.progress.written.load(SeqCst));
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
        ready!(this.poll_below(AHEAD_BYTES, cx));
        if this.reserves && this.reserved.is_none() {
            let take = || this.account.take(Kind::Answer, PIECE_BYTES);
            let share = ready!(Pin::new(this.reserving.get_or_insert_with(take)).poll(cx));
            this.reserving = None;
            this.reserved = Some(share.map_err(axum::Error::new)?);
        }
        let frame = ready!(Pin::new(&mut this.body).poll_frame(cx));
        let reserved = this.reserved.take();
        let piece = |bytes| {
            this.follow(match reserved {
                Some(share) => Piece::within(bytes, share),
                None => Piece::new(bytes, &this.account),
            })
        };
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
