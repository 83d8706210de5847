//! Decides how a KV response is read: inline on the network I/O thread, in one step on an offload thread, or in chunks.
//!
//! Invariant: the network I/O threads read only a few keys, and only from memory. Nothing larger than a few KiB is
//! encoded or sorted until the in-flight budget has room for it.

use std::sync::Arc;

use bytes::Bytes;
use kvstore::{ApplyError, Deferred, Reader, StreamedResponse};
use node_admission::in_flight::{Account, CHUNK_BYTES, Kind, Permit, SMALL_BYTES};
use node_member_core::backend::ServerBackend;
use prost::Message;
use tonic::Code;

use super::{
    chunked::{ChunkedResponse, MaybeChunked, error_after_apply, prefix, summary},
    error::{Result, ServerError},
    frames,
    long_work::{MaybeEncoded, Summary, UnaryResponse},
    services::Rpc,
};

/// Maximum size of a message that etcd sends (etcd: v3rpc/grpc.go, `maxSendBytes`).
pub(super) const MAX_MESSAGE_BYTES: u64 = i32::MAX as u64;
/// Lower bound on the memory that one RPC may use for sorting. An RPC may use the entire in-flight budget or this
/// amount, whichever is larger. This amount is enough to sort over a million keys.
const MIN_SORT_BYTES: usize = 128 << 20;

/// Maximum size of a response that is encoded in one step. This is normally 1 MiB, which takes about 1 ms to encode,
/// and is smaller under memory pressure.
#[inline]
pub(super) fn max_unchunked_bytes(account: &Account) -> usize {
    4 * account.chunk_bytes()
}

/// Returns a memory permit to encode a response in one step, if one is available without waiting. A small response does
/// not have to queue for its permit while the budget has headroom.
#[inline]
fn try_unchunked_permit(account: &Account, length: usize) -> Option<Permit> {
    if length <= SMALL_BYTES && account.may_respond() {
        return Some(account.charge(Kind::Response, length));
    }
    (length <= max_unchunked_bytes(account)).then(|| account.try_acquire(Kind::Response, length))?
}

/// A response from the KV service.
pub(super) type KvResponse<A> = MaybeChunked<MaybeEncoded<A>>;

impl<A> KvResponse<A> {
    /// Collects the response into a single buffer, for in-process clients.
    pub(super) async fn into_complete(self) -> Result<MaybeEncoded<A>> {
        match self {
            MaybeChunked::Complete(response) => Ok(response),
            MaybeChunked::Chunked(chunks) => {
                let summary = chunks.summary();
                Ok(MaybeEncoded::Encoded(chunks.read_to_end().await?, summary))
            }
        }
    }
}

/// The result of the first attempt to prepare a response on an offload thread.
enum PreparedResponse {
    Complete(Bytes, Summary, Permit),
    Chunked(StreamedResponse, Permit),
    /// The response has to wait for a [`Kind::Retained`] permit of this many bytes.
    NeedsPermit(Deferred, usize),
    Rejected(ServerError),
}

