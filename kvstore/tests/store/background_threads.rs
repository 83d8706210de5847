//! Tests of the background threads: a panic stops the store and reports its message, and late entries wait for a
//! compaction.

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
struct PanickingBackend {
    inner: MemoryBackend,
    panic_on: Arc<AtomicU8>,
}

fn maybe_panic(operation: u8, panic_on: &AtomicU8) {
    assert!(panic_on.load(Acquire) != operation, "page 7 is damaged");
}

impl Backend for PanickingBackend {
    fn commit(&self, batch: &Batch) -> Result<(), BackendError> {
        maybe_panic(COMMIT, &self.panic_on);
        self.inner.commit(batch)
    }

    fn view(&self) -> Result<Arc<dyn View>, BackendError> {
        maybe_panic(VIEW, &self.panic_on);
        Ok(Arc::new(PanickingView {
            inner: self.inner.view()?,
            panic_on: self.panic_on.clone(),
        }))
    }

    fn size(&self) -> u64 {
        self.inner.size()
    }

    fn size_in_use(&self) -> u64 {
        self.inner.size_in_use()
    }
}

struct PanickingView {
    inner: Arc<dyn View>,
    panic_on: Arc<AtomicU8>,
}

impl View for PanickingView {
    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Vec<u8>>, BackendError> {
        self.inner.get(bucket, key)
    }

    fn scan(
        &self,
        bucket: Bucket,
        range: (Bound<&[u8]>, Bound<&[u8]>),
        visit: &mut Visit<'_>,
    ) -> Result<(), BackendError> {
        maybe_panic(SCAN, &self.panic_on);
        self.inner.scan(bucket, range, visit)
    }

    fn image_len(&self) -> u64 {
        self.inner.image_len()
    }

    fn read_image(&self, offset: u64, buffer: &mut [u8]) -> Result<(), BackendError> {
        self.inner.read_image(offset, buffer)
    }
}

#[test]
fn a_background_thread_panic_stops_the_store_and_reports_its_message() {
    for (operation, thread) in [
        (COMMIT, "kv-flush"),
        (VIEW, "kv-flush"),
        (SCAN, "kv-compact"),
    ] {
        let backend = PanickingBackend::default();
        let panic_on = backend.panic_on.clone();
        let (error_tx, error_rx) = mpsc::channel();
        let error_tx = Mutex::new(error_tx);
        let config = StoreConfig {
            flush_interval: Duration::from_millis(1),
            on_fatal: Arc::new(move |error| error_tx.lock().unwrap().send(error).unwrap()),
            ..config()
        };
        let mut test_store = TestStore::with_config(config, Arc::new(backend));
        for round in 0..5 {
            test_store.put("k", &round.to_string());
        }
        test_store.store.flush().unwrap();
        let durable = test_store.store.durable().load(Acquire);
        panic_on.store(operation, Release);
        // Gives both threads some work. The entry itself may succeed or fail.
        drop(test_store.try_apply(internal!(compaction = request::compaction(4))));
        let reported_error = error_rx.recv_timeout(Duration::from_secs(10)).unwrap();
        let expected = FatalError::Panicked {
            thread,
            message: "page 7 is damaged".into(),
        };
        assert_eq!(reported_error, expected);
        assert_eq!(test_store.store.flush(), Err(expected.clone()));
        assert_eq!(test_store.store.publish(), Err(expected.clone()));
        if thread == "kv-flush" {
            assert_eq!(test_store.store.durable().load(Acquire), durable);
        }
        assert_eq!(test_store.store.close(), Err(expected));
        assert!(error_rx.try_recv().is_err(), "reported once");
    }
}

#[test]
fn catch_up_entries_are_delayed_only_by_an_unfinished_compaction_near_the_quota() {
    for (pause_s, quota_bytes, should_wait) in [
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
        let mut test_store = TestStore::with_config(config, Arc::new(MemoryBackend::default()));
        let revision = (0..5).map(|_| test_store.put("k", "v")).max().unwrap();
        assert!(test_store.store.admit_late_entries(1 << 30));
        test_store.compact(revision).unwrap();
        assert!(test_store.store.admit_late_entries(3 << 20));
        if should_wait {
            assert!(!test_store.store.admit_late_entries(2 << 20));
        } else {
            testkit::wait::eventually("admitted", || test_store.store.admit_late_entries(1 << 30));
        }
    }
}
