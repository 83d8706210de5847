//! Read transactions, called *views*. A view reads single rows, ranges of rows, or a complete snapshot file from the
//! database as of one commit.
//!
//! Invariant: no page that an open view can read is overwritten.

use std::{
    ops::{Bound, ControlFlow},
    path::Path,
    sync::Arc,
};

use bytes::Bytes;

use super::{
    BoltError, Visit, VisitFound, corrupt_page,
    disk::{DatabaseFile, Disk},
    file::{Leaves, MAX_DEPTH, PageFile, PageOrLeafIndex},
    lookup::Lookup,
    meta::new_meta,
    open,
    snapshot::SnapshotReader,
    state::{Readers, State},
    tree::Root,
};

/// A consistent, read-only view of a database file as of one commit.
pub struct FileView {
    file: Arc<PageFile>,
    readers: Arc<Readers>,
    state: Arc<State>,
    snapshot_reader: SnapshotReader,
}

impl Drop for FileView {
    fn drop(&mut self) {
        self.readers.unregister(self.state.txid);
    }
}

impl FileView {
    /// Opens a file read-only. Other processes cannot open it for writing while the view exists. `cache_bytes` limits
    /// the size of the page cache.
    pub fn open(path: &Path, cache_bytes: usize) -> Result<FileView, BoltError> {
        FileView::with_disk(DatabaseFile::open_read_only(path)?, cache_bytes)
    }

    /// Like [`Self::open`], but on any [`Disk`].
    pub fn with_disk(disk: impl Disk, cache_bytes: usize) -> Result<FileView, BoltError> {
        let file = PageFile::new(disk, cache_bytes)?;
        let (state, _) = open::open(&file, &mut |_, _| {})?;
        Ok(FileView::new(Arc::new(file), Arc::new(Readers::new(state))))
    }

    /// Like [`Self::open`], but validates each page only when it is read. Use this to look up just a few rows.
    pub fn peek(path: &Path, cache_bytes: usize) -> Result<FileView, BoltError> {
        let file = PageFile::new(DatabaseFile::open_read_only(path)?, cache_bytes)?;
        let state = open::peek(&file)?;
        Ok(FileView::new(Arc::new(file), Arc::new(Readers::new(state))))
    }

    pub(super) fn new(file: Arc<PageFile>, readers: Arc<Readers>) -> FileView {
        let state = readers.register();
        FileView {
            file,
            readers,
            state,
            snapshot_reader: SnapshotReader::default(),
        }
    }

    pub(super) fn state(&self) -> &State {
        &self.state
    }

    /// Returns the bucket names in ascending order.
    pub fn buckets(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.state.buckets.iter().map(|bucket| &bucket.name[..])
    }

    /// Returns the value of a row without copying it. The result may keep its entire page in memory.
    pub fn get(&self, bucket: &[u8], key: &[u8]) -> Result<Option<Bytes>, BoltError> {
        let leaf = match self.state.root(bucket) {
            None => return Ok(None),
            Some(Root::Inline(page)) => page.clone().into(),
            Some(Root::Tree(root)) => self.find_leaf(*root, key)?,
        };
        let Ok(index) = leaf.keys().search(key) else {
            return Ok(None);
        };
        Ok(match &leaf {
            PageOrLeafIndex::Page(page) => Some(page.shared_value(index)),
            PageOrLeafIndex::LeafIndex(leaf_index) => {
                let high_water = self.state.high_water;
                self.file.values(leaf_index, &[index], high_water)?.pop()
            }
        })
    }

    /// Looks up `keys`, which must be in ascending order, and visits the rows that exist until `visit` breaks.
    pub fn get_each(
        &self,
        bucket: &[u8],
        keys: &[&[u8]],
        visit: &mut VisitFound<'_>,
    ) -> Result<(), BoltError> {
        debug_assert!(keys.is_sorted());
        let high_water = self.state.high_water;
        let root = match self.state.root(bucket) {
            None => return Ok(()),
            Some(Root::Inline(page)) => page.clone().into(),
            Some(Root::Tree(root)) => self.file.fetch(*root, high_water)?,
        };
        let mut lookup = Lookup {
            file: &self.file,
            high_water,
            keys,
            visit,
            height: None,
        };
        lookup.visit_subtree(&root, 0..keys.len(), 0).map(drop)
    }

