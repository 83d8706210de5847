//! The state machine's storage interface: buckets of sorted key-value pairs (*rows*), atomic batches and consistent
//! views.
//!
//! Buckets, keys and values are byte-for-byte identical to those in etcd's database file. [`bolt`] stores them in such
//! a file on disk, and [`memory`] in an in-memory file. This layer does not interpret rows.
//!
//! Invariant: [`Backend::commit`] is atomic, and is durable when it returns. A [`View`] is immutable and shows the
//! state after some commit.

use std::{
    ops::{Bound, ControlFlow},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use bytes::Bytes;

use crate::bolt::VisitFound;
pub use crate::bolt::{CommitOutcome, Defragmentation, Visit};

pub mod bolt;
pub mod memory;

/// A bucket of the database file. Buckets are ordered by name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Bucket {
    /// Active alarms.
    Alarm,
    /// Whether auth is enabled, and the auth revision.
    Auth,
    /// Auth roles.
    AuthRoles,
    /// Auth users.
    AuthUsers,
    /// The cluster version and any downgrade in progress.
    Cluster,
    /// The history of all keys, by revision.
    Key,
    /// Leases.
    Lease,
    /// Members of the cluster.
    Members,
    /// IDs of removed members.
    MembersRemoved,
    /// The consistent index, term, raft configuration, compaction revisions and storage version.
    Meta,
}

impl Bucket {
    /// All buckets, ordered by name.
    pub const ALL: [Bucket; 10] = [
        Bucket::Alarm,
        Bucket::Auth,
        Bucket::AuthRoles,
        Bucket::AuthUsers,
        Bucket::Cluster,
        Bucket::Key,
        Bucket::Lease,
        Bucket::Members,
        Bucket::MembersRemoved,
        Bucket::Meta,
    ];

    /// The names of all buckets, in the same order.
    const NAMES: [&str; 10] = [
        "alarm",
        "auth",
        "authRoles",
        "authUsers",
        "cluster",
        "key",
        "lease",
        "members",
        "members_removed",
        "meta",
    ];

    /// Returns the bucket's name in the file (etcd: server/storage/schema/bucket.go).
    pub const fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }

    /// Looks up a bucket by name.
    pub fn from_name(name: &[u8]) -> Option<Bucket> {
        Self::ALL
            .into_iter()
            .find(|bucket| bucket.name().as_bytes() == name)
    }
}

/// A change to a single row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Writes a row, replacing any existing row with the same key.
    Put {
        /// The bucket of the row.
        bucket: Bucket,
        /// The row's key.
        key: Bytes,
        /// The row's value.
        value: Bytes,
    },
    /// Deletes a row if it exists.
    Delete {
        /// The bucket of the row.
        bucket: Bucket,
        /// The row's key.
        key: Bytes,
    },
}

/// Changes that are committed together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// The changes, in order. If a row is changed twice, the later change wins.
    pub ops: Vec<Op>,
}

impl Batch {
    /// Adds a put to the batch.
    pub fn put(&mut self, bucket: Bucket, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        let key = key.into();
        let value = value.into();
        self.ops.push(Op::Put { bucket, key, value });
    }

    /// Adds a delete to the batch.
    pub fn delete(&mut self, bucket: Bucket, key: impl Into<Bytes>) {
        let key = key.into();
        self.ops.push(Op::Delete { bucket, key });
    }

    /// Returns the number of changes.
    pub fn len(&self) -> usize {
        self.ops.len()
    }

    /// Returns whether there are no changes.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// Returns the total size of the keys and values in bytes.
    pub fn bytes(&self) -> usize {
        let bytes = |op: &Op| match op {
            Op::Put { key, value, .. } => key.len() + value.len(),
            Op::Delete { key, .. } => key.len(),
        };
        self.ops.iter().map(bytes).sum()
    }
}

/// An error from the backend. After a failed commit, the on-disk state is unknown and the backend must be reopened.
#[derive(Debug, thiserror::Error)]
pub enum BackendError {
    /// The file is in use by another process.
    #[error("the file is in use by another process")]
    Locked,
    /// The disk is full. The database is unchanged, and the commit can be retried.
    #[error("no space left for the database")]
    Full,
    /// The file is corrupt.
    #[error("the file is damaged: {0}")]
    Damaged(String),
    /// An I/O error.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// Any other storage engine error.
    #[error("{0}")]
    Other(String),
}

