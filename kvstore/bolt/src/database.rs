//! An open database file: one writer, any number of views.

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
    meta::{Meta, meta},
    node::Node,
    open,
    state::{Bucket, Readers, State},
    tree::{self, Change, Edit, Root},
    view::FileView,
};
use crate::files::{beside, exists, rename, sync_parent};

/// Page size of new files. Existing files keep theirs.
const PAGE: usize = 4096;

/// A commit below a limit may take this share of the room that is left. The pages that it gives up are free only two
/// commits later, so the commits between need room too.
const ROOM_SHARE: u64 = 8;
/// At the limit or beyond it, a commit may still take a hundredth of the limit, within these numbers of pages. Otherwise a
/// full file could not be freed.
const SPARE_PAGES_MIN: u64 = 8;
const SPARE_PAGES_MAX: u64 = 64;
/// After so many commits, the pages that the one before them has left are free.
pub(super) const SETTLING: u32 = 2;
/// While views hold old pages, a commit below a limit grows the file to this percentage of the limit at most.
const HELD_PERCENT: u64 = 80;

/// The outcome of [`Database::commit_below`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fit {
    /// The changes are durable.
    Committed,
    /// Nothing has changed. Fewer changes at a time will fit.
    TooLarge,
    /// Nothing has changed. Views of older states hold the pages that the changes would need.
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

/// The changes of one bucket, by ascending key. The bucket is created if it does not exist, even without changes.
pub type BucketChanges<'a> = (&'a [u8], Vec<Change<'a>>);

impl Database {
    /// Opens the file or creates it. `cache_bytes` limits the pages kept in memory. The directory must exist.
    ///
    /// A new file gets its name only when it is complete. A crash before that leaves a temporary file.
    pub fn open(path: &Path, cache_bytes: usize) -> Result<Database, BoltError> {
        if !exists(path)? {
            let unfinished = beside(path, ".tmp.new");
            let file = DatabaseFile::create(&unfinished)?;
            create(&file, PAGE)?;
            drop(file);
            rename(&unfinished, path)?;
        }
        // Needed for an existing file too: the process that renamed it may have been killed before the name was
        // durable.
        sync_parent(path)?;
        Database::on(DatabaseFile::open(path)?, cache_bytes)
    }

    /// Opens a file that must exist and contain a database.
    pub fn open_existing(path: &Path, cache_bytes: usize) -> Result<Database, BoltError> {
        Database::load(DatabaseFile::open(path)?, cache_bytes)
    }

    /// Opens a database on any [`Disk`]. An empty one is formatted with pages of 4096 bytes.
    pub fn on(disk: impl Disk, cache_bytes: usize) -> Result<Database, BoltError> {
        if disk.size()? == 0 {
            create(&disk, PAGE)?;
        }
        Database::load(disk, cache_bytes)
    }

    fn load(disk: impl Disk, cache_bytes: usize) -> Result<Database, BoltError> {
        let file = PageFile::new(disk, cache_bytes)?;
        let (state, writer) = open::open(&file)?;
        renew_meta(&file, state.txid)?;
        let (size, size_in_use) = writer.sizes(file.page_size);
        Ok(Database {
            file: Arc::new(file),
            readers: Arc::new(Readers::new(state)),
            writer: Mutex::new(writer),
            size: size.into(),
            size_in_use: size_in_use.into(),
        })
    }

