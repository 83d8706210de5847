//! Keeps the last 15 minutes of client load, for `etcdctl top`.
//!
//! Each thread sums its requests exactly in a small table. When that table is full, and every [`SLOT_DURATION`], it is flushed
//! into the [sketches](sketch) of the current time slot. A report merges the slots of its window.
//!
//! Invariants:
//! - Memory use is bounded, whatever clients send.
//! - A report's total is exact, and its other counts are lower bounds.
//! - The weight that is missing from a source, client or prefix is at most the reported error, which is less than 2 %
//!   of the total.

mod sketch;
pub(crate) mod source;
#[cfg(test)]
mod tests;

use std::{collections::VecDeque, net::Ipv6Addr, sync::Arc, time::Duration};

use kvstore::{grouping::first_level, pb::nodebinpb::Counts};
use node_telemetry::per_thread::PerThread;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::time::Instant;

pub(crate) use self::sketch::Sketch;
use self::{
    sketch::SealedSketch,
    source::{Prefix, Source},
};

/// The length of a time slot. Windows start at a slot boundary.
pub(crate) const SLOT_DURATION: Duration = Duration::from_secs(10);
/// Number of finished slots that are kept.
const MAX_SLOTS: usize = 90;
/// Maximum number of sources in the tables of all threads together. A hash table grows when it is 7/8 full.
const MAX_PENDING: usize = 8192 / 8 * 7;
/// Maximum number of sources in one thread's table, which bounds the duration of a flush.
const MAX_THREAD_PENDING: usize = 1024 / 8 * 7;

/// A member's recent load.
pub(crate) struct LoadMeter {
    /// Other threads take these locks only to rotate the slots or to build a report. Lock order: `pending`, `slots`.
    pending: PerThread<Mutex<FxHashMap<Source, Counts>>>,
    pending_max: usize,
    slots: Mutex<Slots>,
}

struct Slots {
    current: Summary,
    /// Oldest first.
    finished: VecDeque<Arc<Slot>>,
}

impl LoadMeter {
    pub(crate) fn new(now: Instant) -> LoadMeter {
        let pending = PerThread::default();
        LoadMeter {
            pending_max: (MAX_PENDING / pending.all().count()).clamp(1, MAX_THREAD_PENDING),
            pending,
            slots: Mutex::new(Slots {
                current: Summary::new(now),
                finished: VecDeque::new(),
            }),
        }
    }

    #[inline]
    pub(crate) fn add(&self, source: &Source, counts: Counts) {
        let mut pending = self.pending.own().lock();
        match pending.get_mut(source) {
            Some(sum) => *sum += counts,
            None => self.insert(&mut pending, source, counts),
        }
    }

    #[cold]
    fn insert(&self, pending: &mut FxHashMap<Source, Counts>, source: &Source, counts: Counts) {
        if pending.len() == self.pending_max {
            self.flush(pending);
        }
        pending.insert(*source, counts);
    }

    fn flush(&self, pending: &mut FxHashMap<Source, Counts>) {
        let mut slots = self.slots.lock();
        for (source, counts) in pending.drain() {
            slots.current.add(&source, counts);
        }
    }

    fn flush_all(&self) {
        for pending in self.pending.all() {
            self.flush(&mut pending.lock());
        }
    }

    /// Starts a new slot. Call this every [`SLOT_DURATION`], so that requests need not read the clock.
    pub(crate) fn rotate(&self, now: Instant) {
        self.flush_all();
        let mut slots = self.slots.lock();
        let summary = std::mem::replace(&mut slots.current, Summary::new(now));
        if slots.finished.len() == MAX_SLOTS {
            slots.finished.pop_front();
        }
        slots.finished.push_back(Arc::new(Slot {
            start: summary.start,
            total: summary.total,
            sources: summary.sources.seal(),
            clients: summary.clients.seal(),
            prefixes: summary.prefixes.seal(),
            directories: summary.directories.seal(),
        }));
    }

    /// Merges the fewest slots that cover `window`, or all slots if they cover less. This can take milliseconds.
    pub(crate) fn summary(&self, now: Instant, window: Duration) -> Summary {
        self.flush_all();
        let slots = self.slots.lock();
        let mut summary = slots.current.clone();
        let finished = slots.finished.clone();
        drop(slots);
        for slot in finished.iter().rev() {
            if now.duration_since(summary.start) >= window {
                break;
            }
            summary.start = slot.start;
            summary.total += slot.total;
            summary.sources.merge(&slot.sources);
            summary.clients.merge(&slot.clients);
            summary.prefixes.merge(&slot.prefixes);
            summary.directories.merge(&slot.directories);
        }
        summary
    }
}

/// The load since `start`. Clients, prefixes and first directories have their own sketches, because a heavy one can
/// consist entirely of light sources.
#[derive(Clone)]
pub(crate) struct Summary {
    pub start: Instant,
    pub total: Counts,
    pub sources: Sketch<Source>,
    pub clients: Sketch<Ipv6Addr>,
    pub prefixes: Sketch<Prefix>,
    pub directories: Sketch<Prefix>,
}

impl Summary {
    fn new(start: Instant) -> Summary {
        Summary {
            start,
            total: Counts::default(),
            sources: Sketch::new(),
            clients: Sketch::new(),
            prefixes: Sketch::new(),
            directories: Sketch::new(),
        }
    }

    pub(crate) fn add(&mut self, source: &Source, counts: Counts) {
        self.total += counts;
        self.sources.add(source, counts);
        self.clients.add(&source.client, counts);
        self.prefixes.add(&source.prefix, counts);
        let directory = Prefix::new(first_level(source.prefix.as_bytes(), 0));
        self.directories.add(&directory, counts);
    }
}

/// The compact form of a finished slot's [`Summary`].
struct Slot {
    start: Instant,
    total: Counts,
    sources: SealedSketch<Source>,
    clients: SealedSketch<Ipv6Addr>,
    prefixes: SealedSketch<Prefix>,
    directories: SealedSketch<Prefix>,
}
