//! Decides how a KV response is read: inline on the network I/O thread, in one step on an offload thread, or in chunks.
//!
//! Invariant: the network I/O threads read only a few keys, and only from memory. Nothing larger than a few KiB is
//! encoded or sorted until the in-flight budget has room for it.

use std::sync::Arc;

use bytes::Bytes;
use kvstore::{Answer, ApplyError, Deferred, Reader};
use node_admission::in_flight::{Account, Kind, PIECE_BYTES, SMALL_BYTES, Share};
use node_member_core::backend::ServerBackend;
use prost::Message;
use tonic::Code;

use super::{
    error::{Result, ServerError},
    frames,
    long_work::{MaybeEncoded, Summary, UnaryResponse},
    pieces::{Answered, Pieces, applied_but, prefix, summary},
    services::Call,
};

/// Maximum size of a message that etcd sends (etcd: v3rpc/grpc.go, `maxSendBytes`).
pub(super) const MESSAGE_BYTES_MAX: u64 = i32::MAX as u64;
/// Lower bound on the memory that one RPC may use for sorting. An RPC may use the entire in-flight budget or this
/// amount, whichever is larger. This amount is enough to sort over a million keys.
const SORT_BYTES_MIN: usize = 128 << 20;

/// Maximum size of a response that is encoded in one step. This is normally 1 MiB, which takes about 1 ms to encode,
/// and is smaller under memory pressure.
#[inline]
pub(super) fn at_once_bytes(account: &Account) -> usize {
    4 * account.piece_bytes()
}

/// Returns a memory permit to encode a response in one step, if one is available without waiting. A small response does
/// not have to queue for its permit while the budget has headroom.
#[inline]
fn permit_at_once(account: &Account, length: usize) -> Option<Share> {
    if length <= SMALL_BYTES && account.may_answer() {
        return Some(account.charge(Kind::Answer, length));
    }
    (length <= at_once_bytes(account)).then(|| account.try_take(Kind::Answer, length))?
}

/// A response from the KV service.
pub(super) type Records<A> = Answered<MaybeEncoded<A>>;

impl<A> Records<A> {
    /// Collects the response into a single buffer, for in-process clients.
    pub(super) async fn whole(self) -> Result<MaybeEncoded<A>> {
        match self {
            Answered::Whole(response) => Ok(response),
            Answered::Pieces(pieces) => {
                let summary = pieces.summary();
                Ok(MaybeEncoded::Encoded(pieces.whole().await?, summary))
            }
        }
    }
}

/// The result of the first attempt to prepare a response on an offload thread.
enum Prepared {
    Whole(Bytes, Summary, Share),
    Pieces(Answer, Share),
    /// The response has to wait for a [`Kind::Whole`] permit of this many bytes.
    Waits(Deferred, usize),
    Refused(ServerError),
}

