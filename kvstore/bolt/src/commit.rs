//! Copy-on-write commits (shadow paging). A commit writes new pages into free space, and then writes the meta page that
//! points to them.
//!
//! Each commit produces a new *state*, which is a consistent version of the whole database. A state is retained for as
//! long as it has readers. The states that the two meta pages point to are always retained, because either meta page
//! may be the newest valid one after a crash.
//!
//! The tree code reads and writes pages through a [`Transaction`]. The [`Writer`] tracks, across transactions, which
//! pages are free and which are *pending*. As in bbolt, a pending page is no longer part of the newest state, but still
//! belongs to an older one.
//!
//! Invariant: until its meta page is written, a transaction does not overwrite any page of the two preceding states.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    io,
    ops::Range,
    time::{Duration, Instant},
};

use bytes::Bytes;

use super::{
    BoltError,
    file::{PageFile, PageOrLeafIndex},
    freelist::Freelist,
    leaf_index::LeafIndex,
    meta::{Meta, new_meta},
    node::Node,
    page::{Header, Page},
};

/// Adjacent pages are coalesced into writes of about this size. A larger buffer would leave the CPU cache, and every
/// commit would have to fault in more memory for it.
const WRITE_BYTES: usize = 256 << 10;
/// When the file grows, an extra eighth of its size is preallocated, within the bounds below. The upper bound matches
/// bbolt (db.go, `AllocSize`).
const RESERVE_DIVISOR: u64 = 8;
const MIN_RESERVE_BYTES: u64 = 64 << 10;
const MAX_RESERVE_BYTES: u64 = 16 << 20;
/// The file counts as fragmented when more than `1 / FRAGMENTED_DIVISOR` of its pages, and more than
/// `MIN_FRAGMENTED_PAGES` pages, are free. In a fragmented file, leaves are kept short enough to fit into the existing
/// runs of free pages. This is not done otherwise, because short leaves waste more space.
const FRAGMENTED_DIVISOR: u64 = 64;
const MIN_FRAGMENTED_PAGES: u64 = 64;
/// Readers are considered to block page reuse when the pages pinned only by readers exceed both `1 / PINNED_DIVISOR` of
/// the file and `MIN_PINNED_PAGES`.
const PINNED_DIVISOR: u64 = 32;
const MIN_PINNED_PAGES: u64 = 32;

/// The writer's page bookkeeping, which persists across transactions.
#[derive(Debug, Default)]
pub(super) struct Writer {
    pub freelist: Freelist,
    /// Pending pages, keyed by the ID of the newest retained transaction that can still see them.
    pending: BTreeMap<u64, Vec<Pending>>,
    pending_pages: u64,
    /// The ID of the transaction that wrote each page. Pages written before the oldest open reader started are omitted.
    alloc_txids: HashMap<u64, u64>,
    tracked_since_txid: u64,
    /// Pages of the current bucket list, as (first page, length).
    bucket_list: Vec<(u64, u64)>,
    /// Length of the file in bytes.
    reserved_bytes: u64,
    /// File length in pages according to each of the two meta pages, as (older, newer).
    meta_high_waters: (u64, u64),
    /// Whether a write has failed, leaving the on-disk contents unknown.
    pub has_failed: bool,
    /// Total time that this writer has spent syncing and truncating the file.
    pub disk_time: Duration,
    /// The size in bytes that the file should stay below.
    pub quota: Option<u64>,
}

/// A run of pages that has been freed, but cannot be reused while an older transaction still refers to it.
#[derive(Clone, Copy, Debug)]
struct Pending {
    page: u64,
    pages: u64,
    /// The ID of the transaction that wrote these pages.
    alloc_txid: u64,
    /// The ID of the transaction that freed these pages.
    free_txid: u64,
}

impl Writer {
    /// Creates the writer for a file of length `reserved_bytes` whose bucket list occupies the pages in `bucket_list`.
    /// `meta_high_waters` is the file length in pages according to the older and the newer meta page.
    pub(crate) fn new(
        bucket_list: Vec<(u64, u64)>,
        reserved_bytes: u64,
        meta_high_waters: (u64, u64),
    ) -> Writer {
        Writer {
            bucket_list,
            reserved_bytes,
            meta_high_waters,
            ..Writer::default()
        }
    }

