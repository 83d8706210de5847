//! Tests of chunked responses: how much they read and keep in memory, and how concurrent changes to the store affect
//! them.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
        mpsc,
    },
    time::Duration,
};

use kvstore::{
    ApplyError, Reader, Response, StreamedResponse,
    backend::bolt::BoltBackend,
    bolt::disk::{Disk, MemoryDisk},
    pb::etcdserverpb::{
        RangeRequest,
        range_request::{SortOrder, SortTarget},
    },
};
use prost::Message;
use testkit::{raftpb, request, wait::eventually};

use crate::common::*;

const KEYS: usize = 400;
const VALUE_BYTES: usize = 10_000;
const CHUNK_BYTES: usize = 256 << 10;
const TIMEOUT: Duration = Duration::from_secs(60);

/// An in-memory disk that counts the bytes read from it.
struct CountingDisk(MemoryDisk, Arc<AtomicUsize>);

impl Disk for CountingDisk {
    fn size(&self) -> io::Result<u64> {
        self.0.size()
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.1.fetch_add(buffer.len(), SeqCst);
        self.0.read(offset, buffer)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write(offset, bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }

    fn reserve(&self, len: u64) -> io::Result<()> {
        self.0.reserve(len)
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.0.truncate(len)
    }
}

/// Returns a store with cold caches, and a counter of the bytes read from its file.
fn cold_store() -> (TestStore, Arc<AtomicUsize>) {
    cold_store_after(|test_store| fill(test_store, "v"))
}

fn cold_store_after(write: impl FnOnce(&mut TestStore)) -> (TestStore, Arc<AtomicUsize>) {
    let bytes_read = Arc::new(AtomicUsize::new(0));
    let disk = CountingDisk(MemoryDisk::default(), bytes_read.clone());
    let backend = Arc::new(BoltBackend::with_disk(disk, 1 << 20).unwrap());
    let mut test_store = TestStore::with_backend(backend.clone());
    write(&mut test_store);
    test_store.store.close().unwrap();
    let entries = test_store.entries;
    let store = TestStore::with_backend(backend).store;
    bytes_read.store(0, SeqCst);
    (TestStore { store, entries }, bytes_read)
}

fn fill(test_store: &mut TestStore, letter: &str) {
    for key in 0..KEYS {
        test_store.put(&format!("k{key:04}"), &letter.repeat(VALUE_BYTES));
    }
}

fn range_all() -> RangeRequest {
    request::range("k", "l")
}

fn start_response(reader: &Reader, request: &RangeRequest) -> StreamedResponse {
    let deferred = reader.defer_range(request).unwrap();
    reader.stream_response(&deferred).unwrap()
}

/// Appends the remaining chunks to `encoded`, and checks that none is much longer than requested.
fn read_to_end(
    mut response: StreamedResponse,
    mut encoded: Vec<u8>,
) -> Result<Vec<u8>, ApplyError> {
    while response.bytes_left() > 0 {
        let mut chunk = Vec::new();
        response.read(CHUNK_BYTES, &mut chunk)?;
        assert!(chunk.len() < CHUNK_BYTES + VALUE_BYTES + 100);
        encoded.extend(chunk);
    }
    Ok(encoded)
}

/// Starts a response with all keys. Returns it together with its first chunk and the expected complete encoding.
fn partly_read_response(reader: &Reader) -> (StreamedResponse, Vec<u8>, Vec<u8>) {
    let mut response = start_response(reader, &range_all());
    let mut encoded = Vec::new();
    response.read(CHUNK_BYTES, &mut encoded).unwrap();
    (
        response,
        encoded,
        reader.range(&range_all()).unwrap().encode_to_vec(),
    )
}

#[test]
fn computing_the_length_reads_no_rows_and_streaming_reads_each_row_about_once() {
    let (test_store, bytes_read) = cold_store();
    let reader = test_store.store.reader();
    let response = start_response(&reader, &range_all());
    assert_eq!(bytes_read.load(SeqCst), 0);
    assert!(response.bytes_held() < 1000);
    let encoded = read_to_end(response, Vec::new()).unwrap();
    let chunked_bytes = bytes_read.swap(0, SeqCst);
    assert!(encoded == reader.range(&range_all()).unwrap().encode_to_vec());
    let unchunked_bytes = bytes_read.load(SeqCst);
    assert!(
        chunked_bytes < unchunked_bytes + unchunked_bytes / 8,
        "{chunked_bytes} {unchunked_bytes}"
    );
}

#[test]
fn reading_keys_written_in_scattered_order_costs_about_one_leaf_each() {
    const KEYS: usize = 10_000;
    let (test_store, bytes_read) = cold_store_after(|test_store| {
        let value = "v".repeat(1000);
        for first in (0..KEYS).step_by(100) {
            let scattered_put = |index| op(put(&format!("k{:05}", index * 7919 % KEYS), &value));
            let request = request::txn((first..first + 100).map(scattered_put));
            run_txn(test_store, request);
        }
    });
    let reader = test_store.store.reader();
    let encoded = read_to_end(start_response(&reader, &range_all()), Vec::new()).unwrap();
    let bytes_per_key = bytes_read.load(SeqCst) / KEYS;
    assert!(bytes_per_key < 20 << 10, "{bytes_per_key}");
    assert!(encoded == reader.range(&range_all()).unwrap().encode_to_vec());
}

#[test]
fn a_list_of_small_values_does_not_read_the_large_values_between_them() {
    // Too many keys for the list to use the row cache.
    const RECORDS: usize = 70;
    for payload in [5000, 20_000, 150_000, 250_000] {
        let (test_store, bytes_read) = cold_store_after(|test_store| {
            for n in 0..RECORDS {
                let record = op(put(&format!("k{n:04}"), &"r".repeat(100)));
                let mut puts = vec![record, op(put(&format!("p{n}"), &"p".repeat(payload)))];
                puts.rotate_left(n / 10 % 2);
                run_txn(test_store, request::txn(puts));
            }
        });
        let reader = test_store.store.reader();
        let encoded = read_to_end(start_response(&reader, &range_all()), Vec::new()).unwrap();
        let bytes_per_key = bytes_read.load(SeqCst) / RECORDS;
        assert!(bytes_per_key < 10_000, "{payload}: {bytes_per_key}");
        let expected = reader.range(&range_all()).unwrap();
        assert!(expected.kvs.len() == RECORDS && encoded == expected.encode_to_vec());
    }
}

#[test]
fn a_transaction_with_many_full_ranges_uses_little_memory() {
    let (test_store, bytes_read) = cold_store();
    let reader = test_store.store.reader();
    let request = request::txn(vec![range_all(); 1000]);
    let response = reader
        .stream_response(&reader.defer_txn(&request).unwrap())
        .unwrap();
    assert!(response.bytes_left() > (1000 * KEYS * VALUE_BYTES) as u64);
    assert!(response.bytes_held() < 1000 * 1000);
    assert_eq!(bytes_read.load(SeqCst), 0);
}

#[test]
fn a_sorted_range_holds_no_values() {
    let (test_store, bytes_read) = cold_store();
    let reader = test_store.store.reader();
    for target in [SortTarget::Key, SortTarget::Mod, SortTarget::Value] {
        let request = RangeRequest {
            sort_order: SortOrder::Descend as i32,
            sort_target: target as i32,
            ..range_all()
        };
        bytes_read.store(0, SeqCst);
        let response = start_response(&reader, &request);
        assert_eq!(bytes_read.load(SeqCst) > 0, target == SortTarget::Value);
        let estimate = reader.bytes_to_sort(&reader.defer_range(&request).unwrap());
        assert!(response.bytes_held() < estimate.unwrap().min(16 * KEYS + 1000));
        let expected = reader.range(&request).unwrap().encode_to_vec();
        assert!(read_to_end(response, Vec::new()).unwrap() == expected);
    }
}

#[test]
fn a_range_page_stops_at_its_byte_limit_and_sets_more() {
    let (test_store, _) = cold_store();
    let page = test_store
        .store
        .reader()
        .range_page_within(&range_all(), 3 * VALUE_BYTES);
    assert_eq!(page.map(|page| (page.kvs.len(), page.more)), Ok((3, true)));
}

#[test]
fn compaction_takes_effect_immediately_but_deletes_rows_after_the_response() {
    let (mut test_store, _) = cold_store();
    let reader = test_store.store.reader();
    let (response, encoded, expected) = partly_read_response(&reader);
    let old = RangeRequest {
        revision: reader.revision(),
        ..range_all()
    };
    fill(&mut test_store, "w");
    test_store.compact(reader.revision()).unwrap();
    test_store.store.flush().unwrap();
    assert_eq!(reader.range(&old), Err(ApplyError::Compacted));
    // Computing the hash is the compaction's last step before it deletes rows.
    eventually("hashed", || !reader.compaction_hashes().is_empty());
    reader.defragment(drop);
    eventually("blocked", || {
        reader.defragmentation_block_reason() == Some(kvstore::BlockReason::OldRevision)
    });
    assert_eq!(reader.finished_compaction(), -1);
    assert!(read_to_end(response, encoded).unwrap() == expected);
    eventually("compacted", || {
        reader.finished_compaction() == reader.revision()
    });
}

fn defragment(reader: &Reader) {
    let (tx, rx) = mpsc::channel();
    reader.defragment(move |outcome| tx.send(outcome).unwrap());
    assert_eq!(rx.recv_timeout(TIMEOUT), Ok(Ok(())));
}

#[test]
fn defragmentation_during_a_response_preserves_it_and_frees_all_space() {
    let (mut test_store, _) = cold_store();
    let reader = test_store.store.reader();
    fill(&mut test_store, "w");
    test_store.compact(reader.revision()).unwrap();
    eventually("compacted", || reader.finished_compaction() > 0);
    let (response, encoded, expected) = partly_read_response(&reader);
    let before = reader.size();
    defragment(&reader);
    assert!(reader.size() < before * 2 / 3);
    assert!(read_to_end(response, encoded).unwrap() == expected);
}

#[test]
fn a_response_survives_one_snapshot_install_but_not_two() {
    let (mut test_store, bytes_read) = cold_store();
    let reader = test_store.store.reader();
    let (first, encoded, expected) = partly_read_response(&reader);
    let (second, ..) = partly_read_response(&reader);
    let mut install = || {
        let backend = Arc::new(kvstore::backend::memory::MemoryBackend::default());
        let mut leader = TestStore::with_backend(backend.clone());
        leader.put("k", "other");
        leader.store.close().unwrap();
        test_store
            .store
            .install_on(backend, &raftpb::metadata(1, 1, None))
            .unwrap();
    };
    install();
    assert_eq!(reader.range(&range_all()).unwrap().count, 1);
    assert!(read_to_end(first, encoded).unwrap() == expected);
    assert_eq!(Arc::strong_count(&bytes_read), 2, "the old file is open");
    install();
    assert_eq!(Arc::strong_count(&bytes_read), 1, "the old file is closed");
    assert_eq!(read_to_end(second, Vec::new()), Err(ApplyError::Compacted));
}

#[test]
fn apply_defers_large_range_reads_and_reads_nothing_if_no_client_waits() {
    for (is_awaited, bytes_max) in [(true, 512 << 10), (false, 0)] {
        let (mut test_store, bytes_read) = cold_store();
        test_store.store.defer_reads(move |_| is_awaited);
        let mut success = vec![op(range_all()); 100];
        success.push(op(request::with_prev_kv(request::delete("k", "l"))));
        let request = request::txn(success);
        // The entry is not published, so the flush thread reads nothing either.
        let mut entry = internal_request(txn(request));
        entry.id = 1;
        let data = entry.encode_to_vec().into();
        let applied = test_store.store.apply(KEYS as u64 + 1, 1, &data).unwrap();
        assert!(bytes_read.load(SeqCst) <= bytes_max);
        let Ok(Response::Deferred(deferred)) = applied.outcome else {
            panic!("it is whole");
        };
        test_store.store.publish().unwrap();
        assert_eq!(read_range(&test_store, &range_all()).count, 0);
        let response = test_store
            .store
            .reader()
            .stream_response(&deferred)
            .unwrap();
        assert!(response.bytes_left() > (101 * KEYS * VALUE_BYTES) as u64);
    }
}

#[test]
fn in_memory_reads_decline_disk_reads_and_long_key_scans() {
    let (mut test_store, bytes_read) = cold_store();
    let reader = test_store.store.reader();
    for request in [
        request::range("k0001", ""),
        request::range("k0002", "k0009"),
    ] {
        let txn = request::txn([request.clone()]);
        bytes_read.store(0, SeqCst);
        assert_eq!(reader.range_in_memory(&request), None);
        assert_eq!(reader.txn_in_memory(&txn), None);
        assert_eq!(bytes_read.load(SeqCst), 0);
        // A short response fills the cache.
        read_to_end(start_response(&reader, &request), Vec::new()).unwrap();
        assert!(reader.range_in_memory(&request) == Some(reader.range(&request)));
        assert!(reader.txn_in_memory(&txn) == Some(reader.txn_read_only(&txn)));
    }
    test_store.delete("k", "l");
    assert_eq!(
        reader.range_in_memory(&range_all()),
        None,
        "deleted keys count"
    );
}

#[test]
fn writes_leave_only_the_newest_row_of_a_key_in_the_cache() {
    let mut test_store = TestStore::new();
    let reader = test_store.store.reader();
    let is_cached = |key, revision| {
        reader
            .range_in_memory(&request::get_at(key, revision))
            .is_some()
    };
    let first = test_store.put("a", "1");
    let deleted = test_store.put("b", "1");
    test_store.store.flush().unwrap();
    assert!(is_cached("a", first) && is_cached("b", deleted));
    let second = test_store.put("a", "2");
    let third = test_store.put("a", "3");
    test_store.delete("b", "");
    let recreated = test_store.put("b", "2");
    test_store.store.flush().unwrap();
    assert!(is_cached("a", third) && is_cached("b", recreated));
    assert!(!is_cached("a", first) && !is_cached("a", second) && !is_cached("b", deleted));
}
