//! Readers running in parallel with the apply, flush and compaction threads.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::*},
        mpsc,
    },
    time::{Duration, Instant},
};

use kvstore::{
    ApplyError, Cancellation, Reader, StoreConfig,
    backend::bolt::BoltBackend,
    pb::etcdserverpb::{RangeRequest, TxnRequest, response_op::Response},
};
use testkit::{internal, request, wait::eventually};

use crate::common::*;

fn all_keys_at(revision: i64) -> RangeRequest {
    request::range_at("\0", "\0", revision)
}

/// Each transaction writes its number to all of these keys. It also deletes one key, which the next transaction writes
/// again.
const KEYS: usize = 600;

fn txn_for_round(number: u64) -> TxnRequest {
    let mut success: Vec<_> = (0..KEYS)
        .filter(|key| *key as u64 != number % KEYS as u64)
        .map(|key| op(put(&format!("{key:04}"), &number.to_string())))
        .collect();
    success.push(op(delete(&format!("{:04}", number % KEYS as u64), "")));
    request::txn(success)
}

/// Checks that the revision has all keys but one, and that all values were written by that revision.
fn check(reader: &Reader, revision: i64) -> Result<i64, ApplyError> {
    let response = reader.range(&all_keys_at(revision))?;
    let read_revision = if revision > 0 {
        revision
    } else {
        response.header.unwrap().revision
    };
    assert_eq!(
        (response.kvs.len(), response.count),
        (KEYS - 1, KEYS as i64 - 1),
        "at {read_revision}"
    );
    let expected = (read_revision - 1).to_string();
    assert!(
        response.kvs.iter().all(|kv| kv.value == expected),
        "at {read_revision}"
    );
    Ok(read_revision)
}

fn read_until_done(reader: &Reader, done: &AtomicBool, compacted: &AtomicU64) -> u64 {
    let mut reads = 0;
    while !done.load(Acquire) {
        let current = check(reader, 0).unwrap();
        // Past revisions are complete or compacted, never partial.
        for revisions_back in [1, 2, 7] {
            match check(reader, (current - revisions_back).max(2)) {
                Ok(_) => {}
                Err(ApplyError::Compacted) => {
                    assert!(compacted.load(Acquire) as i64 > current - revisions_back)
                }
                Err(other) => panic!("{other}"),
            }
        }
        let single_key = request::range("0000", "");
        assert!(
            reader.range(&single_key).is_ok(),
            "a read of now is never compacted"
        );
        let two_ranges = request::txn([range("0001", ""), range("0002", "")]);
        let response = reader.txn_read_only(&two_ranges).unwrap();
        let values: Vec<_> = response
            .responses
            .iter()
            .filter_map(|op| match &op.response {
                Some(Response::ResponseRange(range)) => range.kvs.first(),
                _ => None,
            })
            .map(|kv| kv.value.clone())
            .collect();
        assert!(values.windows(2).all(|pair| pair[0] == pair[1]));
        assert!(reader.hash_kv(0).is_ok());
        reads += 1;
    }
    reads
}

#[test]
fn readers_see_only_complete_revisions_under_load() {
    let dir = tempfile::tempdir().unwrap();
    let backend = BoltBackend::open(&dir.path().join("db"), 1 << 20).unwrap();
    let config = StoreConfig {
        row_cache_bytes: 64 * 1024,
        flush_interval: Duration::from_millis(2),
        ..config()
    };
    let mut test_store = TestStore::with_config(config, Arc::new(backend));
    test_store.apply_ok(internal_request(txn(txn_for_round(1))));
    let done = Arc::new(AtomicBool::new(false));
    let compacted = Arc::new(AtomicU64::new(0));
    let readers: Vec<_> = (0..2)
        .map(|_| {
            let reader = test_store.store.reader();
            let done = done.clone();
            let compacted = compacted.clone();
            std::thread::spawn(move || read_until_done(&reader, &done, &compacted))
        })
        .collect();
    let deadline = Instant::now() + Duration::from_secs(3);
    let mut number = 2;
    while Instant::now() < deadline || number < 50 {
        let revision = test_store
            .apply(internal_request(txn(txn_for_round(number))))
            .revision;
        assert_eq!(revision, number as i64 + 1);
        if number % 10 == 0 {
            compacted.store(revision as u64 - 4, Release);
            test_store.compact(revision - 4).unwrap();
        }
        number += 1;
    }
    done.store(true, Release);
    for reader in readers {
        assert!(reader.join().unwrap() > 3);
    }
    // Finally, the compactions have deleted the rows, so the backend is small.
    let compact_revision = test_store.store.reader().compact_revision();
    let reader = test_store.store.reader();
    eventually("compacted", || {
        reader.finished_compaction() >= compact_revision
    });
    test_store.store.flush().unwrap();
    assert!(test_store.store.reader().size_in_use() < 40 * KEYS as u64 * 100);
    test_store.store.close().unwrap();
}