    /// Marks a run of pages as pending. `reader` is the ID of the last transaction that can see the pages. `alloc_txid` is
    /// the ID of the transaction that wrote them, or 0 if that is no longer tracked.
    pub(crate) fn add_pending(&mut self, reader: u64, (page, pages): (u64, u64), alloc_txid: u64) {
        let free_txid = reader + 1;
        let pending = Pending {
            page,
            pages,
            alloc_txid,
            free_txid,
        };
        self.pending.entry(reader).or_default().push(pending);
        self.pending_pages += pages;
        self.freelist.retire(page);
    }

    /// Frees the pending pages that no reader needs at the start of transaction `txid`. `readers` holds the transaction
    /// IDs at which read views are open.
    fn release(&mut self, file: &PageFile, txid: u64, readers: &BTreeSet<u64>) {
        // Keep the pages of the last two commits even if they have no readers, because the meta pages point to them.
        let retained_from = txid.saturating_sub(2);
        let closed_readers: Vec<u64> = self
            .pending
            .range(..retained_from)
            .map(|(reader, _)| *reader)
            .filter(|reader| !readers.contains(reader))
            .collect();
        for reader in closed_readers {
            for pending in self.pending.remove(&reader).unwrap_or_default() {
                match readers
                    .range(pending.alloc_txid..pending.free_txid)
                    .next_back()
                {
                    Some(next) => self.pending.entry(*next).or_default().push(pending),
                    None => {
                        self.pending_pages -= pending.pages;
                        self.free(file, pending.page, pending.pages);
                    }
                }
            }
        }
        let oldest = readers
            .first()
            .map_or(retained_from, |r| retained_from.min(*r));
        if oldest > self.tracked_since_txid {
            self.tracked_since_txid = oldest;
            self.alloc_txids
                .retain(|_, alloc_txid| *alloc_txid > oldest);
        }
    }

    /// Returns whether readers prevent transaction `txid` from reusing a significant part of the file. While they do,
    /// rewriting a page allocates a new one and may not free the old one.
    pub(crate) fn is_blocked_by_readers(
        &mut self,
        file: &PageFile,
        txid: u64,
        readers: &BTreeSet<u64>,
    ) -> bool {
        self.release(file, txid, readers);
        let pinned_by_metas = self.pending.range(txid.saturating_sub(2)..);
        let pinned_by_metas: u64 = pinned_by_metas
            .flat_map(|(_, runs)| runs)
            .map(|run| run.pages)
            .sum();
        self.pending_pages - pinned_by_metas
            > MIN_PINNED_PAGES.max(self.freelist.high_water() / PINNED_DIVISOR)
    }

    pub(crate) fn has_pending(&self) -> bool {
        self.pending_pages > 0
    }

    fn free(&mut self, file: &PageFile, page: u64, pages: u64) {
        // The page ID may soon be reused for other content.
        file.forget(page);
        self.freelist.release(page, pages);
    }

    /// Truncates up to `bytes` of the preallocated space after the last page. Returns `true` if none is left.
    pub(crate) fn truncate(&mut self, file: &PageFile, bytes: u64) -> Result<bool, BoltError> {
        // Either meta page may be the newest after a crash, so the file must be long enough for both.
        let end = self.meta_high_waters.0.max(self.meta_high_waters.1) * file.page_size as u64;
        let new_len = end.max(self.reserved_bytes.saturating_sub(bytes));
        if new_len < self.reserved_bytes {
            // Even if the call fails, the file may already be shorter.
            self.reserved_bytes = new_len;
            let started = Instant::now();
            file.disk.truncate(new_len)?;
            self.disk_time += started.elapsed();
        }
        Ok(new_len == end)
    }

    /// Returns the file length in pages, including the space preallocated after the last page.
    pub(crate) fn reserved_pages(&self, page_size: usize) -> u64 {
        self.reserved_bytes / page_size as u64
    }