/// A row store with a single writer and any number of readers.
pub trait Backend: Send + Sync + 'static {
    /// Applies the changes atomically. They are durable when this method returns.
    fn commit(&self, batch: &Batch) -> Result<(), BackendError>;

    /// Like [`commit`](Self::commit), but for changes that can be postponed or split. The commit is declined if it
    /// would bring the [`size`](Self::size) too close to `limit` bytes. The default implementation always commits.
    fn commit_below(&self, batch: &Batch, _limit: u64) -> Result<CommitOutcome, BackendError> {
        self.commit(batch).map(|()| CommitOutcome::Committed)
    }

    /// Commits `batch`, followed by the batches that `part` builds for `0..parts`, in one atomic commit. A backend can
    /// override this to hold only one part in memory at a time.
    fn commit_parts(
        &self,
        batch: &Batch,
        parts: usize,
        part: &dyn Fn(usize) -> Batch,
    ) -> Result<(), BackendError> {
        let mut combined = batch.clone();
        combined
            .ops
            .extend((0..parts).flat_map(|index| part(index).ops));
        self.commit(&combined)
    }

    /// Returns a view of the most recently committed state, without copying any data. As long as the view exists, its
    /// rows stay on disk and the file stays open.
    fn view(&self) -> Result<Arc<dyn View>, BackendError>;

    /// Returns the file size in bytes, up to the last page in use. etcd reports this as the database size.
    fn size(&self) -> u64;

    /// Returns the total size in bytes of the pages that are in use as of the last commit.
    fn size_in_use(&self) -> u64;

    /// Announces the store's quota, so that the backend can save space as it gets close.
    fn set_quota(&self, _bytes: Option<u64>) {}

    /// Runs one step of a defragmentation, which makes at most one commit and changes no rows. Returns `true` when the
    /// defragmentation is complete. The default implementation completes immediately.
    fn defragment(&self, _progress: &mut Defragmentation) -> Result<bool, BackendError> {
        Ok(true)
    }
}

/// A consistent, read-only view of a backend.
pub trait View: Send + Sync {
    /// Returns the value of a row, or `None` if it does not exist.
    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Vec<u8>>, BackendError>;

    /// Looks up `keys`, which must be in ascending order, and visits the rows that exist until `visit` breaks.
    fn get_each(
        &self,
        bucket: Bucket,
        keys: &[&[u8]],
        visit: &mut VisitFound<'_>,
    ) -> Result<(), BackendError> {
        for (index, key) in keys.iter().enumerate() {
            let value = self.get(bucket, key)?;
            if value.is_some_and(|value| visit(index, &value).is_break()) {
                break;
            }
        }
        Ok(())
    }

    /// Hints that these rows will be read soon.
    fn prefetch(&self, _bucket: Bucket, _keys: &[&[u8]]) {}

    /// Visits the rows of a range in ascending order until `visit` breaks.
    fn scan(
        &self,
        bucket: Bucket,
        range: (Bound<&[u8]>, Bound<&[u8]>),
        visit: &mut Visit<'_>,
    ) -> Result<(), BackendError>;

    /// Returns the length in bytes of this view's *image*, which is a database file that contains only the data visible
    /// in the view.
    fn image_len(&self) -> u64;

    /// Fills `buffer` from offset `offset` of the image. The entire range must be within the image's length. Pages are
    /// validated as they are read, and free pages read as zeros.
    fn read_image(&self, offset: u64, buffer: &mut [u8]) -> Result<(), BackendError>;
}

impl dyn View + '_ {
    /// Visits the rows of a range in ascending order. Stops at the first error from `visit` and returns it.
    pub(crate) fn try_for_each_row<E: From<BackendError>>(
        &self,
        bucket: Bucket,
        range: (Bound<&[u8]>, Bound<&[u8]>),
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut outcome = Ok(());
        self.scan(bucket, range, &mut |key, value| {
            outcome = visit(key, value);
            match outcome {
                Ok(()) => ControlFlow::Continue(()),
                Err(_) => ControlFlow::Break(()),
            }
        })?;
        outcome
    }
}

/// The backend's size as of its last commit. Every put reads this for the quota check, so reading must be lock-free.
#[derive(Default)]
pub(crate) struct Sizes {
    total: AtomicU64,
    in_use: AtomicU64,
    /// Whether a commit is waiting for free space on the disk.
    pub disk_is_full: AtomicBool,
}

impl Sizes {
    /// Copies the sizes from the backend.
    pub(crate) fn refresh(&self, backend: &dyn Backend) {
        self.total.store(backend.size(), Relaxed);
        self.in_use.store(backend.size_in_use(), Relaxed);
    }

    /// Returns the size of the backend in bytes.
    pub(crate) fn total(&self) -> u64 {
        self.total.load(Relaxed)
    }

    /// Returns the number of bytes in use in the backend.
    pub(crate) fn in_use(&self) -> u64 {
        self.in_use.load(Relaxed)
    }
}

