//! Compares the store with a model that keeps every past state: at all revisions, after compactions, and after crashes
//! that lose everything not yet in the backend.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering::*},
};

use kvstore::{
    ApplyError, Store, StoreConfig,
    backend::{Backend, BackendError, Batch, View, memory::MemoryBackend},
    pb::{
        etcdserverpb::{RangeRequest, request_op::Request},
        mvccpb::KeyValue,
    },
};
use proptest::prelude::*;
use testkit::{keyspace::Keyspace, request};

use crate::common::*;

/// A backend that can lose its last commits in a crash.
#[derive(Default)]
struct CrashableBackend {
    live: MemoryBackend,
    durable_commits: Mutex<Vec<Batch>>,
    is_losing_commits: AtomicBool,
}

impl CrashableBackend {
    /// Returns the backend as it would be after a crash, with only the durable commits.
    fn after_crash(&self) -> Arc<CrashableBackend> {
        let next = CrashableBackend::default();
        for batch in self.durable_commits.lock().unwrap().drain(..) {
            next.commit(&batch).unwrap();
        }
        Arc::new(next)
    }
}

impl Backend for CrashableBackend {
    fn commit(&self, batch: &Batch) -> Result<(), BackendError> {
        if !self.is_losing_commits.load(Acquire) {
            self.durable_commits.lock().unwrap().push(batch.clone());
        }
        self.live.commit(batch)
    }

    fn view(&self) -> Result<Arc<dyn View>, BackendError> {
        self.live.view()
    }

    fn size(&self) -> u64 {
        self.live.size()
    }

    fn size_in_use(&self) -> u64 {
        self.live.size_in_use()
    }
}

/// The lease that some keys are attached to.
const LEASE: i64 = 7;

#[derive(Clone, Debug)]
enum Change {
    Put(Vec<u8>, Vec<u8>, i64),
    Delete(Vec<u8>, Vec<u8>),
}

#[derive(Clone, Debug)]
enum Step {
    Txn(Vec<Change>),
    /// Compact at this many revisions below the current one.
    Compact(i64),
    /// Flush everything to the backend.
    Flush,
    /// From now on, commits are not durable.
    LoseCommits,
    /// Crash and replay.
    Restart,
    /// Close cleanly and reopen.
    Reopen,
}

fn key() -> impl Strategy<Value = Vec<u8>> {
    proptest::collection::vec(prop_oneof![Just(0u8), Just(b'a'), Just(b'b')], 1..4)
}

fn range_end() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![2 => Just(vec![]), 1 => Just(vec![0]), 3 => key()]
}

fn change() -> impl Strategy<Value = Change> {
    let value = proptest::collection::vec(any::<u8>(), 0..5);
    prop_oneof![
        4 => (key(), value, prop_oneof![3 => Just(0), 1 => Just(LEASE)])
            .prop_map(|(key, value, lease)| Change::Put(key, value, lease)),
        1 => (key(), range_end()).prop_map(|(key, end)| Change::Delete(key, end)),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        20 => change().prop_map(|change| Step::Txn(vec![change])),
        6 => proptest::collection::vec(change(), 2..5).prop_map(Step::Txn),
        2 => (0i64..8).prop_map(Step::Compact),
        2 => Just(Step::Flush),
        1 => Just(Step::LoseCommits),
        1 => Just(Step::Restart),
        1 => Just(Step::Reopen),
    ]
}

fn request(change: &Change) -> Request {
    match change {
        Change::Put(key, value, lease) => {
            Request::RequestPut(request::leased_put(key, value, *lease))
        }
        Change::Delete(key, end) => Request::RequestDeleteRange(request::delete(key, end)),
    }
}

fn test_config() -> StoreConfig {
    StoreConfig {
        // The cache is small, so that reads hit the pending rows, the cache and the backend.
        row_cache_bytes: 4096,
        flush_interval: std::time::Duration::from_millis(1),
        ..config()
    }
}

struct Simulation {
    test_store: TestStore,
    backend: Arc<CrashableBackend>,
    model: Keyspace,
    compact_revision: i64,
}

impl Simulation {
    fn new() -> Self {
        let backend = Arc::new(CrashableBackend::default());
        let mut test_store = TestStore::with_config(test_config(), backend.clone());
        test_store.grant(LEASE);
        Simulation {
            test_store,
            backend,
            model: Keyspace::default(),
            compact_revision: -1,
        }
    }

