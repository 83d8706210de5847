//! Writes in progress at the WAL thread.
//!
//! Invariant: the numbers of Readys ascend, and a Ready is durable only with all earlier ones.

use std::collections::VecDeque;

use transport_core::{lane::footprint, raftpb::Snapshot};

use crate::{exchange::Job, log::ENTRY_BYTES};

/// One write in progress.
struct InFlight {
    /// Number of its Ready.
    number: u64,
    sync: bool,
    /// Size of its entries, and of the messages that wait for it.
    bytes: usize,
    /// A received snapshot, to be installed when durable.
    snapshot: Option<Snapshot>,
}

/// Tracks whether raft's term and vote are durable.
#[derive(Default)]
pub(crate) struct Ballot {
    /// Term and vote, as last passed to the WAL thread.
    last: (u64, u64),
    /// The last Ready that changed them, until it is durable.
    pending: Option<u64>,
}

impl Ballot {
    /// Term and vote of the log, which are durable.
    pub(super) fn new(term: u64, vote: u64) -> Self {
        Ballot {
            last: (term, vote),
            pending: None,
        }
    }

    /// The Ready `number` writes this term and vote.
    pub(super) fn written(&mut self, number: u64, ballot: (u64, u64)) {
        if ballot != self.last {
            self.last = ballot;
            self.pending = Some(number);
        }
    }

    /// All Readys up to `number` are durable. Returns whether term and vote became durable.
    pub(super) fn durable(&mut self, number: u64) -> bool {
        self.pending.take_if(|pending| *pending <= number).is_some()
    }

    pub(super) fn is_durable(&self) -> bool {
        self.pending.is_none()
    }
}

/// The writes in progress, oldest first.
#[derive(Default)]
pub(crate) struct Jobs {
    queue: VecDeque<InFlight>,
    bytes: usize,
}

impl Jobs {
    pub(super) fn add(&mut self, job: &Job) {
        let sizes = job.entries.iter().map(|e| e.data.len() + ENTRY_BYTES);
        // A leader sends empty appends for ever, and the answer to each one waits here.
        let bytes = sizes.sum::<usize>() + job.messages.iter().map(footprint).sum::<usize>();
        self.bytes += bytes;
        self.queue.push_back(InFlight {
            number: job.number,
            sync: job.sync,
            bytes,
            snapshot: job.snapshot.clone(),
        });
    }

    /// All Readys up to `number` are durable. Returns their snapshots.
    pub(super) fn finish(&mut self, number: u64) -> Vec<Snapshot> {
        let mut snapshots = Vec::new();
        while let Some(job) = self.queue.pop_front_if(|job| job.number <= number) {
            self.bytes -= job.bytes;
            snapshots.extend(job.snapshot);
        }
        snapshots
    }

    pub(super) fn oldest(&self) -> Option<u64> {
        self.queue.front().map(|job| job.number)
    }

    /// The oldest Ready that needs a sync.
    pub(super) fn oldest_sync(&self) -> Option<u64> {
        self.queue.iter().find(|job| job.sync).map(|job| job.number)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}