impl<B: ServerBackend> Rpc<'_, B> {
    /// Responds with a result that was read from memory. Returns `None` if it is too large, or if the budget currently
    /// has no room for it.
    pub(super) async fn respond_from_memory<A: Message + 'static>(
        &self,
        response: A,
    ) -> Result<Option<KvResponse<A>>> {
        let length = response.encoded_len();
        let account = self.client.account();
        if length <= SMALL_BYTES && account.may_respond() {
            return Ok(Some(MaybeChunked::Complete(MaybeEncoded::Message(
                response,
            ))));
        }
        let Some(_permit) = try_unchunked_permit(account, length) else {
            return Ok(None);
        };
        let summary = Summary::of(&response);
        let frame = if response.is_large() {
            let encode = move || frames::encode(&response);
            Box::pin(self.backend.offload().compute(encode)).await?
        } else {
            frames::encode(&response)
        };
        Ok(Some(MaybeChunked::Complete(MaybeEncoded::Encoded(
            frame, summary,
        ))))
    }

    /// Responds with the result of `defer`, which runs on an offload thread and may be called twice.
    pub(super) async fn respond_deferred<A>(
        &self,
        defer: impl Fn(&Reader) -> Result<Deferred, ApplyError> + Send + Sync + 'static,
    ) -> Result<KvResponse<A>> {
        let backend = Arc::clone(&self.services.backend);
        let account = self.client.account();
        let sort_bytes_max = MIN_SORT_BYTES.max(self.services.in_flight.bytes());
        let thread_account = account.clone();
        let first_attempt = move |reader: &Reader| {
            let mut deferred = defer(reader)?;
            backend.fill(deferred.header_mut());
            prepare(reader, deferred, &thread_account, sort_bytes_max)
        };
        let (response, permit) = match self.read_with_permit(first_attempt).await? {
            PreparedResponse::Complete(frame, summary, _permit) => {
                return Ok(MaybeChunked::Complete(MaybeEncoded::Encoded(
                    frame, summary,
                )));
            }
            PreparedResponse::Chunked(response, permit) => (response, permit),
            PreparedResponse::NeedsPermit(deferred, bytes) => {
                let permit = account.acquire(Kind::Retained, bytes).await?;
                let response =
                    self.read_with_permit(move |reader| reader.stream_response(&deferred));
                let response = response.await?;
                check_length(&response)?;
                (response, permit)
            }
            PreparedResponse::Rejected(error) => return Err(error),
        };
        Ok(MaybeChunked::Chunked(ChunkedResponse::new(
            response,
            permit,
            self.backend.offload(),
        )))
    }

    /// Responds to a request that has already modified the store. Any error must make clear that the write was applied.
    pub(super) async fn respond_applied<A>(
        &self,
        deferred: Box<Deferred>,
    ) -> Result<KvResponse<A>> {
        let response = self.respond_deferred(move |_| Ok(Deferred::clone(&deferred)));
        let mut response = response.await.map_err(error_after_apply)?;
        if let MaybeChunked::Chunked(chunks) = &mut response {
            chunks.is_applied = true;
        }
        Ok(response)
    }

    /// Reads from the store on an offload thread. Long reads are scheduled fairly across connections.
    pub(super) async fn read_with_permit<T: Send + 'static>(
        &self,
        read: impl Fn(&Reader) -> Result<T, ApplyError> + Send + Sync + 'static,
    ) -> Result<T> {
        let account = self.client.account().clone();
        let acquire_permit = async move { account.acquire(Kind::Scan, CHUNK_BYTES).await };
        let offload = self.backend.offload();
        let reader = self.backend.reader();
        offload.read_with_permit(reader, acquire_permit, read).await
    }
}

/// The memory for a list of leased keys without values, if the budget can spare it. A longer list reads its rows twice.
const LEASED_KEYS_BYTES: usize = 4 << 20;

/// Measures a response, and reads it immediately if it is small. This never waits for a permit.
fn prepare(
    reader: &Reader,
    mut deferred: Deferred,
    account: &Account,
    sort_bytes_max: usize,
) -> Result<PreparedResponse, ApplyError> {
    let sort_bytes = reader.bytes_to_sort(&deferred)?;
    if sort_bytes > sort_bytes_max {
        account.record_rejection(Kind::Retained);
        return Ok(PreparedResponse::Rejected(ServerError::TooManyRequests));
    }
    let sort_permit = account.try_acquire(Kind::Retained, sort_bytes);
    if sort_permit.is_none() && sort_bytes > 0 {
        return Ok(PreparedResponse::NeedsPermit(deferred, sort_bytes));
    }
    let has_spare = account.can_spare(LEASED_KEYS_BYTES);
    deferred.set_spare_bytes(if has_spare { LEASED_KEYS_BYTES } else { 0 });
    let mut response = reader.stream_response(&deferred)?;
    if let Err(error) = check_length(&response) {
        return Ok(PreparedResponse::Rejected(error));
    }
    let length = response.bytes_left() as usize;
    if let Some(permit) = try_unchunked_permit(account, length) {
        let mut frame = prefix(&response);
        let summary = summary(&response);
        while response.bytes_left() > 0 {
            response.read(4 * CHUNK_BYTES, &mut frame)?;
        }
        return Ok(PreparedResponse::Complete(frame.into(), summary, permit));
    }
    let held_bytes = response.bytes_held();
    let permit = sort_permit.filter(|permit| permit.bytes() >= held_bytes);
    Ok(
        match permit.or_else(|| account.try_acquire(Kind::Retained, held_bytes)) {
            Some(permit) => PreparedResponse::Chunked(response, permit),
            None => PreparedResponse::NeedsPermit(deferred, held_bytes.max(sort_bytes)),
        },
    )
}

/// Rejects a response that is too large for gRPC, with the same error as grpc-go.
pub(super) fn check_length(response: &StreamedResponse) -> Result<()> {
    let length = response.bytes_left();
    if length <= MAX_MESSAGE_BYTES {
        return Ok(());
    }
    let message =
        format!("grpc: trying to send message larger than max ({length} vs. {MAX_MESSAGE_BYTES})");
    Err(ServerError::Grpc(Code::ResourceExhausted, message))
}