    /// Starts reading the leaves that hold `keys`, so that the disk can fetch them concurrently.
    pub fn prefetch(&self, bucket: &[u8], keys: &[&[u8]]) -> Result<(), BoltError> {
        let Some(Root::Tree(root)) = self.state.root(bucket) else {
            return Ok(());
        };
        let page_size = self.file.page_size as u64;
        let high_water = self.state.high_water;
        // All leaves have the same depth, so only the first one has to be read to recognize the others.
        let mut height = MAX_DEPTH;
        for key in keys {
            let mut page_id = *root;
            let mut depth = 0;
            while depth < height {
                let node = self.file.fetch(page_id, high_water)?;
                let page = node.keys();
                if page.is_leaf || page.len() == 0 {
                    height = depth;
                } else {
                    page_id = page.child(page.child_index(key));
                    depth += 1;
                }
            }
            if page_id < high_water {
                self.file.disk.prefetch(page_id * page_size, page_size);
            }
        }
        Ok(())
    }

    fn find_leaf(&self, root: u64, key: &[u8]) -> Result<PageOrLeafIndex, BoltError> {
        let mut page_id = root;
        for _ in 0..=MAX_DEPTH {
            let node = self.file.fetch(page_id, self.state.high_water)?;
            let page = node.keys();
            if page.is_leaf {
                return Ok(node);
            }
            if page.len() == 0 {
                return Err(corrupt_page(page_id, "the page is empty"));
            }
            page_id = page.child(page.child_index(key));
        }
        Err(corrupt_page(root, "the tree is too deep"))
    }

    /// Visits the rows of a range in ascending order until `visit` breaks.
    pub fn scan(
        &self,
        bucket: &[u8],
        (from, to): (Bound<&[u8]>, Bound<&[u8]>),
        visit: &mut Visit<'_>,
    ) -> Result<(), BoltError> {
        let keys = (bound_key(from), to);
        let mut leaves = match self.state.root(bucket) {
            None => return Ok(()),
            Some(Root::Inline(page)) => {
                let leaf = page.clone().into();
                return self.visit_leaf(&leaf, from, to, visit).map(drop);
            }
            Some(Root::Tree(root)) => Leaves::new(&self.file, *root, self.state.high_water, keys)?,
        };
        let mut from = from;
        while let Some(leaf) = leaves.next()? {
            if self.visit_leaf(&leaf, from, to, visit)?.is_break() {
                break;
            }
            // Only the first leaf has rows before the range.
            from = Bound::Unbounded;
        }
        Ok(())
    }

    /// Visits the rows of a leaf that are in the range, until `visit` breaks.
    fn visit_leaf(
        &self,
        leaf: &PageOrLeafIndex,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: &mut Visit<'_>,
    ) -> Result<ControlFlow<()>, BoltError> {
        let mut indexes = leaf.keys().index_range(from, to);
        Ok(match leaf {
            PageOrLeafIndex::Page(page) => indexes.try_for_each(|index| {
                let (key, value) = page.row(index);
                visit(key, value)
            }),
            PageOrLeafIndex::LeafIndex(leaf_index) => {
                let indexes: Vec<usize> = indexes.collect();
                let values = self
                    .file
                    .values(leaf_index, &indexes, self.state.high_water)?;
                let mut rows = indexes.into_iter().zip(values);
                rows.try_for_each(|(index, value)| visit(leaf_index.keys.key(index), &value))
            }
        })
    }

    /// Returns the length in bytes of the snapshot file that `read_image` produces.
    pub fn image_len(&self) -> u64 {
        self.state.high_water * self.file.page_size as u64
    }

    /// Fills `buffer` from offset `offset` of this view's snapshot. The snapshot is a standalone database file that
    /// holds exactly the data in this view. Its free pages read as zeros, so it contains no rows from earlier or later
    /// commits.
    ///
    /// # Errors
    /// Returns [`BoltError::Damaged`] if a page that overlaps the buffer fails validation.
    pub fn read_image(&self, offset: u64, buffer: &mut [u8]) -> Result<(), BoltError> {
        let page_size = self.file.page_size;
        let meta_pages_len = 2 * page_size as u64;
        let head_len = meta_pages_len
            .saturating_sub(offset)
            .min(buffer.len() as u64) as usize;
        let (head, rest) = buffer.split_at_mut(head_len);
        if !head.is_empty() {
            let state = &self.state;
            let meta_pages =
                new_meta(page_size, state.bucket_list, state.high_water, state.txid).encode_both();
            // `head_len` does not extend past the meta pages.
            head.copy_from_slice(&meta_pages[offset as usize..][..head_len]);
        }
        if rest.is_empty() {
            return Ok(());
        }
        self.snapshot_reader
            .read(&self.file, &self.state, offset + head_len as u64, rest)
    }
}

fn bound_key(bound: Bound<&[u8]>) -> Option<&[u8]> {
    match bound {
        Bound::Unbounded => None,
        Bound::Included(key) | Bound::Excluded(key) => Some(key),
    }
}