    fn step(mut self, step: Step) -> Self {
        match step {
            Step::Txn(changes) => {
                let internal = match &changes[..] {
                    [change] => internal_request(request(change)),
                    many => internal_request(txn(request::txn(many.iter().map(request)))),
                };
                for change in &changes {
                    match request(change) {
                        Request::RequestPut(put) => _ = self.model.put(&put),
                        Request::RequestDeleteRange(delete) => {
                            _ = self.model.delete(&delete.key, &delete.range_end)
                        }
                        other => unreachable!("{other:?}"),
                    }
                }
                self.model.commit();
                let applied = self.test_store.apply(internal);
                assert!(applied.outcome.is_ok());
                assert_eq!(applied.revision, self.model.revision);
            }
            Step::Compact(revisions_back) => {
                let revision = self.model.revision - revisions_back;
                let should_succeed = revision > self.compact_revision;
                assert_eq!(self.test_store.compact(revision).is_ok(), should_succeed);
                self.compact_revision = self.compact_revision.max(revision);
            }
            Step::Flush => self.test_store.store.flush().unwrap(),
            Step::LoseCommits => self.backend.is_losing_commits.store(true, Release),
            Step::Restart => self = self.restart(drop),
            Step::Reopen => self = self.restart(|store| store.close().unwrap()),
        }
        self
    }

    fn restart(self, stop: impl FnOnce(Store)) -> Self {
        stop(self.test_store.store);
        let backend = self.backend.after_crash();
        let mut store = Store::open_on(test_config(), backend.clone()).unwrap();
        for (position, data) in self.test_store.entries.iter().enumerate() {
            store.apply(position as u64 + 1, 1, data).unwrap();
        }
        store.publish().unwrap();
        Simulation {
            test_store: TestStore {
                store,
                entries: self.test_store.entries,
            },
            backend,
            ..self
        }
    }

    fn check(&self, key: &[u8], end: &[u8], revisions_back: i64, limit: i64) {
        let reader = self.test_store.store.reader();
        let current = self.model.revision;
        assert_eq!(reader.revision(), current);
        assert_eq!(reader.compact_revision(), self.compact_revision);
        let revision = (current - revisions_back).max(1);
        let request = RangeRequest {
            revision,
            limit,
            ..request::range(key, end)
        };
        let response = reader.range(&request);
        if revision < self.compact_revision {
            assert_eq!(response, Err(ApplyError::Compacted));
            return;
        }
        let response = response.unwrap();
        let expected = self.model.range(key, end, revision);
        assert_eq!(response.count, expected.len() as i64);
        let returned_len = if limit > 0 {
            expected.len().min(limit as usize)
        } else {
            expected.len()
        };
        assert_eq!(response.kvs, expected[..returned_len]);
        assert_eq!(response.more, returned_len < expected.len());
        let keys = reader.range(&request::keys_only(request));
        let without_value = |kv: &KeyValue| KeyValue {
            value: Default::default(),
            ..kv.clone()
        };
        let expected: Vec<KeyValue> = expected[..returned_len].iter().map(without_value).collect();
        assert_eq!(keys.unwrap().kvs, expected);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn the_store_matches_its_model(
        steps in proptest::collection::vec((step(), key(), range_end(), 0i64..12, 0i64..4), 1..80)
    ) {
        let mut simulation = Simulation::new();
        for (step, key, end, revisions_back, limit) in steps {
            simulation = simulation.step(step);
            simulation.check(&key, &end, revisions_back, limit);
            simulation.check(b"\0", b"\0", revisions_back, 0);
        }
        // Check the entire readable history, and compare it with a store that was built only from the log.
        let replayed = TestStore::new().replay_all(&simulation.test_store.entries);
        let reader = simulation.test_store.store.reader();
        let replayed_reader = replayed.store.reader();
        for revision in simulation.compact_revision.max(1)..=simulation.model.revision {
            simulation.check(b"\0", b"\0", simulation.model.revision - revision, 0);
            if revision >= simulation.compact_revision {
                // One store may return a stored hash, which assumes the previous compaction to be finished. Members
                // compare only hashes with the same compact revision.
                let hash = reader.hash_kv(revision).unwrap().0;
                let replayed_hash = replayed_reader.hash_kv(revision).unwrap().0;
                if hash.compact_revision == replayed_hash.compact_revision {
                    prop_assert_eq!(hash, replayed_hash);
                } else {
                    prop_assert_eq!(revision, simulation.compact_revision);
                }
            }
        }
    }
}

impl TestStore {
    fn replay_all(mut self, entries: &[bytes::Bytes]) -> TestStore {
        for data in entries {
            self.try_apply_bytes(data.clone()).unwrap();
        }
        self
    }
}
