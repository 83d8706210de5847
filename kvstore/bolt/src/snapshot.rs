//! Database snapshots. A snapshot presents the database as of one commit as a standalone file. Snapshots are used for
//! backups and are sent to other members.
//!
//! The branch pages are read first, to find where each page in use starts. The leaves are then read only once, in file
//! order.
//!
//! Invariant: every byte after the meta pages is either zero or part of a page that is in use and has been validated.

use std::{collections::VecDeque, io, sync::OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{
    BoltError, PAGE_HEADER_SIZE, corrupt_page,
    file::{MAX_DEPTH, PageFile},
    page::{Header, Page},
    state::State,
    tree::Root,
};

/// Maximum number of pages cached between reads. Each concurrent reader of the snapshot needs one.
const MAX_PARTLY_READ_PAGES: usize = 4;

/// State shared by all reads of one snapshot.
#[derive(Default)]
pub(super) struct SnapshotReader {
    /// The start of every page, in ascending order. The list is at most 1/512 of the file size.
    starts: OnceLock<Vec<PageStart>>,
    /// Pages that extend past the end of a read. Without this cache, a long leaf would be validated again for every
    /// chunk.
    partly_read: Mutex<VecDeque<Page>>,
}

/// The page ID of a leaf or branch, followed by a 16-bit hash of its first key. If the disk loses a write, an older
/// page with a valid checksum remains, and only the first key reveals that it is stale.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PageStart(u64);

impl PageStart {
    fn new(page_id: u64, first_key: &[u8]) -> PageStart {
        PageStart(page_id << 16 | u64::from(crc32c::crc32c(first_key) as u16))
    }

    fn from_page(page: &Page) -> PageStart {
        PageStart::new(page.id, if page.len() > 0 { page.key(0) } else { &[] })
    }

    fn page_id(self) -> u64 {
        self.0 >> 16
    }
}

impl SnapshotReader {
    /// Fills `buffer` from offset `read_offset`, which must be past the meta pages.
    pub(crate) fn read(
        &self,
        file: &PageFile,
        state: &State,
        read_offset: u64,
        buffer: &mut [u8],
    ) -> Result<(), BoltError> {
        let starts = match self.starts.get() {
            Some(starts) => starts,
            None => {
                let starts = find_page_starts(file, state)?;
                self.starts.get_or_init(|| starts)
            }
        };
        let page_size = file.page_size as u64;
        let end = read_offset + buffer.len() as u64;
        let offset = |start: &PageStart| start.page_id() * page_size;
        let first = starts.partition_point(|start| offset(start) < read_offset);
        // The bytes before the first page that starts in this buffer are either free space or the tail of an earlier
        // page. In the latter case, that page is loaded in full below.
        if let Some(page_offset) = starts
            .get(first)
            .map(offset)
            .filter(|page_offset| *page_offset < end)
        {
            read_or_zeros(
                file,
                page_offset,
                &mut buffer[(page_offset - read_offset) as usize..],
            )?;
        }
        let starts = starts[first.saturating_sub(1)..].iter();
        let mut validated_len = 0;
        for start in starts.take_while(|start| offset(start) < end) {
            let page_id = start.page_id();
            let page_offset = offset(start);
            let buffered = page_offset
                .checked_sub(read_offset)
                .map(|position| &buffer[position as usize..]);
            let mut header = [0; PAGE_HEADER_SIZE];
            match buffered.and_then(<[u8]>::first_chunk) {
                Some(bytes) => header = *bytes,
                None => read_or_zeros(file, page_offset, &mut header)?,
            }
            let header = Header::parse(page_id, &header, file.page_size, state.high_water)?;
            let len = header.pages * page_size;
            if page_offset + len <= read_offset {
                continue;
            }
            let page_bytes = buffered.and_then(|buffered| buffered.get(..len as usize));
            let is_in_place = page_bytes.is_some();
            let page = match page_bytes {
                Some(page_bytes) => {
                    Page::parse(page_id, header, Bytes::copy_from_slice(page_bytes))?
                }
                None => self.load(file, state, page_id, page_offset + len > end)?,
            };
            if PageStart::from_page(&page) != *start {
                let reason = "the page's first key does not match its parent page";
                return Err(corrupt_page(page_id, reason));
            }
            let position = page_offset.saturating_sub(read_offset) as usize;
            let free = buffer.get_mut(validated_len..position);
            free.ok_or(corrupt_page(page_id, "the page is referenced twice"))?
                .fill(0);
            let bytes = page
                .as_ref()
                .get(read_offset.saturating_sub(page_offset) as usize..);
            let bytes = bytes.ok_or(corrupt_page(
                page_id,
                "the page changed on disk unexpectedly",
            ))?;
            validated_len = buffer.len().min(position + bytes.len());
            if !is_in_place {
                // Return the bytes that were validated, not those from the first read.
                buffer[position..validated_len].copy_from_slice(&bytes[..validated_len - position]);
            }
        }
        buffer[validated_len..].fill(0);
        Ok(())
    }

    /// Loads a page that only partly overlaps the buffer. `is_needed_again` is true if the next read will need the page too.
    fn load(
        &self,
        file: &PageFile,
        state: &State,
        page_id: u64,
        is_needed_again: bool,
    ) -> Result<Page, BoltError> {
        let cached = {
            let mut partly_read = self.partly_read.lock();
            let index = partly_read.iter().position(|page| page.id == page_id);
            index.and_then(|index| partly_read.remove(index))
        };
        let page = cached.map_or_else(|| file.load(page_id, state.high_water), Ok)?;
        if is_needed_again {
            let mut partly_read = self.partly_read.lock();
            partly_read.push_front(page.clone());
            partly_read.truncate(MAX_PARTLY_READ_PAGES);
        }
        Ok(page)
    }
}

/// Finds the start of every leaf and branch that `state` uses. Reads every branch, but only one leaf per tree.
fn find_page_starts(file: &PageFile, state: &State) -> Result<Vec<PageStart>, BoltError> {
    let roots = state.buckets.iter().filter_map(|bucket| match bucket.root {
        Root::Tree(root) => Some(root),
        Root::Inline(_) => None,
    });
    let mut starts = Vec::new();
    for root in roots.chain([state.bucket_list]) {
        let page = file.page(root, state.high_water)?;
        starts.push(PageStart::from_page(&page));
        let mut level = starts.len() - 1..starts.len();
        for depth in 0.. {
            let load = |start: PageStart| file.page(start.page_id(), state.high_water);
            if load(starts[level.start])?.is_leaf {
                break;
            }
            for index in level.clone() {
                let branch = load(starts[index])?;
                let exceeds_limits = depth == MAX_DEPTH || starts.len() as u64 > state.high_water;
                if branch.is_leaf || branch.len() == 0 || exceeds_limits {
                    return Err(corrupt_page(
                        branch.id,
                        "the page is at the wrong depth in the B+tree",
                    ));
                }
                for child_index in 0..branch.len() {
                    let child = branch.child(child_index);
                    if !(2..state.high_water).contains(&child) {
                        return Err(corrupt_page(child, "the page does not exist"));
                    }
                    starts.push(PageStart::new(child, branch.key(child_index)));
                }
            }
            level = level.end..starts.len();
        }
    }
    starts.sort_unstable();
    starts.shrink_to_fit();
    Ok(starts)
}

/// Reads from the file, returning zeros past its end. The file may have been truncated since the snapshot was opened,
/// but truncation only removes free pages.
fn read_or_zeros(file: &PageFile, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
    loop {
        let len = file.disk.size()?.saturating_sub(offset);
        let (within_file, past_eof) = buffer.split_at_mut(len.min(buffer.len() as u64) as usize);
        past_eof.fill(0);
        if within_file.is_empty() {
            return Ok(());
        }
        match file.disk.read(offset, within_file) {
            // The file was truncated after its size was read, so try again.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
            result => return result,
        }
    }
}