/// The range that covers all rows of a bucket.
pub const ALL_ROWS: (Bound<&[u8]>, Bound<&[u8]>) = (Bound::Unbounded, Bound::Unbounded);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use std::collections::BTreeMap;

    use super::{bolt::BoltBackend, memory::MemoryBackend, *};

    #[test]
    fn buckets_are_in_name_order() {
        assert!(Bucket::ALL.is_sorted_by_key(|bucket| bucket.name()));
        assert!(Bucket::ALL.is_sorted());
        for bucket in Bucket::ALL {
            assert_eq!(Bucket::from_name(bucket.name().as_bytes()), Some(bucket));
        }
        assert_eq!(Bucket::from_name(b"keys"), None);
    }

    type Rows = Vec<(Vec<u8>, Vec<u8>)>;

    fn rows(view: &dyn View, bucket: Bucket, range: (Bound<&[u8]>, Bound<&[u8]>)) -> Rows {
        let mut rows = Vec::new();
        view.scan(bucket, range, &mut |key, value| {
            rows.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        })
        .unwrap();
        rows
    }

    fn bound() -> impl Strategy<Value = Bound<Vec<u8>>> {
        let key = || proptest::collection::vec(0u8..4, 0..3);
        // Ranges may begin or end with the empty key, although no row has it.
        prop_oneof![
            Just(Bound::Unbounded),
            key().prop_map(Bound::Included),
            key().prop_map(Bound::Excluded),
        ]
    }

    fn ops() -> impl Strategy<Value = Vec<Vec<Op>>> {
        let bucket = prop_oneof![Just(Bucket::Key), Just(Bucket::Meta)];
        let key = proptest::collection::vec(0u8..4, 1..4).prop_map(Bytes::from);
        let value = proptest::option::of(proptest::collection::vec(any::<u8>(), 0..40));
        let op = (bucket, key, value).prop_map(|(bucket, key, value)| match value {
            Some(value) => Op::Put {
                bucket,
                key,
                value: value.into(),
            },
            None => Op::Delete { bucket, key },
        });
        proptest::collection::vec(proptest::collection::vec(op, 0..12), 1..5)
    }

    fn slices(bounds: &(Bound<Vec<u8>>, Bound<Vec<u8>>)) -> (Bound<&[u8]>, Bound<&[u8]>) {
        let slice = |bound| Bound::map(bound, |key: &Vec<u8>| &key[..]);
        (slice(bounds.0.as_ref()), slice(bounds.1.as_ref()))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        /// Scans return the same rows as a sorted map after the same changes. Earlier views do not change. After
        /// reopening, the file holds the newest state.
        #[test]
        fn rows_match_a_sorted_map_model(batches in ops(), range in (bound(), bound())) {
            let dir = tempfile::tempdir().unwrap();
            let open = || BoltBackend::open(&dir.path().join("db"), 1 << 20).unwrap();
            let backend = open();
            let mut model: BTreeMap<(Bucket, Bytes), Bytes> = BTreeMap::new();
            let mut views = Vec::new();
            for ops in batches {
                for op in &ops {
                    match op.clone() {
                        Op::Put { bucket, key, value } => model.insert((bucket, key), value),
                        Op::Delete { bucket, key } => model.remove(&(bucket, key)),
                    };
                }
                backend.commit(&Batch { ops }).unwrap();
                views.push((backend.view().unwrap(), model.clone()));
            }
            for (view, model) in &views {
                for bucket in [Bucket::Key, Bucket::Meta] {
                    let expected = model_rows(model, bucket, slices(&range));
                    prop_assert_eq!(rows(&**view, bucket, slices(&range)), expected);
                }
            }
            let size = backend.size();
            prop_assert!(size >= backend.size_in_use());
            views.clear();
            drop(backend);
            let backend = open();
            prop_assert_eq!(backend.size(), size);
            let view = backend.view().unwrap();
            for ((bucket, key), value) in &model {
                prop_assert_eq!(view.get(*bucket, key).unwrap(), Some(value.to_vec()));
            }
        }
    }

    fn model_rows(
        model: &BTreeMap<(Bucket, Bytes), Bytes>,
        bucket: Bucket,
        range: (Bound<&[u8]>, Bound<&[u8]>),
    ) -> Rows {
        let rows = model.iter().filter(|((row_bucket, key), _)| {
            *row_bucket == bucket && std::ops::RangeBounds::<[u8]>::contains(&range, &key[..])
        });
        rows.map(|((_, key), value)| (key.to_vec(), value.to_vec()))
            .collect()
    }

    #[test]
    fn a_scan_stops_when_the_visitor_breaks() {
        let memory = MemoryBackend::default();
        let mut batch = Batch::default();
        for key in 0..10u8 {
            batch.put(Bucket::Key, vec![key], Vec::new());
        }
        memory.commit(&batch).unwrap();
        let mut visited = 0;
        let mut visit = |_: &[u8], _: &[u8]| {
            visited += 1;
            if visited == 3 {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        };
        memory
            .view()
            .unwrap()
            .scan(Bucket::Key, ALL_ROWS, &mut visit)
            .unwrap();
        assert_eq!(visited, 3);
    }
}
