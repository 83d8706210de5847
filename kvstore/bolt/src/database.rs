//! An open database file, with a single writer and any number of read-only views.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::{
    BoltError, KEY_BYTES_MAX, VALUE_BYTES_MAX,
    commit::{Transaction, Writer},
    disk::{DatabaseFile, Disk},
    file::PageFile,
    meta::{Meta, new_meta},
    node::Node,
    open,
    state::{Bucket, Readers, State},
    tree::{self, Change, Edit, Root},
    view::FileView,
};
use crate::files::{exists, rename, sync_parent, with_suffix};

/// Page size of new files. Existing files keep theirs.
const DEFAULT_PAGE_SIZE: usize = 4096;

/// A size-limited commit may use `1 / HEADROOM_DIVISOR` of the pages that remain below the limit. The rest is left for
/// the following commits, because the pages that a commit releases only become free two commits later.
const HEADROOM_DIVISOR: u64 = 8;
/// Even if the file has reached its size limit, a commit may allocate 1% of that limit, clamped to these page counts.
/// Otherwise it would be impossible to free space in a full file.
const MIN_SPARE_PAGES: u64 = 8;
const MAX_SPARE_PAGES: u64 = 64;
/// Number of further commits after which the pages released by a commit become free.
pub(super) const COMMITS_UNTIL_FREE: u32 = 2;
/// While views pin old pages, a size-limited commit may only grow the file to this percentage of the limit.
const PINNED_LIMIT_PERCENT: u64 = 80;

/// The outcome of [`Database::commit_below`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitOutcome {
    /// The changes are durable.
    Committed,
    /// Nothing was committed, because the batch is too large. A smaller batch will fit.
    TooLarge,
    /// Nothing was committed, because older read views prevent the reuse of pages that the commit needs.
    Held,
}

/// A database file, open for writing.
///
/// ```
/// use kvstore_bolt::{BoltError, Change, Database, Edit};
///
/// /// Stores one row in the bucket `settings`, durably.
/// fn set(database: &Database, key: &[u8], value: &[u8]) -> Result<(), BoltError> {
///     let change = Change { key, edit: Edit::Put(value) };
///     database.commit(&[(&b"settings"[..], vec![change])])?;
///     Ok(())
/// }
/// ```
pub struct Database {
    pub(super) file: Arc<PageFile>,
    pub(super) readers: Arc<Readers>,
    pub(super) writer: Mutex<Writer>,
    size: AtomicU64,
    size_in_use: AtomicU64,
}

/// A bucket name and its changes, in ascending key order. A missing bucket is created even if there are no changes.
pub type BucketChanges<'a> = (&'a [u8], Vec<Change<'a>>);

/// Applies changes to the open transaction of [`Database::commit_parts`].
type WritePart<'a> = dyn FnMut(&[BucketChanges<'_>]) -> Result<(), BoltError> + 'a;

impl Database {
    /// Opens the database file, creating it if necessary. The directory must exist. `cache_bytes` limits the size of
    /// the page cache.
    ///
    /// A new file is written under a temporary name and renamed when it is complete. A crash before the rename leaves
    /// the temporary file behind.
    pub fn open(path: &Path, cache_bytes: usize) -> Result<Database, BoltError> {
        UncheckedDatabase::open(path, cache_bytes)?.check()
    }

    /// Opens a file that must exist and contain a database.
    pub fn open_existing(path: &Path, cache_bytes: usize) -> Result<Database, BoltError> {
        UncheckedDatabase::open_existing(path, cache_bytes)?.check()
    }

    /// Opens a database on any [`Disk`]. An empty disk is formatted with a page size of 4096 bytes.
    pub fn with_disk(disk: impl Disk, cache_bytes: usize) -> Result<Database, BoltError> {
        UncheckedDatabase::with_disk(disk, cache_bytes)?.check()
    }

    /// Makes commits pack rows as densely as possible once the file has reached half of `bytes`. This enforces no limit.
    pub fn set_quota(&self, bytes: Option<u64>) {
        self.writer.lock().quota = bytes;
    }

