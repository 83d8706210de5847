//! The in-memory raft log, which holds the entries since the last compaction.
//!
//! raft-rs reads it through the `Storage` trait, and only the driver writes to it.
//!
//! Invariant: the entries after `base` are contiguous.

use std::collections::VecDeque;

use raft::{
    GetEntriesContext, RaftState, Storage, StorageError,
    eraftpb::{ConfState, Entry, HardState, Snapshot},
};

/// Memory overhead of an entry in addition to its payload, in bytes.
pub(crate) const ENTRY_BYTES: usize = size_of::<Entry>();
/// Compaction shrinks the ring buffer if less than `1 / SHRINK_DIVISOR` of its capacity is in use.
const SHRINK_DIVISOR: usize = 4;

/// The in-memory log. Its size is bounded by the limits on uncommitted, unapplied and catch-up entries.
#[derive(Debug, Default)]
pub(crate) struct Log {
    hard_state: HardState,
    conf_state: ConfState,
    /// Index and term of the entry before the first one.
    base: (u64, u64),
    entries: VecDeque<Entry>,
    bytes: usize,
    /// The follower that raft-rs may currently send a snapshot to. It asks for one whenever a follower's next entry is
    /// not in memory, but the driver may find that entry in the WAL.
    pub snapshot_receiver: Option<u64>,
}

impl Log {
    /// Creates the log from the contents recovered from disk. `conf_state` is the configuration at the applied index.
    pub(crate) fn new(
        base: (u64, u64),
        entries: Vec<Entry>,
        hard_state: HardState,
        conf_state: ConfState,
    ) -> Self {
        let bytes = entries.iter().map(entry_bytes).sum();
        Log {
            hard_state,
            conf_state,
            base,
            entries: entries.into(),
            bytes,
            snapshot_receiver: None,
        }
    }

    /// Returns the term and vote that the log was opened with.
    pub(crate) fn term_and_vote(&self) -> (u64, u64) {
        (self.hard_state.term, self.hard_state.vote)
    }

    /// Returns the index and term of the last compacted entry.
    pub(crate) fn base(&self) -> (u64, u64) {
        self.base
    }

    pub(crate) fn first(&self) -> u64 {
        self.base.0 + 1
    }

    pub(crate) fn last(&self) -> u64 {
        self.base.0 + self.entries.len() as u64
    }

    /// Returns the total size of the entries in memory.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.base.0 {
            return Some(self.base.1);
        }
        let offset = index.checked_sub(self.first())?;
        self.entries.get(offset as usize).map(|e| e.term)
    }

    /// Returns the entries after `index`.
    #[cfg(feature = "test-util")]
    pub(crate) fn after(&self, index: u64) -> impl Iterator<Item = &Entry> {
        self.entries
            .iter()
            .skip(index.saturating_sub(self.base.0) as usize)
    }

    /// Appends entries, replacing any existing entries at or after the first new index.
    pub(crate) fn append(&mut self, entries: &[Entry]) -> Result<(), String> {
        let Some(start) = entries.first().map(|e| e.index) else {
            return Ok(());
        };
        if start < self.first() || start > self.last() + 1 {
            return Err(self.out_of_range_message("append", start));
        }
        let retained = (start - self.first()) as usize;
        let replaced: usize = self.entries.range(retained..).map(entry_bytes).sum();
        self.entries.truncate(retained);
        self.bytes = self.bytes - replaced + entries.iter().map(entry_bytes).sum::<usize>();
        self.entries.extend(entries.iter().cloned());
        Ok(())
    }

    /// Replaces all entries with a snapshot up to `position` (index and term).
    pub(crate) fn restore(&mut self, position: (u64, u64)) {
        self.entries.clear();
        self.bytes = 0;
        self.base = position;
    }

    pub(crate) fn conf_state(&self) -> transport_core::raftpb::ConfState {
        self.conf_state.clone().into()
    }

    pub(crate) fn set_conf_state(&mut self, conf_state: ConfState) {
        self.conf_state = conf_state;
    }

    /// Returns the index up to which the log can be compacted after a snapshot at `index`. At most `entries_max`
    /// entries and `bytes_max` bytes before `index` are kept for slow followers.
    pub(crate) fn catch_up_from(&self, index: u64, entries_max: u64, bytes_max: u64) -> u64 {
        let mut bytes = 0;
        let mut retained = 0;
        let end_offset = index.min(self.last()).saturating_sub(self.base.0) as usize;
        for entry in self.entries.range(..end_offset).rev() {
            bytes += entry_bytes(entry) as u64;
            if retained >= entries_max || bytes > bytes_max {
                break;
            }
            retained += 1;
        }
        index - retained.min(index)
    }

    /// Removes entries up to and including `index`. Does nothing if they were already compacted.
    pub(crate) fn compact(&mut self, index: u64) -> Result<(), String> {
        if index <= self.base.0 {
            return Ok(());
        }
        let term = self.term_at(index);
        let term = term.ok_or_else(|| self.out_of_range_message("compaction", index))?;
        let removed = (index - self.base.0) as usize;
        self.bytes -= self
            .entries
            .drain(..removed)
            .map(|e| entry_bytes(&e))
            .sum::<usize>();
        self.base = (index, term);
        // Shrink the ring buffer after a burst of entries. Otherwise, later entries would cycle through all of its
        // capacity and keep that memory in use.
        if self.entries.len() < self.entries.capacity() / SHRINK_DIVISOR {
            self.entries.shrink_to(2 * self.entries.len());
        }
        Ok(())
    }

    /// Describes an out-of-range append or compaction, which indicates a bug in raft-rs or the driver.
    fn out_of_range_message(&self, action: &str, index: u64) -> String {
        let first = self.first();
        let last = self.last();
        format!("{action} at index {index} is outside the Raft log's range [{first}, {last}]")
    }
}

