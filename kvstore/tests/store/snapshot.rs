//! Tests of complete databases: snapshots that are sent to other members, and databases written by etcd.

use std::{assert_matches, fs::File, path::Path, sync::Arc};

use kvstore::{
    ApplyError, OpenError, Store, StoreConfig,
    backend::{bolt::BoltBackend, memory::MemoryBackend},
    mvcc::KeyValueHash,
    prepare_received,
};
use testkit::{raftpb, request};
use transport_core::raftpb::SnapshotMetadata;

use crate::common::*;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures");

/// Returns (requested revision, hash) pairs recorded from three members of a mixed etcd 3.4.23 and 3.5.30 cluster.
fn hash_vectors() -> Vec<(i64, u32)> {
    let text = std::fs::read_to_string(format!("{FIXTURES}/hashkv.txt")).unwrap();
    let mut vectors = Vec::new();
    let mut revision = 0;
    for line in text.lines() {
        if let Some(rev) = line.strip_prefix("rev ") {
            revision = rev.parse().unwrap();
        } else if let Some(rest) = line.strip_prefix(",\"hash\":") {
            let (hash, compact) = rest.split_once(',').unwrap();
            assert_eq!(compact, "\"compact_revision\":28");
            vectors.push((revision, hash.parse().unwrap()));
        }
    }
    assert_eq!(vectors.len(), 15);
    vectors
}

/// Opens a copy of a fixture, because opening a database may modify it.
fn open_fixture_copy(dir: &Path, name: &str) -> Arc<BoltBackend> {
    let path = dir.join("db");
    std::fs::copy(format!("{FIXTURES}/{name}"), &path).unwrap();
    Arc::new(BoltBackend::open(&path, 1 << 20).unwrap())
}

#[test]
fn hash_kv_matches_etcd() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open_on(config(), open_fixture_copy(dir.path(), "go34.db")).unwrap();
    let reader = store.reader();
    assert_eq!((reader.revision(), reader.compact_revision()), (35, 28));
    for (revision, hash) in hash_vectors() {
        let (response, current) = reader.hash_kv(revision).unwrap();
        let expected = KeyValueHash {
            hash,
            compact_revision: 28,
            revision: if revision == 0 { 35 } else { revision },
        };
        assert_eq!((response, current), (expected, 35));
    }
    let hash_at_negative_revision = reader.hash_kv(-1).unwrap().0;
    assert_eq!(
        (
            hash_at_negative_revision.hash,
            hash_at_negative_revision.revision
        ),
        (1_084_519_789, -1)
    );
    assert_eq!(reader.hash_kv(27), Err(ApplyError::Compacted));
    assert_eq!(reader.hash_kv(36), Err(ApplyError::FutureRevision));
}

/// Checks the leases of the keys, the users and the members of the fixture.
#[test]
fn a_store_opens_an_etcd_database() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open_on(config(), open_fixture_copy(dir.path(), "go34.db")).unwrap();
    let reader = store.reader();
    assert!(store.applied().0 > 0);
    assert_eq!(reader.members().len(), 3);
    assert!(!reader.leases().read().is_empty());
    let lease_ids = reader
        .leases()
        .read()
        .iter()
        .map(|(id, _)| id)
        .collect::<Vec<_>>();
    assert!(
        lease_ids
            .iter()
            .any(|id| !reader.leases().read().keys(*id).is_empty())
    );
    let response = reader.range(&request::range("\0", "\0")).unwrap();
    assert!(response.count > 5);
    assert!(
        response
            .kvs
            .iter()
            .all(|kv| !kv.key.is_empty() && kv.version > 0)
    );
}

#[test]
fn hashes_do_not_depend_on_the_progress_of_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let mut test_store = TestStore::with_backend(Arc::new(
        BoltBackend::open(&dir.path().join("a"), 1 << 20).unwrap(),
    ));
    for round in 0..50 {
        test_store.put(&format!("k{}", round % 9), &round.to_string());
        if round % 6 == 5 {
            test_store.delete(&format!("k{}", round % 4), "");
        }
    }
    test_store.compact(40).unwrap();
    // Before, during and after the compaction.
    let revisions: Vec<i64> = (41..=test_store.store.reader().revision())
        .chain([0])
        .collect();
    let hashes = |test_store: &TestStore| -> Vec<u32> {
        let reader = test_store.store.reader();
        revisions
            .iter()
            .map(|revision| reader.hash_kv(*revision).unwrap().0.hash)
            .collect()
    };
    let initial_hashes = hashes(&test_store);
    while test_store.store.reader().finished_compaction() < 40 {
        assert_eq!(hashes(&test_store), initial_hashes);
    }
    assert_eq!(hashes(&test_store), initial_hashes);
    // The stored hash of the compaction covers everything since the previous one.
    let (stored_hash, _) = test_store.store.reader().hash_kv(40).unwrap();
    assert_eq!(
        (stored_hash.compact_revision, stored_hash.revision),
        (-1, 40)
    );
}

