//! The queue between the apply thread and the uploader. It holds entries already encoded as segments.
//!
//! Invariant: `push` never blocks. On overflow, the queue is cleared, and the following entries go into a new history.

use std::{collections::VecDeque, sync::Arc, time::SystemTime};

use kvstore::salvage::EntryOutcome;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::Notify;
use transport_core::{metrics::Gauge, raftpb::Entry};

use super::failures::{Failures, Reason};
use crate::{
    name::{SegmentName, unix_ms},
    segment::{MAX_SEGMENT_BYTES, Record},
};

/// A segment of this size is sent immediately.
const SEGMENT_BYTES: usize = 4 << 20;
/// Maximum size of a record's length prefix.
const MAX_PREFIX_BYTES: usize = 10;

/// A contiguous sequence of entries. Each run becomes one history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Run {
    number: u64,
    /// The index preceding the run's first entry.
    pub prev_index: u64,
}

pub(super) enum Next {
    Segment(SegmentName, Vec<u8>),
    /// The requested run of contiguous entries has ended, so later entries belong to a new history.
    Gap,
    /// The member is stopping, and the queue is empty.
    Closed,
}

/// Entries waiting to be uploaded.
pub struct Queue {
    state: Mutex<State>,
    changed: Notify,
    started: Notify,
    clock: fn() -> SystemTime,
    bytes: Gauge,
    failures: Arc<Failures>,
}

#[derive(Default)]
struct State {
    run: Run,
    /// Index of the last entry applied.
    last_index: u64,
    /// Queued segments. All but the last are full.
    segments: VecDeque<(SegmentName, Vec<u8>)>,
    bytes: usize,
    /// Entries up to this index are uploaded even if their segment is not full.
    due_index: u64,
    is_closed: bool,
}

impl Queue {
    pub(super) fn new(
        prev_index: u64,
        clock: fn() -> SystemTime,
        bytes: Gauge,
        failures: Arc<Failures>,
    ) -> Queue {
        let queue = Queue {
            state: Mutex::default(),
            changed: Notify::new(),
            started: Notify::new(),
            clock,
            bytes,
            failures,
        };
        queue.skip_to(prev_index);
        queue
    }

    /// Appends a copy of the next applied entry.
    pub fn push(&self, entry: &Entry, outcome: &EntryOutcome) {
        let record = Record::new(entry, outcome, unix_ms((self.clock)()));
        let state = &mut *self.state.lock();
        debug_assert_eq!(entry.index, state.last_index + 1);
        if state.bytes + record.encoded_len() + MAX_PREFIX_BYTES > MAX_SEGMENT_BYTES {
            self.start_run(state, entry.index);
            let error = "the upload queue is full; dropping the queued entries and restarting the backup from a new snapshot";
            return self.failures.report(Reason::Overflow, &error);
        }
        if state.last_index == 0 {
            self.started.notify_one();
        }
        let open_segment = state
            .segments
            .pop_back_if(|(_, content)| content.len() < SEGMENT_BYTES);
        let (first, mut content) = open_segment
            .map_or((entry.index, Vec::new()), |(name, content)| {
                (name.first, content)
            });
        let before = content.len();
        // Encoding into a `Vec` cannot fail.
        let _ = record.encode_length_delimited(&mut content);
        state.last_index = entry.index;
        state.bytes = state.bytes + content.len() - before;
        if content.len() >= SEGMENT_BYTES {
            content.shrink_to_fit();
            self.changed.notify_one();
        }
        let name = SegmentName {
            first,
            last: entry.index,
            revision: outcome.revision,
            time_ms: record.time_ms,
        };
        state.segments.push_back((name, content));
        self.bytes.set(state.bytes as f64);
    }

    /// Starts a new run after a snapshot has replaced the entries up to `index`.
    pub fn skip_to(&self, index: u64) {
        self.start_run(&mut self.state.lock(), index);
    }

    /// Ends `run` unless it has ended already, so that later entries go into a new history.
    pub(super) fn end_run(&self, run: Run) {
        let state = &mut *self.state.lock();
        if state.run == run {
            self.start_run(state, state.last_index);
        }
    }

    fn start_run(&self, state: &mut State, prev_index: u64) {
        let number = state.run.number + 1;
        state.run = Run { number, prev_index };
        state.last_index = prev_index;
        state.bytes = 0;
        state.segments.clear();
        self.bytes.set(0.0);
        self.changed.notify_one();
        self.started.notify_one();
    }

    /// Waits until a run starts, or a new member applies its first entry. Only one task may call this.
    pub(super) async fn wait_for_start(&self) {
        self.started.notified().await;
    }

    /// Whether the member has ever applied an entry or a snapshot.
    pub(super) fn has_applied(&self) -> bool {
        self.state.lock().last_index > 0
    }

    pub(super) fn run(&self) -> Run {
        self.state.lock().run
    }

    /// Marks all queued entries as due for upload.
    pub(super) fn mark_due(&self) {
        let state = &mut *self.state.lock();
        state.due_index = state.last_index;
        self.changed.notify_one();
    }

    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.mark_due();
    }

    /// Waits for the next segment of `run`. Only one task may call this.
    pub(super) async fn next(&self, run: Run) -> Next {
        loop {
            if let Some(next) = self.take(run) {
                return next;
            }
            self.changed.notified().await;
        }
    }

    fn take(&self, run: Run) -> Option<Next> {
        let state = &mut *self.state.lock();
        if state.run != run {
            return Some(Next::Gap);
        }
        let due_index = state.due_index;
        let ready = (state.segments).pop_front_if(|(name, content)| {
            name.first <= due_index || content.len() >= SEGMENT_BYTES
        });
        let Some((name, content)) = ready else {
            return state.is_closed.then_some(Next::Closed);
        };
        state.bytes -= content.len();
        self.bytes.set(state.bytes as f64);
        Some(Next::Segment(name, content))
    }
}