    /// Overwrites the free pages in `pages` with zeros and syncs the file. Stops after about `bytes` and leaves the
    /// remaining range in `pages`.
    pub(crate) fn erase(
        &mut self,
        file: &PageFile,
        pages: &mut Range<u64>,
        bytes: usize,
    ) -> Result<(), BoltError> {
        let page_size = file.page_size;
        let zeros = vec![0; bytes];
        let mut remaining = (bytes / page_size) as u64;
        pages.end = pages.end.min(self.reserved_pages(page_size));
        let mut has_written = false;
        while remaining > 0 && !pages.is_empty() {
            let run = self.freelist.unused_run(pages.start);
            let end = run.end.min(run.start + remaining).min(pages.end);
            if let Some(len @ 1..) = end.checked_sub(run.start) {
                let zeros = &zeros[..len as usize * page_size];
                let result = file.disk.write(run.start * page_size as u64, zeros);
                result.map_err(|error| self.handle_write_error(error))?;
                remaining -= len;
                has_written = true;
            }
            pages.start = end;
        }
        if has_written { self.sync(file) } else { Ok(()) }
    }

    fn sync(&mut self, file: &PageFile) -> Result<(), BoltError> {
        let started = Instant::now();
        let result = file.disk.sync();
        self.disk_time += started.elapsed();
        Ok(result.inspect_err(|_| self.has_failed = true)?)
    }

    /// Handles a failed page write. A full disk is recoverable, because nothing has changed; any other error is fatal.
    fn handle_write_error(&mut self, error: io::Error) -> BoltError {
        if is_disk_full(&error) {
            return BoltError::Full;
        }
        self.has_failed = true;
        error.into()
    }

    /// Returns the file size and the size of the pages in use, in bytes.
    pub(crate) fn sizes(&self, page_size: usize) -> (u64, u64) {
        let total = self.freelist.high_water();
        let used = total - self.freelist.free_pages() - self.pending_pages;
        (total * page_size as u64, used * page_size as u64)
    }
}

/// An open transaction.
pub(super) struct Transaction<'a> {
    file: &'a PageFile,
    writer: &'a mut Writer,
    txid: u64,
    /// Pages that have not been written to disk yet.
    buffer: Vec<u8>,
    /// ID of the first page in `buffer`.
    buffer_page: u64,
    /// Pages that this transaction has removed from the database, as (first page, length).
    removed: Vec<(u64, u64)>,
    /// New branches and leaf indexes, which are added to the cache when the transaction commits.
    to_cache: Vec<PageOrLeafIndex>,
    /// Maximum file length in pages. A write that would exceed it fails as if the disk were full.
    pub max_pages: u64,
    /// If set, leaves get their optimal length even if they then fit into no run of free pages and the file has to
    /// grow.
    pub packs_tightly: bool,
}

impl<'a> Transaction<'a> {
    /// Starts transaction `txid`. `readers` holds the transaction IDs at which read views are open.
    pub(crate) fn begin(
        file: &'a PageFile,
        writer: &'a mut Writer,
        txid: u64,
        readers: &BTreeSet<u64>,
    ) -> Self {
        writer.release(file, txid, readers);
        writer.freelist.begin();
        Transaction {
            file,
            writer,
            txid,
            buffer: Vec::new(),
            buffer_page: 0,
            removed: Vec::new(),
            to_cache: Vec::new(),
            max_pages: u64::MAX,
            packs_tightly: false,
        }
    }

    pub(crate) fn page_size(&self) -> usize {
        self.file.page_size
    }

    /// Returns whether a leaf may grow from `from_pages` pages to `to_pages` pages. In a fragmented file, growth is denied if the
    /// leaf currently fits into a run of free pages but would no longer fit afterwards.
    pub(crate) fn may_grow(&mut self, from_pages: usize, to_pages: usize) -> bool {
        let freelist = &mut self.writer.freelist;
        let end = freelist.high_water();
        self.packs_tightly
            || freelist.free_pages() <= MIN_FRAGMENTED_PAGES.max(end / FRAGMENTED_DIVISOR)
            || freelist.find_free_run(to_pages as u64) < end
            || freelist.find_free_run(from_pages as u64) == end
    }

    /// Returns whether saving space matters more than keeping leaves cheap to rewrite.
    pub(crate) fn packs_densely(&self) -> bool {
        let size = self.writer.freelist.high_water() * self.page_size() as u64;
        self.packs_tightly || self.writer.quota.is_some_and(|quota| size >= quota / 2)
    }