    /// Applies the changes atomically. They are durable when this method returns.
    ///
    /// # Errors
    /// After [`BoltError::Full`] or [`BoltError::Row`], the database is unchanged and accepts further commits. After a
    /// failed write or sync, all further commits fail, but views continue to work.
    pub fn commit(&self, changes: &[BucketChanges<'_>]) -> Result<(), BoltError> {
        self.retry_if_full(|| self.try_commit(changes, None))
            .map(drop)
    }

    /// Like [`Self::commit`], but for changes that can be postponed or split. `limit` is the maximum
    /// [`size`](Self::size) of the file in bytes. The commit is declined if it would use too much of the space that
    /// remains below the limit. Even a deletion needs space, because it copies the rest of its page. A single change is
    /// never [`CommitOutcome::TooLarge`].
    pub fn commit_below(
        &self,
        changes: &[BucketChanges<'_>],
        limit: u64,
    ) -> Result<CommitOutcome, BoltError> {
        self.retry_if_full(|| self.try_commit(changes, Some(limit)))
    }

    /// Like [`Self::commit`], but for changes that are too many to hold in memory together. `parts` passes them to its
    /// argument one part at a time, and must return the first error. It may be called again if the disk is full.
    pub fn commit_parts(
        &self,
        parts: impl Fn(&mut WritePart<'_>) -> Result<(), BoltError>,
    ) -> Result<(), BoltError> {
        let commit = || {
            self.transact(|txn, before| {
                let mut buckets = before.buckets.clone();
                parts(&mut |changes: &[BucketChanges<'_>]| {
                    if !changes.iter().flat_map(|(_, rows)| rows).all(is_valid_size) {
                        return Err(BoltError::Row);
                    }
                    update_buckets(txn, &mut buckets, changes)
                })?;
                commit_buckets(txn, buckets).map(Some)
            })
        };
        self.retry_if_full(commit).map(drop)
    }

    fn retry_if_full<T>(&self, commit: impl Fn() -> Result<T, BoltError>) -> Result<T, BoltError> {
        match commit() {
            // Pending pages only become free after further commits. On a full disk, only empty commits can succeed, so
            // make those here and then retry.
            Err(BoltError::Full) if self.writer.lock().has_pending() => {
                (0..COMMITS_UNTIL_FREE).try_for_each(|_| self.commit_empty())?;
                commit()
            }
            outcome => outcome,
        }
    }

    fn try_commit(
        &self,
        changes: &[BucketChanges<'_>],
        limit: Option<u64>,
    ) -> Result<CommitOutcome, BoltError> {
        let writer = &mut *self.lock_writer()?;
        let mut rows = changes.iter().flat_map(|(_, changes)| changes);
        if !rows.clone().all(is_valid_size) {
            return Err(BoltError::Row);
        }
        let (before, readers) = self.readers.current();
        let txid = before.txid + 1;
        let size = before.high_water;
        let (max_pages, rejection) = match limit.map(|bytes| bytes / self.file.page_size as u64) {
            Some(limit) if writer.is_blocked_by_readers(&self.file, txid, &readers) => (
                size.max(limit * PINNED_LIMIT_PERCENT / 100),
                CommitOutcome::Held,
            ),
            Some(limit) if rows.nth(1).is_some() => {
                let headroom = limit.saturating_sub(size) / HEADROOM_DIVISOR;
                (
                    size + headroom.max(spare_pages(limit)),
                    CommitOutcome::TooLarge,
                )
            }
            _ => (u64::MAX, CommitOutcome::TooLarge),
        };
        let mut txn = Transaction::begin(&self.file, writer, txid, &readers);
        txn.max_pages = max_pages;
        let result = apply(&mut txn, &before, changes);
        let result = result.and_then(|buckets| commit_buckets(&mut txn, buckets));
        match result {
            Ok(state) => self.publish(writer, state),
            Err(error) => {
                let is_too_large = txn.is_too_large();
                txn.roll_back();
                return is_too_large.then_some(rejection).ok_or(error);
            }
        }
        Ok(CommitOutcome::Committed)
    }

    /// Runs a transaction and returns its ID if it committed. `work` must commit the transaction and return the
    /// resulting `State`. If `work` returns `None` or an error, the transaction is rolled back.
    pub(super) fn transact(
        &self,
        work: impl FnOnce(&mut Transaction<'_>, &State) -> Result<Option<State>, BoltError>,
    ) -> Result<Option<u64>, BoltError> {
        let writer = &mut *self.lock_writer()?;
        let (before, readers) = self.readers.current();
        let mut txn = Transaction::begin(&self.file, writer, before.txid + 1, &readers);
        match work(&mut txn, &before) {
            Ok(Some(state)) => {
                self.publish(writer, state);
                Ok(Some(before.txid + 1))
            }
            other => {
                txn.roll_back();
                other.map(|_| None)
            }
        }
    }

    /// Makes an empty commit. This allocates no pages and brings the pending pages one commit closer to being free.
    pub(super) fn commit_empty(&self) -> Result<(), BoltError> {
        let result = self.transact(|txn, before| {
            let meta = txn.write_meta(before.bucket_list)?;
            Ok(Some(State {
                txid: meta.txid,
                bucket_list: before.bucket_list,
                high_water: meta.high_water,
                buckets: before.buckets.clone(),
            }))
        });
        result.map(drop)
    }

    fn publish(&self, writer: &Writer, state: State) {
        self.readers.publish(state);
        let (size, size_in_use) = writer.sizes(self.file.page_size);
        self.size.store(size, Relaxed);
        self.size_in_use.store(size_in_use, Relaxed);
    }

    /// Locks the writer, or returns an error if an earlier write has failed.
    pub(super) fn lock_writer(&self) -> Result<MutexGuard<'_, Writer>, BoltError> {
        let writer = self.writer.lock();
        if writer.has_failed {
            Err(BoltError::Failed)
        } else {
            Ok(writer)
        }
    }

    /// Returns a read-only view of the most recently committed state.
    pub fn view(&self) -> FileView {
        FileView::new(self.file.clone(), self.readers.clone())
    }

    /// Returns the file size in bytes, up to the last page in use. etcd reports this as the database size.
    pub fn size(&self) -> u64 {
        self.size.load(Relaxed)
    }

    /// Returns the total size in bytes of the pages that are in use as of the last commit.
    pub fn size_in_use(&self) -> u64 {
        self.size_in_use.load(Relaxed)
    }
}

/// A database file that is locked, but has not been validated yet. Validation reads every row, so a caller that needs the
/// rows too can receive them from [`Self::check_with`] instead of reading the file again.
pub struct UncheckedDatabase(Arc<PageFile>);

impl UncheckedDatabase {
    /// See [`Database::open`].
    pub fn open(path: &Path, cache_bytes: usize) -> Result<Self, BoltError> {
        if !exists(path)? {
            let temp_path = with_suffix(path, ".tmp.new");
            let file = DatabaseFile::create(&temp_path)?;
            create(&file, DEFAULT_PAGE_SIZE)?;
            drop(file);
            rename(&temp_path, path)?;
        }
        // Sync the directory even if the file already existed. The process that created the file may have been killed
        // before its rename was durable.
        sync_parent(path)?;
        Self::with_disk(DatabaseFile::open(path)?, cache_bytes)
    }

    /// See [`Database::open_existing`].
    pub fn open_existing(path: &Path, cache_bytes: usize) -> Result<Self, BoltError> {
        let file = PageFile::new(DatabaseFile::open(path)?, cache_bytes)?;
        Ok(Self(Arc::new(file)))
    }

    pub(super) fn with_disk(disk: impl Disk, cache_bytes: usize) -> Result<Self, BoltError> {
        if disk.size()? == 0 {
            create(&disk, DEFAULT_PAGE_SIZE)?;
        }
        Ok(Self(Arc::new(PageFile::new(disk, cache_bytes)?)))
    }

    /// Calls `read` with a view like that of [`FileView::peek`]. The view is only borrowed, because it does not protect
    /// its pages from later commits.
    pub fn peek<T>(&self, read: impl FnOnce(&FileView) -> T) -> Result<T, BoltError> {
        let readers = Readers::new(open::peek(&self.0)?);
        Ok(read(&FileView::new(self.0.clone(), Arc::new(readers))))
    }

    fn check(self) -> Result<Database, BoltError> {
        // No bucket has an empty name.
        self.check_with(b"", &mut |_, _| {})
    }

    /// Validates the whole file, and passes the rows of `bucket` to `visit` in ascending order. If this fails, the rows
    /// that have been visited must be discarded.
    pub fn check_with(
        self,
        bucket: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]),
    ) -> Result<Database, BoltError> {
        let file = self.0;
        let (state, writer) = open::open(&file, &mut |name, leaf| {
            if name == bucket {
                leaf.elements().for_each(|row| visit(row.key, row.value));
            }
        })?;
        rewrite_meta(&file, state.txid)?;
        let (size, size_in_use) = writer.sizes(file.page_size);
        Ok(Database {
            file,
            readers: Arc::new(Readers::new(state)),
            writer: Mutex::new(writer),
            size: size.into(),
            size_in_use: size_in_use.into(),
        })
    }
}

/// Rewrites the newest meta page unchanged and syncs it, because the page may exist only in the kernel's page cache.
/// That happens if the previous process was killed before its last sync. It also happens if that sync failed, because
/// Linux then treats the page as clean.
fn rewrite_meta(file: &PageFile, txid: u64) -> Result<(), BoltError> {
    let offset = txid % 2 * file.page_size as u64;
    let mut page = vec![0; file.page_size];
    file.disk.read(offset, &mut page)?;
    file.disk.write(offset, &page)?;
    Ok(file.disk.sync()?)
}

/// Returns how many pages a commit may still allocate when the file has reached a limit of `limit` pages.
pub(super) fn spare_pages(limit: u64) -> u64 {
    (limit / 100).clamp(MIN_SPARE_PAGES, MAX_SPARE_PAGES)
}

fn is_valid_size(change: &Change<'_>) -> bool {
    let value_len = match change.edit {
        Edit::Put(value) => value.len(),
        Edit::Delete | Edit::Keep => 0,
    };
    (1..=KEY_BYTES_MAX).contains(&change.key.len()) && value_len <= VALUE_BYTES_MAX
}

/// Formats an empty database that has no buckets.
pub(super) fn create(disk: &impl Disk, page_size: usize) -> Result<(), BoltError> {
    let mut pages = new_meta(page_size, 2, 3, 2).encode_both();
    Node::default().encode_pages(2, page_size, &mut pages);
    disk.write(0, &pages)?;
    Ok(disk.sync()?)
}

/// Writes the changed trees, and returns all buckets.
pub(super) fn apply(
    txn: &mut Transaction<'_>,
    before: &State,
    changes: &[BucketChanges<'_>],
) -> Result<Vec<Bucket>, BoltError> {
    let mut buckets = before.buckets.clone();
    update_buckets(txn, &mut buckets, changes)?;
    Ok(buckets)
}

fn update_buckets(
    txn: &mut Transaction<'_>,
    buckets: &mut Vec<Bucket>,
    changes: &[BucketChanges<'_>],
) -> Result<(), BoltError> {
    for (name, changes) in changes {
        let search_result = buckets.binary_search_by(|bucket| bucket.name[..].cmp(name));
        let index = match search_result {
            Ok(index) => index,
            Err(index) => {
                let bucket = Bucket {
                    name: Bytes::copy_from_slice(name),
                    sequence: 0,
                    root: Root::inline(&Node::default())?,
                };
                buckets.insert(index, bucket);
                index
            }
        };
        if !changes.is_empty() {
            let bucket = &mut buckets[index];
            bucket.root = tree::update(txn, &bucket.root, changes)?;
        }
    }
    Ok(())
}

/// Writes the bucket list, and commits.
pub(super) fn commit_buckets(
    txn: &mut Transaction<'_>,
    buckets: Vec<Bucket>,
) -> Result<State, BoltError> {
    let values: Vec<_> = buckets.iter().map(Bucket::value).collect();
    let rows = buckets.iter().zip(&values);
    let nodes_before_list = txn.nodes_written();
    let bucket_list = tree::build(txn, rows.map(|(bucket, value)| bucket.element(value)))?;
    let Meta {
        txid, high_water, ..
    } = txn.commit(bucket_list, nodes_before_list)?;
    Ok(State {
        txid,
        bucket_list,
        high_water,
        buckets,
    })
}
