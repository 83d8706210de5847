//! Follows the part of a running member's WAL that would survive a power loss, for the simulators.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use transport_core::raftpb::HardState;

use crate::{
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
    /// The last synced hard state.
    pub hard_state: HardState,
    /// The index of the last synced entry.
    pub last_index: u64,
    /// The term of that entry.
    pub last_term: u64,
}

impl SyncedLog {
    /// Creates a view of the WAL in `dir` that has not read anything yet.
    pub fn new(dir: &Path) -> Self {
        SyncedLog {
            dir: dir.into(),
            next: None,
            hard_state: HardState::default(),
            last_index: 0,
            last_term: 0,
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
                while let Some(length) = bytes.get(offset..).and_then(|rest| self.record(rest)) {
                    offset += length;
                }
            });
            self.next = Some((segment, offset));
        }
    }

    /// Applies the record at the start of `bytes`, and returns the length of its frame.
    fn record(&mut self, bytes: &[u8]) -> Option<usize> {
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
                self.last_index = entry.index;
                self.last_term = entry.term;
            }
            RecordType::Snapshot => {
                let snapshot = decode_snapshot(data).ok()?;
                if snapshot.index > self.last_index {
                    self.last_index = snapshot.index;
                    self.last_term = snapshot.term;
                }
            }
            RecordType::Metadata | RecordType::Crc => {}
        }
        Some(LENGTH_BYTES + body.len() + padding as usize)
    }
}
