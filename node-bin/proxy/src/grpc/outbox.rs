//! The responses that wait for the client of a watch stream. Watchers of the same events share their bytes.
//!
//! Invariant: beyond [`BYTES_MAX`], a response is added only by a sender that then waits for room.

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

/// A stream that is this far behind leaves the watches that it shares.
const BYTES_MAX: usize = 8 << 20;
/// A watch that only this client has is read no further while this much waits.
const BYTES_AHEAD: usize = 1 << 20;
/// Beyond it, watches with a token are paused like others. Their stream ends if the token has expired by then.
const STALLED_MAX: usize = 16;
/// Memory of a place in the queue.
const ENTRY_BYTES: usize = 24;
/// Responses are written together up to this size.
const WRITE_BYTES: usize = 64 << 10;
/// Number of the field `watch_id` in [`WatchResponse`].
const WATCH_ID: u32 = 2;

/// A response without the id of its watcher.
pub(super) struct Encoded(Vec<u8>);

impl Encoded {
    pub(super) fn new(mut response: WatchResponse) -> Arc<Encoded> {
        response.watch_id = 0;
        Arc::new(Encoded(response.encode_to_vec()))
    }
}

/// Places for the watches with a token that stay open while their stream is stalled. Each holds about 4 MB.
pub(super) struct Stalled(pub(super) Semaphore);

impl Default for Stalled {
    fn default() -> Stalled {
        Stalled(Semaphore::new(STALLED_MAX))
    }
}

#[derive(Default)]
pub(super) struct Outbox {
    pub(super) stalled: Stalled,
    queue: Mutex<Queue>,
    filled: Notify,
    drained: Notify,
    /// Number of watchers of the stream.
    pub(super) watchers: AtomicUsize,
}

#[derive(Default)]
struct Queue {
    /// Each with its watcher and its part of `bytes`.
    responses: VecDeque<(i64, Arc<Encoded>, usize)>,
    bytes: usize,
    /// How the stream ends, after these responses.
    end: Option<Status>,
}

impl Outbox {
    /// Adds the fragments of a response. Nothing may come between them.
    pub(super) fn push(&self, watch_id: i64, fragments: &[Arc<Encoded>]) {
        let mut queue = self.queue.lock();
        if queue.end.is_none() {
            for response in fragments {
                let last = queue.responses.back();
                let is_shared = last.is_some_and(|(_, last, _)| Arc::ptr_eq(last, response));
                let weight = ENTRY_BYTES + if is_shared { 0 } else { response.0.len() };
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
        self.queue.lock().bytes > BYTES_MAX
    }

    /// Ends the stream after the responses that wait.
    pub(super) fn end(&self, status: Status) {
        self.queue.lock().end.get_or_insert(status);
        self.filled.notify_one();
    }

    pub(super) fn has_room(&self) -> bool {
        self.queue.lock().bytes < BYTES_AHEAD
    }

    pub(super) async fn room(&self) {
        loop {
            let drained = self.drained.notified();
            if self.has_room() {
                return;
            }
            drained.await;
        }
    }

    /// The next responses with their prefixes, or the end of the stream. Cancel-safe.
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
        if queue.responses.is_empty() {
            return queue.end.clone().map(Err);
        }
        let (mut taken, mut bytes) = (Vec::new(), 0);
        while bytes < WRITE_BYTES
            && let Some(next) = queue.responses.pop_front()
        {
            bytes += next.1.0.len();
            queue.bytes -= next.2;
            taken.push(next);
        }
        drop(queue);
        self.drained.notify_waiters();
        let mut frames = BytesMut::with_capacity(bytes + 16 * taken.len());
        for (watch_id, response, _) in taken {
            // The fields of a message may come in any order.
            let length = int64::encoded_len(WATCH_ID, &watch_id) + response.0.len();
            let encode = |to: &mut BytesMut| {
                to.put_slice(&response.0);
                int64::encode(WATCH_ID, &watch_id, to);
            };
            frames::append(length, encode, &mut frames);
        }
        Some(Ok(frames.freeze()))
    }
}
