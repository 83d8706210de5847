//! Reads deltas, which only version 0.1.2 wrote. A *delta* is a base that holds only the chunks in which its snapshot
//! file differs from a full base in another history, called its *parent*.
//!
//! The content is a sequence of writes to the parent's snapshot file, in ascending order. Each has a 64-bit offset and
//! a 32-bit length, both big-endian, followed by the bytes. The last write holds the snapshot's checksum, and marks the
//! end of the file.
//!
//! Invariant: the result is checked like any other base, so a wrong parent cannot produce a wrong export.

use kvstore::bolt::disk::Disk;

use super::{Archive, History, Progress};
use crate::{
    error::BackupError,
    name::{HistoryId, Name, Parent},
    scratch::ScratchFile,
};

const MAX_CHUNK_BYTES: usize = 1 << 20;
const HEADER_BYTES: usize = 12;

impl History {
    /// Returns each of this history's deltas with its parent.
    pub(super) fn deltas(&self) -> impl Iterator<Item = (Name, Parent)> {
        let bases = self.bases.iter();
        bases.filter_map(|(base, _)| Some((Name::Base(self.id, *base), base.parent?)))
    }
}

impl Archive {
    /// Writes the snapshot that a delta and its parent describe to `file`, and returns its length.
    pub(super) fn download_delta(
        &self,
        name: Name,
        bytes: u64,
        parent: Parent,
        file: &ScratchFile,
    ) -> Result<u64, BackupError> {
        let history = parent.history;
        let mut bases = self
            .list(Some(history))?
            .into_iter()
            .flat_map(|history| history.bases);
        let parent_base = bases
            .find(|(base, _)| base.parent.is_none() && Parent::from_base(history, *base) == parent);
        let (full, full_bytes) = parent_base.ok_or_else(|| {
            let reason = format!(
                "this incremental snapshot depends on the snapshot at entry {} of history {history}, which is \
                 missing; if you moved that history, copy it back",
                parent.index
            );
            BackupError::corrupt(name, reason)
        })?;
        let length = self.download_full(Name::Base(history, full), full_bytes, file)?;
        (self.progress)(Progress::Step(&format!("reading {name}"), bytes));
        let mut decoder = Decoder::new(name, length);
        (self.downloads([(name, bytes)])).unseal(name, bytes, &mut |content| {
            decoder.decode(content, |offset, chunk| {
                (file.write(offset, chunk)).map_err(|error| self.scratch_error(error))
            })
        })?;
        Ok(decoder.end)
    }
}

/// Splits the content of a delta into its writes.
struct Decoder {
    name: Name,
    parent_bytes: u64,
    /// The start of an incomplete write.
    pending: Vec<u8>,
    /// The end of the last write. Once all content has been decoded, this is the length of the snapshot file.
    end: u64,
}

impl Decoder {
    fn new(name: Name, parent_bytes: u64) -> Decoder {
        Decoder {
            name,
            parent_bytes,
            pending: Vec::new(),
            end: 0,
        }
    }

    /// Passes each write that `content` completes to `write`.
    fn decode(
        &mut self,
        content: &[u8],
        mut write: impl FnMut(u64, &[u8]) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        self.pending.extend_from_slice(content);
        let mut consumed = 0;
        while let Some((offset, rest)) = self.pending[consumed..].split_first_chunk()
            && let Some((length, rest)) = rest.split_first_chunk()
        {
            let offset = u64::from_be_bytes(*offset);
            let length = u32::from_be_bytes(*length) as usize;
            // A write cannot leave a hole, so the file is never larger than the parent and the delta together.
            if length > MAX_CHUNK_BYTES
                || offset < self.end
                || offset > self.end.max(self.parent_bytes)
            {
                return Err(BackupError::corrupt(
                    self.name,
                    "the object is not a valid incremental snapshot",
                ));
            }
            let Some(bytes) = rest.get(..length) else {
                break;
            };
            write(offset, bytes)?;
            self.end = offset + length as u64;
            consumed = consumed + HEADER_BYTES + length;
        }
        self.pending.drain(..consumed);
        Ok(())
    }
}

/// Exposes the decoder to the fuzz targets. Passes each write to `write`, and returns the length of the snapshot file,
/// or `None` if the delta is invalid.
pub fn decode_delta<'a>(
    chunks: impl Iterator<Item = &'a [u8]>,
    parent_bytes: u64,
    mut write: impl FnMut(u64, &[u8]),
) -> Option<u64> {
    let mut decoder = Decoder::new(Name::Info(HistoryId(0)), parent_bytes);
    for chunk in chunks {
        let decoded = decoder.decode(chunk, |offset, bytes| {
            write(offset, bytes);
            Ok(())
        });
        decoded.ok()?;
    }
    Some(decoder.end)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const NAME: Name = Name::Info(HistoryId(1));

    fn header(offset: u64, length: u32) -> Vec<u8> {
        [&offset.to_be_bytes()[..], &length.to_be_bytes()].concat()
    }

    #[test]
    fn applying_a_delta_can_grow_or_shrink_the_parent_file() {
        for (last, expected) in [(4, ".ab.xyz"), (8, ".ab.....xyz")] {
            let delta = [&header(1, 2)[..], b"ab", &header(last, 3), b"xyz"].concat();
            for chunk_bytes in 1..=delta.len() {
                let mut file = [b'.'; 16];
                let mut decoder = Decoder::new(NAME, 8);
                for chunk in delta.chunks(chunk_bytes) {
                    let write = |offset, bytes: &[u8]| {
                        file[offset as usize..][..bytes.len()].copy_from_slice(bytes);
                        Ok(())
                    };
                    decoder.decode(chunk, write).unwrap();
                }
                assert_eq!(&file[..decoder.end as usize], expected.as_bytes());
            }
        }
    }

    #[test]
    fn a_write_that_is_too_long_or_leaves_a_hole_is_rejected() {
        for (offset, length) in [(0, u32::MAX), (101, 0), (u64::MAX, 1)] {
            let decoded = Decoder::new(NAME, 100).decode(&header(offset, length), |_, _| Ok(()));
            assert_matches!(decoded, Err(BackupError::Corrupt { .. }));
        }
    }
}