impl<B: ServerBackend> Call<'_, B> {
    /// Responds with a result that was read from memory. Returns `None` if it is too large, or if the budget currently
    /// has no room for it.
    pub(super) async fn answer_from_memory<A: Message + 'static>(
        &self,
        response: A,
    ) -> Result<Option<Records<A>>> {
        let length = response.encoded_len();
        let account = self.caller.account();
        if length <= SMALL_BYTES && account.may_answer() {
            return Ok(Some(Answered::Whole(MaybeEncoded::Message(response))));
        }
        let Some(_permit) = permit_at_once(account, length) else {
            return Ok(None);
        };
        let summary = Summary::of(&response);
        let frame = if response.is_large() {
            let encode = move || frames::encode(&response);
            Box::pin(self.backend.offload().compute(encode)).await?
        } else {
            frames::encode(&response)
        };
        Ok(Some(Answered::Whole(MaybeEncoded::Encoded(frame, summary))))
    }

    /// Responds with the result of `defer`, which runs on an offload thread and may be called twice.
    pub(super) async fn answer_deferred<A>(
        &self,
        defer: impl Fn(&Reader) -> Result<Deferred, ApplyError> + Send + Sync + 'static,
    ) -> Result<Records<A>> {
        let backend = Arc::clone(&self.services.backend);
        let account = self.caller.account();
        let sort_bytes_max = SORT_BYTES_MIN.max(self.services.in_flight.bytes());
        let of_thread = account.clone();
        let first = move |reader: &Reader| {
            let mut deferred = defer(reader)?;
            backend.fill(deferred.header_mut());
            prepare(reader, deferred, &of_thread, sort_bytes_max)
        };
        let (answer, share) = match self.read_in_turn(first).await? {
            Prepared::Whole(frame, summary, _share) => {
                return Ok(Answered::Whole(MaybeEncoded::Encoded(frame, summary)));
            }
            Prepared::Pieces(answer, share) => (answer, share),
            Prepared::Waits(deferred, bytes) => {
                let share = account.take(Kind::Whole, bytes).await?;
                let answer = self.read_in_turn(move |reader| reader.answer(&deferred));
                let answer = answer.await?;
                check_length(&answer)?;
                (answer, share)
            }
            Prepared::Refused(error) => return Err(error),
        };
        Ok(Answered::Pieces(Pieces::new(
            answer,
            share,
            self.backend.offload(),
        )))
    }

    /// Responds to a request that has already modified the store. Any error must make clear that the write was applied.
    pub(super) async fn answer_applied<A>(&self, deferred: Box<Deferred>) -> Result<Records<A>> {
        let answer = self.answer_deferred(move |_| Ok(Deferred::clone(&deferred)));
        let mut answer = answer.await.map_err(applied_but)?;
        if let Answered::Pieces(pieces) = &mut answer {
            pieces.is_applied = true;
        }
        Ok(answer)
    }

    /// Reads from the store on an offload thread. Long reads are scheduled fairly across connections.
    pub(super) async fn read_in_turn<T: Send + 'static>(
        &self,
        read: impl Fn(&Reader) -> Result<T, ApplyError> + Send + Sync + 'static,
    ) -> Result<T> {
        let account = self.caller.account().clone();
        let turn = async move { account.take(Kind::Scan, PIECE_BYTES).await };
        let offload = self.backend.offload();
        let reader = self.backend.reader();
        Ok(offload.try_read_in_turn(reader, turn, read).await?)
    }
}

/// Measures a response, and reads it immediately if it is small. This never waits for a permit.
fn prepare(
    reader: &Reader,
    deferred: Deferred,
    account: &Account,
    sort_bytes_max: usize,
) -> Result<Prepared, ApplyError> {
    let sort_bytes = reader.bytes_to_sort(&deferred)?;
    if sort_bytes > sort_bytes_max {
        account.refused(Kind::Whole);
        return Ok(Prepared::Refused(ServerError::TooManyRequests));
    }
    let sorting = account.try_take(Kind::Whole, sort_bytes);
    if sorting.is_none() && sort_bytes > 0 {
        return Ok(Prepared::Waits(deferred, sort_bytes));
    }
    let mut answer = reader.answer(&deferred)?;
    if let Err(error) = check_length(&answer) {
        return Ok(Prepared::Refused(error));
    }
    let length = answer.bytes_left() as usize;
    if let Some(share) = permit_at_once(account, length) {
        let mut frame = prefix(&answer);
        let summary = summary(&answer);
        while answer.bytes_left() > 0 {
            answer.read(4 * PIECE_BYTES, &mut frame)?;
        }
        return Ok(Prepared::Whole(frame.into(), summary, share));
    }
    let held = answer.bytes_held();
    let share = sorting.filter(|share| share.bytes() >= held);
    Ok(
        match share.or_else(|| account.try_take(Kind::Whole, held)) {
            Some(share) => Prepared::Pieces(answer, share),
            None => Prepared::Waits(deferred, held.max(sort_bytes)),
        },
    )
}

/// Rejects a response that is too large for gRPC, with the same error as grpc-go.
fn check_length(answer: &Answer) -> Result<()> {
    let length = answer.bytes_left();
    if length <= MESSAGE_BYTES_MAX {
        return Ok(());
    }
    let text =
        format!("grpc: trying to send message larger than max ({length} vs. {MESSAGE_BYTES_MAX})");
    Err(ServerError::Grpc(Code::ResourceExhausted, text))
}
