//! Tests of how much deliveries read from disk, and how much memory the queues hold in total.

use std::{
    ops::{Bound, Range},
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use parking_lot::Mutex;
use testkit::request;

use super::*;
use crate::{
    backend::{Backend, BackendError, Batch, Bucket, View, Visit},
    mvcc::Event,
};

/// Tracks the reads from a backend.
#[derive(Default)]
struct ReadTracker {
    bytes: AtomicUsize,
    /// A hook that runs once, during the next read.
    on_next_read: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

impl ReadTracker {
    fn record(&self, row: &[u8]) {
        self.bytes.fetch_add(row.len(), Relaxed);
        let hook = self.on_next_read.lock().take();
        hook.into_iter().for_each(|run| run());
    }
}

/// A backend or a view that counts its reads.
struct ReadCounting<T: ?Sized>(Arc<T>, Arc<ReadTracker>);

impl Backend for ReadCounting<MemoryBackend> {
    fn commit(&self, batch: &Batch) -> Result<(), BackendError> {
        self.0.commit(batch)
    }

    fn view(&self) -> Result<Arc<dyn View>, BackendError> {
        Ok(Arc::new(ReadCounting(self.0.view()?, self.1.clone())))
    }

    fn size(&self) -> u64 {
        self.0.size()
    }

    fn size_in_use(&self) -> u64 {
        self.0.size_in_use()
    }
}

impl View for ReadCounting<dyn View> {
    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Vec<u8>>, BackendError> {
        let row = self.0.get(bucket, key)?;
        self.1.record(row.as_deref().unwrap_or_default());
        Ok(row)
    }

    fn scan(
        &self,
        bucket: Bucket,
        range: (Bound<&[u8]>, Bound<&[u8]>),
        visit: &mut Visit<'_>,
    ) -> Result<(), BackendError> {
        self.0.scan(bucket, range, &mut |key, row| {
            self.1.record(row);
            visit(key, row)
        })
    }

    fn image_len(&self) -> u64 {
        self.0.image_len()
    }

    fn read_image(&self, offset: u64, buffer: &mut [u8]) -> Result<(), BackendError> {
        self.0.read_image(offset, buffer)
    }
}

/// Returns a store without a row cache, which commits only when it is flushed or has many pending changes.
fn cold_fixture() -> (Fixture, Arc<ReadTracker>) {
    let backend = Arc::new(MemoryBackend::default());
    let reads = Arc::<ReadTracker>::default();
    let config = StoreConfig {
        row_cache_bytes: 0,
        flush_interval: std::time::Duration::from_secs(3600),
        ..StoreConfig::new("unused")
    };
    let counting_backend = Arc::new(ReadCounting(backend.clone(), reads.clone()));
    let store = Store::open_on(config, counting_backend).unwrap();
    let fixture = Fixture {
        hub: store.watch_hub(),
        store,
        backend,
        index: 0,
    };
    (fixture, reads)
}

#[test]
fn catching_up_with_large_previous_records_reads_each_only_a_few_times() {
    const KEYS: usize = 400;
    let (mut fixture, reads) = cold_fixture();
    let value = "v".repeat(50_000);
    let key = |number: usize| format!("k{number:03}");
    let revisions = (0..KEYS).map(|number| fixture.put(&key(number), &value));
    let first = revisions.last().unwrap() + 1;
    for number in 0..KEYS {
        fixture.delete(&key(number), "");
    }
    fixture.store.flush().unwrap();
    reads.bytes.store(0, Relaxed);
    let stream = fixture.watch(request::with_prev_kv(watch("k", "l", first)));
    let received = fixture.receive_all(&stream).concat();
    assert_eq!(received.matches("(v").count(), KEYS);
    let bytes_read = reads.bytes.load(Relaxed);
    assert!(bytes_read < 3 * KEYS * value.len(), "{bytes_read}");
}

#[test]
fn try_deliver_declines_disk_reads_and_large_revisions() {
    let (mut fixture, reads) = cold_fixture();
    for number in 0..2000 {
        fixture.put(&format!("k{number}"), "old");
    }
    fixture.store.flush().unwrap();
    let stream = fixture.watch(request::with_prev_kv(watch("k1", "", 0)));
    drain(&stream);
    let needs_slow_path = |fixture: &Fixture, expected: &str| {
        reads.bytes.store(0, Relaxed);
        let is_declined = fixture.hub.try_deliver().unwrap().is_none();
        assert_eq!(reads.bytes.load(Relaxed), 0);
        assert_eq!(fixture.receive_all(&stream), [expected]);
        is_declined
    };
    fixture.put("k1", "new");
    assert!(needs_slow_path(&fixture, "0@2002 k1=new(old)"));
    fixture.put("k1", "newer");
    assert!(!needs_slow_path(&fixture, "0@2003 k1=newer(new)"));
    fixture.delete("k", "l");
    assert!(needs_slow_path(&fixture, "0@2004 -k1(newer)"));
    fixture.put("k1", "flushed");
    fixture.store.flush().unwrap();
    assert!(needs_slow_path(&fixture, "0@2005 k1=flushed"));
}

#[test]
fn watchers_can_be_added_and_removed_while_a_delivery_reads_the_disk() {
    let (mut fixture, reads) = cold_fixture();
    fixture.put("a", "old");
    fixture.put("b", "old");
    fixture.store.flush().unwrap();
    let retained = fixture.watch(request::with_prev_kv(watch("a", "", 0)));
    let removed = fixture.watch(watch("c", "", 0));
    let puts = ["a", "b", "c"].map(|key| Request::RequestPut(request::put(key, "new")));
    let revision = fixture.apply_and_publish(txn(puts.into()));
    let added = Arc::new(fixture.hub.open());
    let stream = added.clone();
    *reads.on_next_read.lock() = Some(Box::new(move || {
        // The new watcher reuses the old one's slot in the registry.
        drop(removed);
        stream.create(request::with_prev_kv(watch("b", "", revision)), |_, _| {
            Ok(())
        });
    }));
    assert!(!fixture.hub.deliver().unwrap());
    let received = |stream| {
        drain(stream)
            .iter()
            .map(format_notification)
            .collect::<Vec<_>>()
    };
    assert_eq!(received(&retained), ["0@3 created", "0@4 a=new(old)"]);
    assert_eq!(received(&added), ["0@4 created", "0@4 b=new(old)"]);
}

#[test]
fn many_stalled_clients_hold_bounded_memory_and_do_not_delay_others() {
    const TOTAL_BYTES: usize = 2 << 20;
    let mut fixture = Fixture::new();
    fixture.hub.limit_queues(TOTAL_BYTES);
    let value = "v".repeat(4000);
    for _ in 0..500 {
        fixture.put("a", &value);
    }
    let open_stalled = |_| {
        let stream = fixture.watch(watch("a", "", 1));
        fixture.deliver_all();
        stream
    };
    let stalled: Vec<_> = (0..100).map(open_stalled).collect();
    let held_bytes = || fixture.hub.inner.registry.lock().batched_bytes.get();
    assert!(
        held_bytes() < 2 * TOTAL_BYTES + stalled.len() * (40 << 10),
        "{}",
        held_bytes()
    );
    let active = fixture.watch(watch("a", "", 1));
    assert_eq!(
        fixture.receive_all(&active).concat().matches("a=").count(),
        500
    );
    drop(stalled);
    assert_eq!(held_bytes(), 0);
}

/// Runs `action` during the read that follows the next `rows` reads.
fn run_after_reads(reads: &Arc<ReadTracker>, rows: usize, action: Box<dyn FnOnce() + Send>) {
    let tracker = reads.clone();
    *reads.on_next_read.lock() = Some(Box::new(move || match rows {
        0 => action(),
        _ => run_after_reads(&tracker, rows - 1, action),
    }));
}

#[test]
fn a_large_revision_reaches_every_watcher_including_one_created_during_the_read() {
    const KEYS: usize = 2000;
    let (mut fixture, reads) = cold_fixture();
    fixture.hub.stream_revisions_above(100 * size_of::<Event>());
    let key = |number: usize| format!("k{number:05}");
    (0..KEYS).for_each(|number| fixture.apply(&put(&key(number), "v")));
    fixture.store.flush().unwrap();
    let create = |keys: &Range<usize>, start_revision| {
        request::with_prev_kv(watch(key(keys.start), key(keys.end), start_revision))
    };
    let ranges = [10..KEYS, 500..KEYS - 7, 20..23, 0..15];
    let mut streams: Vec<_> = ranges[..3]
        .iter()
        .map(|keys| Arc::new(fixture.watch(create(keys, 0))))
        .collect();
    let revision = fixture.delete("k", "l");
    fixture.store.flush().unwrap();
    let late = Arc::new(fixture.hub.open());
    let request = create(&ranges[3], revision);
    streams.push(late.clone());
    // By then, the first read has given up and the scan has started.
    run_after_reads(
        &reads,
        200,
        Box::new(move || late.create(request, |_, _| Ok(()))),
    );
    for (stream, keys) in streams.iter().zip(ranges) {
        let events: Vec<_> = keys
            .clone()
            .map(|number| format!("-{}(v)", key(number)))
            .collect();
        let expected = format!("0@{revision} {}", events.join(" "));
        assert!(fixture.receive_all(stream)[1..] == [expected], "{keys:?}");
    }
}

#[test]
fn a_watcher_of_one_key_reads_only_the_revisions_that_changed_it() {
    let (mut fixture, reads) = cold_fixture();
    let value = "v".repeat(1000);
    for number in 0..300 {
        fixture.put(&format!("k{}", number % 100), &value);
    }
    fixture.delete("k7", "");
    fixture.store.flush().unwrap();
    reads.bytes.store(0, Relaxed);
    let events = fixture
        .receive_all(&fixture.watch(watch("k7", "", 10)))
        .concat();
    assert_eq!(
        (events.matches("k7=").count(), events.matches("-k7").count()),
        (2, 1)
    );
    assert!(reads.bytes.load(Relaxed) < 10 * value.len());
}
