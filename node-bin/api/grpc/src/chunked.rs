//! Chunked responses: a single large message that is read from the store and sent incrementally.
//!
//! Invariant: a chunk is read only on demand, and only on a thread that may block on disk I/O. During the read, the
//! connection holds both a permit to read from the store and a memory permit for the chunk.
//!
//! Most of a long range's cost is in copying its rows, which runs at a low priority so that writes go first. Finding the
//! rows takes the key index's lock, so that step runs at normal priority: a thread that is preempted while it holds the
//! lock stalls every write.
//!
//! If the rows are scattered and the budget has memory to spare, many chunks are read at once and kept in the response.

use std::{pin::pin, sync::Arc};

use bytes::{BufMut, Bytes};
use futures_util::{Stream, StreamExt, stream};
use kvstore::{ApplyError, StreamedResponse};
use node_admission::{
    in_flight::{CHUNK_BYTES, Kind, Permit},
    offload::{DiskThreads, Offload, joined},
};
use tokio::sync::Semaphore;
use tonic::Code;

use super::{
    error::{Result, ServerError},
    frames::PREFIX_BYTES,
    long_work::{Summary, UnaryResponse},
};

/// The lengths to try for reading ahead.
const READ_AHEAD_BYTES: [usize; 4] = [16 << 20, 8 << 20, 4 << 20, 2 << 20];

/// An RPC response, either complete or to be read in chunks.
pub enum MaybeChunked<A> {
    /// The complete response.
    Complete(A),
    /// A response that is too large to hold in memory at once.
    Chunked(Box<ChunkedResponse>),
}

/// A value that a unary handler can return, and that can be converted to a `MaybeChunked`.
pub(super) trait IntoMaybeChunked {
    type Complete: UnaryResponse;

    fn into_maybe_chunked(self) -> MaybeChunked<Self::Complete>;
}

impl<A: UnaryResponse> IntoMaybeChunked for A {
    type Complete = A;

    fn into_maybe_chunked(self) -> MaybeChunked<A> {
        MaybeChunked::Complete(self)
    }
}

impl<A: UnaryResponse> IntoMaybeChunked for MaybeChunked<A> {
    type Complete = A;

    fn into_maybe_chunked(self) -> MaybeChunked<A> {
        self
    }
}

/// A message whose length is known but whose content has not been read yet.
pub struct ChunkedResponse {
    response: StreamedResponse,
    /// The permit for the memory that the response holds between chunks.
    permit: Permit,
    /// The permit for what was last read ahead.
    read_ahead_permit: Option<Permit>,
    disk_threads: DiskThreads,
    bulk_threads: DiskThreads,
    read_aheads: Arc<Semaphore>,
    /// Whether the request has modified the store.
    pub(super) is_applied: bool,
}

impl ChunkedResponse {
    pub(super) fn new(
        response: StreamedResponse,
        mut permit: Permit,
        offload: &Offload,
    ) -> Box<ChunkedResponse> {
        permit.resize(response.bytes_held());
        response.set_client(permit.account().remote());
        Box::new(ChunkedResponse {
            is_applied: false,
            response,
            permit,
            read_ahead_permit: None,
            disk_threads: offload.disk().clone(),
            bulk_threads: offload.bulk().clone(),
            read_aheads: offload.read_aheads().clone(),
        })
    }

    /// Length of the message, without the gRPC prefix.
    pub fn length(&self) -> usize {
        self.response.bytes_left() as usize
    }

    pub(super) fn summary(&self) -> Summary {
        summary(&self.response)
    }