pub(crate) fn entry_bytes(entry: &Entry) -> usize {
    entry.data.len() + ENTRY_BYTES
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(
            self.hard_state.clone(),
            self.conf_state.clone(),
        ))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low < self.first() {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        if high > self.last() + 1 || low > high {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }
        let max_bytes = max_size.into().unwrap_or(u64::MAX);
        let range = (low - self.first()) as usize..(high - self.first()) as usize;
        let mut bytes = 0;
        let mut entries = Vec::with_capacity(range.len().min(1024));
        for entry in self.entries.range(range) {
            bytes += entry_bytes(entry) as u64;
            if bytes > max_bytes && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        self.term_at(index).ok_or({
            raft::Error::Store(if index < self.first() {
                StorageError::Compacted
            } else {
                StorageError::Unavailable
            })
        })
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.first())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    /// Returns only the index, term and configuration; the apply thread adds the data when it sends the snapshot.
    ///
    /// The snapshot's index is the start of the log, which is the lowest index from which a follower can catch up. The
    /// state machine's image always covers that index, because only durable entries are compacted. The last applied
    /// index is not used, because under load the image might never catch up with it.
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let (index, term) = self.base;
        let is_wanted = self.snapshot_receiver == Some(to) || request_index > 0;
        if !is_wanted || index == 0 || index < request_index || self.conf_state.voters.is_empty() {
            return Err(raft::Error::Store(
                StorageError::SnapshotTemporarilyUnavailable,
            ));
        }
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = index;
        metadata.term = term;
        metadata.set_conf_state(self.conf_state.clone());
        Ok(snapshot)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn entry(index: u64, term: u64, bytes: usize) -> Entry {
        Entry {
            index,
            term,
            data: vec![0; bytes].into(),
            ..Entry::default()
        }
    }

    fn sample_log() -> Log {
        let entries = (4..=8).map(|i| entry(i, 2, 100)).collect();
        Log::new((3, 1), entries, HardState::default(), ConfState::default())
    }

    fn indexes(log: &Log, low: u64, high: u64, max_bytes: u64) -> Vec<u64> {
        let entries = log.entries(low, high, max_bytes, GetEntriesContext::empty(false));
        entries.expect("in range").iter().map(|e| e.index).collect()
    }

    #[test]
    fn terms_are_available_from_the_last_compacted_index_to_the_last_index() {
        let log = sample_log();
        let terms: Vec<_> = (2..=9).map(|i| log.term_at(i)).collect();
        let term_two = Some(2);
        assert_eq!(
            terms,
            [
                None,
                Some(1),
                term_two,
                term_two,
                term_two,
                term_two,
                term_two,
                None
            ]
        );
        assert_matches!(
            log.term(2),
            Err(raft::Error::Store(StorageError::Compacted))
        );
        assert_matches!(
            log.term(9),
            Err(raft::Error::Store(StorageError::Unavailable))
        );
    }

    #[test]
    fn an_append_replaces_the_tail_and_rejects_gaps() {
        let mut log = sample_log();
        log.append(&[entry(6, 3, 10), entry(7, 3, 10)])
            .expect("fits");
        assert_eq!((log.last(), log.term_at(6)), (7, Some(3)));
        assert_eq!(
            log.bytes(),
            2 * (ENTRY_BYTES + 100) + 2 * (ENTRY_BYTES + 10)
        );
        assert!(log.append(&[entry(9, 3, 0)]).is_err());
        assert!(log.append(&[entry(3, 3, 0)]).is_err());
        log.append(&[]).expect("nothing");
    }

    #[test]
    fn reads_are_limited_in_bytes_but_never_empty() {
        let log = sample_log();
        assert_eq!(indexes(&log, 4, 9, u64::MAX), [4, 5, 6, 7, 8]);
        assert_eq!(indexes(&log, 5, 9, 2 * (ENTRY_BYTES as u64 + 100)), [5, 6]);
        assert_eq!(indexes(&log, 5, 9, 0), [5]);
    }

    #[test]
    fn compaction_retains_the_term_of_the_last_compacted_entry() {
        let mut log = sample_log();
        log.compact(6).expect("in range");
        assert_eq!(
            (log.first(), log.term_at(6), log.term_at(5)),
            (7, Some(2), None)
        );
        assert_eq!(log.bytes(), 2 * (ENTRY_BYTES + 100));
        log.compact(2).expect("long gone");
        assert!(log.compact(9).is_err());
        log.restore((20, 4));
        assert_eq!((log.first(), log.last(), log.bytes()), (21, 20, 0));
    }

    #[test]
    fn a_compaction_shrinks_the_ring_buffer_after_a_burst() {
        let mut log = sample_log();
        let burst: Vec<_> = (9..=10_000).map(|index| entry(index, 2, 0)).collect();
        log.append(&burst).expect("fits");
        log.compact(9990).expect("in range");
        assert!(log.entries.capacity() < 100);
        assert_eq!(indexes(&log, 9991, 9993, u64::MAX), [9991, 9992]);
    }

    #[test]
    fn the_catch_up_tail_is_limited_in_entries_and_bytes() {
        let log = sample_log();
        assert_eq!(log.catch_up_from(8, 2, u64::MAX), 6);
        assert_eq!(log.catch_up_from(8, 100, 3 * (ENTRY_BYTES as u64 + 100)), 5);
        assert_eq!(log.catch_up_from(8, 100, 10), 8);
        assert_eq!(log.catch_up_from(8, 100, u64::MAX), 3);
    }
}
