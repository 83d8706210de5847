//! Chunked responses: a single large message that is read from the store and sent incrementally.
//!
//! Invariant: a chunk is read only on demand, and only on a thread that may block on disk I/O. During the read, the
//! connection holds both a permit to read from the store and a memory permit for the chunk.
//!
//! Most of a long range's cost is in copying its rows, which runs at a low priority so that writes go first. Finding the
//! rows takes the key index's lock, so that step runs at normal priority: a thread that is preempted while it holds the
//! lock stalls every write.

use std::pin::pin;

use bytes::{BufMut, Bytes};
use futures_util::{Stream, StreamExt, stream};
use kvstore::{Answer, ApplyError};
use node_admission::{
    in_flight::{Kind, PIECE_BYTES, Share},
    offload::{DiskThreads, Offload, joined},
};
use tonic::Code;

use super::{
    error::{Result, ServerError},
    frames::PREFIX_BYTES,
    long_work::{Summary, UnaryResponse},
};

/// An RPC response, either complete or to be read in chunks.
pub enum Answered<A> {
    /// The complete response.
    Whole(A),
    /// A response that is too large to hold in memory at once.
    Pieces(Box<Pieces>),
}

/// A value that a unary handler can return, and that can be converted to an `Answered`.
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

/// A message whose length is known but whose content has not been read yet.
pub struct Pieces {
    answer: Answer,
    /// The permit for the memory that the response holds between chunks.
    share: Share,
    disk: DiskThreads,
    bulk: DiskThreads,
    /// Whether the request has modified the store.
    pub(super) is_applied: bool,
}

impl Pieces {
    pub(super) fn new(answer: Answer, mut share: Share, offload: &Offload) -> Box<Pieces> {
        share.resize(answer.bytes_held());
        answer.set_client(share.account().remote());
        Box::new(Pieces {
            is_applied: false,
            answer,
            share,
            disk: offload.disk().clone(),
            bulk: offload.bulk().clone(),
        })
    }

    /// Length of the message, without the gRPC prefix.
    pub fn length(&self) -> usize {
        self.answer.bytes_left() as usize
    }

    pub(super) fn summary(&self) -> Summary {
        summary(&self.answer)
    }

    /// Streams the message in chunks, starting with its gRPC prefix.
    pub(super) fn framed(self) -> impl Stream<Item = Result<Bytes>> + Send + 'static {
        let prefix = prefix(&self.answer);
        self.converted(prefix, Ok)
    }

    /// Streams `head` followed by the message. Each chunk is passed through `convert` on the thread that read it. The
    /// stream ends at the first error.
    pub fn converted(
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
                tracing::warn!(%error, is_applied, "failed to finish sending a large response");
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

    /// Appends the next chunk to `piece` and converts the result. If more remains, also returns the state needed to
    /// continue.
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
        // This permit is only needed until this function returns. After that, the client port charges the memory budget
        // for the chunk.
        let mut _permit = account.try_take(Kind::Answer, most);
        if _permit.is_none() {
            // Release the read permit, so that waiting for memory does not block other clients' reads.
            drop(turn);
            _permit = Some(account.take(Kind::Answer, most).await?);
            turn = account.take(Kind::Read, PIECE_BYTES).await?;
        }
        let disk = self.disk.clone();
        let bulk = self.bulk.clone();
        let locate = move || -> Result<_> {
            let rows = self.answer.locate(bytes, &mut piece)?;
            if rows.is_none() {
                piece = convert(piece)?;
            }
            // Drop a finished response on this thread, because it may hold the last reference to a database that a
            // snapshot has replaced.
            let rest = (self.length() > 0).then_some(self);
            Ok((rows, piece, convert, rest, turn))
        };
        let read = async move {
            let (rows, mut piece, mut convert, rest, turn) = disk.try_run(locate).await??;
            if let Some(rows) = rows {
                let copy = move || -> Result<_> {
                    // The thread owns the permit, because it continues if the request is cancelled.
                    let _turn = turn;
                    rows.copy(&mut piece)?;
                    Ok((convert(piece)?, convert))
                };
                (piece, convert) = bulk.try_run(copy).await??;
            }
            Ok((piece.into(), rest.map(|rest| (rest, convert))))
        };
        // This future is not polled while its client is not reading, so a separate task must release the read permit.
        joined(tokio::spawn(read)).await?
    }

    /// Reads the entire message, with its prefix, for in-process clients.
    pub(super) async fn whole(self) -> Result<Bytes> {
        let mut whole = Vec::with_capacity(PREFIX_BYTES + self.length());
        let mut pieces = pin!(self.framed());
        while let Some(piece) = pieces.next().await {
            whole.extend_from_slice(&piece?);
        }
        Ok(whole.into())
    }
}

/// Builds the error for a request that modified the store but whose response could not be produced. Clients retry after
/// most errors, which would repeat the write, so this returns an error that they do not retry.
pub(super) fn applied_but(error: ServerError) -> ServerError {
    match error {
        // etcd likewise applies a request even if its response is too large.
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

/// Builds the gRPC prefix for a response that has not been read yet and is within gRPC's size limit.
pub(super) fn prefix(answer: &Answer) -> Vec<u8> {
    let mut prefix = vec![0];
    prefix.put_u32(answer.bytes_left() as u32);
    prefix
}
