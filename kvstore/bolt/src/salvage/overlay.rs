//! A writable, copy-on-write overlay over a read-only file. Modified pages are stored in a scratch file.

use std::{collections::HashMap, io, ops::Range, sync::Arc};

use parking_lot::RwLock;

use crate::{disk::Disk, file::PageFile, freelist::Freelist, meta::new_meta};

/// The block size if there is no underlying file.
const BLOCK_BYTES: usize = 4096;

/// A temporary [`Disk`]. Nothing written to it is durable.
pub struct Overlay {
    /// The underlying file and its free pages, which read as zeros.
    source: Option<(Arc<PageFile>, Freelist)>,
    scratch: Box<dyn Disk>,
    block_bytes: usize,
    changes: RwLock<Changes>,
}

#[derive(Default)]
struct Changes {
    len: u64,
    /// The offset in the scratch file of each block that was written.
    blocks: HashMap<u64, u64>,
}

impl Overlay {
    /// Creates an empty overlay with no underlying file.
    pub fn empty(scratch: Box<dyn Disk>) -> Overlay {
        Overlay {
            source: None,
            scratch,
            block_bytes: BLOCK_BYTES,
            changes: RwLock::default(),
        }
    }

    /// Creates an overlay that presents `file` as a database whose bucket list is at page `bucket_list`. `free` holds the
    /// pages that this database does not use, which read as zeros.
    pub(super) fn with_source(
        file: Arc<PageFile>,
        mut free: Freelist,
        bucket_list: u64,
        scratch: Box<dyn Disk>,
    ) -> io::Result<Overlay> {
        let last_used = (0..free.high_water()).rfind(|page| !free.is_free(*page));
        let pages = last_used.map_or(0, |last| last + 1);
        let block_bytes = file.page_size;
        // Never read the old meta pages, which may be on bad sectors.
        free.release(0, free.high_water().min(2));
        let overlay = Overlay {
            source: Some((file, free)),
            block_bytes,
            ..Overlay::empty(scratch)
        };
        overlay.reserve(pages * block_bytes as u64)?;
        overlay.write(
            0,
            &new_meta(block_bytes, bucket_list, pages, 2).encode_both(),
        )?;
        Ok(overlay)
    }

    /// Splits `len` bytes at offset `file_offset` on block boundaries. Yields the block, the offset within it, and the buffer
    /// range.
    fn split_into_blocks(
        &self,
        file_offset: u64,
        len: usize,
    ) -> impl Iterator<Item = (u64, u64, Range<usize>)> {
        let size = self.block_bytes as u64;
        let mut done = 0;
        std::iter::from_fn(move || {
            let block = (file_offset + done as u64) / size;
            let block_offset = (file_offset + done as u64) % size;
            let range = done..len.min(done + (size - block_offset) as usize);
            done = range.end;
            (!range.is_empty()).then_some((block, block_offset, range))
        })
    }

    fn read_source(&self, block: u64, block_offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        match &self.source {
            Some((file, free)) if block < free.high_water() && !free.is_free(block) => {
                let file_offset = block * self.block_bytes as u64 + block_offset;
                file.disk.read(file_offset, buffer)?;
            }
            _ => buffer.fill(0),
        }
        Ok(())
    }
}

impl Disk for Overlay {
    fn size(&self) -> io::Result<u64> {
        Ok(self.changes.read().len)
    }

    fn read(&self, file_offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let changes = self.changes.read();
        if file_offset.saturating_add(buffer.len() as u64) > changes.len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        for (block, block_offset, range) in self.split_into_blocks(file_offset, buffer.len()) {
            match changes.blocks.get(&block) {
                Some(offset) => self
                    .scratch
                    .read(offset + block_offset, &mut buffer[range])?,
                None => self.read_source(block, block_offset, &mut buffer[range])?,
            }
        }
        Ok(())
    }

    fn write(&self, file_offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut changes = self.changes.write();
        for (block, block_offset, range) in self.split_into_blocks(file_offset, bytes.len()) {
            let next = (changes.blocks.len() * self.block_bytes) as u64;
            let offset = changes.blocks.get(&block).copied().unwrap_or(next);
            if offset == next && range.len() < self.block_bytes {
                let mut original = vec![0; self.block_bytes];
                self.read_source(block, 0, &mut original)?;
                self.scratch
                    .write(offset, &original)
                    .map_err(non_retryable_error)?;
            }
            let result = self.scratch.write(offset + block_offset, &bytes[range]);
            result.map_err(non_retryable_error)?;
            changes.blocks.insert(block, offset);
        }
        changes.len = changes.len.max(file_offset + bytes.len() as u64);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn reserve(&self, len: u64) -> io::Result<()> {
        let mut changes = self.changes.write();
        changes.len = changes.len.max(len);
        Ok(())
    }

    /// Blocks past the new end need not be discarded, because the engine always writes a page before reading it.
    fn truncate(&self, len: u64) -> io::Result<()> {
        self.changes.write().len = len;
        Ok(())
    }
}

/// Wraps an error so that its kind is hidden. If the store recognized a full disk, it would wait for space, whereas a
/// command-line tool must exit.
fn non_retryable_error(error: io::Error) -> io::Error {
    io::Error::other(format!("cannot write the scratch file: {error}"))
}