    /// Applies all changes or none. They are durable when it returns.
    ///
    /// # Errors
    /// After [`BoltError::Full`] and [`BoltError::Row`] nothing has changed, and further commits are possible. After a
    /// failed write or sync every further commit fails; views still work.
    pub fn commit(&self, changes: &[BucketChanges<'_>]) -> Result<(), BoltError> {
        self.commit_if(changes, None).map(drop)
    }

    /// As [`Self::commit`], for changes that can wait or be split. They must not use up the room that is left below a
    /// [`size`](Self::size) of `limit` bytes. Even a deletion needs room, because it copies the rest of its page. A single
    /// change is never [`Fit::TooLarge`].
    pub fn commit_below(
        &self,
        changes: &[BucketChanges<'_>],
        limit: u64,
    ) -> Result<Fit, BoltError> {
        self.commit_if(changes, Some(limit))
    }

    fn commit_if(
        &self,
        changes: &[BucketChanges<'_>],
        limit: Option<u64>,
    ) -> Result<Fit, BoltError> {
        match self.try_commit(changes, limit) {
            // On a full disk, no other commit would ever free the pending pages.
            Err(BoltError::Full) if self.writer.lock().has_pending() => {
                (0..SETTLING).try_for_each(|_| self.advance())?;
                self.try_commit(changes, limit)
            }
            outcome => outcome,
        }
    }

    fn try_commit(
        &self,
        changes: &[BucketChanges<'_>],
        limit: Option<u64>,
    ) -> Result<Fit, BoltError> {
        let writer = &mut *self.working_writer()?;
        let mut rows = changes.iter().flat_map(|(_, changes)| changes);
        if !rows.clone().all(fits) {
            return Err(BoltError::Row);
        }
        let (before, readers) = self.readers.now();
        let (txid, size) = (before.txid + 1, before.high_water);
        let (ceiling, refusal) = match limit.map(|bytes| bytes / self.file.page_size as u64) {
            Some(limit) if writer.is_held(&self.file, txid, &readers) => {
                (size.max(limit * HELD_PERCENT / 100), Fit::Held)
            }
            Some(limit) if rows.nth(1).is_some() => {
                let room = limit.saturating_sub(size) / ROOM_SHARE;
                (size + room.max(spare_pages(limit)), Fit::TooLarge)
            }
            _ => (u64::MAX, Fit::TooLarge),
        };
        let mut txn = Transaction::begin(&self.file, writer, txid, &readers);
        txn.ceiling = ceiling;
        let applied = apply(&mut txn, &before, changes);
        let applied = applied.and_then(|buckets| commit_buckets(&mut txn, buckets));
        match applied {
            Ok(state) => self.publish(writer, state),
            Err(error) => {
                let is_too_large = txn.is_too_large();
                txn.roll_back();
                return is_too_large.then_some(refusal).ok_or(error);
            }
        }
        Ok(Fit::Committed)
    }

    /// Runs a transaction. `work` commits it and returns the new state; with `None` or an error it is rolled back.
    /// Returns the transaction's id if it was committed.
    pub(super) fn transact(
        &self,
        work: impl FnOnce(&mut Transaction<'_>, &State) -> Result<Option<State>, BoltError>,
    ) -> Result<Option<u64>, BoltError> {
        let writer = &mut *self.working_writer()?;
        let (before, readers) = self.readers.now();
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

    /// Commits the same state again. That needs no page, and brings pending ones closer to being free.
    pub(super) fn advance(&self) -> Result<(), BoltError> {
        let advanced = self.transact(|txn, before| {
            let meta = txn.write_meta(before.list)?;
            Ok(Some(State {
                txid: meta.txid,
                list: before.list,
                high_water: meta.high_water,
                buckets: before.buckets.clone(),
            }))
        });
        advanced.map(drop)
    }

    fn publish(&self, writer: &Writer, state: State) {
        self.readers.publish(state);
        let (size, size_in_use) = writer.sizes(self.file.page_size);
        self.size.store(size, Relaxed);
        self.size_in_use.store(size_in_use, Relaxed);
    }

    /// The writer, unless a write has failed.
    pub(super) fn working_writer(&self) -> Result<MutexGuard<'_, Writer>, BoltError> {
        let writer = self.writer.lock();
        match writer.has_failed {
            true => Err(BoltError::Failed),
            false => Ok(writer),
        }
    }

    /// A view of the state after the last commit.
    pub fn view(&self) -> FileView {
        FileView::new(self.file.clone(), self.readers.clone())
    }

    /// Bytes of the file up to its last page in use. etcd reports this as the size of the database.
    pub fn size(&self) -> u64 {
        self.size.load(Relaxed)
    }

    /// Bytes of the pages that the newest state uses.
    pub fn size_in_use(&self) -> u64 {
        self.size_in_use.load(Relaxed)
    }
}

/// Writes the newest meta again, unchanged, and syncs it. It may have been read from the page cache and not be durable:
/// the process that wrote it may have been killed before its last sync, or its sync may have failed, after which Linux
/// treats the page as clean.
fn renew_meta(file: &PageFile, txid: u64) -> Result<(), BoltError> {
    let at = txid % 2 * file.page_size as u64;
    let mut page = vec![0; file.page_size];
    file.disk.read(at, &mut page)?;
    file.disk.write(at, &page)?;
    Ok(file.disk.sync()?)
}

/// Pages that a commit may take at a limit of so many pages, or beyond it.
pub(super) fn spare_pages(limit: u64) -> u64 {
    (limit / 100).clamp(SPARE_PAGES_MIN, SPARE_PAGES_MAX)
}

fn fits(change: &Change<'_>) -> bool {
    let value = match change.edit {
        Edit::Put(value) => value.len(),
        Edit::Delete | Edit::Keep => 0,
    };
    (1..=KEY_BYTES_MAX).contains(&change.key.len()) && value <= VALUE_BYTES_MAX
}

/// Formats a file without buckets.
pub(super) fn create(disk: &impl Disk, page_size: usize) -> Result<(), BoltError> {
    let mut pages = meta(page_size, 2, 3, 2).render_both();
    Node::default().render_pages(2, page_size, &mut pages);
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
    for (name, changes) in changes {
        let found = buckets.binary_search_by(|bucket| bucket.name[..].cmp(name));
        let place = match found {
            Ok(place) => place,
            Err(place) => {
                let bucket = Bucket {
                    name: Bytes::copy_from_slice(name),
                    sequence: 0,
                    root: Root::inline(&Node::default())?,
                };
                buckets.insert(place, bucket);
                place
            }
        };
        if !changes.is_empty() {
            let bucket = &mut buckets[place];
            bucket.root = tree::update(txn, &bucket.root, changes)?;
        }
    }
    Ok(buckets)
}

/// Writes the bucket list, and commits.
pub(super) fn commit_buckets(
    txn: &mut Transaction<'_>,
    buckets: Vec<Bucket>,
) -> Result<State, BoltError> {
    let values: Vec<_> = buckets.iter().map(Bucket::value).collect();
    let rows = buckets.iter().zip(&values);
    let before = txn.written();
    let list = tree::build(txn, rows.map(|(bucket, value)| bucket.element(value)))?;
    let Meta {
        txid, high_water, ..
    } = txn.commit(list, before)?;
    Ok(State {
        txid,
        list,
        high_water,
        buckets,
    })
}
