//! Bounded priority queues for messages: their limit is in bytes, and heartbeats overtake all other messages.

mod budget;
mod drop_reason;

use std::{collections::VecDeque, mem};

pub use budget::{BULK_BYTES, Budget, CONTROL_BYTES, PIPELINE_BYTES, PROCESS_BYTES, SharedBudget};
pub use drop_reason::DropReason;

use crate::raftpb::{Entry, Message, MessageType};

/// Largest heartbeat that fits a slot, in bytes of memory; real ones have a few hundred. Beyond it, the heartbeat goes
/// to the control queue.
pub const SLOT_BYTES_MAX: usize = 4 << 10;

/// [`Lane::push_all`] takes this many bytes at once from the shared budget, and returns the unused ones at the end.
const GRANT_BYTES: usize = 64 << 10;

/// An idle queue keeps room for this many messages.
const QUEUE_MESSAGES_KEPT: usize = 4;

/// The place of a message in a lane.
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
    /// The class of a message. Unknown message types are bulk, because they may be large.
    pub fn of(message: &Message) -> Class {
        match message.route_kind() {
            // A slot merges heartbeats by their context, which here is the content.
            Some(MessageType::Heartbeat | MessageType::HeartbeatResponse)
                if message.is_wrapped() =>
            {
                Class::Control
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

/// An element of a lane: a message, or a type that contains one.
pub trait Queued: AsRef<Message> + AsMut<Message> {
    /// Memory it takes, in bytes.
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
    /// The message was added. If the lane was empty before, wake the task that drains it.
    Queued,
    /// The message replaced a queued heartbeat, or was merged into it. The task that drains the lane is already awake.
    Merged,
}

/// A message that was not queued, with the reason.
#[derive(Debug)]
pub struct NotQueued<T = Message> {
    /// The unchanged message.
    pub message: T,
    /// The reason. A [`Lane`] returns only the `…Full` reasons.
    pub reason: DropReason,
}

/// The number of messages and bytes that [`Lane::clear`] has dropped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cleared {
    /// Number of messages.
    pub messages: usize,
    /// Their size, as counted against the budget.
    pub bytes: usize,
}

/// Queues the messages for one channel to a peer, or the received messages of a peer.
///
/// It has one slot for the newest heartbeat, one for the newest heartbeat response, a control queue for other small
/// messages, and a bulk queue for messages with entries. They are drained in this order, and each queue keeps its own
/// order. This is safe: raft accepts messages in any order, and the commit index of a heartbeat never exceeds what its
/// receiver has acknowledged.
///
/// A lane does no I/O and wakes no tasks. Keep it behind a lock, and notify the task that drains it after a
/// [`push`](Lane::push).
///
/// Invariant: a queue holds at most its budget in bytes, or one message. A message that does not fit is returned with a
/// [`DropReason`].
///
/// etcd uses one queue of 4096 messages instead, in which heartbeats wait behind appends and are dropped when it is
/// full.
#[derive(Debug)]
#[doc(alias = "SendQueue")]
pub struct Lane<T = Message> {
    heartbeat: Option<T>,
    heartbeat_response: Option<T>,
    control: Queue<T>,
    bulk: Queue<T>,
    /// A second limit for the bulk queue.
    shared: Option<SharedBudget>,
}

#[derive(Debug)]
struct Queue<T> {
    messages: VecDeque<T>,
    /// The footprint of each message. Storing pairs instead would copy each message once more.
    footprints: VecDeque<usize>,
    bytes: usize,
    bytes_max: usize,
}

/// Bytes that were taken from the shared budget and are not used yet.
#[derive(Default)]
struct Grant {
    bytes: usize,
    /// Least number of bytes to take at once.
    step: usize,
}

impl<T: Queued> Lane<T> {
    /// An empty lane. `shared` limits the bulk queues of all lanes together.
    pub fn new(budget: Budget, shared: Option<SharedBudget>) -> Lane<T> {
        Lane {
            heartbeat: None,
            heartbeat_response: None,
            control: Queue::new(budget.control_bytes),
            bulk: Queue::new(budget.bulk_bytes),
            shared,
        }
    }

    /// Queues a message, or returns it. Never waits.
    ///
    /// An empty queue accepts a message of any size, if the shared budget allows it. Otherwise a very large message
    /// could never be sent.
    #[allow(clippy::result_large_err)] // the message is returned by move
    pub fn push(&mut self, message: T) -> Result<Pushed, NotQueued<T>> {
        let mut grant = Grant::default();
        let pushed = self.place(message, &mut grant);
        debug_assert_eq!(grant.bytes, 0, "unused bytes");
        pushed
    }

    /// Queues many messages with few accesses to the shared budget. Returns whether any was added, and passes those
    /// that do not fit to `refused`.
    pub fn push_all(
        &mut self,
        messages: impl Iterator<Item = T>,
        mut refused: impl FnMut(NotQueued<T>),
    ) -> bool {
        let mut grant = Grant {
            bytes: 0,
            step: GRANT_BYTES,
        };
        let mut queued = false;
        for message in messages {
            match self.place(message, &mut grant) {
                Ok(pushed) => queued |= pushed == Pushed::Queued,
                Err(back) => refused(back),
            }
        }
        self.return_bytes(grant.bytes);
        queued
    }

    #[allow(clippy::result_large_err)] // the message is returned by move
    #[inline(always)] // saves a move of the message
    fn place(&mut self, message: T, grant: &mut Grant) -> Result<Pushed, NotQueued<T>> {
        let bytes = message.footprint();
        match Class::of(message.as_ref()) {
            Class::Heartbeat if fits(&self.heartbeat, message.as_ref(), bytes) => {
                Ok(latest(&mut self.heartbeat, message))
            }
            Class::HeartbeatResponse if fits(&self.heartbeat_response, message.as_ref(), bytes) => {
                Ok(latest(&mut self.heartbeat_response, message))
            }
            Class::Heartbeat | Class::HeartbeatResponse | Class::Control => {
                if !self.control.has_room(bytes) {
                    let reason = DropReason::ControlFull;
                    return Err(NotQueued { message, reason });
                }
                self.control.push(message, bytes);
                Ok(Pushed::Queued)
            }
            Class::Bulk => {
                if !self.bulk.has_room(bytes) {
                    let reason = DropReason::BulkFull;
                    return Err(NotQueued { message, reason });
                }
                if self.shared.as_ref().is_some_and(|s| !grant.spend(bytes, s)) {
                    let reason = DropReason::ProcessFull;
                    return Err(NotQueued { message, reason });
                }
                self.bulk.push(message, bytes);
                Ok(Pushed::Queued)
            }
        }
    }

    /// Moves messages to the end of `into` until `bytes_max` bytes are reached. Returns the number of bytes, which no
    /// longer count against any budget.
    ///
    /// The heartbeats come first, then the control queue, then the bulk queue. At least one message is moved, if there
    /// is one.
    pub fn drain(&mut self, bytes_max: usize, into: &mut Vec<T>) -> usize {
        let mut bytes = 0;
        for slot in [&mut self.heartbeat, &mut self.heartbeat_response] {
            if let Some(message) = slot.take() {
                bytes += message.footprint();
                into.push(message);
            }
        }
        bytes += self.control.drain(bytes, bytes_max, into);
        let bulk = self.bulk.drain(bytes, bytes_max, into);
        self.return_bytes(bulk);
        bytes + bulk
    }

    /// Drops all messages.
    pub fn clear(&mut self) -> Cleared {
        let cleared = Cleared {
            messages: self.len(),
            bytes: self.bytes(),
        };
        self.return_bytes(self.bulk.bytes);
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

impl<T> Lane<T> {
    fn return_bytes(&self, bytes: usize) {
        if bytes > 0
            && let Some(shared) = &self.shared
        {
            shared.give(bytes);
        }
    }
}

impl<T> Drop for Lane<T> {
    fn drop(&mut self) {
        self.return_bytes(self.bulk.bytes);
    }
}

impl Grant {
    /// Uses bytes, and takes more from `shared` if necessary. Returns false if there are not enough.
    fn spend(&mut self, bytes: usize, shared: &SharedBudget) -> bool {
        if self.bytes < bytes {
            if self.step > bytes && shared.take_within(self.step) {
                self.bytes += self.step;
            } else {
                // Returns the rest first, so that the budget decides as it would for a single message.
                shared.give(mem::take(&mut self.bytes));
                if !shared.take(bytes) {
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

    fn has_room(&self, bytes: usize) -> bool {
        self.messages.is_empty() || self.bytes.saturating_add(bytes) <= self.bytes_max
    }

    #[inline(always)] // saves a move of the message
    fn push(&mut self, message: T, bytes: usize) {
        self.bytes += bytes;
        self.footprints.push_back(bytes);
        self.messages.push_back(message);
    }

    /// Moves messages to `into` until `bytes_max` is reached, including the `taken` bytes from other queues. Returns
    /// the bytes moved.
    fn drain(&mut self, taken: usize, bytes_max: usize, into: &mut Vec<T>) -> usize {
        let mut bytes = 0;
        while taken + bytes < bytes_max.max(1)
            && let Some(footprint) = self.footprints.pop_front()
        {
            bytes += footprint;
        }
        let count = self.messages.len() - self.footprints.len();
        into.extend(self.messages.drain(..count));
        self.bytes -= bytes;
        bytes
    }

    fn clear(&mut self) {
        self.messages.clear();
        self.footprints.clear();
        self.bytes = 0;
    }

    fn shrink(&mut self) {
        self.messages.shrink_to(QUEUE_MESSAGES_KEPT);
        self.footprints.shrink_to(QUEUE_MESSAGES_KEPT);
    }
}

/// Memory of a message in bytes, including its payloads. A payload that several messages share counts in full for each,
/// because any of them may be the last to refer to it.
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
fn fits<T: Queued>(slot: &Option<T>, message: &Message, bytes: usize) -> bool {
    let same_way = |held: &T| {
        let held = held.as_ref();
        held.from == message.from && held.to == message.to
    };
    bytes <= SLOT_BYTES_MAX && slot.as_ref().is_none_or(same_way)
}

/// Puts a heartbeat into a slot, and keeps the context of the old one if necessary.
///
/// A context belongs to a linearizable read that waits for acknowledgement. A newer context also confirms older reads,
/// but a heartbeat without a context does not, so it keeps the old context. Reads of an older term are void, so a
/// higher term drops their context.
fn latest<T: Queued>(slot: &mut Option<T>, mut newer: T) -> Pushed {
    let Some(held) = slot else {
        *slot = Some(newer);
        return Pushed::Queued;
    };
    let (old, message) = (held.as_mut(), newer.as_mut());
    if message.term < old.term {
        return Pushed::Merged;
    }
    if message.term == old.term && message.context.is_empty() {
        message.context = mem::take(&mut old.context);
    }
    *held = newer;
    Pushed::Merged
}

#[cfg(test)]
mod tests;