    /// Returns the freelist, which also records where each used page starts.
    pub(crate) fn freelist(&mut self) -> &mut Freelist {
        &mut self.writer.freelist
    }

    /// Returns whether a page belongs to the bucket list, which every commit with changes rewrites.
    pub(crate) fn is_bucket_list_page(&self, page_id: u64) -> bool {
        self.writer
            .bucket_list
            .iter()
            .any(|(page, _)| *page == page_id)
    }

    /// Returns whether the transaction has removed more pages than it has written.
    pub(crate) fn saves_pages(&self) -> bool {
        let sum = |runs: &[(u64, u64)]| runs.iter().map(|(_, pages)| pages).sum::<u64>();
        sum(&self.removed) > sum(self.writer.freelist.allocated())
    }

    /// Returns whether the transaction needs more pages than `max_pages` allows.
    pub(crate) fn is_too_large(&self) -> bool {
        self.writer.freelist.high_water() > self.max_pages
    }

    /// Reads a page and removes it from the database as of this transaction.
    pub(crate) fn remove_page(&mut self, page_id: u64) -> Result<Page, BoltError> {
        let page = self.read(page_id)?;
        self.discard(page_id, page.pages(self.page_size()));
        Ok(page)
    }

    /// Removes a run of pages from the database as of this transaction.
    pub(crate) fn discard(&mut self, page_id: u64, pages: u64) {
        self.removed.push((page_id, pages));
    }

    pub(crate) fn read(&self, page_id: u64) -> Result<Page, BoltError> {
        let high_water = self.writer.freelist.high_water();
        let page_size = self.page_size();
        let buffered = page_id
            .checked_sub(self.buffer_page)
            .map(|index| index as usize);
        match buffered.and_then(|index| self.buffer.get(index * page_size..)) {
            Some(bytes) if !bytes.is_empty() => {
                let header = Header::parse(page_id, bytes, page_size, high_water)?;
                let bytes = &bytes[..header.pages as usize * page_size];
                Page::parse(page_id, header, Bytes::copy_from_slice(bytes))
            }
            _ => match self.file.cache.get(page_id) {
                Some(PageOrLeafIndex::Page(page)) => Ok(page),
                _ => self.file.load(page_id, high_water),
            },
        }
    }

    /// Writes a node to free pages and returns its page ID.
    pub(crate) fn write(&mut self, node: &Node) -> Result<u64, BoltError> {
        let page_size = self.page_size();
        let encode = |page_id, out: &mut Vec<u8>| node.encode_pages(page_id, page_size, out);
        self.allocate_and_encode(node.pages(page_size) as u64, node.is_branch(), encode)
    }

    /// Replaces a page with a copy and returns the copy's page ID. `children` lists the child pointers to update, as
    /// (index, new page ID).
    pub(crate) fn copy(
        &mut self,
        page: &Page,
        children: &[(usize, u64)],
    ) -> Result<u64, BoltError> {
        let pages = page.pages(self.page_size());
        self.discard(page.id, pages);
        self.allocate_and_encode(pages, !page.is_leaf, |page_id, out| {
            page.copy_to(page_id, children, out);
        })
    }

    /// Allocates a run of pages and calls `encode` to append their contents to the write buffer.
    fn allocate_and_encode(
        &mut self,
        pages: u64,
        is_branch: bool,
        encode: impl FnOnce(u64, &mut Vec<u8>),
    ) -> Result<u64, BoltError> {
        let page_size = self.page_size();
        let page_id = self.writer.freelist.allocate(pages);
        if self.is_too_large() {
            return Err(BoltError::Full);
        }
        let next_buffered_page = self.buffer_page + (self.buffer.len() / page_size) as u64;
        if page_id != next_buffered_page || self.buffer.len() >= WRITE_BYTES {
            self.flush()?;
            self.buffer_page = page_id;
        }
        let start = self.buffer.len();
        encode(page_id, &mut self.buffer);
        if is_branch {
            let bytes = Bytes::copy_from_slice(&self.buffer[start..]);
            let high_water = self.writer.freelist.high_water();
            let header = Header::parse(page_id, &bytes, page_size, high_water)?;
            let branch = Page::parse(page_id, header, bytes)?;
            self.to_cache.push(branch.into());
        } else if let Some(leaf_index) =
            LeafIndex::from_leaf(page_id, &self.buffer[start..], page_size)
        {
            self.to_cache.push(PageOrLeafIndex::LeafIndex(leaf_index));
        }
        Ok(page_id)
    }

