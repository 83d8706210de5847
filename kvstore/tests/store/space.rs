//! Checks that a defragmentation frees compacted space or reports what blocks it, and that a compaction does not
//! exhaust the quota.

use std::{
    sync::{Arc, mpsc},
    time::Duration,
};

use kvstore::{
    ApplyError, BlockReason, FatalError, Reader, StoreConfig,
    backend::{bolt::BoltBackend, memory::MemoryBackend},
};
use testkit::{request, wait::eventually};

use crate::common::*;

const TIMEOUT: Duration = Duration::from_secs(60);

fn defragment(reader: &Reader) -> mpsc::Receiver<Result<(), FatalError>> {
    let (done_tx, done_rx) = mpsc::channel();
    reader.defragment(move |outcome| done_tx.send(outcome).unwrap());
    done_rx
}

fn wait_until_blocked_by(reader: &Reader, blocker: BlockReason) {
    let is_blocked = || reader.defragmentation_block_reason() == Some(blocker);
    eventually(&format!("blocked by {blocker:?}"), is_blocked);
}

/// Overwrites one key with 5 MB, and returns the last revision.
fn overwrite(test_store: &mut TestStore) -> i64 {
    let value = "v".repeat(100_000);
    (0..50).map(|_| test_store.put("k", &value)).max().unwrap()
}

#[test]
fn defragmentation_waits_for_an_open_db_snapshot_and_then_frees_its_pages() {
    let mut test_store = TestStore::new();
    let revision = overwrite(&mut test_store);
    let reader = test_store.store.reader();
    let image = reader.flushed_image().unwrap();
    test_store.compact(revision).unwrap();
    let done_rx = defragment(&reader);
    wait_until_blocked_by(&reader, BlockReason::OldPages);
    assert!(done_rx.try_recv().is_err());
    drop(image);
    assert_eq!(done_rx.recv_timeout(TIMEOUT), Ok(Ok(())));
    assert!(reader.size() < 1_000_000, "{}", reader.size());
    assert_eq!(reader.defragmentation_block_reason(), None);
}

#[test]
fn a_defragmentation_waits_for_a_response_that_blocks_a_compaction() {
    let mut test_store = TestStore::new();
    overwrite(&mut test_store);
    let reader = test_store.store.reader();
    let list = reader.defer_range(&request::range("a", "z")).unwrap();
    let revision = test_store.put("k", "short");
    test_store.compact(revision).unwrap();
    let done_rx = defragment(&reader);
    wait_until_blocked_by(&reader, BlockReason::OldRevision);
    assert!(done_rx.try_recv().is_err());
    drop(list);
    assert_eq!(done_rx.recv_timeout(TIMEOUT), Ok(Ok(())));
    assert!(reader.size() < 200_000, "{}", reader.size());
}

#[test]
fn near_the_quota_compaction_waits_for_a_response_until_half_the_free_space_is_used() {
    const QUOTA: u64 = 5_600_000;
    let config = StoreConfig {
        quota_bytes: QUOTA as i64,
        ..config()
    };
    let mut test_store = TestStore::with_config(config, Arc::new(MemoryBackend::default()));
    overwrite(&mut test_store);
    let reader = test_store.store.reader();
    let list = reader.defer_range(&request::range("a", "z")).unwrap();
    let revision = test_store.put("k", "short");
    test_store.compact(revision).unwrap();
    test_store.store.flush().unwrap();
    let done_rx = defragment(&reader);
    wait_until_blocked_by(&reader, BlockReason::OldRevision);
    let initial_size = reader.size_in_use();
    assert!(
        (QUOTA * 9 / 10..QUOTA).contains(&initial_size),
        "{initial_size}"
    );
    let free_space = (QUOTA - initial_size) as usize;

    test_store.put("first", &"v".repeat(free_space / 3));
    test_store.store.flush().unwrap();
    let read = || {
        reader
            .stream_response(&list)?
            .read(1 << 20, &mut Vec::new())
    };
    assert_eq!(read(), Ok(()));
    assert!(done_rx.try_recv().is_err());

    test_store.put("second", &"v".repeat(free_space / 3));
    test_store.store.flush().unwrap();
    assert_eq!(done_rx.recv_timeout(TIMEOUT), Ok(Ok(())));
    assert_eq!(read(), Err(ApplyError::Compacted));
}

#[test]
fn a_compacted_value_is_absent_from_db_snapshots_and_the_defragmented_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let mut test_store =
        TestStore::with_backend(Arc::new(BoltBackend::open(&path, 1 << 20).unwrap()));
    let has_secret = |file: &[u8]| file.windows(8).any(|bytes| bytes == b"password");
    test_store.put("secret", &"password".repeat(2000));
    for key in 0..100 {
        test_store.put(&key.to_string(), &"p".repeat(3000));
    }
    let reader = test_store.store.reader();
    // An earlier defragmentation is still running when the value is compacted. Its completion must not complete the
    // later request.
    let image = reader.flushed_image().unwrap();
    test_store.put("other", "value");
    test_store.store.flush().unwrap();
    let earlier_done_rx = defragment(&reader);
    wait_until_blocked_by(&reader, BlockReason::OldPages);
    let list = reader.defer_range(&request::range("a", "z")).unwrap();
    let revision = test_store.put("secret", "encrypted");
    test_store.compact(revision).unwrap();
    let done_rx = defragment(&reader);
    drop(image);
    assert_eq!(earlier_done_rx.recv_timeout(TIMEOUT), Ok(Ok(())));
    wait_until_blocked_by(&reader, BlockReason::OldRevision);
    assert!(has_secret(&std::fs::read(&path).unwrap()));
    drop(list);
    assert_eq!(done_rx.recv_timeout(TIMEOUT), Ok(Ok(())));
    let mut backup = Vec::new();
    reader.image().unwrap().write_to(&mut backup).unwrap();
    assert!(!has_secret(&backup) && !has_secret(&std::fs::read(&path).unwrap()));
}

#[test]
fn compaction_stays_below_the_quota_while_a_db_snapshot_is_open() {
    const QUOTA: u64 = 6_000_000;
    let config = StoreConfig {
        quota_bytes: QUOTA as i64,
        ..config()
    };
    let mut test_store = TestStore::with_config(config, Arc::new(MemoryBackend::default()));
    let reader = test_store.store.reader();
    // Each leaf has both retained and compacted rows, so the compaction copies every leaf.
    let value = "v".repeat(1500);
    let mut revision = 0;
    while reader.size() < QUOTA * 85 / 100 {
        for _ in 0..20 {
            test_store.put(&format!("a{revision}"), &value);
            test_store.put(&format!("b{revision}"), &value);
            revision = test_store.put("busy", &value);
        }
        test_store.store.flush().unwrap();
    }
    let image = reader.flushed_image().unwrap();
    test_store.compact(revision).unwrap();
    let done_rx = defragment(&reader);
    wait_until_blocked_by(&reader, BlockReason::OldPages);
    test_store.put("beside", "it");
    test_store.store.flush().unwrap();
    assert!(reader.size() < QUOTA * 95 / 100, "{}", reader.size());
    drop(image);
    assert_eq!(done_rx.recv_timeout(TIMEOUT), Ok(Ok(())));
    assert_eq!(reader.finished_compaction(), revision);
    assert!(reader.size() < QUOTA * 70 / 100, "{}", reader.size());
    assert_eq!(
        test_store.format_range(&request::range("beside", "")),
        "beside=it"
    );
}
