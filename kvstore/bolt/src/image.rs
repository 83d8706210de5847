//! Database images. An image presents the database as of one commit as a standalone file. Images are used for backups
//! and for snapshots sent to other members.
//!
//! The branch pages are read first, to find where each page in use starts. The leaves are then read only once, in file
//! order.
//!
//! Invariant: every byte after the meta pages is either zero or part of a page that is in use and has been validated.

use std::{collections::VecDeque, io, sync::OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{
    BoltError, PAGE_HEADER, damaged,
    file::{DEPTH_MAX, PageFile},
    page::{Header, Page},
    state::State,
    tree::Root,
};

/// Maximum number of pages cached between reads. Each concurrent reader of the image needs one.
const UNFINISHED_MAX: usize = 4;

/// State shared by all reads of one image.
#[derive(Default)]
pub(super) struct Image {
    /// The start of every page, in ascending order. The list is at most 1/512 of the file size.
    starts: OnceLock<Vec<Start>>,
    /// Pages that extend past the end of a read. Without this cache, a long leaf would be validated again for every
    /// chunk.
    unfinished: Mutex<VecDeque<Page>>,
}

/// The page number of a leaf or branch, followed by a 16-bit hash of its first key. If the disk loses a write, an older
/// page with a valid checksum remains, and only the first key reveals that it is stale.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Start(u64);

impl Start {
    fn new(number: u64, first_key: &[u8]) -> Start {
        Start(number << 16 | u64::from(crc32c::crc32c(first_key) as u16))
    }

    fn of(page: &Page) -> Start {
        Start::new(page.number, if page.len() > 0 { page.key(0) } else { &[] })
    }

    fn number(self) -> u64 {
        self.0 >> 16
    }
}

impl Image {
    /// Fills `buffer` from offset `at`, which must be past the meta pages.
    pub(crate) fn read(
        &self,
        file: &PageFile,
        state: &State,
        at: u64,
        buffer: &mut [u8],
    ) -> Result<(), BoltError> {
        let starts = match self.starts.get() {
            Some(starts) => starts,
            None => {
                let found = starts(file, state)?;
                self.starts.get_or_init(|| found)
            }
        };
        let page_size = file.page_size as u64;
        let end = at + buffer.len() as u64;
        let offset = |start: &Start| start.number() * page_size;
        let first = starts.partition_point(|start| offset(start) < at);
        // The bytes before the first page that starts in this buffer are either free space or the tail of an earlier
        // page. In the latter case, that page is loaded in full below.
        if let Some(from) = starts.get(first).map(offset).filter(|from| *from < end) {
            read_or_zeros(file, from, &mut buffer[(from - at) as usize..])?;
        }
        let starts = starts[first.saturating_sub(1)..].iter();
        let mut checked = 0;
        for start in starts.take_while(|start| offset(start) < end) {
            let number = start.number();
            let from = offset(start);
            let within = from.checked_sub(at).map(|place| &buffer[place as usize..]);
            let mut header = [0; PAGE_HEADER];
            match within.and_then(<[u8]>::first_chunk) {
                Some(read) => header = *read,
                None => read_or_zeros(file, from, &mut header)?,
            }
            let header = Header::parse(number, &header, file.page_size, state.high_water)?;
            let len = header.pages * page_size;
            if from + len <= at {
                continue;
            }
            let whole = within.and_then(|within| within.get(..len as usize));
            let is_in_place = whole.is_some();
            let page = match whole {
                Some(whole) => Page::parse(number, header, Bytes::copy_from_slice(whole))?,
                None => self.load(file, state, number, from + len > end)?,
            };
            if Start::of(&page) != *start {
                let reason = "the page's first key does not match its parent page";
                return Err(damaged(number, reason));
            }
            let place = from.saturating_sub(at) as usize;
            let free = buffer.get_mut(checked..place);
            free.ok_or(damaged(number, "the page is referenced twice"))?
                .fill(0);
            let bytes = page.as_ref().get(at.saturating_sub(from) as usize..);
            let bytes = bytes.ok_or(damaged(number, "the page changed on disk unexpectedly"))?;
            checked = buffer.len().min(place + bytes.len());
            if !is_in_place {
                // Return the bytes that were validated, not those from the first read.
                buffer[place..checked].copy_from_slice(&bytes[..checked - place]);
            }
        }
        buffer[checked..].fill(0);
        Ok(())
    }

    /// Loads a page that only partly overlaps the buffer. `goes_on` is true if the next read will need the page too.
    fn load(
        &self,
        file: &PageFile,
        state: &State,
        number: u64,
        goes_on: bool,
    ) -> Result<Page, BoltError> {
        let kept = {
            let mut unfinished = self.unfinished.lock();
            let place = unfinished.iter().position(|page| page.number == number);
            place.and_then(|place| unfinished.remove(place))
        };
        let page = kept.map_or_else(|| file.load(number, state.high_water), Ok)?;
        if goes_on {
            let mut unfinished = self.unfinished.lock();
            unfinished.push_front(page.clone());
            unfinished.truncate(UNFINISHED_MAX);
        }
        Ok(page)
    }
}

/// Finds the start of every leaf and branch that `state` uses. Reads every branch, but only one leaf per tree.
fn starts(file: &PageFile, state: &State) -> Result<Vec<Start>, BoltError> {
    let roots = state.buckets.iter().filter_map(|bucket| match bucket.root {
        Root::Tree(root) => Some(root),
        Root::Inline(_) => None,
    });
    let mut starts = Vec::new();
    for root in roots.chain([state.list]) {
        let page = file.page(root, state.high_water)?;
        starts.push(Start::of(&page));
        let mut level = starts.len() - 1..starts.len();
        for depth in 0.. {
            let load = |start: Start| file.page(start.number(), state.high_water);
            if load(starts[level.start])?.is_leaf {
                break;
            }
            for place in level.clone() {
                let branch = load(starts[place])?;
                let is_endless = depth == DEPTH_MAX || starts.len() as u64 > state.high_water;
                if branch.is_leaf || branch.len() == 0 || is_endless {
                    return Err(damaged(
                        branch.number,
                        "the page is at the wrong depth in the B+tree",
                    ));
                }
                for place in 0..branch.len() {
                    let child = branch.child(place);
                    if !(2..state.high_water).contains(&child) {
                        return Err(damaged(child, "the page does not exist"));
                    }
                    starts.push(Start::new(child, branch.key(place)));
                }
            }
            level = level.end..starts.len();
        }
    }
    starts.sort_unstable();
    starts.shrink_to_fit();
    Ok(starts)
}

/// Reads from the file, returning zeros past its end. The file may have been truncated since the image was opened, but
/// truncation only removes free pages.
fn read_or_zeros(file: &PageFile, at: u64, buffer: &mut [u8]) -> io::Result<()> {
    loop {
        let len = file.disk.size()?.saturating_sub(at);
        let (there, after) = buffer.split_at_mut(len.min(buffer.len() as u64) as usize);
        after.fill(0);
        if there.is_empty() {
            return Ok(());
        }
        match file.disk.read(at, there) {
            // The file was truncated after its size was read, so try again.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
            read => return read,
        }
    }
}
