//! Priority queues for Raft messages. A priority queue is bounded in bytes and lets heartbeats overtake all other
//! messages.

mod budget;
mod drop_reason;

use std::{collections::VecDeque, mem};

pub use budget::{BULK_BYTES, Budget, CONTROL_BYTES, PIPELINE_BYTES, PROCESS_BYTES, SharedBudget};
pub use drop_reason::DropReason;

use crate::raftpb::{Entry, Message, MessageType};

/// Maximum in-memory size, in bytes, of a message in the heartbeat slot. A larger heartbeat goes to the control queue
/// instead. Real heartbeats take a few hundred bytes.
pub const SLOT_BYTES_MAX: usize = 4 << 10;

/// The heartbeat context with which a `raft-node` leader announces a leadership transfer. A priority queue never merges
/// such a heartbeat or its response with another, and keeps the response behind the proposals that were queued before
/// it.
#[doc(hidden)]
pub const TRANSFER_ANNOUNCEMENT: &[u8] = b"leadership transfer";

/// [`PriorityQueue::push_all`] reserves this many bytes at a time from the shared budget, and releases any unused ones when
/// done.
const RESERVATION_BYTES: usize = 64 << 10;

/// Capacity that an idle queue keeps allocated, in messages.
const IDLE_QUEUE_CAPACITY: usize = 4;

/// A message's priority class, which determines where a [`PriorityQueue`] stores it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Class {
    /// The slot for heartbeats.
    Heartbeat,
    /// The slot for heartbeat responses.
    HeartbeatResponse,
    /// The control queue: votes, acknowledgements, reads, leadership transfers.
    Control,
    /// The bulk queue: appends, proposals, snapshots.
    Bulk,
}

impl Class {
    /// Classifies a message. Unknown message types are treated as bulk, because they may be large.
    pub fn of(message: &Message) -> Class {
        match message.route_kind() {
            // Heartbeats that share a slot have their contexts merged. That would corrupt a wrapped message, whose
            // context holds its entire payload.
            Some(MessageType::Heartbeat | MessageType::HeartbeatResponse)
                if message.is_wrapped() =>
            {
                Class::Control
            }
            Some(MessageType::Heartbeat) if message.context == TRANSFER_ANNOUNCEMENT => {
                Class::Control
            }
            Some(MessageType::HeartbeatResponse) if message.context == TRANSFER_ANNOUNCEMENT => {
                Class::Bulk
            }
            Some(MessageType::Heartbeat) => Class::Heartbeat,
            Some(MessageType::HeartbeatResponse) => Class::HeartbeatResponse,
            Some(MessageType::Append | MessageType::Propose | MessageType::Snapshot) | None => {
                Class::Bulk
            }
            Some(_) => Class::Control,
        }
    }
}

/// An item that a [`PriorityQueue`] can hold: a message, or a type that contains one.
pub trait Queued: AsRef<Message> + AsMut<Message> {
    /// The item's in-memory size, in bytes.
    fn footprint(&self) -> usize;
}

impl Queued for Message {
    #[inline]
    fn footprint(&self) -> usize {
        footprint(self)
    }
}

/// The result of queueing a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pushed {
    /// The message was added. If the queue was empty before, wake the task that drains it.
    Queued,
    /// The message replaced a queued heartbeat, or was merged into it. The task that drains the queue is already awake.
    Merged,
}

/// A message that was not queued, with the reason.
#[derive(Debug)]
pub struct NotQueued<T = Message> {
    /// The unchanged message.
    pub message: T,
    /// The reason. A [`PriorityQueue`] only returns the variants whose names end in `Full`.
    pub reason: DropReason,
}

/// The number of messages and bytes that [`PriorityQueue::clear`] has dropped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cleared {
    /// Number of messages.
    pub messages: usize,
    /// Total size of the dropped messages in bytes, as counted against the budget.
    pub bytes: usize,
}

/// A bounded priority queue for the outgoing messages on one channel to a peer, or for the messages received from a
/// peer.
///
/// It has one slot for the latest heartbeat, one for the latest heartbeat response, a control queue for other small
/// messages, and a bulk queue for messages with entries. They are drained in that order, and each queue is FIFO. This
/// reordering is safe because Raft tolerates messages in any order, and a heartbeat's commit index never exceeds what
/// its recipient has acknowledged.
///
/// It performs no I/O and wakes no tasks. Keep it behind a lock, and notify the task that drains it after each
/// [`push`](PriorityQueue::push).
///
/// Invariant: a queue stays within its byte budget unless it holds only a single message. A message that does not fit
/// is handed back with a [`DropReason`].
///
/// By contrast, etcd uses a single queue of 4096 messages, where heartbeats wait behind appends and are dropped when
/// the queue is full.
#[derive(Debug)]
#[doc(alias = "SendQueue")]
pub struct PriorityQueue<T = Message> {
    heartbeat: Option<T>,
    heartbeat_response: Option<T>,
    control: Queue<T>,
    bulk: Queue<T>,
    /// An additional limit on the bulk queue, shared with other priority queues.
    shared: Option<SharedBudget>,
}

