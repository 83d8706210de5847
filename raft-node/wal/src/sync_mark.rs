//! Sync marks, which let recovery distinguish lost durable data from a torn write.
//!
//! The first write after each sync starts with a mark. A mark is a CRC record, which every etcd version accepts
//! anywhere in a segment.
//!
//! When recovery finds a hole (a missing or invalid region), it searches the rest of the segment for marks. Frame
//! boundaries are unknown there, so the search also scans client data. To prevent clients from forging a mark, each
//! mark carries a tag, which is the sum of the mark's offset and a random per-segment key. The key is stored in the CRC
//! record at offset 0, and clients never learn it. If a client stores a copy of the segment as a value, the copied
//! marks are at the wrong offsets and their tags do not match.
//!
//! Every other write starts with a *write mark*, whose tag is that of the next byte, at which no record can start. It
//! proves nothing about durability. Together, the two kinds show whether this crate or etcd made the last write.
//!
//! Invariant: in a segment with a key, only the writer can produce a mark.
//!
//! Earlier releases wrote marks without a tag. An untagged mark after a hole is trusted only if the segment's valid
//! records also include an untagged mark. The writer starts a new segment rather than appending to such a segment.

use crate::frame::{self, LENGTH_BYTES, TAG_BYTES, Tag};

/// Maximum size of a mark, including its frame.
pub(crate) const MARK_BYTES: usize = 24;

/// The tagged CRC record with which a write starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mark {
    /// Everything before it was durable.
    Sync,
    /// Earlier writes may not have been synced.
    Write,
}

/// The state needed to write and recognize the sync marks of one WAL segment: its random key, and whether it contains
/// untagged marks. The default value has neither, which matches a segment written by etcd.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SyncMarks {
    key: Option<Tag>,
    has_untagged: bool,
}

impl SyncMarks {
    /// Generates a random key for a new segment.
    pub(crate) fn random() -> SyncMarks {
        SyncMarks {
            key: Some(rand::random()),
            has_untagged: false,
        }
    }

    /// Records the tag of the valid CRC record at `offset`.
    pub(crate) fn record_tag(&mut self, offset: u64, tag: Option<Tag>) {
        match offset {
            0 => self.key = tag,
            _ => self.has_untagged |= tag.is_none(),
        }
    }

    /// Returns whether the segment has a key and all of its marks are tagged.
    pub(crate) fn are_tagged(&self) -> bool {
        self.key.is_some() && !self.has_untagged
    }

    /// Appends a CRC record, tagged for `offset` in the segment.
    pub(crate) fn put(&self, out: &mut Vec<u8>, crc: u32, offset: u64) {
        frame::put_crc(out, crc, self.tag(offset));
    }

    /// Appends a write mark for `offset` in the segment. Without a key it would look like a sync mark, and is omitted.
    pub(crate) fn put_write_mark(&self, out: &mut Vec<u8>, crc: u32, offset: u64) {
        if self.key.is_some() {
            self.put(out, crc, offset + 1);
        }
    }

    /// Classifies the valid CRC record at `offset`.
    pub(crate) fn classify(&self, offset: u64, tag: Option<Tag>) -> Option<Mark> {
        match tag {
            Some(_) if offset > 0 && tag == self.tag(offset) => Some(Mark::Sync),
            Some(_) if tag == self.tag(offset + 1) => Some(Mark::Write),
            _ => None,
        }
    }

    /// Returns whether `bytes`, located at `offset` in the segment, starts with a mark.
    pub(crate) fn is_mark_at(&self, bytes: &[u8], offset: u64) -> bool {
        let tag = bytes.get(LENGTH_BYTES..).and_then(frame::parse_tag);
        let is_trusted = match tag {
            Some(_) => tag == self.tag(offset),
            None => self.has_untagged,
        };
        is_trusted && frame::starts_with_crc(bytes)
    }

    fn tag(&self, offset: u64) -> Option<Tag> {
        let mut key = [0; 8];
        key[..TAG_BYTES].copy_from_slice(&self.key?);
        let sum = u64::from_le_bytes(key).wrapping_add(offset);
        sum.to_le_bytes().first_chunk().copied()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use transport_core::raftpb::HardState;

    use super::*;

    proptest! {
        #[test]
        fn a_sync_mark_is_valid_only_at_its_offset_in_its_segment(crc: u32, shift in 0..32u32, words in 1..1u64 << 30) {
            let marks = SyncMarks::random();
            let crc = crc >> shift;
            let offset = 8 * words;
            let mut mark = Vec::new();
            let mut untagged = Vec::new();
            let mut state = Vec::new();
            marks.put(&mut mark, crc, offset);
            prop_assert!(mark.len() == MARK_BYTES && marks.is_mark_at(&mark, offset));
            prop_assert!(!marks.is_mark_at(&mark, offset + 8) && !SyncMarks::random().is_mark_at(&mark, offset));

            let mut legacy = SyncMarks::default();
            legacy.put(&mut untagged, crc, offset);
            prop_assert!(!marks.is_mark_at(&untagged, offset) && !legacy.is_mark_at(&untagged, offset));
            legacy.record_tag(64, None);
            frame::put_state(&mut state, &mut { crc }, &HardState::default());
            prop_assert!(legacy.is_mark_at(&untagged, offset) && !legacy.is_mark_at(&state, offset));
        }
    }
}
