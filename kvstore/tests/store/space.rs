//! A defragmentation frees what was compacted, or says what it waits for. A compaction does not fill the quota.

use std::{
    sync::{Arc, mpsc},
    time::Duration,
};

use kvstore::{
    ApplyError, FatalError, Obstacle, Reader, StoreConfig,
    backend::{bolt::BoltBackend, memory::MemoryBackend},
};
use testkit::{request, wait::eventually};

use crate::common::*;

const TIMEOUT: Duration = Duration::from_secs(60);

fn defragment(reader: &Reader) -> mpsc::Receiver<Result<(), FatalError>> {
    let (ended, end) = mpsc::channel();
    reader.defragment(move |outcome| ended.send(outcome).unwrap());
    end
}

fn await_obstacle(reader: &Reader, obstacle: Obstacle) {
    let is_blocked = || reader.defragmentation_obstacle() == Some(obstacle);
    eventually(&format!("blocked by {obstacle:?}"), is_blocked);
}

/// Overwrites one key with 5 MB, and returns the last revision.
fn overwrite(log: &mut Log) -> i64 {
    let value = "v".repeat(100_000);
    (0..50).map(|_| log.put("k", &value)).max().unwrap()
}

#[test]
fn a_defragmentation_waits_for_an_image_and_then_frees_its_pages() {
    let mut log = Log::new();
    let revision = overwrite(&mut log);
    let reader = log.store.reader();
    let image = reader.flushed_image().unwrap();
    log.compact(revision).unwrap();
    let end = defragment(&reader);
    await_obstacle(&reader, Obstacle::OldPages);
    assert!(end.try_recv().is_err());
    drop(image);
    assert_eq!(end.recv_timeout(TIMEOUT), Ok(Ok(())));
    assert!(reader.size() < 1_000_000, "{}", reader.size());
    assert_eq!(reader.defragmentation_obstacle(), None);
}

#[test]
fn a_defragmentation_waits_for_an_answer_that_holds_a_compaction_back() {
    let mut log = Log::new();
    overwrite(&mut log);
    let reader = log.store.reader();
    let list = reader.defer_range(&request::range("a", "z")).unwrap();
    let revision = log.put("k", "short");
    log.compact(revision).unwrap();
    let end = defragment(&reader);
    await_obstacle(&reader, Obstacle::OldRevision);
    assert!(end.try_recv().is_err());
    drop(list);
    assert_eq!(end.recv_timeout(TIMEOUT), Ok(Ok(())));
    assert!(reader.size() < 200_000, "{}", reader.size());
}

#[test]
fn near_the_quota_a_compaction_waits_for_an_answer_until_half_of_the_room_is_used() {
    const QUOTA: u64 = 5_600_000;
    let config = StoreConfig {
        quota_bytes: QUOTA as i64,
        ..config()
    };
    let mut log = Log::with(config, Arc::new(MemoryBackend::default()));
    overwrite(&mut log);
    let reader = log.store.reader();
    let list = reader.defer_range(&request::range("a", "z")).unwrap();
    let revision = log.put("k", "short");
    log.compact(revision).unwrap();
    log.store.flush().unwrap();
    let end = defragment(&reader);
    await_obstacle(&reader, Obstacle::OldRevision);
    let began_at = reader.size_in_use();
    assert!((QUOTA * 9 / 10..QUOTA).contains(&began_at), "{began_at}");
    let room = (QUOTA - began_at) as usize;

    log.put("first", &"v".repeat(room / 3));
    log.store.flush().unwrap();
    let read = || reader.answer(&list)?.read(1 << 20, &mut Vec::new());
    assert_eq!(read(), Ok(()));
    assert!(end.try_recv().is_err());

    log.put("second", &"v".repeat(room / 3));
    log.store.flush().unwrap();
    assert_eq!(end.recv_timeout(TIMEOUT), Ok(Ok(())));
    assert_eq!(read(), Err(ApplyError::Compacted));
}

#[test]
fn a_compacted_value_is_in_no_image_and_after_a_defragmentation_not_in_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let mut log = Log::on(Arc::new(BoltBackend::open(&path, 1 << 20).unwrap()));
    let has_secret = |file: &[u8]| file.windows(8).any(|bytes| bytes == b"password");
    log.put("secret", &"password".repeat(2000));
    for key in 0..100 {
        log.put(&key.to_string(), &"p".repeat(3000));
    }
    let reader = log.store.reader();
    // An earlier defragmentation is still running when the value is compacted. Its end must not answer the later call.
    let image = reader.flushed_image().unwrap();
    log.put("other", "value");
    log.store.flush().unwrap();
    let earlier = defragment(&reader);
    await_obstacle(&reader, Obstacle::OldPages);
    let list = reader.defer_range(&request::range("a", "z")).unwrap();
    let revision = log.put("secret", "encrypted");
    log.compact(revision).unwrap();
    let end = defragment(&reader);
    drop(image);
    assert_eq!(earlier.recv_timeout(TIMEOUT), Ok(Ok(())));
    await_obstacle(&reader, Obstacle::OldRevision);
    assert!(has_secret(&std::fs::read(&path).unwrap()));
    drop(list);
    assert_eq!(end.recv_timeout(TIMEOUT), Ok(Ok(())));
    let mut backup = Vec::new();
    reader.image().unwrap().write_to(&mut backup).unwrap();
    assert!(!has_secret(&backup) && !has_secret(&std::fs::read(&path).unwrap()));
}

#[test]
fn a_compaction_beside_an_image_stays_below_the_quota() {
    const QUOTA: u64 = 6_000_000;
    let config = StoreConfig {
        quota_bytes: QUOTA as i64,
        ..config()
    };
    let mut log = Log::with(config, Arc::new(MemoryBackend::default()));
    let reader = log.store.reader();
    // Each leaf has rows that stay and rows that go, so the compaction copies all of them.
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
    let end = defragment(&reader);
    await_obstacle(&reader, Obstacle::OldPages);
    log.put("beside", "it");
    log.store.flush().unwrap();
    assert!(reader.size() < QUOTA * 95 / 100, "{}", reader.size());
    drop(image);
    assert_eq!(end.recv_timeout(TIMEOUT), Ok(Ok(())));
    assert_eq!(reader.finished_compaction(), revision);
    assert!(reader.size() < QUOTA * 70 / 100, "{}", reader.size());
    assert_eq!(log.show(&request::range("beside", "")), "beside=it");
}
