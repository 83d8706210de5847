//! Passes each Ready's writes to the WAL thread, and tracks which of them are durable.
//!
//! Invariant: a Ready counts as durable only if all earlier Readys are durable.

use std::collections::VecDeque;

use raft::Ready;
use transport_core::{
    priority_queue::footprint,
    raftpb::{HardState, Message, Snapshot},
};

use super::context::Context;
use crate::{
    log::ENTRY_BYTES,
    messages::{Job, WalTask},
};

/// The driver's view of the WAL thread.
///
/// For each Ready, call [`begin`](Self::begin), [`write`](Self::write) and [`advance`](Self::advance), in that order.
#[derive(Default)]
pub(super) struct Persistence {
    /// Sequence number of the latest Ready.
    ready_number: u64,
    /// The writes in progress, oldest first.
    pending: VecDeque<PendingWrite>,
    pending_bytes: usize,
    /// A hard state in which only the commit index has changed. It is not worth a write of its own, because the leader or
    /// the state machine can restore it, so it waits for the next write or tick.
    unwritten_hard_state: Option<HardState>,
    /// The latest term and vote.
    term_and_vote: (u64, u64),
    /// The Ready that last changed `term_and_vote`, until that Ready is durable.
    pending_vote_ready: Option<u64>,
}

struct PendingWrite {
    /// Sequence number of its Ready.
    number: u64,
    sync: bool,
    /// Size of its entries, and of the messages that wait for it.
    bytes: usize,
    /// A received snapshot, which is installed once it is durable.
    snapshot: Option<Snapshot>,
}

impl Persistence {
    /// `term_and_vote` holds the values that are on disk.
    pub(super) fn new(term_and_vote: (u64, u64)) -> Self {
        Persistence {
            term_and_vote,
            ..Self::default()
        }
    }

    /// Records a new Ready's sequence number and hard state.
    pub(super) fn begin(&mut self, ready: &Ready) {
        self.ready_number = ready.number();
        if let Some(state) = ready.hs() {
            self.unwritten_hard_state = Some(state.clone().into());
            if self.term_and_vote != (state.term, state.vote) {
                self.term_and_vote = (state.term, state.vote);
                self.pending_vote_ready = Some(self.ready_number);
            }
        }
    }

    /// Adds the Ready's snapshot and entries to the in-memory log, and passes them to the WAL thread, which sends
    /// `promises` once they are durable. If everything is durable already, `promises` is returned instead.
    pub(super) fn write(
        &mut self,
        cx: &mut Context,
        ready: &mut Ready,
        promises: Vec<Message>,
        sync: bool,
    ) -> Vec<Message> {
        let snapshot = (!ready.snapshot().is_empty()).then(|| ready.snapshot().clone());
        let entries = ready.take_entries();
        let store = cx.raw_node.mut_store();
        if let Some(snapshot) = &snapshot {
            let metadata = snapshot.get_metadata();
            store.restore((metadata.index, metadata.term));
            store.set_conf_state(metadata.get_conf_state().clone());
        }
        if let Err(error) = store.append(&entries) {
            cx.fatal(error);
        }
        if !sync && self.pending.is_empty() {
            return promises;
        }
        let messages = cx.without_removed(promises);
        if sync || !messages.is_empty() {
            let job = Job {
                number: self.ready_number,
                snapshot: snapshot.map(Snapshot::from),
                entries: cx.convert(entries),
                hard_state: self.unwritten_hard_state.take_if(|_| sync),
                sync,
                messages,
            };
            self.submit(cx, job);
        }
        Vec::new()
    }

    /// Returns the Ready to raft.
    pub(super) fn advance(&self, cx: &mut Context, ready: Ready) {
        cx.raw_node.advance_append_async(ready);
        if self.pending.is_empty() {
            cx.raw_node.on_persist_ready(self.ready_number);
        }
    }

    /// Tells raft that all Readys up to `number` are durable, and returns their snapshots.
    pub(super) fn finish(&mut self, cx: &mut Context, number: u64) -> Vec<Snapshot> {
        let mut snapshots = Vec::new();
        while let Some(write) = self.pending.pop_front_if(|write| write.number <= number) {
            self.pending_bytes -= write.bytes;
            snapshots.extend(write.snapshot);
        }
        let durable_number = self.durable_ready_number();
        cx.raw_node.on_persist_ready(durable_number);
        self.pending_vote_ready
            .take_if(|pending| *pending <= durable_number);
        snapshots
    }

    /// Writes the commit index if the WAL thread is idle.
    pub(super) fn tick(&mut self, cx: &mut Context) {
        if self.pending.is_empty() {
            self.write_commit_index(cx);
        }
    }

    pub(super) fn write_commit_index(&mut self, cx: &mut Context) {
        if let Some(hard_state) = self.unwritten_hard_state.take() {
            let job = Job {
                number: self.ready_number,
                hard_state: Some(hard_state),
                ..Job::default()
            };
            self.submit(cx, job);
        }
    }

    fn submit(&mut self, cx: &mut Context, job: Job) {
        let sizes = job.entries.iter().map(|e| e.data.len() + ENTRY_BYTES);
        // Messages count too: while the disk hangs, the leader keeps sending empty appends, and each response waits here.
        let bytes = sizes.sum::<usize>() + job.messages.iter().map(footprint).sum::<usize>();
        self.pending_bytes += bytes;
        self.pending.push_back(PendingWrite {
            number: job.number,
            sync: job.sync,
            bytes,
            snapshot: job.snapshot.clone(),
        });
        cx.effects.wal.push(WalTask::Ready(job));
    }

    /// Returns the number of the last durable Ready. A Ready that writes nothing is durable when its predecessor is.
    pub(super) fn durable_ready_number(&self) -> u64 {
        self.pending
            .front()
            .map_or(self.ready_number, |oldest| oldest.number - 1)
    }

    /// Returns the number of the oldest Ready that is waiting for an fsync.
    pub(super) fn oldest_sync(&self) -> Option<u64> {
        self.pending
            .iter()
            .find(|write| write.sync)
            .map(|write| write.number)
    }

    pub(super) fn is_vote_durable(&self) -> bool {
        self.pending_vote_ready.is_none()
    }

    /// Returns whether the term, the vote and the entire log are durable.
    pub(super) fn is_all_durable(&self, cx: &Context) -> bool {
        self.oldest_sync().is_none()
            && cx.log().unstable_entries().is_empty()
            && cx.log().unstable_snapshot().is_none()
    }

    pub(super) fn pending_bytes(&self) -> usize {
        self.pending_bytes
    }
}
