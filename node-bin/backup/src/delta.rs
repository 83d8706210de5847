//! The delta format. A *delta* is a base that holds only the chunks in which its snapshot file differs from an earlier,
//! full base, called its *parent*.
//!
//! The content is a sequence of writes to the parent's snapshot file, in ascending order. Each has a 64-bit offset and
//! a 32-bit length, both big-endian, followed by the bytes. The last write holds the snapshot's checksum, and marks the
//! end of the file.
//!
//! Invariant: the result is checked like any other base, so a wrong parent cannot produce a wrong export.

use std::io::{self, Cursor, Read};

use kvstore::bolt::disk::Disk;
use ring::digest::{Context, SHA256};

use crate::{
    error::BackupError,
    name::Name,
    scratch::{Checksum, Scratch},
};

pub(crate) const CHUNK_BYTES_MAX: usize = 1 << 20;
/// One database page.
const CHUNK_BYTES_MIN: u64 = 4096;
/// Chunks grow with the database, so that there are at most this many for a database of up to 64 GiB.
const CHUNKS_MAX: u64 = 1 << 16;
const HEADER_BYTES: usize = 12;

/// Returns the chunk size for a database of this size. It divides [`CHUNK_BYTES_MAX`].
pub(crate) fn chunk_bytes(database_bytes: u64) -> usize {
    let bytes = database_bytes.div_ceil(CHUNKS_MAX).next_power_of_two();
    bytes.clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX as u64) as usize
}

/// Hashes a chunk with its offset, so that equal digests prove equal bytes at the same position.
pub(crate) fn digest(at: u64, chunk: &[u8]) -> Checksum {
    let mut sum = Context::new(&SHA256);
    sum.update(&at.to_be_bytes());
    sum.update(chunk);
    let mut digest = Checksum::default();
    digest.copy_from_slice(sum.finish().as_ref());
    digest
}

/// Produces the content of a delta from a copy of the database.
pub(crate) struct Encoder<'a, I> {
    file: &'a Scratch,
    /// The number and the expected digest of each remaining chunk.
    chunks: I,
    /// The snapshot's checksum, until it has been encoded.
    checksum: Option<Checksum>,
    write: Cursor<Vec<u8>>,
}

impl<'a, I> Encoder<'a, I> {
    pub(crate) fn new(file: &'a Scratch, chunks: I, checksum: Checksum) -> Self {
        Encoder {
            file,
            chunks,
            checksum: Some(checksum),
            write: Cursor::default(),
        }
    }

    fn encode(&mut self, at: u64, bytes: &[u8]) {
        let length = (bytes.len() as u32).to_be_bytes();
        self.write = Cursor::new([&at.to_be_bytes()[..], &length, bytes].concat());
    }
}

impl<I: Iterator<Item = (usize, Checksum)>> Read for Encoder<'_, I> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.write.position() == self.write.get_ref().len() as u64 {
            let size = self.file.size()?;
            if let Some((number, expected)) = self.chunks.next() {
                let bytes = chunk_bytes(size) as u64;
                let at = number as u64 * bytes;
                let mut chunk = vec![0; bytes.min(size.saturating_sub(at)) as usize];
                self.file.read(at, &mut chunk)?;
                if digest(at, &chunk) != expected {
                    let reason = "the copy of the database has a wrong checksum";
                    return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
                }
                self.encode(at, &chunk);
            } else if let Some(checksum) = self.checksum.take() {
                self.encode(size, &checksum);
            }
        }
        Read::read(&mut self.write, buffer)
    }
}

/// Splits the content of a delta into its writes.
pub(crate) struct Decoder {
    name: Name,
    parent_bytes: u64,
    /// The start of an incomplete write.
    pending: Vec<u8>,
    /// The end of the last write. Once all content has been decoded, this is the length of the snapshot file.
    pub end: u64,
}

impl Decoder {
    pub(crate) fn new(name: Name, parent_bytes: u64) -> Decoder {
        Decoder {
            name,
            parent_bytes,
            pending: Vec::new(),
            end: 0,
        }
    }

    /// Passes each write that `content` completes to `write`.
    pub(crate) fn decode(
        &mut self,
        content: &[u8],
        mut write: impl FnMut(u64, &[u8]) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        self.pending.extend_from_slice(content);
        let mut used = 0;
        while let Some((at, rest)) = self.pending[used..].split_first_chunk()
            && let Some((length, rest)) = rest.split_first_chunk()
        {
            let (at, length) = (
                u64::from_be_bytes(*at),
                u32::from_be_bytes(*length) as usize,
            );
            // A write cannot leave a hole, so the file is never larger than the parent and the delta together.
            if length > CHUNK_BYTES_MAX || at < self.end || at > self.end.max(self.parent_bytes) {
                return Err(BackupError::damaged(self.name, "it is not a valid delta"));
            }
            let Some(bytes) = rest.get(..length) else {
                break;
            };
            write(at, bytes)?;
            (self.end, used) = (at + length as u64, used + HEADER_BYTES + length);
        }
        self.pending.drain(..used);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rand::{Rng, SeedableRng, rngs::SmallRng};
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::name::HistoryId;

    const NAME: Name = Name::Info(HistoryId(1));

    fn digests(file: &[u8]) -> Vec<Checksum> {
        let chunks = file.chunks(4096).zip((0..).step_by(4096));
        chunks.map(|(chunk, at)| digest(at, chunk)).collect()
    }

    #[test]
    fn a_delta_turns_its_parent_into_a_longer_or_shorter_file() {
        let mut random = SmallRng::seed_from_u64(1);
        for _ in 0..50 {
            let mut old = vec![1; random.random_range(1..30_000)];
            let mut new = vec![1; random.random_range(1..30_000)];
            let changed = random.random_range(0..new.len());
            new[changed] = 2;
            let file = Scratch::create(&std::env::temp_dir(), CancellationToken::new()).unwrap();
            file.write(0, &new).unwrap();
            let known = digests(&old);
            let chunks = digests(&new).into_iter().enumerate();
            let chunks = chunks.filter(|(number, own)| known.get(*number) != Some(own));
            let mut delta = Vec::new();
            let mut encoder = Encoder::new(&file, chunks, [7; 32]);
            encoder.read_to_end(&mut delta).unwrap();

            let mut decoder = Decoder::new(NAME, old.len() as u64);
            old.resize(40_000, 0);
            for piece in delta.chunks(random.random_range(1..9000)) {
                let write = |at, bytes: &[u8]| {
                    old[at as usize..][..bytes.len()].copy_from_slice(bytes);
                    Ok(())
                };
                decoder.decode(piece, write).unwrap();
            }
            new.extend([7; 32]);
            assert!(old[..decoder.end as usize] == new);
        }
    }

    #[test]
    fn a_write_that_is_too_long_or_leaves_a_hole_is_rejected() {
        for (at, length) in [(0, u32::MAX), (101, 0), (u64::MAX, 1)] {
            let header = [&at.to_be_bytes()[..], &length.to_be_bytes()].concat();
            let decoded = Decoder::new(NAME, 100).decode(&header, |_, _| Ok(()));
            assert!(matches!(decoded, Err(BackupError::Damaged { .. })));
        }
    }
}
