//! What deliveries read from the disk, and what the queues hold together.

use std::{
    ops::{Bound, Range},
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use parking_lot::Mutex;
use testkit::request;

use super::*;
use crate::{
    backend::{Backend, BackendError, Batch, Bucket, View, Visit},
    watch::piece::LARGE_REVISION_ROWS,
};

/// The reads of a backend.
#[derive(Default)]
struct Reads {
    bytes: AtomicUsize,
    /// Runs once, within the next read.
    meanwhile: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

impl Reads {
    fn count(&self, row: &[u8]) {
        self.bytes.fetch_add(row.len(), Relaxed);
        let meanwhile = self.meanwhile.lock().take();
        meanwhile.into_iter().for_each(|run| run());
    }
}

/// A backend or a view that counts its reads.
struct Counted<T: ?Sized>(Arc<T>, Arc<Reads>);

impl Backend for Counted<MemoryBackend> {
    fn commit(&self, batch: &Batch) -> Result<(), BackendError> {
        self.0.commit(batch)
    }

    fn view(&self) -> Result<Arc<dyn View>, BackendError> {
        Ok(Arc::new(Counted(self.0.view()?, self.1.clone())))
    }

    fn size(&self) -> u64 {
        self.0.size()
    }

    fn size_in_use(&self) -> u64 {
        self.0.size_in_use()
    }
}

impl View for Counted<dyn View> {
    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Vec<u8>>, BackendError> {
        let row = self.0.get(bucket, key)?;
        self.1.count(row.as_deref().unwrap_or_default());
        Ok(row)
    }

    fn scan(
        &self,
        bucket: Bucket,
        range: (Bound<&[u8]>, Bound<&[u8]>),
        visit: &mut Visit<'_>,
    ) -> Result<(), BackendError> {
        self.0.scan(bucket, range, &mut |key, row| {
            self.1.count(row);
            visit(key, row)
        })
    }

    fn image_len(&self) -> u64 {
        self.0.image_len()
    }

    fn read_image(&self, at: u64, buffer: &mut [u8]) -> Result<(), BackendError> {
        self.0.read_image(at, buffer)
    }
}

/// A store without a cache of rows, which writes only when it is flushed or has much to write.
fn cold() -> (Watched, Arc<Reads>) {
    let backend = Arc::new(MemoryBackend::default());
    let reads = Arc::<Reads>::default();
    let config = StoreConfig {
        row_cache_bytes: 0,
        flush_interval: std::time::Duration::from_secs(3600),
        ..StoreConfig::new("unused")
    };
    let counted = Arc::new(Counted(backend.clone(), reads.clone()));
    let store = Store::open_on(config, counted).unwrap();
    let watched = Watched {
        hub: store.watch_hub(),
        store,
        backend,
        index: 0,
    };
    (watched, reads)
}

#[test]
fn catching_up_with_large_previous_records_reads_each_only_a_few_times() {
    const KEYS: usize = 400;
    let (mut watched, reads) = cold();
    let value = "v".repeat(50_000);
    let key = |number: usize| format!("k{number:03}");
    let written = (0..KEYS).map(|number| watched.put(&key(number), &value));
    let first = written.last().unwrap() + 1;
    for number in 0..KEYS {
        watched.delete(&key(number), "");
    }
    watched.store.flush().unwrap();
    reads.bytes.store(0, Relaxed);
    let stream = watched.watch(request::with_prev_kv(watch("k", "l", first)));
    let sent = watched.sent(&stream).concat();
    assert_eq!(sent.matches("(v").count(), KEYS);
    let read = reads.bytes.load(Relaxed);
    assert!(read < 3 * KEYS * value.len(), "{read}");
}

#[test]
fn a_brief_delivery_leaves_the_disk_and_large_revisions_to_others() {
    let (mut watched, reads) = cold();
    for number in 0..2000 {
        watched.put(&format!("k{number}"), "old");
    }
    watched.store.flush().unwrap();
    let stream = watched.watch(request::with_prev_kv(watch("k1", "", 0)));
    taken(&stream);
    let needs_others = |watched: &Watched, expected: &str| {
        reads.bytes.store(0, Relaxed);
        let is_refused = watched.hub.try_deliver().unwrap().is_none();
        assert_eq!(reads.bytes.load(Relaxed), 0);
        assert_eq!(watched.sent(&stream), [expected]);
        is_refused
    };
    watched.put("k1", "new");
    assert!(needs_others(&watched, "0@2002 k1=new(old)"));
    watched.put("k1", "newer");
    assert!(!needs_others(&watched, "0@2003 k1=newer(new)"));
    watched.delete("k", "l");
    assert!(needs_others(&watched, "0@2004 -k1(newer)"));
    watched.put("k1", "flushed");
    watched.store.flush().unwrap();
    assert!(needs_others(&watched, "0@2005 k1=flushed"));
}

#[test]
fn watchers_come_and_go_while_a_delivery_reads_the_disk() {
    let (mut watched, reads) = cold();
    watched.put("a", "old");
    watched.put("b", "old");
    watched.store.flush().unwrap();
    let staying = watched.watch(request::with_prev_kv(watch("a", "", 0)));
    let leaving = watched.watch(watch("c", "", 0));
    let puts = ["a", "b", "c"].map(|key| Request::RequestPut(request::put(key, "new")));
    let revision = watched.run(txn(puts.into()));
    let coming = Arc::new(watched.hub.open());
    let stream = coming.clone();
    *reads.meanwhile.lock() = Some(Box::new(move || {
        // The new watcher takes the place of the old one in the registry.
        drop(leaving);
        stream.create(request::with_prev_kv(watch("b", "", revision)), |_, _| {
            Ok(())
        });
    }));
    assert!(!watched.hub.deliver().unwrap());
    let shown = |stream| taken(stream).iter().map(show).collect::<Vec<_>>();
    assert_eq!(shown(&staying), ["0@3 created", "0@4 a=new(old)"]);
    assert_eq!(shown(&coming), ["0@4 created", "0@4 b=new(old)"]);
}

#[test]
fn many_clients_that_stop_reading_hold_little_together_and_delay_nobody() {
    const TOTAL: usize = 2 << 20;
    let mut watched = Watched::new();
    watched.hub.limit_queues(TOTAL);
    let value = "v".repeat(4000);
    for _ in 0..500 {
        watched.put("a", &value);
    }
    let stop = |_| {
        let stream = watched.watch(watch("a", "", 1));
        watched.settle();
        stream
    };
    let stopped: Vec<_> = (0..100).map(stop).collect();
    let held = || watched.hub.inner.registry.lock().batched.get();
    assert!(
        held() < 2 * TOTAL + stopped.len() * (40 << 10),
        "{}",
        held()
    );
    let reading = watched.watch(watch("a", "", 1));
    assert_eq!(watched.sent(&reading).concat().matches("a=").count(), 500);
    drop(stopped);
    assert_eq!(held(), 0);
}

/// Runs `action` within the read that follows the next `rows` reads.
fn after_rows(reads: &Arc<Reads>, rows: usize, action: Box<dyn FnOnce() + Send>) {
    let again = reads.clone();
    *reads.meanwhile.lock() = Some(Box::new(move || match rows {
        0 => action(),
        _ => after_rows(&again, rows - 1, action),
    }));
}

#[test]
fn a_large_revision_reaches_every_watcher_including_one_created_during_the_read() {
    const KEYS: usize = 2 * LARGE_REVISION_ROWS;
    let (mut watched, reads) = cold();
    let key = |number: usize| format!("k{number:05}");
    (0..KEYS).for_each(|number| watched.apply(&put(&key(number), "v")));
    watched.store.flush().unwrap();
    let create =
        |keys: &Range<usize>, at| request::with_prev_kv(watch(key(keys.start), key(keys.end), at));
    let ranges = [10..KEYS, 500..KEYS - 7, 20..23, 0..15];
    let mut streams: Vec<_> = ranges[..3]
        .iter()
        .map(|keys| Arc::new(watched.watch(create(keys, 0))))
        .collect();
    let revision = watched.delete("k", "l");
    watched.store.flush().unwrap();
    let late = Arc::new(watched.hub.open());
    let request = create(&ranges[3], revision);
    streams.push(late.clone());
    // By then, the first read has given up and the filtered one has started.
    after_rows(
        &reads,
        LARGE_REVISION_ROWS + 100,
        Box::new(move || late.create(request, |_, _| Ok(()))),
    );
    for (stream, keys) in streams.iter().zip(ranges) {
        let events: Vec<_> = keys
            .clone()
            .map(|number| format!("-{}(v)", key(number)))
            .collect();
        let expected = format!("0@{revision} {}", events.join(" "));
        assert!(watched.sent(stream)[1..] == [expected], "{keys:?}");
    }
}
