//! A writable, copy-on-write overlay over a read-only file. Modified pages are stored in a scratch file.

use std::{collections::HashMap, io, ops::Range, sync::Arc};

use parking_lot::RwLock;

use crate::{disk::Disk, file::PageFile, meta::meta, space::Space};

/// The block size if there is no underlying file.
const BLOCK_BYTES: usize = 4096;

/// A temporary [`Disk`]. Nothing written to it is durable.
pub struct Overlay {
    /// The underlying file and its free pages, which read as zeros.
    source: Option<(Arc<PageFile>, Space)>,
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

    /// Creates an overlay that presents `file` as a database whose bucket list is at page `list`. `free` holds the
    /// pages that this database does not use, which read as zeros.
    pub(super) fn over(
        file: Arc<PageFile>,
        mut free: Space,
        list: u64,
        scratch: Box<dyn Disk>,
    ) -> io::Result<Overlay> {
        let used = (0..free.high_water()).rfind(|page| !free.is_free(*page));
        let pages = used.map_or(0, |last| last + 1);
        let block_bytes = file.page_size;
        // Never read the old meta pages, which may be on bad sectors.
        free.release(0, free.high_water().min(2));
        let overlay = Overlay {
            source: Some((file, free)),
            block_bytes,
            ..Overlay::empty(scratch)
        };
        overlay.reserve(pages * block_bytes as u64)?;
        overlay.write(0, &meta(block_bytes, list, pages, 2).render_both())?;
        Ok(overlay)
    }

    /// Splits `len` bytes at offset `at` on block boundaries. Yields the block, the offset within it, and the buffer
    /// range.
    fn pieces(&self, at: u64, len: usize) -> impl Iterator<Item = (u64, u64, Range<usize>)> {
        let size = self.block_bytes as u64;
        let mut done = 0;
        std::iter::from_fn(move || {
            let block = (at + done as u64) / size;
            let within = (at + done as u64) % size;
            let place = done..len.min(done + (size - within) as usize);
            done = place.end;
            (!place.is_empty()).then_some((block, within, place))
        })
    }

    fn read_source(&self, block: u64, within: u64, buffer: &mut [u8]) -> io::Result<()> {
        match &self.source {
            Some((file, free)) if block < free.high_water() && !free.is_free(block) => {
                let at = block * self.block_bytes as u64 + within;
                file.disk.read(at, buffer)?;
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

    fn read(&self, at: u64, buffer: &mut [u8]) -> io::Result<()> {
        let changes = self.changes.read();
        if at.saturating_add(buffer.len() as u64) > changes.len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        for (block, within, place) in self.pieces(at, buffer.len()) {
            match changes.blocks.get(&block) {
                Some(offset) => self.scratch.read(offset + within, &mut buffer[place])?,
                None => self.read_source(block, within, &mut buffer[place])?,
            }
        }
        Ok(())
    }

    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        let mut changes = self.changes.write();
        for (block, within, place) in self.pieces(at, bytes.len()) {
            let next = (changes.blocks.len() * self.block_bytes) as u64;
            let offset = changes.blocks.get(&block).copied().unwrap_or(next);
            if offset == next && place.len() < self.block_bytes {
                let mut before = vec![0; self.block_bytes];
                self.read_source(block, 0, &mut before)?;
                self.scratch.write(offset, &before).map_err(final_error)?;
            }
            let written = self.scratch.write(offset + within, &bytes[place]);
            written.map_err(final_error)?;
            changes.blocks.insert(block, offset);
        }
        changes.len = changes.len.max(at + bytes.len() as u64);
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
fn final_error(error: io::Error) -> io::Error {
    io::Error::other(format!("cannot write the scratch file: {error}"))
}
