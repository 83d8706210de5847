//! Tests of the batches that are committed to the backend, and of backend errors.

use std::{
    assert_matches,
    sync::{
        Arc, Condvar, Mutex,
        atomic::{AtomicUsize, Ordering::*},
        mpsc,
    },
    time::Duration,
};

use kvstore::{
    FatalError, Store, StoreConfig,
    backend::{Backend, BackendError, Batch, Bucket, Op, View, memory::MemoryBackend},
};
use testkit::{raftpb, request};

use crate::common::*;

/// A backend that records its commits, and blocks them while its gate is closed.
#[derive(Default)]
struct GatedBackend {
    inner: MemoryBackend,
    commits: Mutex<Vec<Batch>>,
    closed: Mutex<bool>,
    opened: Condvar,
    failing_commit: AtomicUsize,
}

impl GatedBackend {
    fn set_gate_closed(&self, closed: bool) {
        *self.closed.lock().unwrap() = closed;
        self.opened.notify_all();
    }
}

impl Backend for GatedBackend {
    fn commit(&self, batch: &Batch) -> Result<(), BackendError> {
        let mut closed = self.closed.lock().unwrap();
        while *closed {
            closed = self.opened.wait(closed).unwrap();
        }
        let mut commits = self.commits.lock().unwrap();
        commits.push(batch.clone());
        if commits.len() == self.failing_commit.load(Acquire) {
            return Err(BackendError::Io(std::io::Error::other(
                "no space left on device",
            )));
        }
        self.inner.commit(batch)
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

fn fast_flush_config() -> StoreConfig {
    StoreConfig {
        flush_interval: Duration::from_millis(1),
        ..config()
    }
}

/// Writes a history with every kind of row, flushed in many batches.
fn write_history(test_store: &mut TestStore) {
    for round in 0..30 {
        let key = format!("k{}", round % 7);
        test_store.put(&key, &format!("{round}"));
        test_store.apply_ok(internal_request(txn(request::txn([
            put(&format!("t{round}"), "x"),
            put("shared", &key),
            delete("k2", "k4"),
        ]))));
        if round % 5 == 0 {
            test_store.grant(round + 1);
            test_store.try_apply_bytes(bytes::Bytes::new()).unwrap();
        }
        if round % 9 == 8 {
            let revision = test_store.store.reader().revision() - 3;
            test_store.compact(revision).unwrap();
        }
        if round % 3 == 0 {
            test_store.store.flush().unwrap();
        }
    }
}

#[test]
fn replaying_the_log_after_any_backend_commit_restores_the_same_state() {
    let backend = Arc::new(GatedBackend::default());
    let mut test_store = TestStore::with_config(fast_flush_config(), backend.clone());
    write_history(&mut test_store);
    test_store.store.flush().unwrap();
    let expected = test_store.store.reader().hash_kv(0).unwrap();
    let all_keys = test_store.format_range(&request::range("\0", "\0"));
    let entries = std::mem::take(&mut test_store.entries);
    test_store.store.close().unwrap();

    let commits = backend.commits.lock().unwrap().clone();
    assert!(commits.len() > 10, "{}", commits.len());
    let mut indexes = Vec::new();
    for commit_count in 0..=commits.len() {
        let recovered = Arc::new(MemoryBackend::default());
        commits[..commit_count]
            .iter()
            .for_each(|batch| recovered.commit(batch).unwrap());
        let mut store = Store::open_on(fast_flush_config(), recovered).unwrap();
        indexes.push(store.applied().0);
        let mut revision = store.reader().revision();
        for (position, data) in entries.iter().enumerate() {
            let applied = store.apply(position as u64 + 1, 1, data).unwrap();
            // No entry is applied twice, and none is missing.
            assert!(applied.revision == revision || applied.revision == revision + 1);
            revision = applied.revision;
        }
        store.publish().unwrap();
        assert_eq!(
            store.reader().hash_kv(0).unwrap(),
            expected,
            "{commit_count} commits kept"
        );
        let mut test_store = TestStore {
            store,
            entries: Vec::new(),
        };
        assert_eq!(
            test_store.format_range(&request::range("\0", "\0")),
            all_keys
        );
        assert_eq!(test_store.store.reader().leases().read().len(), 6);
        test_store.store.flush().unwrap();
    }
    assert!(indexes.is_sorted());
    assert_eq!(
        (indexes[0], *indexes.last().unwrap()),
        (0, entries.len() as u64)
    );
}

#[test]
fn consistent_index_and_term_are_committed_in_the_same_batch_as_the_rows() {
    let backend = Arc::new(GatedBackend::default());
    let mut test_store = TestStore::with_config(fast_flush_config(), backend.clone());
    test_store.put("k", "v");
    test_store.store.flush().unwrap();
    let commits = backend.commits.lock().unwrap().clone();
    let batch_with_row = commits
        .iter()
        .find(|batch| {
            batch.ops.iter().any(|op| {
                matches!(
                    op,
                    Op::Put {
                        bucket: Bucket::Key,
                        ..
                    }
                )
            })
        })
        .unwrap();
    let meta = |name: &str| {
        batch_with_row.ops.iter().find_map(|op| match op {
            Op::Put {
                bucket: Bucket::Meta,
                key,
                value,
            } if key == name => Some(value.to_vec()),
            _ => None,
        })
    };
    assert_eq!(meta("consistent_index"), Some(1u64.to_be_bytes().to_vec()));
    assert_eq!(meta("term"), Some(1u64.to_be_bytes().to_vec()));
}

#[test]
fn an_entry_without_rows_still_commits_the_consistent_index() {
    let backend = Arc::new(MemoryBackend::default());
    let mut test_store = TestStore::with_config(fast_flush_config(), backend.clone());
    test_store.try_apply_bytes(bytes::Bytes::new()).unwrap();
    test_store.store.close().unwrap();
    let row = backend
        .view()
        .unwrap()
        .get(Bucket::Meta, b"consistent_index")
        .unwrap();
    assert_eq!(row, Some(1u64.to_be_bytes().to_vec()));
}

#[test]
fn a_failed_commit_is_reported_once_and_never_retried() {
    let backend = Arc::new(GatedBackend::default());
    backend.failing_commit.store(3, Release);
    let (error_tx, error_rx) = mpsc::channel();
    let error_tx = Mutex::new(error_tx);
    let config = StoreConfig {
        on_fatal: Arc::new(move |error| error_tx.lock().unwrap().send(error).unwrap()),
        ..fast_flush_config()
    };
    let mut test_store = TestStore::with_config(config, backend.clone());
    let error = (0..10).find_map(|round| {
        let request = internal_request(put("k", &format!("{round}")));
        let outcome = test_store.try_apply(request).map(drop);
        outcome.and_then(|()| test_store.store.flush()).err()
    });
    assert_matches!(&error, Some(FatalError::Commit(text)) if text.contains("no space left"));
    assert_eq!(error_rx.recv_timeout(Duration::from_secs(10)).ok(), error);
    assert_eq!(
        test_store.store.publish().err(),
        error,
        "and the store goes nowhere from here"
    );
    let durable_index = test_store.store.durable().load(Acquire);
    drop(test_store);
    assert_eq!(backend.commits.lock().unwrap().len(), 3);
    assert!(error_rx.try_recv().is_err());
    assert!(durable_index < 3);
}

#[test]
fn apply_waits_for_the_backend_when_the_backlog_is_full_and_not_before() {
    let backend = Arc::new(GatedBackend::default());
    let config = StoreConfig {
        backlog_bytes_max: 64 * 1024,
        flush_bytes: 1024,
        ..fast_flush_config()
    };
    let mut test_store = TestStore::with_config(config, backend.clone());
    backend.set_gate_closed(true);
    // Some rows fit into the backlog, so apply does not wait for a commit.
    for round in 0..10 {
        test_store.put(&format!("free{round}"), &"x".repeat(1024));
    }
    let (progress_tx, progress_rx) = mpsc::channel();
    let writer = std::thread::spawn(move || {
        for round in 0..200 {
            test_store.put(&format!("k{round}"), &"x".repeat(1024));
            progress_tx.send(round).unwrap();
        }
        test_store
    });
    // Apply stops at the limit. Reads continue.
    let mut last_round = 0;
    loop {
        match progress_rx.recv_timeout(Duration::from_millis(500)) {
            Ok(round) => last_round = round,
            // On a busy machine a timeout alone does not prove that apply has stopped.
            Err(_) if last_round >= 20 => break,
            Err(_) => assert!(!writer.is_finished()),
        }
    }
    assert!(last_round < 100, "{last_round}");
    backend.set_gate_closed(false);
    let test_store = writer.join().unwrap();
    assert_eq!(test_store.store.reader().revision(), 211);
    test_store.store.close().unwrap();
}

#[test]
fn unflushed_changes_can_be_read() {
    let backend = Arc::new(GatedBackend::default());
    let mut test_store = TestStore::with_config(fast_flush_config(), backend.clone());
    test_store.put("a", "old");
    test_store.store.flush().unwrap();
    backend.set_gate_closed(true);
    test_store.put("a", "new");
    test_store.put("b", "1");
    assert_eq!(
        test_store.format_range(&request::range("\0", "\0")),
        "a=new b=1"
    );
    let hash = test_store.store.reader().hash_kv(0).unwrap();
    let image = test_store.store.image().unwrap();
    assert_eq!(
        image.index(),
        1,
        "an image is the last commit, without waiting for the next"
    );
    backend.set_gate_closed(false);
    test_store.store.flush().unwrap();
    assert_eq!(test_store.store.reader().hash_kv(0).unwrap(), hash);
    assert_eq!(test_store.store.image().unwrap().index(), 3);
}

#[test]
fn a_snapshot_has_all_applied_entries() {
    let backend = Arc::new(GatedBackend::default());
    let mut test_store = TestStore::with_config(fast_flush_config(), backend.clone());
    assert_eq!(test_store.store.snapshot(), None);
    backend.set_gate_closed(true);
    test_store.put("a", "1");
    test_store
        .store
        .set_conf_state(2, 1, &raftpb::voters(&[1]))
        .unwrap();
    let before_commit = test_store.store.snapshot().unwrap();
    assert_eq!(before_commit.index(), 2);
    backend.set_gate_closed(false);
    test_store.store.flush().unwrap();
    assert_eq!(
        test_store.store.durable_snapshot().unwrap(),
        Some(before_commit)
    );
}

#[test]
fn a_store_that_never_flushed_has_no_db_snapshot() {
    let test_store = TestStore::new();
    assert!(matches!(
        test_store.store.image(),
        Err(kvstore::ImageError::Empty)
    ));
    assert_eq!(test_store.store.durable_snapshot().unwrap(), None);
}
