//! A backend that stores its rows in a bbolt file, etcd's database format.

use std::{ops::Bound, path::Path, sync::Arc};

use super::{
    Backend, BackendError, Batch, Bucket, CommitOutcome, Defragmentation, Op, View, Visit,
};
use crate::bolt::{
    BoltError, BucketChanges, Change, Database, Edit, FileView, UncheckedDatabase, VisitFound,
    disk::Disk,
};

/// A backend whose database file etcd can also open.
pub struct BoltBackend(Database);

impl BoltBackend {
    /// Opens the file, creating it if necessary. The directory must exist. `cache_bytes` limits the size of the page
    /// cache.
    pub fn open(path: &Path, cache_bytes: usize) -> Result<Self, BackendError> {
        Ok(BoltBackend(Database::open(path, cache_bytes)?))
    }

    /// Opens a file that must exist and contain a database.
    pub fn open_existing(path: &Path, cache_bytes: usize) -> Result<Self, BackendError> {
        Ok(BoltBackend(Database::open_existing(path, cache_bytes)?))
    }

    /// Opens a database on any [`Disk`]. An empty disk is formatted first.
    pub fn with_disk(disk: impl Disk, cache_bytes: usize) -> Result<Self, BackendError> {
        Ok(BoltBackend(Database::with_disk(disk, cache_bytes)?))
    }

    /// Validates a file, and visits the rows of its `key` bucket in the same pass, until `visit` fails. An error in the
    /// file's structure takes precedence over one from `visit`, because it is the likely cause.
    pub(crate) fn check<E: From<BackendError>>(
        file: UncheckedDatabase,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), E>,
    ) -> Result<Self, E> {
        let mut outcome = Ok(());
        let result = file.check_with(Bucket::Key.name().as_bytes(), &mut |key, value| {
            if outcome.is_ok() {
                outcome = visit(key, value);
            }
        });
        let database = result.map_err(BackendError::from)?;
        outcome.map(|()| BoltBackend(database))
    }
}

impl From<BoltError> for BackendError {
    fn from(error: BoltError) -> Self {
        match error {
            BoltError::Io(error) => BackendError::Io(error),
            BoltError::Locked => BackendError::Locked,
            BoltError::Full => BackendError::Full,
            error @ (BoltError::Failed | BoltError::Row) => BackendError::Other(error.to_string()),
            error @ (BoltError::NoMeta | BoltError::Short { .. } | BoltError::Damaged { .. }) => {
                BackendError::Damaged(error.to_string())
            }
        }
    }
}

impl Backend for BoltBackend {
    fn commit(&self, batch: &Batch) -> Result<(), BackendError> {
        if batch.is_empty() {
            return Ok(());
        }
        Ok(self.0.commit(&group_by_bucket(batch))?)
    }

    fn commit_below(&self, batch: &Batch, limit: u64) -> Result<CommitOutcome, BackendError> {
        Ok(self.0.commit_below(&group_by_bucket(batch), limit)?)
    }

    fn commit_parts(
        &self,
        batch: &Batch,
        parts: usize,
        part: &dyn Fn(usize) -> Batch,
    ) -> Result<(), BackendError> {
        Ok(self.0.commit_parts(|write| {
            write(&group_by_bucket(batch))?;
            (0..parts).try_for_each(|index| write(&group_by_bucket(&part(index))))
        })?)
    }

    fn view(&self) -> Result<Arc<dyn View>, BackendError> {
        Ok(Arc::new(self.0.view()))
    }

    fn size(&self) -> u64 {
        self.0.size()
    }

    fn set_quota(&self, bytes: Option<u64>) {
        self.0.set_quota(bytes);
    }

    fn size_in_use(&self) -> u64 {
        self.0.size_in_use()
    }

    fn defragment(&self, progress: &mut Defragmentation) -> Result<bool, BackendError> {
        Ok(self.0.defragment(progress)?)
    }
}

/// Groups the changes by bucket and sorts them by key. If a row is changed twice, the later change wins. Buckets
/// without changes are listed too, because etcd expects all of them to exist.
fn group_by_bucket(batch: &Batch) -> Vec<BucketChanges<'_>> {
    let mut buckets: Vec<BucketChanges<'_>> = Bucket::ALL
        .iter()
        .map(|bucket| (bucket.name().as_bytes(), Vec::new()))
        .collect();
    for op in &batch.ops {
        let (bucket, key, edit) = match op {
            Op::Put { bucket, key, value } => (bucket, key, Edit::Put(value)),
            Op::Delete { bucket, key } => (bucket, key, Edit::Delete),
        };
        buckets[*bucket as usize].1.push(Change { key, edit });
    }
    for (_, changes) in &mut buckets {
        if changes.is_sorted_by(|a, b| a.key < b.key) {
            continue;
        }
        // Reversing before the stable sort puts the last change to each row first, so `dedup_by` keeps it.
        changes.reverse();
        changes.sort_by(|a, b| a.key.cmp(b.key));
        changes.dedup_by(|later, first| later.key == first.key);
    }
    buckets
}

impl View for FileView {
    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Vec<u8>>, BackendError> {
        let value = FileView::get(self, bucket.name().as_bytes(), key)?;
        Ok(value.map(|value| value.to_vec()))
    }

    fn prefetch(&self, bucket: Bucket, keys: &[&[u8]]) {
        // If a page is unreadable, the read that needs it reports the error.
        let _ = FileView::prefetch(self, bucket.name().as_bytes(), keys);
    }

    fn get_each(
        &self,
        bucket: Bucket,
        keys: &[&[u8]],
        visit: &mut VisitFound<'_>,
    ) -> Result<(), BackendError> {
        let bucket = bucket.name().as_bytes();
        Ok(FileView::get_each(self, bucket, keys, visit)?)
    }

    fn scan(
        &self,
        bucket: Bucket,
        range: (Bound<&[u8]>, Bound<&[u8]>),
        visit: &mut Visit<'_>,
    ) -> Result<(), BackendError> {
        let bucket = bucket.name().as_bytes();
        Ok(FileView::scan(self, bucket, range, visit)?)
    }

    fn image_len(&self) -> u64 {
        FileView::image_len(self)
    }

    fn read_image(&self, offset: u64, buffer: &mut [u8]) -> Result<(), BackendError> {
        Ok(FileView::read_image(self, offset, buffer)?)
    }
}
