//! A response that is one message, but is read and sent in pieces.
//!
//! Invariant: a piece is read only when it is asked for, in its connection's turn, with a share of the budget, on a thread
//! that may wait for the disk.

use std::pin::pin;

use bytes::{BufMut, Bytes};
use futures_util::{Stream, StreamExt, stream};
use kvstore::{Answer, ApplyError};
use node_member::{
    in_flight::{Kind, PIECE_BYTES, Share},
    offload::DiskThreads,
};
use tonic::Code;

use super::{
    error::{Result, ServerError},
    frames::PREFIX_BYTES,
    long_work::{Summary, UnaryResponse},
};

/// The response of a call.
pub(crate) enum Answered<A> {
    Whole(A),
    Pieces(Box<Pieces>),
}

/// What a unary method returns.
pub(super) trait IntoAnswered {
    type Whole: UnaryResponse;

    fn into_answered(self) -> Answered<Self::Whole>;
}

impl<A: UnaryResponse> IntoAnswered for A {
    type Whole = A;

    fn into_answered(self) -> Answered<A> {
        Answered::Whole(self)
    }
}

impl<A: UnaryResponse> IntoAnswered for Answered<A> {
    type Whole = A;

    fn into_answered(self) -> Answered<A> {
        self
    }
}

/// A message whose length is known, and whose bytes are not read yet.
pub(crate) struct Pieces {
    answer: Answer,
    /// Counts what the answer holds between two pieces.
    share: Share,
    disk: DiskThreads,
    /// Whether the request has changed the store.
    pub(super) is_applied: bool,
}

impl Pieces {
    pub(super) fn new(answer: Answer, mut share: Share, disk: DiskThreads) -> Box<Pieces> {
        share.resize(answer.bytes_held());
        answer.set_client(share.account().remote());
        Box::new(Pieces {
            is_applied: false,
            answer,
            share,
            disk,
        })
    }

    /// Length of the message, without a prefix.
    pub(crate) fn length(&self) -> usize {
        self.answer.bytes_left() as usize
    }

    pub(super) fn summary(&self) -> Summary {
        summary(&self.answer)
    }

    /// The pieces of the message with its prefix.
    pub(super) fn framed(self) -> impl Stream<Item = Result<Bytes>> + Send + 'static {
        let prefix = prefix(&self.answer);
        self.converted(prefix, Ok)
    }

    /// The pieces of `head` and the message. Each passes `convert` on the thread that has read it. An error ends them.
    pub(crate) fn converted(
        self,
        head: Vec<u8>,
        convert: impl FnMut(Vec<u8>) -> Result<Vec<u8>> + Send + 'static,
    ) -> impl Stream<Item = Result<Bytes>> + Send + 'static {
        stream::try_unfold(Some((self, head, convert)), |state| async move {
            let Some((pieces, head, convert)) = state else {
                return Ok(None);
            };
            let is_applied = pieces.is_applied;
            let read = pieces.next(head, convert).await;
            let (piece, rest) = read.map_err(|error| {
                tracing::warn!(%error, is_applied, "a large response failed while it was sent");
                if is_applied {
                    applied_but(error)
                } else {
                    error
                }
            })?;
            let rest = rest.map(|(pieces, convert)| (pieces, Vec::new(), convert));
            Ok(Some((piece, rest)))
        })
    }

    /// Appends the next piece to `piece` and converts that. Also returns what is needed for the one after it, if any.
    async fn next<C>(
        mut self,
        mut piece: Vec<u8>,
        mut convert: C,
    ) -> Result<(Bytes, Option<(Pieces, C)>)>
    where
        C: FnMut(Vec<u8>) -> Result<Vec<u8>> + Send + 'static,
    {
        let account = self.share.account();
        let mut turn = account.take(Kind::Read, PIECE_BYTES).await?;
        let bytes = account.piece_bytes();
        let most = self.answer.piece_bytes_max(bytes);
        // The port counts the piece as soon as this returns.
        let mut _permit = account.try_take(Kind::Answer, most);
        if _permit.is_none() {
            // A wait for memory must not hold up the reads of others.
            drop(turn);
            _permit = Some(account.take(Kind::Answer, most).await?);
            turn = account.take(Kind::Read, PIECE_BYTES).await?;
        }
        let disk = self.disk.clone();
        let read = move || {
            self.answer.read(bytes, &mut piece)?;
            let piece = convert(piece)?;
            drop(turn);
            // A finished answer is dropped here: it may be the last user of a database that a snapshot has replaced.
            let rest = (self.length() > 0).then_some((self, convert));
            Ok((piece.into(), rest))
        };
        disk.try_run(read).await?
    }

    /// The whole message with its prefix, for callers within the process.
    pub(super) async fn whole(self) -> Result<Bytes> {
        let mut whole = Vec::with_capacity(PREFIX_BYTES + self.length());
        let mut pieces = pin!(self.framed());
        while let Some(piece) = pieces.next().await {
            whole.extend_from_slice(&piece?);
        }
        Ok(whole.into())
    }
}

/// The error for a request that has changed the store, and whose response has failed. Clients repeat a request after
/// most errors, so this must not be one of them.
pub(super) fn applied_but(error: ServerError) -> ServerError {
    match error {
        // etcd also applies a request whose response is too long.
        ServerError::Grpc(Code::ResourceExhausted, _) => error,
        ServerError::Apply(error) => ApplyError::AppliedUnread(Box::new(error)).into(),
        error => ServerError::Other(format!(
            "etcdserver: the transaction was applied, but its reads failed: {error}"
        )),
    }
}

pub(super) fn summary(answer: &Answer) -> Summary {
    let (returned, matched) = answer.counts();
    Summary { returned, matched }
}

/// The gRPC prefix of an answer that is not read yet, and not too long for gRPC.
pub(super) fn prefix(answer: &Answer) -> Vec<u8> {
    let mut prefix = vec![0];
    prefix.put_u32(answer.bytes_left() as u32);
    prefix
}
