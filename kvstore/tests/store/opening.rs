//! How a store opens or installs a database file.

use std::fs;

use kvstore::{Store, StoreConfig, prepare_received};
use testkit::{raftpb, request};

use crate::common::*;

/// Runs `work`, and returns the number of bytes that it read on this thread.
fn bytes_read<T>(work: impl FnOnce() -> T) -> (T, u64) {
    let total = || -> u64 {
        let counters = fs::read_to_string("/proc/thread-self/io").unwrap();
        let line = counters
            .lines()
            .find_map(|line| line.strip_prefix("rchar: "));
        line.unwrap().parse().unwrap()
    };
    let before = total();
    (work(), total() - before)
}

#[test]
fn checking_installing_and_opening_each_read_the_file_once() {
    let mut test_store = TestStore::new();
    for key in 0..3000 {
        test_store.put(&key.to_string(), &"v".repeat(1200));
    }
    test_store.store.flush().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let received_path = dir.path().join("received");
    let image = test_store.store.image().unwrap();
    let size = image
        .write_to(&mut fs::File::create(&received_path).unwrap())
        .unwrap();
    let snapshot = raftpb::snapshot(image.index(), 1, None, "");
    let open = || Store::open(StoreConfig::new(dir.path().join("db"))).unwrap();
    let keys = |store: &Store| store.reader().range(&request::all_keys()).unwrap().kvs;

    let ((), check_bytes) = bytes_read(|| prepare_received(&received_path, &snapshot).unwrap());
    let mut store = open();
    let metadata = snapshot.metadata.unwrap();
    let ((), install_bytes) =
        bytes_read(|| store.install_prepared(&received_path, &metadata).unwrap());
    assert!(keys(&store) == keys(&test_store.store));
    store.close().unwrap();
    let (store, open_bytes) = bytes_read(open);
    assert!(keys(&store) == keys(&test_store.store));
    for byte_count in [check_bytes, install_bytes, open_bytes] {
        assert!(
            (3000 * 1200..size * 11 / 10).contains(&byte_count),
            "{byte_count} of {size}"
        );
    }
}

#[test]
fn a_received_database_is_renamed_after_validation_and_before_indexing() {
    let mut test_store = TestStore::new();
    test_store.put("key", &"v".repeat(3000));
    test_store.store.flush().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let [received_path, db] = ["received", "db"].map(|name| dir.path().join(name));
    let image = test_store.store.image().unwrap();
    let mut content = Vec::new();
    image.write_to(&mut content).unwrap();
    // The corruption stops the indexing, as running out of memory would.
    let value_offset = content.windows(64).position(|window| window == [b'v'; 64]);
    content[value_offset.unwrap()] = b'w';
    fs::write(&received_path, &content).unwrap();
    let metadata = raftpb::metadata(image.index(), 1, None);
    let mut store = Store::open(StoreConfig::new(db.clone())).unwrap();

    store.install(&received_path, &metadata).unwrap_err();
    let wrong_metadata = raftpb::metadata(image.index() + 1, 1, None);
    store
        .install_prepared(&received_path, &wrong_metadata)
        .unwrap_err();
    assert!(received_path.exists());
    store.flush().unwrap();

    store
        .install_prepared(&received_path, &metadata)
        .unwrap_err();
    assert!(!received_path.exists() && fs::read(&db).unwrap() == content);
}