#[derive(Debug)]
struct Queue<T> {
    messages: VecDeque<T>,
    /// The footprint of each message. Storing it in a tuple with the message would cost an extra copy per message.
    footprints: VecDeque<usize>,
    bytes: usize,
    bytes_max: usize,
}

/// Bytes reserved from the shared budget but not used yet.
#[derive(Default)]
struct Reservation {
    bytes: usize,
    /// Minimum number of bytes to reserve at a time.
    step: usize,
}

impl<T: Queued> PriorityQueue<T> {
    /// Creates an empty priority queue. `shared` limits the combined size of all bulk queues that use it.
    pub fn new(budget: Budget, shared: Option<SharedBudget>) -> PriorityQueue<T> {
        PriorityQueue {
            heartbeat: None,
            heartbeat_response: None,
            control: Queue::new(budget.control_bytes),
            bulk: Queue::new(budget.bulk_bytes),
            shared,
        }
    }

    /// Queues a message, or hands it back if it does not fit. Never blocks.
    ///
    /// An empty queue accepts a message of any size as long as the shared budget allows it. Without this exception, a
    /// very large message could never be sent.
    #[allow(clippy::result_large_err)] // the message is returned by move
    pub fn push(&mut self, message: T) -> Result<Pushed, NotQueued<T>> {
        let mut reservation = Reservation::default();
        let result = self.enqueue(message, &mut reservation);
        debug_assert_eq!(reservation.bytes, 0, "unused bytes");
        result
    }

    /// Queues a batch of messages while minimizing updates to the shared budget. Messages that do not fit are passed to
    /// `on_rejected`. Returns whether any message was added.
    pub fn push_all(
        &mut self,
        messages: impl Iterator<Item = T>,
        mut on_rejected: impl FnMut(NotQueued<T>),
    ) -> bool {
        let mut reservation = Reservation {
            bytes: 0,
            step: RESERVATION_BYTES,
        };
        let mut any_queued = false;
        for message in messages {
            match self.enqueue(message, &mut reservation) {
                Ok(outcome) => any_queued |= outcome == Pushed::Queued,
                Err(not_queued) => on_rejected(not_queued),
            }
        }
        self.release_bytes(reservation.bytes);
        any_queued
    }

    #[allow(clippy::result_large_err)] // the message is returned by move
    #[inline(always)] // saves a move of the message
    fn enqueue(
        &mut self,
        message: T,
        reservation: &mut Reservation,
    ) -> Result<Pushed, NotQueued<T>> {
        let bytes = message.footprint();
        match Class::of(message.as_ref()) {
            Class::Heartbeat if fits_in_slot(&self.heartbeat, message.as_ref(), bytes) => {
                Ok(merge_into_slot(&mut self.heartbeat, message))
            }
            Class::HeartbeatResponse
                if fits_in_slot(&self.heartbeat_response, message.as_ref(), bytes) =>
            {
                Ok(merge_into_slot(&mut self.heartbeat_response, message))
            }
            Class::Heartbeat | Class::HeartbeatResponse | Class::Control => {
                if !self.control.has_capacity(bytes) {
                    let reason = DropReason::ControlFull;
                    return Err(NotQueued { message, reason });
                }
                self.control.push(message, bytes);
                Ok(Pushed::Queued)
            }
            Class::Bulk => {
                if !self.bulk.has_capacity(bytes) {
                    let reason = DropReason::BulkFull;
                    return Err(NotQueued { message, reason });
                }
                if self
                    .shared
                    .as_ref()
                    .is_some_and(|s| !reservation.spend(bytes, s))
                {
                    let reason = DropReason::ProcessFull;
                    return Err(NotQueued { message, reason });
                }
                self.bulk.push(message, bytes);
                Ok(Pushed::Queued)
            }
        }
    }

    /// Moves queued messages to `out` until their total size reaches `bytes_max`. Returns the number of bytes moved,
    /// which no longer count against any budget.
    ///
    /// Heartbeats come first, then the control queue, then the bulk queue. If anything is queued, at least one message
    /// is moved.
    pub fn drain(&mut self, bytes_max: usize, out: &mut Vec<T>) -> usize {
        let mut bytes = 0;
        for slot in [&mut self.heartbeat, &mut self.heartbeat_response] {
            if let Some(message) = slot.take() {
                bytes += message.footprint();
                out.push(message);
            }
        }
        bytes += self.control.drain(bytes, bytes_max, out);
        let bulk = self.bulk.drain(bytes, bytes_max, out);
        self.release_bytes(bulk);
        bytes + bulk
    }

    /// Drops all messages.
    pub fn clear(&mut self) -> Cleared {
        let cleared = Cleared {
            messages: self.len(),
            bytes: self.bytes(),
        };
        self.release_bytes(self.bulk.bytes);
        self.heartbeat = None;
        self.heartbeat_response = None;
        self.control.clear();
        self.bulk.clear();
        cleared
    }

    /// Frees unused memory.
    pub fn shrink(&mut self) {
        self.control.shrink();
        self.bulk.shrink();
    }

