//! The packed tombstones of a large delete behave like ordinary rows, before and after they are committed.

use std::{
    ops::ControlFlow,
    sync::{Arc, Mutex, atomic::Ordering::Acquire, mpsc},
    thread,
    time::{Duration, Instant},
};

use kvstore::{
    EventKind, Reader, Revision, Store, StoreConfig,
    backend::{
        ALL_ROWS, Backend, BackendError, Batch, Bucket, CommitOutcome, View, bolt::BoltBackend,
        memory::MemoryBackend,
    },
    bolt::disk::MemoryDisk,
};
use testkit::{request, wait::eventually};

use crate::common::*;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a configuration that commits only on an explicit flush or a compaction.
fn manual_flush_config() -> StoreConfig {
    StoreConfig {
        flush_interval: Duration::from_secs(36_000),
        flush_rows: usize::MAX,
        flush_bytes: usize::MAX,
        ..config()
    }
}

#[test]
fn the_write_buffer_and_the_file_hold_the_same_history() {
    let backend = Arc::new(MemoryBackend::default());
    let mut test_store = TestStore::with_config(manual_flush_config(), backend.clone());
    // Long keys fill several runs.
    let key = |number: usize| format!("{number:0300}");
    for number in 0..9000 {
        test_store.put(&key(number), "old");
    }
    test_store.store.flush().unwrap();
    let main = test_store.store.reader().revision() + 1;
    let mut operations = Vec::new();
    let mut expected = Vec::new();
    // The first two ranges delete 1024 and 1025 keys: just at and just above the limit beyond which deletions are
    // packed.
    for keys in [0..1024, 1024..2049, 2049..7000, 7000..9000] {
        let put_key = format!("put{}", keys.start);
        operations.extend([
            put(&put_key, "new"),
            delete(&key(keys.start), &key(keys.end)),
        ]);
        expected.push((EventKind::Put, put_key));
        expected.extend(keys.map(|number| (EventKind::Delete, key(number))));
    }
    run_txn(&mut test_store, request::txn(operations));
    test_store.put(&key(8000), "again");

    let check = |test_store: &TestStore| {
        let events = test_store.events(main);
        assert_eq!(
            events.partition_point(|event| event.revision().main == main),
            expected.len()
        );
        for ((event, (kind, key)), sub) in events.iter().zip(&expected).zip(0..) {
            assert_eq!(
                (event.revision(), event.kind()),
                (Revision::new(main, sub), *kind)
            );
            assert_eq!(event.key_value().key, key.as_bytes());
        }
        assert_eq!(test_store.events(main + 1).len(), 1);
        let revisions = [main - 1, main, main + 1];
        let count = |revision| {
            read_range(test_store, &request::range_at("0", "z", revision))
                .kvs
                .len()
        };
        assert_eq!(revisions.map(count), [9000, 4, 5]);
        revisions.map(|revision| test_store.store.reader().hash_kv(revision).unwrap())
    };
    let hashes = check(&test_store);
    assert!(test_store.store.reader().uncommitted_bytes() > 9000 * 300);
    test_store.store.flush().unwrap();
    assert_eq!(check(&test_store), hashes);
    test_store.store.close().unwrap();
    assert_eq!(check(&TestStore::with_backend(backend)), hashes);
}

/// A backend that blocks before committing each compaction batch, until the test chooses the `CommitOutcome`.
struct SteppedBackend {
    inner: BoltBackend,
    batches: mpsc::Sender<mpsc::Sender<CommitOutcome>>,
    /// If set, the next large delete is written slowly, and must report its progress to this reader.
    observer: Mutex<Option<Reader>>,
}

impl Backend for SteppedBackend {
    fn commit(&self, batch: &Batch) -> Result<(), BackendError> {
        self.inner.commit(batch)
    }

    fn commit_below(&self, batch: &Batch, limit: u64) -> Result<CommitOutcome, BackendError> {
        let (outcome_tx, outcome_rx) = mpsc::channel();
        drop(self.batches.send(outcome_tx));
        match outcome_rx.recv_timeout(TIMEOUT) {
            Ok(CommitOutcome::Committed) | Err(_) => self.inner.commit_below(batch, limit),
            Ok(outcome) => Ok(outcome),
        }
    }

    fn commit_parts(
        &self,
        batch: &Batch,
        parts: usize,
        part: &dyn Fn(usize) -> Batch,
    ) -> Result<(), BackendError> {
        let Some(reader) = self.observer.lock().unwrap().take() else {
            return self.inner.commit_parts(batch, parts, part);
        };
        self.inner.commit_parts(batch, parts, &|index| {
            thread::sleep(Duration::from_millis(20));
            let started = Instant::now();
            let part = part(index);
            assert!(reader.commit_duration() <= started.elapsed());
            part
        })
    }

    fn view(&self) -> Result<Arc<dyn View>, BackendError> {
        self.inner.view()
    }

    fn size(&self) -> u64 {
        self.inner.size()
    }

    fn size_in_use(&self) -> u64 {
        self.inner.size_in_use()
    }
}

