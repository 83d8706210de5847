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
fn overwrite(log: &mut TestStore) -> i64 {
    let value = "v".repeat(100_000);
    (0..50).map(|_| log.put("k", &value)).max().unwrap()
}

#[test]
fn a_defragmentation_waits_for_an_image_and_then_frees_its_pages() {
    let mut log = TestStore::new();
    let revision = overwrite(&mut log);
    let reader = log.store.reader();
    let image = reader.flushed_image().unwrap();
    log.compact(revision).unwrap();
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
    let mut log = TestStore::new();
    overwrite(&mut log);
    let reader = log.store.reader();
    let list = reader.defer_range(&request::range("a", "z")).unwrap();
    let revision = log.put("k", "short");
    log.compact(revision).unwrap();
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
    let mut log = TestStore::with_config(config, Arc::new(MemoryBackend::default()));
    overwrite(&mut log);
    let reader = log.store.reader();
    let list = reader.defer_range(&request::range("a", "z")).unwrap();
    let revision = log.put("k", "short");
    log.compact(revision).unwrap();
    log.store.flush().unwrap();
    let done_rx = defragment(&reader);
    wait_until_blocked_by(&reader, BlockReason::OldRevision);
    let initial_size = reader.size_in_use();
    assert!(
        (QUOTA * 9 / 10..QUOTA).contains(&initial_size),
        "{initial_size}"
    );
    let free_space = (QUOTA - initial_size) as usize;

    log.put("first", &"v".repeat(free_space / 3));
    log.store.flush().unwrap();
    let read = || {
        reader
            .stream_response(&list)?
            .read(1 << 20, &mut Vec::new())
    };
    assert_eq!(read(), Ok(()));
    assert!(done_rx.try_recv().is_err());

    log.put("second", &"v".repeat(free_space / 3));
    log.store.flush().unwrap();
    assert_eq!(done_rx.recv_timeout(TIMEOUT), Ok(Ok(())));
    assert_eq!(read(), Err(ApplyError::Compacted));
}

#[test]
fn a_compacted_value_is_absent_from_images_and_from_the_defragmented_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let mut log = TestStore::with_backend(Arc::new(BoltBackend::open(&path, 1 << 20).unwrap()));
    let has_secret = |file: &[u8]| file.windows(8).any(|bytes| bytes == b"password");
    log.put("secret", &"password".repeat(2000));
    for key in 0..100 {
        log.put(&key.to_string(), &"p".repeat(3000));
    }
    let reader = log.store.reader();
    // An earlier defragmentation is still running when the value is compacted. Its completion must not complete the
    // later request.
    let image = reader.flushed_image().unwrap();
    log.put("other", "value");
    log.store.flush().unwrap();
    let earlier = defragment(&reader);
    wait_until_blocked_by(&reader, BlockReason::OldPages);
    let list = reader.defer_range(&request::range("a", "z")).unwrap();
    let revision = log.put("secret", "encrypted");
    log.compact(revision).unwrap();
    let done_rx = defragment(&reader);
    drop(image);
    assert_eq!(earlier.recv_timeout(TIMEOUT), Ok(Ok(())));
    wait_until_blocked_by(&reader, BlockReason::OldRevision);
    assert!(has_secret(&std::fs::read(&path).unwrap()));
    drop(list);
    assert_eq!(done_rx.recv_timeout(TIMEOUT), Ok(Ok(())));
    let mut backup = Vec::new();
    reader.image().unwrap().write_to(&mut backup).unwrap();
    assert!(!has_secret(&backup) && !has_secret(&std::fs::read(&path).unwrap()));
}

#[test]
fn a_compaction_while_an_image_is_held_stays_below_the_quota() {
    const QUOTA: u64 = 6_000_000;
    let config = StoreConfig {
        quota_bytes: QUOTA as i64,
        ..config()
    };
    let mut log = TestStore::with_config(config, Arc::new(MemoryBackend::default()));
    let reader = log.store.reader();
    // Each leaf has both retained and compacted rows, so the compaction copies every leaf.
    let value = "v".repeat(1500);
    let mut revision = 0;
    while reader.size() < QUOTA * 85 / 100 {
        for _ in 0..20 {
            log.put(&format!("a{revision}"), &value);
            log.put(&format!("b{revision}"), &value);
            revision = log.put("busy", &value);
        }
        log.store.flush().unwrap();
    }
    let image = reader.flushed_image().unwrap();
    log.compact(revision).unwrap();
    let done_rx = defragment(&reader);
    wait_until_blocked_by(&reader, BlockReason::OldPages);
    log.put("beside", "it");
    log.store.flush().unwrap();
    assert!(reader.size() < QUOTA * 95 / 100, "{}", reader.size());
    drop(image);
    assert_eq!(done_rx.recv_timeout(TIMEOUT), Ok(Ok(())));
    assert_eq!(reader.finished_compaction(), revision);
    assert!(reader.size() < QUOTA * 70 / 100, "{}", reader.size());
    assert_eq!(log.format_range(&request::range("beside", "")), "beside=it");
}