    /// Whether no message is queued.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Number of queued messages.
    pub fn len(&self) -> usize {
        let slots = [&self.heartbeat, &self.heartbeat_response];
        slots.into_iter().flatten().count() + self.control.messages.len() + self.bulk.messages.len()
    }

    /// Size of the queued messages, in bytes.
    pub fn bytes(&self) -> usize {
        let slots = [&self.heartbeat, &self.heartbeat_response];
        let slots = slots.into_iter().flatten();
        slots.map(T::footprint).sum::<usize>() + self.control.bytes + self.bulk.bytes
    }
}

impl<T> PriorityQueue<T> {
    fn release_bytes(&self, bytes: usize) {
        if bytes > 0
            && let Some(shared) = &self.shared
        {
            shared.release(bytes);
        }
    }
}

impl<T> Drop for PriorityQueue<T> {
    fn drop(&mut self) {
        self.release_bytes(self.bulk.bytes);
    }
}

impl Reservation {
    /// Deducts `bytes` from this reservation, first reserving more from `shared` if necessary. Returns false if the
    /// shared budget is exhausted.
    fn spend(&mut self, bytes: usize, shared: &SharedBudget) -> bool {
        if self.bytes < bytes {
            if self.step > bytes && shared.try_reserve_within_limit(self.step) {
                self.bytes += self.step;
            } else {
                // Return the unused bytes to the shared budget first, so that a batch accepts the same messages as
                // individual pushes would.
                shared.release(mem::take(&mut self.bytes));
                if !shared.try_reserve(bytes) {
                    return false;
                }
                self.bytes = bytes;
            }
        }
        self.bytes -= bytes;
        true
    }
}

impl<T> Queue<T> {
    fn new(bytes_max: usize) -> Self {
        Queue {
            messages: VecDeque::new(),
            footprints: VecDeque::new(),
            bytes: 0,
            bytes_max,
        }
    }

    fn has_capacity(&self, bytes: usize) -> bool {
        self.messages.is_empty() || self.bytes.saturating_add(bytes) <= self.bytes_max
    }

    #[inline(always)] // saves a move of the message
    fn push(&mut self, message: T, bytes: usize) {
        self.bytes += bytes;
        self.footprints.push_back(bytes);
        self.messages.push_back(message);
    }

    /// Moves messages to `out` until the total reaches `bytes_max`, counting the `already_drained` bytes from other
    /// queues. Returns the number of bytes moved.
    fn drain(&mut self, already_drained: usize, bytes_max: usize, out: &mut Vec<T>) -> usize {
        let mut bytes = 0;
        while already_drained + bytes < bytes_max.max(1)
            && let Some(footprint) = self.footprints.pop_front()
        {
            bytes += footprint;
        }
        let count = self.messages.len() - self.footprints.len();
        out.extend(self.messages.drain(..count));
        self.bytes -= bytes;
        bytes
    }

    fn clear(&mut self) {
        self.messages.clear();
        self.footprints.clear();
        self.bytes = 0;
    }

    fn shrink(&mut self) {
        self.messages.shrink_to(IDLE_QUEUE_CAPACITY);
        self.footprints.shrink_to(IDLE_QUEUE_CAPACITY);
    }
}

/// Returns a message's in-memory size in bytes, including its payloads. A payload shared by several messages is counted
/// in full for each of them, because any one of them may hold the last reference.
#[inline]
pub fn footprint(message: &Message) -> usize {
    let entries: usize = message
        .entries
        .iter()
        .map(|entry| size_of::<Entry>() + entry.data.len())
        .sum();
    let snapshot = message.snapshot.as_ref().map_or(0, |s| s.data.len());
    size_of::<Message>() + entries + snapshot + message.context.len()
}

/// Whether `message` is small enough for the slot, and has the same sender and receiver as the message in it.
fn fits_in_slot<T: Queued>(slot: &Option<T>, message: &Message, bytes: usize) -> bool {
    let has_same_endpoints = |current: &T| {
        let current = current.as_ref();
        current.from == message.from && current.to == message.to
    };
    bytes <= SLOT_BYTES_MAX && slot.as_ref().is_none_or(has_same_endpoints)
}

/// Stores a heartbeat in a slot, carrying over the previous heartbeat's context if necessary.
///
/// The context identifies a linearizable read that is waiting for acknowledgement. Acknowledging a newer context also
/// confirms all older reads, so the old context can be replaced. If the new heartbeat has no context, it inherits the
/// old one. The exception is a heartbeat with a higher term, because reads from an earlier term are obsolete.
fn merge_into_slot<T: Queued>(slot: &mut Option<T>, mut newer: T) -> Pushed {
    let Some(current) = slot else {
        *slot = Some(newer);
        return Pushed::Queued;
    };
    let old = current.as_mut();
    let message = newer.as_mut();
    if message.term < old.term {
        return Pushed::Merged;
    }
    if message.term == old.term && message.context.is_empty() {
        message.context = mem::take(&mut old.context);
    }
    *current = newer;
    Pushed::Merged
}

#[cfg(test)]
mod tests;