fn backend_from_bytes(file: Vec<u8>) -> BoltBackend {
    BoltBackend::with_disk(MemoryDisk::new(file), 1 << 20).unwrap()
}

#[test]
fn a_large_delete_that_makes_progress_does_not_look_like_a_stalled_commit() {
    let backend = Arc::new(SteppedBackend {
        inner: backend_from_bytes(Vec::new()),
        batches: mpsc::channel().0,
        observer: Mutex::default(),
    });
    let mut test_store = TestStore::with_config(manual_flush_config(), backend.clone());
    let puts = (0..1500).map(|key| put(&format!("{key:04}"), "value"));
    run_txn(&mut test_store, request::txn(puts));
    *backend.observer.lock().unwrap() = Some(test_store.store.reader().clone());
    run_txn(&mut test_store, request::txn([delete("0", "z")]));
    test_store.store.flush().unwrap();
    assert!(backend.observer.lock().unwrap().is_none());
}

/// Returns a copy of the backend as it would be after a crash.
fn crash_copy(backend: &dyn Backend) -> Arc<dyn Backend> {
    let view = backend.view().unwrap();
    let mut file = vec![0; view.image_len() as usize];
    view.read_image(0, &mut file).unwrap();
    Arc::new(backend_from_bytes(file))
}

/// Waits for the compaction at `revision`, and returns the keys of the rows that remain in the `key` bucket.
fn rows_after_compaction(store: &mut Store, backend: &dyn Backend, revision: i64) -> Vec<Vec<u8>> {
    eventually("compacted", || {
        store.reader().finished_compaction() >= revision
    });
    store.flush().unwrap();
    let mut rows = Vec::new();
    let scan_result = backend
        .view()
        .unwrap()
        .scan(Bucket::Key, ALL_ROWS, &mut |key, _| {
            rows.push(key.to_vec());
            ControlFlow::Continue(())
        });
    scan_result.unwrap();
    rows
}

#[test]
fn a_large_delete_flushed_with_a_compaction_batch_is_crash_safe() {
    const KEYS: u32 = 1500;
    for outcome in [
        CommitOutcome::Committed,
        CommitOutcome::TooLarge,
        CommitOutcome::Held,
    ] {
        let (batches, paused_batches) = mpsc::channel();
        let backend = Arc::new(SteppedBackend {
            inner: backend_from_bytes(Vec::new()),
            batches,
            observer: Mutex::default(),
        });
        let mut test_store = TestStore::with_config(
            StoreConfig {
                compaction_batch_rows: 1000,
                ..manual_flush_config()
            },
            backend.clone(),
        );
        for value in ["old", "new"] {
            let puts = (0..KEYS).map(|key| put(&format!("{key:04}"), value));
            run_txn(&mut test_store, request::txn(puts));
        }
        let revision = test_store.store.reader().revision();
        test_store.compact(revision).unwrap();

        // The delete arrives during the first batch, so it is flushed together with the second, which is the last.
        let first_batch = paused_batches.recv_timeout(TIMEOUT).unwrap();
        assert_eq!(test_store.delete("0", "z"), i64::from(KEYS));
        let delete_index = test_store.store.applied().0;
        let copy_before_batches = crash_copy(&*backend);
        first_batch.send(CommitOutcome::Committed).unwrap();
        let last_batch = paused_batches.recv_timeout(TIMEOUT).unwrap();
        let copy_between_batches = crash_copy(&*backend);
        assert_eq!(test_store.store.durable().load(Acquire), delete_index - 1);
        last_batch.send(outcome).unwrap();
        if outcome != CommitOutcome::Committed {
            let _retry = paused_batches.recv_timeout(TIMEOUT).unwrap();
            assert_eq!(test_store.store.durable().load(Acquire), delete_index);
            assert!(test_store.store.reader().finished_compaction() < revision);
        }
        drop(paused_batches);

        let puts = (0..KEYS).map(|sub| Revision::new(revision, sub).row_key().to_vec());
        let tombstone = |sub| [&Revision::new(revision + 1, sub).row_key()[..], b"t"].concat();
        let expected: Vec<_> = puts.chain((0..KEYS).map(tombstone)).collect();
        assert!(rows_after_compaction(&mut test_store.store, &*backend, revision) == expected);
        assert_eq!(test_store.events(revision + 1).len(), KEYS as usize);
        let hash = test_store.store.reader().hash_kv(0).unwrap();
        for (file, applied_index) in [
            (copy_before_batches, delete_index - 1),
            (copy_between_batches, delete_index),
            (crash_copy(&*backend), delete_index),
        ] {
            let mut store = Store::open_on(config(), file.clone()).unwrap();
            assert_eq!(store.applied().0, applied_index);
            store
                .apply(delete_index, 1, test_store.entries.last().unwrap())
                .unwrap();
            assert!(rows_after_compaction(&mut store, &*file, revision) == expected);
            assert_eq!(store.reader().hash_kv(0).unwrap(), hash);
        }
    }
}
