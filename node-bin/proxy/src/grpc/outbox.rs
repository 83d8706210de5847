//! The queue of responses waiting to be sent on a watch stream. Watchers that receive the same events share one buffer.
//!
//! Invariant: once the queue exceeds [`MAX_BYTES`], a sender that adds a response must then wait for capacity.

use std::{
    collections::VecDeque,
    sync::{Arc, atomic::AtomicUsize},
};

use bytes::{BufMut, Bytes, BytesMut};
use kvstore::pb::etcdserverpb::WatchResponse;
use node_api::grpc::frames;
use parking_lot::Mutex;
use prost::{Message, encoding::int64};
use tokio::sync::{Notify, Semaphore};
use tonic::Status;

/// A stream with this many bytes queued stops sharing upstream watches with other streams.
const MAX_BYTES: usize = 8 << 20;
/// An unshared upstream watch is not read while this many bytes are queued.
const READ_AHEAD_BYTES: usize = 1 << 20;
/// Maximum number of upstream watches with an auth token that stay open while their client is not reading. Any further
/// watches are paused. If a token has expired by the time its watch resumes, the client's stream is closed.
const MAX_STALLED_WATCHES: usize = 16;
/// Memory overhead of one queue entry.
const ENTRY_BYTES: usize = 24;
/// Responses are batched into writes of about this size.
const WRITE_BYTES: usize = 64 << 10;
/// The protobuf field number of `watch_id` in [`WatchResponse`].
const WATCH_ID_FIELD: u32 = 2;

/// An encoded response without its watch ID.
pub(super) struct EncodedResponse {
    parts: Vec<Bytes>,
    length: usize,
}

impl EncodedResponse {
    /// Encodes `head`, followed by fields that are already encoded.
    pub(super) fn new(mut head: WatchResponse, rest: &[Bytes]) -> Arc<EncodedResponse> {
        head.watch_id = 0;
        let parts = [&[head.encode_to_vec().into()], rest].concat();
        let length = parts.iter().map(Bytes::len).sum();
        Arc::new(EncodedResponse { parts, length })
    }
}

/// Limits how many upstream watches with an auth token stay open while their client is not reading. Each such watch
/// holds about 4 MB of memory.
pub(super) struct StallPermits(pub(super) Semaphore);

impl Default for StallPermits {
    fn default() -> StallPermits {
        StallPermits(Semaphore::new(MAX_STALLED_WATCHES))
    }
}

#[derive(Default)]
pub(super) struct Outbox {
    pub(super) stall_permits: StallPermits,
    queue: Mutex<Queue>,
    filled: Notify,
    drained: Notify,
    /// Number of watchers on the stream.
    pub(super) watchers: AtomicUsize,
}

#[derive(Default)]
struct Queue {
    /// The queued responses, each with its watch ID and its contribution to `bytes`.
    responses: VecDeque<(i64, Arc<EncodedResponse>, usize)>,
    /// The rest of a large response, whose parts are written one by one instead of being copied. The last has the
    /// response's contribution to `bytes`.
    parts: VecDeque<(Bytes, usize)>,
    bytes: usize,
    /// The status that closes the stream after the queued responses.
    final_status: Option<Status>,
}

impl Outbox {
    /// Queues the fragments of a response atomically, because no other response may be sent between them.
    pub(super) fn push(&self, watch_id: i64, fragments: &[Arc<EncodedResponse>]) {
        let mut queue = self.queue.lock();
        if queue.final_status.is_none() {
            for response in fragments {
                let last = queue.responses.back();
                let is_shared = last.is_some_and(|(_, last, _)| Arc::ptr_eq(last, response));
                let weight = ENTRY_BYTES + if is_shared { 0 } else { response.length };
                queue.bytes += weight;
                queue
                    .responses
                    .push_back((watch_id, Arc::clone(response), weight));
            }
        }
        drop(queue);
        self.filled.notify_one();
    }

    pub(super) fn is_full(&self) -> bool {
        self.queue.lock().bytes > MAX_BYTES
    }

    /// Closes the stream once the queued responses have been sent.
    pub(super) fn close(&self, status: Status) {
        self.queue.lock().final_status.get_or_insert(status);
        self.filled.notify_one();
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.queue.lock().bytes < READ_AHEAD_BYTES
    }

    pub(super) async fn wait_for_capacity(&self) {
        loop {
            let drained = self.drained.notified();
            if self.has_capacity() {
                return;
            }
            drained.await;
        }
    }

    /// Returns the next responses as length-prefixed gRPC messages, or the stream's final status. Cancel-safe.
    pub(super) async fn next(&self) -> Result<Bytes, Status> {
        loop {
            if let Some(next) = self.take() {
                return next;
            }
            self.filled.notified().await;
        }
    }

    fn take(&self) -> Option<Result<Bytes, Status>> {
        let mut queue = self.queue.lock();
        let next = match (queue.parts.pop_front(), queue.responses.front()) {
            (Some((part, weight)), _) => {
                queue.bytes -= weight;
                part
            }
            (None, None) => return queue.final_status.clone().map(Err),
            (None, Some((_, response, _))) if response.length > WRITE_BYTES => {
                queue.start_large_response()?
            }
            (None, Some(_)) => queue.join_small_responses(),
        };
        drop(queue);
        self.drained.notify_waiters();
        Some(Ok(next))
    }
}

// Protobuf fields may appear in any order, so both methods append the watch ID to a response.
impl Queue {
    /// Moves the first response to `parts`, and returns its prefix.
    fn start_large_response(&mut self) -> Option<Bytes> {
        let (watch_id, response, weight) = self.responses.pop_front()?;
        let mut id_field = Vec::new();
        int64::encode(WATCH_ID_FIELD, &watch_id, &mut id_field);
        let mut prefix = vec![0];
        prefix.put_u32((response.length + id_field.len()) as u32);
        prefix.extend_from_slice(&response.parts[0]);
        self.parts
            .extend(response.parts[1..].iter().map(|part| (part.clone(), 0)));
        self.parts.push_back((id_field.into(), weight));
        Some(prefix.into())
    }

    fn join_small_responses(&mut self) -> Bytes {
        let mut frames = BytesMut::new();
        while frames.len() < WRITE_BYTES
            && let Some((watch_id, response, weight)) =
                (self.responses).pop_front_if(|(_, response, _)| response.length <= WRITE_BYTES)
        {
            self.bytes -= weight;
            let length = int64::encoded_len(WATCH_ID_FIELD, &watch_id) + response.length;
            let encode = |buf: &mut BytesMut| {
                response.parts.iter().for_each(|part| buf.put_slice(part));
                int64::encode(WATCH_ID_FIELD, &watch_id, buf);
            };
            frames::append(length, encode, &mut frames);
        }
        frames.freeze()
    }
}
