//! Follows the part of a running member's WAL that would survive a power loss, for the simulators.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use transport_core::raftpb::HardState;

use crate::{
    WalSnapshot,
    disk::fault::FaultDisk,
    frame::{self, LENGTH_BYTES, Length, RecordType},
    replay::{decode_entry, decode_snapshot, decode_state},
    segment::SegmentName,
};

/// The synced records of a WAL. Each record is read once, so it is cheap to [`refresh`](Self::refresh) after every sync.
///
/// Create it after the log has been repaired, because it does not recognize torn writes.
#[derive(Clone, Debug)]
pub struct SyncedLog {
    dir: PathBuf,
    /// The segment and offset of the next record.
    next: Option<(SegmentName, usize)>,
    /// A snapshot record that no hard state has committed yet, and that recovery would therefore ignore.
    uncommitted: Option<WalSnapshot>,
    /// The last synced hard state.
    pub hard_state: HardState,
    /// The terms of the synced entries.
    pub terms: Terms,
}

/// The term of each entry in a contiguous part of a log.
#[derive(Clone, Debug, Default)]
pub struct Terms {
    /// Each term, with the index of its first entry.
    starts: Vec<(u64, u64)>,
    last_index: u64,
}

impl Terms {
    /// Adds an entry, which replaces all entries from its index on.
    pub fn push(&mut self, index: u64, term: u64) {
        let is_contiguous = index <= self.last_index + 1;
        self.starts
            .retain(|(_, first)| is_contiguous && *first < index);
        if self.starts.last().is_none_or(|(last, _)| *last != term) {
            self.starts.push((term, index));
        }
        self.last_index = index;
    }

    /// Returns the term of the entry at `index`, if it is known.
    pub fn get(&self, index: u64) -> Option<u64> {
        let start = self.starts.iter().rfind(|(_, first)| *first <= index)?;
        (index <= self.last_index).then_some(start.0)
    }

    /// Returns the term and index of the last entry.
    pub fn last(&self) -> (u64, u64) {
        let term = self.get(self.last_index).unwrap_or_default();
        (term, self.last_index)
    }
}

impl SyncedLog {
    /// Creates a view of the WAL in `dir` that has not read anything yet.
    pub fn new(dir: &Path) -> Self {
        SyncedLog {
            dir: dir.into(),
            next: None,
            uncommitted: None,
            hard_state: HardState::default(),
            terms: Terms::default(),
        }
    }

    /// Returns the WAL's directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Reads the records that were synced since the last call.
    pub fn refresh(&mut self, disk: &FaultDisk) {
        for name in disk.synced_names(&self.dir) {
            let Some(segment) = SegmentName::parse(&name) else {
                continue;
            };
            let mut offset = match self.next {
                Some((current, _)) if segment < current => continue,
                Some((current, offset)) if segment == current => offset,
                _ => 0,
            };
            disk.read_synced(&self.dir.join(name), |bytes| {
                while let Some(length) =
                    bytes.get(offset..).and_then(|rest| self.apply_record(rest))
                {
                    offset += length;
                }
            });
            self.next = Some((segment, offset));
        }
    }

    /// Applies the record at the start of `bytes`, and returns the length of its frame.
    fn apply_record(&mut self, bytes: &[u8]) -> Option<usize> {
        let (length, rest) = bytes.split_first_chunk()?;
        let Length::Frame { record, padding } = frame::decode_length(*length) else {
            return None;
        };
        let body = rest.get(..record as usize)?;
        let decoded = frame::decode_record(body)?;
        let data = Bytes::copy_from_slice(&body[decoded.data]);
        match RecordType::from_number(decoded.kind)? {
            RecordType::State => self.hard_state = decode_state(data).ok()?,
            RecordType::Entry => {
                let entry = decode_entry(data).ok()?;
                self.uncommitted
                    .take_if(|snapshot| entry.index <= snapshot.index);
                self.terms.push(entry.index, entry.term);
            }
            RecordType::Snapshot => self.uncommitted = Some(decode_snapshot(data).ok()?),
            RecordType::Metadata | RecordType::Crc => {}
        }
        let commit = self.hard_state.commit;
        if let Some(snapshot) = self
            .uncommitted
            .take_if(|snapshot| snapshot.index <= commit)
        {
            let logged_term = self.terms.get(snapshot.index);
            let conflicts = logged_term.is_some_and(|term| term != snapshot.term);
            if conflicts || snapshot.index > self.terms.last_index {
                self.terms = Terms::default();
                self.terms.push(snapshot.index, snapshot.term);
            }
        }
        Some(LENGTH_BYTES + body.len() + padding as usize)
    }
}