    /// Streams the message in chunks, starting with its gRPC prefix.
    pub(super) fn into_framed_stream(self) -> impl Stream<Item = Result<Bytes>> + Send + 'static {
        let prefix = prefix(&self.response);
        self.into_converted_stream(prefix, Ok)
    }

    /// Streams `head` followed by the message. Each chunk is passed through `convert` on the thread that read it. The
    /// stream ends at the first error.
    pub fn into_converted_stream(
        self,
        head: Vec<u8>,
        convert: impl FnMut(Vec<u8>) -> Result<Vec<u8>> + Send + 'static,
    ) -> impl Stream<Item = Result<Bytes>> + Send + 'static {
        stream::try_unfold(Some((self, head, convert)), |state| async move {
            let Some((chunks, head, convert)) = state else {
                return Ok(None);
            };
            let is_applied = chunks.is_applied;
            let result = chunks.next_chunk(head, convert).await;
            let (chunk, rest) = result.map_err(|error| {
                tracing::warn!(%error, is_applied, "failed to finish sending a large response");
                if is_applied {
                    error_after_apply(error)
                } else {
                    error
                }
            })?;
            let rest = rest.map(|(chunks, convert)| (chunks, Vec::new(), convert));
            Ok(Some((chunk, rest)))
        })
    }

    /// Appends the next chunk to `chunk` and converts the result. If more remains, also returns the state needed to
    /// continue.
    async fn next_chunk<C>(
        mut self,
        mut chunk: Vec<u8>,
        mut convert: C,
    ) -> Result<(Bytes, Option<(ChunkedResponse, C)>)>
    where
        C: FnMut(Vec<u8>) -> Result<Vec<u8>> + Send + 'static,
    {
        if self.response.gains_from_long_reads() {
            self = self.read_ahead().await?;
        }
        let account = self.permit.account();
        let mut read_permit = account.acquire(Kind::Read, CHUNK_BYTES).await?;
        let chunk_bytes = account.chunk_bytes();
        let max_bytes = self.response.max_chunk_bytes(chunk_bytes);
        // This permit is only needed until this function returns. After that, the client port charges the memory budget
        // for the chunk.
        let mut _permit = account.try_acquire(Kind::Response, max_bytes);
        if _permit.is_none() {
            // Release the read permit, so that waiting for memory does not block other clients' reads.
            drop(read_permit);
            _permit = Some(account.acquire(Kind::Response, max_bytes).await?);
            read_permit = account.acquire(Kind::Read, CHUNK_BYTES).await?;
        }
        let disk_threads = self.disk_threads.clone();
        let bulk_threads = self.bulk_threads.clone();
        let locate = move || -> Result<_> {
            let rows = self.response.locate(chunk_bytes, &mut chunk)?;
            if rows.is_none() {
                chunk = convert(chunk)?;
            }
            // Drop a finished response on this thread, because it may hold the last reference to a database that a
            // snapshot has replaced.
            let rest = (self.length() > 0).then_some(self);
            Ok((rows, chunk, convert, rest, read_permit))
        };
        let read = async move {
            let (rows, mut chunk, mut convert, rest, read_permit) =
                disk_threads.run(locate).await??;
            if let Some(rows) = rows {
                let copy = move || -> Result<_> {
                    // The thread owns the permit, because it continues if the request is canceled.
                    let _read_permit = read_permit;
                    rows.copy_to(&mut chunk)?;
                    Ok((convert(chunk)?, convert))
                };
                (chunk, convert) = bulk_threads.run(copy).await??;
            }
            Ok((chunk.into(), rest.map(|rest| (rest, convert))))
        };
        // This future is not polled while its client is not reading, so a separate task must release the read permit.
        joined(tokio::spawn(read)).await?
    }

    /// Reads several megabytes and puts them back into the response, unless the memory or the threads are needed elsewhere.
    async fn read_ahead(mut self) -> Result<ChunkedResponse> {
        self.read_ahead_permit = None;
        let account = self.permit.account().clone();
        // The lists of rows take about as much memory again, until the rows have been copied.
        let is_affordable =
            |bytes: &usize| account.can_spare(2 * self.response.max_chunk_bytes(*bytes));
        let bytes = READ_AHEAD_BYTES.into_iter().find(is_affordable);
        let (Some(bytes), Ok(slot)) = (bytes, self.read_aheads.clone().try_acquire_owned()) else {
            return Ok(self);
        };
        let max_bytes = self.response.max_chunk_bytes(bytes);
        let mut permit = account.charge(Kind::Retained, 2 * max_bytes);
        let read_permit = account.acquire(Kind::Read, CHUNK_BYTES).await?;
        let (disk_threads, bulk_threads) = (self.disk_threads.clone(), self.bulk_threads.clone());
        let locate = move || -> Result<_> {
            let mut buffer = Vec::new();
            let rows = self.response.locate(bytes, &mut buffer)?;
            // The threads own the permits, because they continue if the request is canceled.
            Ok(move || -> Result<_> {
                let _permits = (read_permit, slot);
                rows.map(|rows| rows.copy_to(&mut buffer)).transpose()?;
                permit.resize(buffer.capacity());
                self.read_ahead_permit = Some(permit);
                self.response.unread(buffer);
                Ok(self)
            })
        };
        let read = async move { bulk_threads.run(disk_threads.run(locate).await??).await? };
        joined(tokio::spawn(read)).await?
    }

    /// Reads the entire message, with its prefix, for in-process clients.
    pub(super) async fn read_to_end(self) -> Result<Bytes> {
        let mut message = Vec::with_capacity(PREFIX_BYTES + self.length());
        let mut chunks = pin!(self.into_framed_stream());
        while let Some(chunk) = chunks.next().await {
            message.extend_from_slice(&chunk?);
        }
        Ok(message.into())
    }
}

/// Builds the error for a request that modified the store but whose response could not be produced. Clients retry after
/// most errors, which would repeat the write, so this returns an error that they do not retry.
pub(super) fn error_after_apply(error: ServerError) -> ServerError {
    match error {
        // etcd likewise applies a request even if its response is too large.
        ServerError::Grpc(Code::ResourceExhausted, _) => error,
        ServerError::Apply(error) => ApplyError::AppliedUnread(Box::new(error)).into(),
        error => ServerError::Other(format!(
            "etcdserver: the transaction was applied, but its reads failed: {error}"
        )),
    }
}

pub(super) fn summary(response: &StreamedResponse) -> Summary {
    let (returned, matched) = response.counts();
    Summary { returned, matched }
}

/// Builds the gRPC prefix for a response that has not been read yet and is within gRPC's size limit.
pub(super) fn prefix(response: &StreamedResponse) -> Vec<u8> {
    let mut prefix = vec![0];
    prefix.put_u32(response.bytes_left() as u32);
    prefix
}
