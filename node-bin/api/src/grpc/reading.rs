//! Decides where and when the records of a response are read: on the spot, at once on the offload threads, or in pieces.
//!
//! Invariant: the threads that serve sockets read only a few records, and only from memory. Beyond a few KiB, nothing is
//! encoded or sorted before the budget has room for it.

use std::sync::Arc;

use bytes::Bytes;
use kvstore::{Answer, ApplyError, Deferred, Reader};
use node_member::{
    backend::ServerBackend,
    in_flight::{Account, Kind, PIECE_BYTES, SMALL_BYTES, Share},
};
use prost::Message;
use tonic::Code;

use super::{
    error::{Result, ServerError},
    frames,
    long_work::{MaybeEncoded, Summary, UnaryResponse},
    pieces::{Answered, Pieces, applied_but, prefix, summary},
    services::Call,
};

/// Longest message that etcd sends (etcd: v3rpc/grpc.go, `maxSendBytes`).
const MESSAGE_BYTES_MAX: u64 = i32::MAX as u64;
/// A call may need the whole budget for sorting, or this much if the budget is smaller: over a million keys.
const SORT_BYTES_MIN: usize = 128 << 20;

/// Longest response that is encoded at once: 1 MiB, which is about 1 ms of work, or less under pressure.
pub(super) fn at_once_bytes(account: &Account) -> usize {
    4 * account.piece_bytes()
}

/// A share for a response that is encoded at once, if that needs no wait. A small one may use the headroom.
fn permit_at_once(account: &Account, length: usize) -> Option<Share> {
    if length <= SMALL_BYTES && account.may_answer() {
        return Some(account.charge(Kind::Answer, length));
    }
    (length <= at_once_bytes(account)).then(|| account.try_take(Kind::Answer, length))?
}

/// A response of the KV service.
pub(super) type Records<A> = Answered<MaybeEncoded<A>>;

impl<A> Records<A> {
    /// The response in one piece, for callers within the process.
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

/// What the first visit to the offload threads has made of a response.
enum Prepared {
    Whole(Bytes, Summary, Share),
    Pieces(Answer, Share),
    /// It needs this many bytes of [`Kind::Whole`], which are not free.
    Waits(Deferred, usize),
    Refused(ServerError),
}

impl<B: ServerBackend> Call<'_, B> {
    /// Answers with a response that was found in memory. `None` if it is long, or the budget has no room for it now.
    pub(super) async fn answer_from_memory<A: Message + 'static>(
        &self,
        response: A,
    ) -> Result<Option<Records<A>>> {
        let (length, account) = (response.encoded_len(), self.caller.account());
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

    /// Answers with the response that `defer` returns. It runs on the offload threads, perhaps twice.
    pub(super) async fn answer_deferred<A>(
        &self,
        defer: impl Fn(&Reader) -> Result<Deferred, ApplyError> + Send + Sync + 'static,
    ) -> Result<Records<A>> {
        let (backend, account) = (Arc::clone(&self.services.backend), self.caller.account());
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
        let disk = self.backend.offload().disk().clone();
        Ok(Answered::Pieces(Pieces::new(answer, share, disk)))
    }

    /// Answers a request that has changed the store. An error must not look as if it had not.
    pub(super) async fn answer_applied<A>(&self, deferred: Box<Deferred>) -> Result<Records<A>> {
        let answer = self.answer_deferred(move |_| Ok(Deferred::clone(&deferred)));
        let mut answer = answer.await.map_err(applied_but)?;
        if let Answered::Pieces(pieces) = &mut answer {
            pieces.is_applied = true;
        }
        Ok(answer)
    }

    /// Reads the store on the offload threads. Connections take turns at reads that are long.
    pub(super) async fn read_in_turn<T: Send + 'static>(
        &self,
        read: impl Fn(&Reader) -> Result<T, ApplyError> + Send + Sync + 'static,
    ) -> Result<T> {
        let account = self.caller.account().clone();
        let turn = async move { account.take(Kind::Scan, PIECE_BYTES).await };
        let (offload, reader) = (self.backend.offload(), self.backend.reader());
        Ok(offload.try_read_in_turn(reader, turn, read).await?)
    }
}

/// Measures a response, and reads it if it is short. It takes only shares that need no wait.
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
        let (mut frame, summary) = (prefix(&answer), summary(&answer));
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

/// Refuses a response that is too long for gRPC, in grpc-go's words.
fn check_length(answer: &Answer) -> Result<()> {
    let length = answer.bytes_left();
    if length <= MESSAGE_BYTES_MAX {
        return Ok(());
    }
    let text =
        format!("grpc: trying to send message larger than max ({length} vs. {MESSAGE_BYTES_MAX})");
    Err(ServerError::Grpc(Code::ResourceExhausted, text))
}