fn write_history(test_store: &mut TestStore) {
    for round in 0..200 {
        test_store.put(&format!("key{}", round % 40), &"v".repeat(round));
    }
    test_store.grant(77);
    test_store.compact(100).unwrap();
    test_store.delete("key1", "key3");
}

#[test]
fn an_installed_snapshot_reproduces_the_senders_state() {
    let dir = tempfile::tempdir().unwrap();
    let mut sender = TestStore::new();
    write_history(&mut sender);
    sender.store.flush().unwrap();
    let image = sender.store.image().unwrap();
    let mut metadata = image.snapshot().metadata.clone().unwrap();
    assert_eq!(metadata.index, sender.entries.len() as u64);
    metadata.conf_state = Some(raftpb::voters(&[1, 2]));
    let file = dir.path().join("sent.db");
    let bytes_written = image.write_to(&mut File::create(&file).unwrap()).unwrap();
    assert_eq!(std::fs::metadata(&file).unwrap().len(), bytes_written);

    let path = dir.path().join("db");
    let receiver_config = StoreConfig {
        path: path.clone(),
        ..config()
    };
    let mut receiver = Store::open(receiver_config.clone()).unwrap();
    let stale_store = TestStore {
        store: receiver,
        entries: Vec::new(),
    };
    let mut stale_store = stale_store;
    stale_store.put("stale", "data");
    receiver = stale_store.store;
    let reader = receiver.reader();
    prepare_received(&file, image.snapshot()).unwrap();

    let wrong_metadata = SnapshotMetadata {
        index: 5,
        ..metadata.clone()
    };
    assert_matches!(
        receiver.install(&file, &wrong_metadata),
        Err(OpenError::IndexMismatch { expected: 5, .. })
    );
    assert_eq!(
        reader.revision(),
        2,
        "a refused image leaves the store as it was"
    );
    receiver.install(&file, &metadata).unwrap();
    assert!(!file.exists());
    assert!(!reader.file_is_gone());
    let expected = sender.store.reader().hash_kv(0).unwrap();
    assert_eq!(reader.hash_kv(0).unwrap(), expected);
    assert_eq!(reader.range(&request::range("stale", "")).unwrap().count, 0);
    assert_eq!(reader.conf_state().voters, [1, 2]);
    assert!(reader.leases().read().exists(77));
    assert_eq!(receiver.applied(), (metadata.index, metadata.term));
    assert_eq!(
        receiver
            .durable()
            .load(std::sync::atomic::Ordering::Acquire),
        metadata.index
    );

    // The store continues from the installed state, even after it is reopened.
    let mut receiver = TestStore {
        store: receiver,
        entries: sender.entries.clone(),
    };
    receiver.put("after", "1");
    assert_eq!(
        receiver.format_range(&request::range("after", "")),
        "after=1"
    );
    receiver.store.close().unwrap();
    // A reader keeps the file open.
    drop(reader);
    let reopened = Store::open(receiver_config).unwrap();
    assert_eq!(reopened.applied().0, metadata.index + 1);
    assert_eq!(reopened.reader().conf_state().voters, [1, 2]);
    assert_eq!(
        reopened
            .reader()
            .range(&request::range("after", ""))
            .unwrap()
            .count,
        1
    );
}

#[test]
fn a_bumped_revision_row_without_a_key_is_accepted() {
    // The rows that `etcdutl snapshot restore --bump-revision --mark-compacted` writes.
    use kvstore::backend::{Backend, Batch, Bucket};
    let backend = Arc::new(MemoryBackend::default());
    let mut batch = Batch::default();
    let row = |main: i64| kvstore::Revision::new(main, 0).row_key().to_vec();
    batch.put(Bucket::Key, row(1_000_000), Vec::new());
    batch.put(Bucket::Meta, "scheduledCompactRev", row(1_000_000));
    backend.commit(&batch).unwrap();
    let store = Store::open_on(config(), backend).unwrap();
    let reader = store.reader();
    assert_eq!(
        (reader.revision(), reader.compact_revision()),
        (1_000_000, 1_000_000)
    );
}

