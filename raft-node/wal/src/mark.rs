//! Sync marks: the first write after a sync begins with one. A mark is a crc record, which every etcd accepts anywhere
//! in a segment.
//!
//! Behind a hole the frames are unknown, so the search for marks also looks into the values of clients. Therefore a mark
//! has a tag: the sum of its offset and a random key. The crc record at offset 0 holds the key of its segment. No client
//! learns it, and in a copy of the segment each mark is at another offset.
//!
//! Invariant: in a segment with a key, only the writer can make a mark. Earlier releases wrote marks without a tag. Those
//! count only where the valid records have one, and the writer leaves such a segment at once.

use crate::frame::{self, LENGTH_BYTES, TAG_BYTES, Tag};

/// Largest size of a mark with its frame.
pub(crate) const MARK_BYTES: usize = 24;

/// How the marks of one segment look. The default is a segment of Go etcd, which has none.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Marks {
    key: Option<Tag>,
    has_untagged: bool,
}

impl Marks {
    /// The marks of a new segment.
    pub(crate) fn random() -> Marks {
        Marks {
            key: Some(rand::random()),
            has_untagged: false,
        }
    }

    /// Notes the tag of the valid crc record at `offset`.
    pub(crate) fn note(&mut self, offset: u64, tag: Option<Tag>) {
        match offset {
            0 => self.key = tag,
            _ => self.has_untagged |= tag.is_none(),
        }
    }

    /// Whether the segment has a key, and all its marks have tags.
    pub(crate) fn are_tagged(&self) -> bool {
        self.key.is_some() && !self.has_untagged
    }

    /// Appends the crc record that belongs at `offset` of the segment.
    pub(crate) fn put(&self, out: &mut Vec<u8>, crc: u32, offset: u64) {
        frame::put_crc(out, crc, self.tag(offset));
    }

    /// Whether `bytes`, which are at `offset` of the segment, begin with a mark.
    pub(crate) fn is_at(&self, bytes: &[u8], offset: u64) -> bool {
        let tag = bytes.get(LENGTH_BYTES..).and_then(frame::tag_of);
        let counts = match tag {
            Some(_) => tag == self.tag(offset),
            None => self.has_untagged,
        };
        counts && frame::begins_with_crc(bytes)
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
        fn a_mark_counts_only_at_its_offset_of_its_segment(crc: u32, shift in 0..32u32, words in 1..1u64 << 30) {
            let (marks, crc, offset) = (Marks::random(), crc >> shift, 8 * words);
            let (mut mark, mut untagged, mut state) = (Vec::new(), Vec::new(), Vec::new());
            marks.put(&mut mark, crc, offset);
            prop_assert!(mark.len() == MARK_BYTES && marks.is_at(&mark, offset));
            prop_assert!(!marks.is_at(&mark, offset + 8) && !Marks::random().is_at(&mark, offset));

            let mut older = Marks::default();
            older.put(&mut untagged, crc, offset);
            prop_assert!(!marks.is_at(&untagged, offset) && !older.is_at(&untagged, offset));
            older.note(64, None);
            frame::put_state(&mut state, &mut { crc }, &HardState::default());
            prop_assert!(older.is_at(&untagged, offset) && !older.is_at(&state, offset));
        }
    }
}
