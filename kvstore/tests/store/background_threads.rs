//! The background threads: a panic stops the store with its reason, and late entries wait for a compaction.

use std::{
    ops::Bound,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU8, Ordering::*},
        mpsc,
    },
    time::Duration,
};

use kvstore::{
    FatalError, StoreConfig,
    backend::{Backend, BackendError, Batch, Bucket, View, Visit, memory::MemoryBackend},
};
use testkit::{internal, request};

use crate::common::*;

const COMMIT: u8 = 1;
const VIEW: u8 = 2;
const SCAN: u8 = 3;

/// A backend that panics at a chosen call.
#[derive(Default)]
struct Fragile {
    inner: MemoryBackend,
    breaks_at: Arc<AtomicU8>,
}

fn reach(place: u8, breaks_at: &AtomicU8) {
    assert!(breaks_at.load(Acquire) != place, "page 7 is damaged");
}

impl Backend for Fragile {
    fn commit(&self, batch: &Batch) -> Result<(), BackendError> {
        reach(COMMIT, &self.breaks_at);
        self.inner.commit(batch)
    }

    fn view(&self) -> Result<Arc<dyn View>, BackendError> {
        reach(VIEW, &self.breaks_at);
        Ok(Arc::new(FragileView {
            inner: self.inner.view()?,
            breaks_at: self.breaks_at.clone(),
        }))
    }

    fn size(&self) -> u64 {
        self.inner.size()
    }

    fn size_in_use(&self) -> u64 {
        self.inner.size_in_use()
    }
}

struct FragileView {
    inner: Arc<dyn View>,
    breaks_at: Arc<AtomicU8>,
}

impl View for FragileView {
    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Vec<u8>>, BackendError> {
        self.inner.get(bucket, key)
    }

    fn scan(
        &self,
        bucket: Bucket,
        range: (Bound<&[u8]>, Bound<&[u8]>),
        visit: &mut Visit<'_>,
    ) -> Result<(), BackendError> {
        reach(SCAN, &self.breaks_at);
        self.inner.scan(bucket, range, visit)
    }

    fn image_len(&self) -> u64 {
        self.inner.image_len()
    }

    fn read_image(&self, at: u64, buffer: &mut [u8]) -> Result<(), BackendError> {
        self.inner.read_image(at, buffer)
    }
}

#[test]
fn a_panic_under_a_background_thread_ends_the_store_with_its_reason() {
    for (place, thread) in [
        (COMMIT, "kv-flush"),
        (VIEW, "kv-flush"),
        (SCAN, "kv-compact"),
    ] {
        let backend = Fragile::default();
        let breaks_at = backend.breaks_at.clone();
        let (report, reports) = mpsc::channel();
        let report = Mutex::new(report);
        let config = StoreConfig {
            flush_interval: Duration::from_millis(1),
            on_fatal: Arc::new(move |error| report.lock().unwrap().send(error).unwrap()),
            ..config()
        };
        let mut log = Log::with(config, Arc::new(backend));
        for round in 0..5 {
            log.put("k", &round.to_string());
        }
        log.store.flush().unwrap();
        let durable = log.store.durable().load(Acquire);
        breaks_at.store(place, Release);
        // Gives both threads some work. The entry itself may succeed or fail.
        drop(log.try_apply(internal!(compaction = request::compaction(4))));
        let reported = reports.recv_timeout(Duration::from_secs(10)).unwrap();
        let expected = FatalError::Panicked {
            thread,
            message: "page 7 is damaged".into(),
        };
        assert_eq!(reported, expected);
        assert_eq!(log.store.flush(), Err(expected.clone()));
        assert_eq!(log.store.publish(), Err(expected.clone()));
        if thread == "kv-flush" {
            assert_eq!(log.store.durable().load(Acquire), durable);
        }
        assert_eq!(log.store.close(), Err(expected));
        assert!(reports.try_recv().is_err(), "reported once");
    }
}

#[test]
fn late_entries_wait_only_for_an_unfinished_compaction_near_the_quota() {
    for (pause_s, quota_bytes, waits) in [
        (3600, 4 << 20, true),
        (0, 4 << 20, false),
        (3600, 8 << 30, false),
    ] {
        let config = StoreConfig {
            quota_bytes,
            compaction_batch_rows: 1,
            compaction_pause: Duration::from_secs(pause_s),
            ..config()
        };
        let mut log = Log::with(config, Arc::new(MemoryBackend::default()));
        let revision = (0..5).map(|_| log.put("k", "v")).max().unwrap();
        assert!(log.store.admit_late_entries(1 << 30));
        log.compact(revision).unwrap();
        assert!(log.store.admit_late_entries(3 << 20));
        if waits {
            assert!(!log.store.admit_late_entries(2 << 20));
        } else {
            testkit::wait::eventually("admitted", || log.store.admit_late_entries(1 << 30));
        }
    }
}
