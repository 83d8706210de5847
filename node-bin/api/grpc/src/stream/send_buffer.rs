//! The send buffer of a streaming RPC.
//!
//! Invariant: the buffer holds at most `MAX_UNSENT_BYTES` plus one response, or the frames from a single call to
//! `replace`. A stream of events, such as a watch, must obtain a memory permit before it puts a large response into an
//! empty buffer.

use std::{
    iter::Peekable,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use bytes::BytesMut;
use futures_util::task::AtomicWaker;
use node_admission::in_flight::{Account, Permit, SMALL_BYTES};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::Notify;

use crate::{
    error::{Result, ServerError},
    frames,
    metrics::MethodMetrics,
};

/// Senders wait once the send buffer holds this many bytes.
pub(super) const MAX_UNSENT_BYTES: usize = 64 << 10;

/// A response that encodes itself directly into the send buffer.
pub trait Encode {
    /// Number of bytes that [`Self::encode`] writes.
    fn encoded_len(&self) -> usize;
    /// Writes the response.
    fn encode(&self, buf: &mut BytesMut);
}

impl<A: Message> Encode for &A {
    fn encoded_len(&self) -> usize {
        Message::encoded_len(*self)
    }

    fn encode(&self, buf: &mut BytesMut) {
        self.encode_raw(buf);
    }
}

/// The send buffer between a handler and the response body.
pub(super) struct SendBuffer {
    /// `None` once the RPC has ended.
    unsent: Mutex<Option<UnsentFrames>>,
    /// Wakes the task that polls the response body. No waker is registered while the body itself is polling the
    /// handler.
    pub(super) body_waker: AtomicWaker,
    /// Wakes senders that wait for space.
    space_available: Notify,
    pub(super) method: Arc<MethodMetrics>,
    /// The memory budget account. It is set if the stream must obtain a permit before it encodes a response.
    pub(super) account: OnceLock<Account>,
    /// The buffer may end in the middle of a message that is longer than this.
    pub(super) max_whole_bytes: AtomicUsize,
    /// The size of the responses that were sent since this was last reset.
    pub(super) sent_bytes: AtomicUsize,
}

#[derive(Default)]
pub(super) struct UnsentFrames {
    /// Encoded messages with their prefixes.
    pub(super) frames: BytesMut,
    /// The memory permit for these messages, if one was needed. Once the client port takes the messages, it charges the
    /// budget for them itself.
    permit: Option<Permit>,
}

/// How many of the responses fit into the buffer.
pub(super) enum AppendOutcome<'a> {
    All,
    /// The buffer filled up before all responses were appended.
    Partial,
    /// Nothing was appended, because the next response first needs a memory permit. Holds the account to request it
    /// from and the response's length.
    NeedsPermit(&'a Account, usize),
}

impl SendBuffer {
    pub(super) fn new(method: Arc<MethodMetrics>) -> SendBuffer {
        SendBuffer {
            unsent: Mutex::new(Some(UnsentFrames::default())),
            body_waker: AtomicWaker::new(),
            space_available: Notify::new(),
            method,
            account: OnceLock::new(),
            max_whole_bytes: AtomicUsize::new(usize::MAX),
            sent_bytes: AtomicUsize::new(0),
        }
    }

    pub(super) fn may_split(&self, length: usize) -> bool {
        length > self.max_whole_bytes.load(Relaxed)
    }

    /// Records responses and their total size.
    pub(super) fn record_sent(&self, messages: u64, bytes: usize) {
        self.method.sent(messages, bytes);
        self.sent_bytes.fetch_add(bytes, Relaxed);
    }

    /// Drops the buffer, which makes all further sends fail.
    pub(super) fn close(&self) {
        *self.unsent.lock() = None;
        self.space_available.notify_waiters();
    }

    /// Returns the memory budget account if a permit is needed to put `length` bytes into an empty buffer.
    fn account_if_permit_needed(&self, length: usize) -> Option<&Account> {
        (self.account.get()).filter(|account| length > SMALL_BYTES || !account.may_respond())
    }

    /// Waits until the body has taken the buffer or the RPC has ended.
    pub(super) async fn wait_until_empty(&self) {
        let space_available = self.space_available.notified();
        if !self.is_empty() {
            self.body_waker.wake();
            space_available.await;
        }
    }

    /// Waits until the buffer is empty, then replaces it with these frames.
    pub(super) async fn replace(&self, frames: BytesMut, permit: Option<Permit>) -> Result<()> {
        loop {
            self.wait_until_empty().await;
            let mut unsent = self.unsent.lock();
            let unsent = unsent.as_mut().ok_or(ServerError::Canceled)?;
            if unsent.frames.is_empty() {
                *unsent = UnsentFrames { frames, permit };
                break;
            }
        }
        self.body_waker.wake();
        Ok(())
    }

    /// Appends responses until the buffer is full. A large response always starts a new buffer.
    pub(super) fn append(
        &self,
        responses: &mut Peekable<impl Iterator<Item = impl Encode>>,
        granted_permit: Option<Permit>,
    ) -> Result<AppendOutcome<'_>> {
        let mut unsent = self.unsent.lock();
        let UnsentFrames { frames, permit } = unsent.as_mut().ok_or(ServerError::Canceled)?;
        *permit = permit.take().or(granted_permit);
        let mut count = 0;
        let mut bytes = 0;
        let outcome = loop {
            let Some(length) = responses.peek().map(Encode::encoded_len) else {
                break AppendOutcome::All;
            };
            if !frames.is_empty() {
                if frames.len().max(length) >= MAX_UNSENT_BYTES {
                    break AppendOutcome::Partial;
                }
            } else if let (None, Some(account)) = (&permit, self.account_if_permit_needed(length)) {
                break AppendOutcome::NeedsPermit(account, length);
            }
            if let Some(response) = responses.next() {
                if frames.is_empty() && length < MAX_UNSENT_BYTES && responses.peek().is_some() {
                    // Reserve once instead of growing several times.
                    frames.reserve(MAX_UNSENT_BYTES + length);
                }
                frames::append(length, |frames| response.encode(frames), frames);
            }
            count += 1;
            bytes += length;
        };
        self.record_sent(count, bytes);
        Ok(outcome)
    }

    fn is_empty(&self) -> bool {
        let unsent = self.unsent.lock();
        unsent
            .as_ref()
            .is_none_or(|unsent| unsent.frames.is_empty())
    }

    /// Takes the whole buffer.
    pub(super) fn take(&self) -> UnsentFrames {
        let unsent = self.unsent.lock().as_mut().map(std::mem::take);
        let unsent = unsent.unwrap_or_default();
        if !unsent.frames.is_empty() {
            self.space_available.notify_waiters();
        }
        unsent
    }
}
