//! A sparse index from log positions to WAL records.
//!
//! Invariant: the index describes a contiguous suffix of the log as it was when the last replayed record was written.

use std::collections::VecDeque;

use transport_core::raftpb::Entry;

use crate::segment::SegmentName;

/// The size of an entry in addition to its payload, in bytes. This is roughly what it takes in a segment or in memory.
const ENTRY_BYTES: u64 = 64;

/// The position of a record, with the running CRC before it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Location {
    pub segment: SegmentName,
    pub offset: u64,
    pub crc: u32,
}

/// Consecutive entries of one term in one segment, with no overwritten entry between them.
#[derive(Debug)]
pub(super) struct Run {
    pub first: u64,
    pub last: u64,
    pub term: u64,
    pub location: Location,
    /// The total size of the entries that were replayed before this run.
    bytes_before: u64,
}

#[derive(Debug)]
pub(super) struct Index {
    run_bytes_max: u64,
    /// Index and term of the entry or snapshot before the first run.
    base: (u64, u64),
    runs: VecDeque<Run>,
    /// The total size of the replayed entries.
    bytes: u64,
}

impl Index {
    pub(super) fn new(run_bytes_max: u64) -> Index {
        Index {
            run_bytes_max,
            base: (0, 0),
            runs: VecDeque::new(),
            bytes: 0,
        }
    }

    /// Adds an entry, which replaces all entries from its index on.
    pub(super) fn append(&mut self, entry: &Entry, location: Location) {
        let index = entry.index;
        let term = entry.term;
        let last = self.last();
        if index <= self.base.0 || index - 1 > last {
            return self.reset(index, term);
        }
        let bytes_before = self.bytes;
        self.bytes += entry.data.len() as u64 + ENTRY_BYTES;
        while self.runs.pop_back_if(|run| run.first >= index).is_some() {}
        if let Some(run) = self.runs.back_mut() {
            let fits = self.bytes - run.bytes_before <= self.run_bytes_max;
            if index > last && fits && (run.term, run.location.segment) == (term, location.segment)
            {
                run.last = index;
                return;
            }
            run.last = index - 1;
        }
        self.runs.push_back(Run {
            first: index,
            last: index,
            term,
            location,
            bytes_before,
        });
    }

    /// Adds a snapshot. If the log does not contain its last entry, it came from a leader and replaced the log.
    pub(super) fn snapshot(&mut self, index: u64, term: u64) {
        if index >= self.base.0 && self.term_at(index) != Some(term) {
            self.reset(index, term);
        }
    }

    fn reset(&mut self, index: u64, term: u64) {
        self.base = (index, term);
        self.runs.clear();
    }

    /// Drops the runs in segments that have been purged.
    pub(super) fn discard_before(&mut self, oldest: SegmentName) {
        while let Some(run) = self.runs.pop_front_if(|run| run.location.segment < oldest) {
            self.base = (run.last, run.term);
        }
    }

    fn last(&self) -> u64 {
        self.runs.back().map_or(self.base.0, |run| run.last)
    }

    pub(super) fn run_containing(&self, index: u64) -> Option<&Run> {
        let position = self.runs.partition_point(|run| run.last < index);
        self.runs.get(position).filter(|run| run.first <= index)
    }

    pub(super) fn term_at(&self, index: u64) -> Option<u64> {
        let base_term = (index == self.base.0).then_some(self.base.1);
        base_term.or_else(|| Some(self.run_containing(index)?.term))
    }

    /// Returns the last index that is not known to have a higher term than `term`.
    pub(super) fn last_up_to_term(&self, term: u64) -> u64 {
        match self.runs.iter().rfind(|run| run.term <= term) {
            Some(run) => run.last,
            None => self.base.0.saturating_sub(u64::from(self.base.1 > term)),
        }
    }

    /// Returns the size of the runs that contain the entries after `after`, up to `last`.
    pub(super) fn bytes_between(&self, after: u64, last: u64) -> u64 {
        let bytes_before = |position| {
            self.runs
                .get(position)
                .map_or(self.bytes, |run| run.bytes_before)
        };
        let from = self.runs.partition_point(|run| run.last <= after);
        let to = self.runs.partition_point(|run| run.first <= last);
        bytes_before(to).saturating_sub(bytes_before(from))
    }
}
