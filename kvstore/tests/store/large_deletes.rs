//! The packed tombstones of a large delete behave like ordinary rows, before and after they are committed.

use std::{sync::Arc, time::Duration};

use kvstore::{EventKind, Revision, StoreConfig, backend::memory::MemoryBackend};
use testkit::request;

use crate::common::*;

#[test]
fn the_write_buffer_and_the_file_hold_the_same_history() {
    let backend = Arc::new(MemoryBackend::default());
    let on_request = StoreConfig {
        flush_interval: Duration::from_secs(36_000),
        flush_rows: usize::MAX,
        flush_bytes: usize::MAX,
        ..config()
    };
    let mut log = Log::with(on_request, backend.clone());
    // Long keys fill several runs.
    let key = |number: usize| format!("{number:0300}");
    for number in 0..9000 {
        log.put(&key(number), "old");
    }
    log.store.flush().unwrap();
    let main = log.store.reader().revision() + 1;
    let (mut operations, mut expected) = (Vec::new(), Vec::new());
    // The first two lengths are on either side of the threshold for packing.
    for keys in [0..1024, 1024..2049, 2049..7000, 7000..9000] {
        let other = format!("put{}", keys.start);
        operations.extend([put(&other, "new"), delete(&key(keys.start), &key(keys.end))]);
        expected.push((EventKind::Put, other));
        expected.extend(keys.map(|number| (EventKind::Delete, key(number))));
    }
    run_txn(&mut log, request::txn(operations));
    log.put(&key(8000), "again");

    let check = |log: &Log| {
        let events = log.events(main);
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
        assert_eq!(log.events(main + 1).len(), 1);
        let revisions = [main - 1, main, main + 1];
        let count = |at| range_of(log, &request::range_at("0", "z", at)).kvs.len();
        assert_eq!(revisions.map(count), [9000, 4, 5]);
        revisions.map(|at| log.store.reader().hash_kv(at).unwrap())
    };
    let hashes = check(&log);
    assert!(log.store.reader().uncommitted_bytes() > 9000 * 300);
    log.store.flush().unwrap();
    assert_eq!(check(&log), hashes);
    log.store.close().unwrap();
    assert_eq!(check(&Log::on(backend)), hashes);
}
