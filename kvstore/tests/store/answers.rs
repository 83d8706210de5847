//! Answers in pieces: what they read and hold, and what may happen to the store meanwhile.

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
    Answer, ApplyError, Reader, Response,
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
const PIECE_BYTES: usize = 256 << 10;
const DEADLINE: Duration = Duration::from_secs(60);

/// A file in memory that counts the bytes that are read.
struct CountingDisk(MemoryDisk, Arc<AtomicUsize>);

impl Disk for CountingDisk {
    fn size(&self) -> io::Result<u64> {
        self.0.size()
    }

    fn read(&self, at: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.1.fetch_add(buffer.len(), SeqCst);
        self.0.read(at, buffer)
    }

    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write(at, bytes)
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

/// A store whose rows are only in its file, and the bytes that are read from that.
fn cold_store() -> (Log, Arc<AtomicUsize>) {
    cold_store_after(|log| fill(log, "v"))
}

fn cold_store_after(write: impl FnOnce(&mut Log)) -> (Log, Arc<AtomicUsize>) {
    let read = Arc::new(AtomicUsize::new(0));
    let disk = CountingDisk(MemoryDisk::default(), read.clone());
    let backend = Arc::new(BoltBackend::on(disk, 1 << 20).unwrap());
    let mut log = Log::on(backend.clone());
    write(&mut log);
    log.store.close().unwrap();
    let entries = log.entries;
    let store = Log::on(backend).store;
    read.store(0, SeqCst);
    (Log { store, entries }, read)
}

fn fill(log: &mut Log, letter: &str) {
    for key in 0..KEYS {
        log.put(&format!("k{key:04}"), &letter.repeat(VALUE_BYTES));
    }
}

fn all() -> RangeRequest {
    request::range("k", "l")
}

fn answer(reader: &Reader, request: &RangeRequest) -> Answer {
    let deferred = reader.defer_range(request).unwrap();
    reader.answer(&deferred).unwrap()
}

/// Appends the remaining pieces. None may be much longer than asked for.
fn finish(mut answer: Answer, mut sent: Vec<u8>) -> Result<Vec<u8>, ApplyError> {
    while answer.bytes_left() > 0 {
        let mut piece = Vec::new();
        answer.read(PIECE_BYTES, &mut piece)?;
        assert!(piece.len() < PIECE_BYTES + VALUE_BYTES + 100);
        sent.extend(piece);
    }
    Ok(sent)
}

/// An answer with all keys, its first piece, and the whole response.
fn begun(reader: &Reader) -> (Answer, Vec<u8>, Vec<u8>) {
    let mut answer = answer(reader, &all());
    let mut sent = Vec::new();
    answer.read(PIECE_BYTES, &mut sent).unwrap();
    (answer, sent, reader.range(&all()).unwrap().encode_to_vec())
}

#[test]
fn the_length_needs_no_row_and_the_pieces_read_each_row_about_once() {
    let (log, read) = cold_store();
    let reader = log.store.reader();
    let answer = answer(&reader, &all());
    assert_eq!(read.load(SeqCst), 0);
    assert!(answer.bytes_held() < 1000);
    let sent = finish(answer, Vec::new()).unwrap();
    let in_pieces = read.swap(0, SeqCst);
    assert!(sent == reader.range(&all()).unwrap().encode_to_vec());
    let whole = read.load(SeqCst);
    assert!(in_pieces < whole + whole / 8, "{in_pieces} {whole}");
}

#[test]
fn a_key_that_a_transaction_wrote_in_any_order_costs_about_one_leaf() {
    const KEYS: usize = 10_000;
    let (log, read) = cold_store_after(|log| {
        let value = "v".repeat(1000);
        for first in (0..KEYS).step_by(100) {
            let scattered = |at| op(put(&format!("k{:05}", at * 7919 % KEYS), &value));
            let request = request::txn((first..first + 100).map(scattered));
            run_txn(log, request);
        }
    });
    let reader = log.store.reader();
    let sent = finish(answer(&reader, &all()), Vec::new()).unwrap();
    let for_each_key = read.load(SeqCst) / KEYS;
    assert!(for_each_key < 20 << 10, "{for_each_key}");
    assert!(sent == reader.range(&all()).unwrap().encode_to_vec());
}

#[test]
fn a_list_of_small_values_does_not_read_the_large_values_between_them() {
    // More keys than a list may have to use the row cache.
    const RECORDS: usize = 70;
    for payload in [5000, 20_000, 150_000, 250_000] {
        let (log, read) = cold_store_after(|log| {
            for n in 0..RECORDS {
                let record = op(put(&format!("k{n:04}"), &"r".repeat(100)));
                let mut puts = vec![record, op(put(&format!("p{n}"), &"p".repeat(payload)))];
                puts.rotate_left(n / 10 % 2);
                run_txn(log, request::txn(puts));
            }
        });
        let reader = log.store.reader();
        let sent = finish(answer(&reader, &all()), Vec::new()).unwrap();
        let for_each_key = read.load(SeqCst) / RECORDS;
        assert!(for_each_key < 10_000, "{payload}: {for_each_key}");
        let whole = reader.range(&all()).unwrap();
        assert!(whole.kvs.len() == RECORDS && sent == whole.encode_to_vec());
    }
}

#[test]
fn a_transaction_that_reads_everything_many_times_holds_little() {
    let (log, read) = cold_store();
    let reader = log.store.reader();
    let request = request::txn(vec![all(); 1000]);
    let answer = reader.answer(&reader.defer_txn(&request).unwrap()).unwrap();
    assert!(answer.bytes_left() > (1000 * KEYS * VALUE_BYTES) as u64);
    assert!(answer.bytes_held() < 1000 * 1000);
    assert_eq!(read.load(SeqCst), 0);
}

#[test]
fn a_sorted_range_holds_no_values() {
    let (log, read) = cold_store();
    let reader = log.store.reader();
    for target in [SortTarget::Key, SortTarget::Mod, SortTarget::Value] {
        let request = RangeRequest {
            sort_order: SortOrder::Descend as i32,
            sort_target: target as i32,
            ..all()
        };
        read.store(0, SeqCst);
        let answer = answer(&reader, &request);
        assert_eq!(read.load(SeqCst) > 0, target == SortTarget::Value);
        let announced = reader.bytes_to_sort(&reader.defer_range(&request).unwrap());
        assert!(answer.bytes_held() < announced.unwrap().min(16 * KEYS + 1000));
        let whole = reader.range(&request).unwrap().encode_to_vec();
        assert!(finish(answer, Vec::new()).unwrap() == whole);
    }
}

#[test]
fn a_part_ends_at_its_bytes() {
    let (log, _) = cold_store();
    let part = log
        .store
        .reader()
        .range_part_within(&all(), 3 * VALUE_BYTES);
    assert_eq!(part.map(|part| (part.kvs.len(), part.more)), Ok((3, true)));
}

#[test]
fn a_compaction_takes_effect_at_once_and_deletes_its_rows_after_the_answer() {
    let (mut log, _) = cold_store();
    let reader = log.store.reader();
    let (answer, sent, whole) = begun(&reader);
    let old = RangeRequest {
        revision: reader.revision(),
        ..all()
    };
    fill(&mut log, "w");
    log.compact(reader.revision()).unwrap();
    log.store.flush().unwrap();
    assert_eq!(reader.range(&old), Err(ApplyError::Compacted));
    // Its hash is the last step before the deletion.
    eventually("hashed", || !reader.compaction_hashes().is_empty());
    reader.defragment(drop);
    eventually("blocked", || {
        reader.defragmentation_obstacle() == Some(kvstore::Obstacle::OldRevision)
    });
    assert_eq!(reader.finished_compaction(), -1);
    assert!(finish(answer, sent).unwrap() == whole);
    eventually("compacted", || {
        reader.finished_compaction() == reader.revision()
    });
}

fn defragment(reader: &Reader) {
    let (ended, end) = mpsc::channel();
    reader.defragment(move |outcome| ended.send(outcome).unwrap());
    assert_eq!(end.recv_timeout(DEADLINE), Ok(Ok(())));
}

#[test]
fn a_defragmentation_moves_the_rows_of_an_answer_and_frees_all_space() {
    let (mut log, _) = cold_store();
    let reader = log.store.reader();
    fill(&mut log, "w");
    log.compact(reader.revision()).unwrap();
    eventually("compacted", || reader.finished_compaction() > 0);
    let (answer, sent, whole) = begun(&reader);
    let before = reader.size();
    defragment(&reader);
    assert!(reader.size() < before * 2 / 3);
    assert!(finish(answer, sent).unwrap() == whole);
}

#[test]
fn an_answer_outlives_one_snapshot_but_not_two() {
    let (mut log, read) = cold_store();
    let reader = log.store.reader();
    let (first, sent, whole) = begun(&reader);
    let (second, ..) = begun(&reader);
    let mut install = || {
        let backend = Arc::new(kvstore::backend::memory::MemoryBackend::default());
        let mut leader = Log::on(backend.clone());
        leader.put("k", "other");
        leader.store.close().unwrap();
        log.store
            .install_on(backend, &raftpb::metadata(1, 1, None))
            .unwrap();
    };
    install();
    assert_eq!(reader.range(&all()).unwrap().count, 1);
    assert!(finish(first, sent).unwrap() == whole);
    assert_eq!(Arc::strong_count(&read), 2, "the old file is open");
    install();
    assert_eq!(Arc::strong_count(&read), 1, "the old file is closed");
    assert_eq!(finish(second, Vec::new()), Err(ApplyError::Compacted));
}

#[test]
fn an_entry_reads_little_for_its_response_and_nothing_if_no_caller_waits() {
    for (is_awaited, bytes_max) in [(true, 512 << 10), (false, 0)] {
        let (mut log, read) = cold_store();
        log.store.defer_reads(move |_| is_awaited);
        let mut success = vec![op(all()); 100];
        success.push(op(request::with_prev_kv(request::delete("k", "l"))));
        let request = request::txn(success);
        // Not published, so the flush thread reads nothing either.
        let mut entry = internal(txn(request));
        entry.id = 1;
        let data = entry.encode_to_vec().into();
        let applied = log.store.apply(KEYS as u64 + 1, 1, &data).unwrap();
        assert!(read.load(SeqCst) <= bytes_max);
        let Ok(Response::Deferred(deferred)) = applied.outcome else {
            panic!("it is whole");
        };
        log.store.publish().unwrap();
        assert_eq!(range_of(&log, &all()).count, 0);
        let answer = log.store.reader().answer(&deferred).unwrap();
        assert!(answer.bytes_left() > (101 * KEYS * VALUE_BYTES) as u64);
    }
}

#[test]
fn a_read_in_memory_reads_no_row_from_the_file_and_scans_few_keys() {
    let (mut log, read) = cold_store();
    let reader = log.store.reader();
    for request in [
        request::range("k0001", ""),
        request::range("k0002", "k0009"),
    ] {
        let txn = request::txn([request.clone()]);
        read.store(0, SeqCst);
        assert_eq!(reader.range_in_memory(&request), None);
        assert_eq!(reader.txn_in_memory(&txn), None);
        assert_eq!(read.load(SeqCst), 0);
        // A short answer fills the cache.
        finish(answer(&reader, &request), Vec::new()).unwrap();
        assert!(reader.range_in_memory(&request) == Some(reader.range(&request)));
        assert!(reader.txn_in_memory(&txn) == Some(reader.txn_read_only(&txn)));
    }
    log.delete("k", "l");
    assert_eq!(reader.range_in_memory(&all()), None, "deleted keys count");
}

#[test]
fn writes_leave_only_the_newest_row_of_a_key_in_the_cache() {
    let mut log = Log::new();
    let reader = log.store.reader();
    let is_cached = |key, revision| {
        reader
            .range_in_memory(&request::get_at(key, revision))
            .is_some()
    };
    let first = log.put("a", "1");
    let deleted = log.put("b", "1");
    log.store.flush().unwrap();
    assert!(is_cached("a", first) && is_cached("b", deleted));
    let second = log.put("a", "2");
    let third = log.put("a", "3");
    log.delete("b", "");
    let again = log.put("b", "2");
    log.store.flush().unwrap();
    assert!(is_cached("a", third) && is_cached("b", again));
    assert!(!is_cached("a", first) && !is_cached("a", second) && !is_cached("b", deleted));
}