    fn flush(&mut self) -> Result<(), BoltError> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let offset = self.buffer_page * self.page_size() as u64;
        self.reserve(offset + self.buffer.len() as u64)?;
        // No committed transaction refers to these pages, so a failed write cannot corrupt anything.
        let result = self.file.disk.write(offset, &self.buffer);
        result.map_err(|error| self.writer.handle_write_error(error))?;
        self.buffer.clear();
        Ok(())
    }

    /// Grows the file to at least `end` bytes, and preallocates more if the disk has space.
    fn reserve(&mut self, end: u64) -> Result<(), BoltError> {
        if end <= self.writer.reserved_bytes {
            return Ok(());
        }
        let disk = &self.file.disk;
        let extra = (end / RESERVE_DIVISOR).clamp(MIN_RESERVE_BYTES, MAX_RESERVE_BYTES);
        let preallocated_end = (end + extra).next_multiple_of(self.page_size() as u64);
        let reserved = match disk.reserve(preallocated_end) {
            Err(error) if is_disk_full(&error) => disk.reserve(end).map(|()| end),
            other => other.map(|()| preallocated_end),
        };
        self.writer.reserved_bytes =
            reserved.map_err(|error| self.writer.handle_write_error(error))?;
        Ok(())
    }

    /// Returns the number of nodes written so far. Each node occupies one run of pages.
    pub(crate) fn nodes_written(&self) -> usize {
        self.writer.freelist.allocated().len()
    }

    /// Makes the transaction durable by syncing its pages, and then writing and syncing the meta page. `root` is the
    /// root page of the bucket list. `nodes_before_list` is the number of nodes written before the bucket list, which must be
    /// written last.
    pub(crate) fn commit(
        &mut self,
        root: u64,
        nodes_before_list: usize,
    ) -> Result<Meta, BoltError> {
        let bucket_list = self.writer.freelist.allocated()[nodes_before_list..].to_vec();
        self.flush()?;
        self.sync()?;
        for (page, pages) in std::mem::replace(&mut self.writer.bucket_list, bucket_list) {
            self.discard(page, pages);
        }
        self.account_pages();
        self.write_meta(root)
    }

    /// Writes and syncs a meta page that points to the bucket list at `root`. All pages reachable from `root` must
    /// already be durable.
    pub(crate) fn write_meta(&mut self, root: u64) -> Result<Meta, BoltError> {
        self.writer.freelist.trim();
        let high_water = self.writer.freelist.high_water();
        let meta = new_meta(self.page_size(), root, high_water, self.txid);
        let page_id = self.txid % 2;
        let offset = page_id * self.page_size() as u64;
        let result = self.file.disk.write(offset, &meta.encode(page_id));
        result.inspect_err(|_| self.writer.has_failed = true)?;
        self.sync()?;
        self.writer.meta_high_waters = (self.writer.meta_high_waters.1, high_water);
        Ok(meta)
    }

    fn sync(&mut self) -> Result<(), BoltError> {
        self.writer.sync(self.file)
    }

    /// Updates the page bookkeeping once the new pages are on the disk.
    fn account_pages(&mut self) {
        let writer = &mut *self.writer;
        for (page, _) in writer.freelist.allocated() {
            writer.alloc_txids.insert(*page, self.txid);
        }
        for node in self.to_cache.drain(..) {
            self.file.cache.insert(node.keys().id, node);
        }
        let newest = self.txid - 1;
        for (page, pages) in self.removed.drain(..) {
            let alloc_txid = writer.alloc_txids.remove(&page).unwrap_or_default();
            if alloc_txid == self.txid {
                writer.free(self.file, page, pages);
                continue;
            }
            writer.add_pending(newest, (page, pages), alloc_txid);
        }
    }

    /// Releases all pages that the transaction wrote. This is safe because no meta page or reader refers to them.
    pub(crate) fn roll_back(self) {
        // After a failed write nothing will be written again, so the bookkeeping does not matter.
        if !self.writer.has_failed {
            self.writer.freelist.roll_back();
        }
    }
}

fn is_disk_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}