/// Writes are applied between the steps of the count, and split index blocks both before and after its cursor.
#[test]
fn a_count_neither_blocks_nor_sees_concurrent_writes() {
    const TOTAL: usize = 20_000;
    let mut test_store = TestStore::new();
    let key = |number: usize| format!("/registry/{:08}", number % TOTAL);
    run_txn(
        &mut test_store,
        request::txn((0..TOTAL).map(|index| put(&key(index), "v"))),
    );
    let reader = test_store.store.reader();
    let count = request::count_only(all_keys_at(reader.revision()));
    // With a new key in every block, the count cannot skip any of them.
    for number in (0..TOTAL).step_by(50) {
        test_store.put(&(key(number) + "x"), "v");
    }
    let (pause_tx, pause_rx) = mpsc::channel();
    let reader = reader.with_cancellation(Cancellation::new(move |_| {
        let (resume_tx, resume_rx) = mpsc::channel();
        pause_tx.send(resume_tx).is_ok() && resume_rx.recv_timeout(Duration::from_secs(60)).is_ok()
    }));
    let counter = std::thread::spawn(move || reader.range(&count));
    let mut steps = 0;
    for resume_tx in pause_rx {
        steps += 1;
        let first_key = key(steps * 7919);
        run_txn(
            &mut test_store,
            request::txn((0..70).map(|index| put(&format!("{first_key}/{index}"), "v"))),
        );
        test_store.delete(&first_key, "");
        resume_tx.send(()).unwrap();
    }
    assert_eq!(counter.join().unwrap().unwrap().count, TOTAL as i64);
    assert!(steps >= TOTAL / 256, "{steps}");
}

/// Each batch adds a role, writes a key, and adds another role.
#[test]
fn a_reader_never_combines_keys_and_permissions_of_different_entries() {
    use kvstore::pb::etcdserverpb::{AuthRoleAddRequest, InternalRaftRequest};
    use prost::Message;

    let mut store = TestStore::new().store;
    let reader = store.reader();
    let done = AtomicBool::new(false);
    let initial_auth_revision = reader.auth().revision();
    let role_count = || reader.auth().revision() - initial_auth_revision;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Acquire) {
                let before = role_count();
                let puts = reader.revision() as u64 - 1;
                let after = role_count();
                // The nth put comes after 2n - 1 roles and before the next role.
                assert!(
                    2 * puts <= after + 1 && before <= 2 * puts + 1,
                    "{before} {puts} {after}"
                );
            }
        });
        for index in 1..=1500 {
            let role = AuthRoleAddRequest {
                name: index.to_string().into(),
            };
            let request = match index % 3 {
                2 => internal_request(put("key", "value")),
                _ => internal!(auth_role_add = role),
            };
            let request = InternalRaftRequest {
                header: Some(Default::default()),
                ..request
            };
            let applied = store.apply(index, 1, &request.encode_to_vec().into());
            assert!(applied.is_ok_and(|applied| applied.outcome.is_ok()));
            if index % 30 == 0 {
                store.publish().unwrap();
            }
        }
        done.store(true, Release);
    });
}