#[test]
fn a_corrupt_row_is_rejected_with_its_bucket_name() {
    use kvstore::backend::{Backend, Batch, Bucket};
    for (bucket, key, value) in [
        (Bucket::Key, &b"short"[..], &b""[..]),
        (
            Bucket::Key,
            &kvstore::Revision::new(2, 0).row_key()[..],
            &b"\x0a\x7f"[..],
        ),
        (Bucket::Meta, b"consistent_index", b"1"),
        (Bucket::Meta, b"finishedCompactRev", b"x"),
        (Bucket::Meta, b"confState", b"{"),
    ] {
        let backend = Arc::new(MemoryBackend::default());
        let mut batch = Batch::default();
        batch.put(bucket, key.to_vec(), value.to_vec());
        backend.commit(&batch).unwrap();
        let error = Store::open_on(config(), backend).err().unwrap();
        assert_matches!(&error, OpenError::Damaged { bucket: at, .. } if *at == bucket.name(),
            "{error}"
        );
    }
}

#[test]
fn a_corrupt_page_is_not_sent_and_the_store_keeps_running() {
    use std::os::unix::fs::FileExt;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let backend = BoltBackend::open(&path, 1 << 20).unwrap();
    let mut test_store = TestStore::with_config(config(), Arc::new(backend));
    test_store.put("large", &("v".repeat(20_000) + "the end"));
    let image = test_store.store.reader().flushed_image().unwrap();
    let content = std::fs::read(&path).unwrap();
    let end_offset = content.windows(7).position(|bytes| bytes == b"the end");
    let last_page = end_offset.unwrap() as u64 / 4096 * 4096;
    let file = File::options().write(true).open(&path).unwrap();
    file.write_all_at(&[0; 4096], last_page).unwrap();

    let error = image.write_to(&mut std::io::sink()).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::InvalidData);
    test_store.store.publish().unwrap();
    assert!(test_store.store.reader().has_found_corruption());
}

#[test]
fn a_reader_reports_that_a_read_hit_a_corrupt_page() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = StoreConfig::new(dir.path().join("db"));
    config.backend_cache_bytes = 0;
    config.row_cache_bytes = 0;
    let mut test_store = TestStore {
        store: Store::open(config.clone()).unwrap(),
        entries: Vec::new(),
    };
    test_store.put("key", &"x".repeat(20_000));
    test_store.store.close().unwrap();

    let store = Store::open(config.clone()).unwrap();
    let reader = store.reader();
    let request = request::range("key", "");
    assert!(!reader.has_found_corruption());
    let length = std::fs::read(&config.path).unwrap().len();
    std::fs::write(&config.path, vec![0; length]).unwrap();
    assert!(reader.range(&request).is_err());
    assert!(reader.has_found_corruption());
}

#[test]
fn corruption_breaks_only_the_streams_that_need_the_corrupt_row() {
    use std::{
        os::unix::fs::FileExt,
        task::{Context, Poll, Waker},
    };
    let dir = tempfile::tempdir().unwrap();
    let mut config = StoreConfig::new(dir.path().join("db"));
    config.row_cache_bytes = 0;
    let mut test_store = TestStore {
        store: Store::open(config.clone()).unwrap(),
        entries: Vec::new(),
    };
    test_store.put("key", &"MARK".repeat(60_000));
    test_store.put("other", "1");
    drop(test_store.store.reader().flushed_image().unwrap());
    let content = std::fs::read(&config.path).unwrap();
    let offset = content.windows(8).position(|bytes| bytes == b"MARKMARK");
    let file = File::options().write(true).open(&config.path).unwrap();
    file.write_all_at(b"x", offset.unwrap() as u64).unwrap();

    // Both streams get the next event, but only one needs the corrupt previous value.
    let hub = test_store.store.watch_hub();
    let streams = [true, false].map(|prev_kv| {
        let stream = hub.open();
        let mut watch = request::watch("key", "", 0);
        watch.prev_kv = prev_kv;
        stream.create(watch, |_, _| Ok(()));
        stream.try_next().unwrap();
        stream
    });
    test_store.put("key", "new");
    test_store.store.publish().unwrap();
    assert!(hub.deliver().is_err());
    while hub.catch_up() != Ok(false) {}
    let events = streams.map(|stream| {
        let next = std::pin::pin!(stream.next_or_broken());
        let polled = next.poll(&mut Context::from_waker(Waker::noop()));
        polled.map(|next| next.map(|notification| notification.event_count()))
    });
    assert_eq!(events, [Poll::Ready(None), Poll::Ready(Some(1))]);
}
