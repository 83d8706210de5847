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
struct CutBackend {
    live: MemoryBackend,
    kept: Mutex<Vec<Batch>>,
    cut: AtomicBool,
}

impl CutBackend {
    /// The backend after a crash: the commits before the cut.
    fn after_crash(&self) -> Arc<CutBackend> {
        let next = CutBackend::default();
        for batch in self.kept.lock().unwrap().drain(..) {
            next.commit(&batch).unwrap();
        }
        Arc::new(next)
    }
}

impl Backend for CutBackend {
    fn commit(&self, batch: &Batch) -> Result<(), BackendError> {
        if !self.cut.load(Acquire) {
            self.kept.lock().unwrap().push(batch.clone());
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

/// The lease of some keys.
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
    /// From now on nothing reaches the backend.
    Cut,
    /// Crash and replay.
    Restart,
    /// Close properly and open again.
    Reopen,
}

fn key() -> impl Strategy<Value = Vec<u8>> {
    proptest::collection::vec(prop_oneof![Just(0u8), Just(b'a'), Just(b'b')], 1..4)
}

fn end() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![2 => Just(vec![]), 1 => Just(vec![0]), 3 => key()]
}

fn change() -> impl Strategy<Value = Change> {
    let value = proptest::collection::vec(any::<u8>(), 0..5);
    prop_oneof![
        4 => (key(), value, prop_oneof![3 => Just(0), 1 => Just(LEASE)])
            .prop_map(|(key, value, lease)| Change::Put(key, value, lease)),
        1 => (key(), end()).prop_map(|(key, end)| Change::Delete(key, end)),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        20 => change().prop_map(|change| Step::Txn(vec![change])),
        6 => proptest::collection::vec(change(), 2..5).prop_map(Step::Txn),
        2 => (0i64..8).prop_map(Step::Compact),
        2 => Just(Step::Flush),
        1 => Just(Step::Cut),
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
        // Small, so that rows are read from pending rows, cache and backend.
        row_cache_bytes: 4096,
        flush_interval: std::time::Duration::from_millis(1),
        ..config()
    }
}

struct World {
    log: Log,
    backend: Arc<CutBackend>,
    model: Keyspace,
    compacted: i64,
}

impl World {
    fn new() -> Self {
        let backend = Arc::new(CutBackend::default());
        let mut log = Log::with(test_config(), backend.clone());
        log.grant(LEASE);
        World {
            log,
            backend,
            model: Keyspace::default(),
            compacted: -1,
        }
    }

    fn step(mut self, step: Step) -> Self {
        match step {
            Step::Txn(changes) => {
                let internal = match &changes[..] {
                    [one] => internal(request(one)),
                    many => internal(txn(request::txn(many.iter().map(request)))),
                };
                for change in &changes {
                    match request(change) {
                        Request::RequestPut(put) => _ = self.model.put(&put),
                        Request::RequestDeleteRange(of) => {
                            _ = self.model.delete(&of.key, &of.range_end)
                        }
                        other => unreachable!("{other:?}"),
                    }
                }
                self.model.commit();
                let applied = self.log.apply(internal);
                assert!(applied.outcome.is_ok());
                assert_eq!(applied.revision, self.model.revision);
            }
            Step::Compact(below) => {
                let at = self.model.revision - below;
                let expected = at > self.compacted;
                assert_eq!(self.log.compact(at).is_ok(), expected);
                self.compacted = self.compacted.max(at);
            }
            Step::Flush => self.log.store.flush().unwrap(),
            Step::Cut => self.backend.cut.store(true, Release),
            Step::Restart => self = self.restart(drop),
            Step::Reopen => self = self.restart(|store| store.close().unwrap()),
        }
        self
    }

    fn restart(self, end: impl FnOnce(Store)) -> Self {
        end(self.log.store);
        let backend = self.backend.after_crash();
        let mut store = Store::open_on(test_config(), backend.clone()).unwrap();
        for (at, data) in self.log.entries.iter().enumerate() {
            store.apply(at as u64 + 1, 1, data).unwrap();
        }
        store.publish().unwrap();
        World {
            log: Log {
                store,
                entries: self.log.entries,
            },
            backend,
            ..self
        }
    }

    fn check(&self, key: &[u8], end: &[u8], back: i64, limit: i64) {
        let reader = self.log.store.reader();
        let current = self.model.revision;
        assert_eq!(reader.revision(), current);
        assert_eq!(reader.compact_revision(), self.compacted);
        let revision = (current - back).max(1);
        let request = RangeRequest {
            revision,
            limit,
            ..request::range(key, end)
        };
        let answer = reader.range(&request);
        if revision < self.compacted {
            assert_eq!(answer, Err(ApplyError::Compacted));
            return;
        }
        let answer = answer.unwrap();
        let expected = self.model.range(key, end, revision);
        assert_eq!(answer.count, expected.len() as i64);
        let cut = if limit > 0 {
            expected.len().min(limit as usize)
        } else {
            expected.len()
        };
        assert_eq!(answer.kvs, expected[..cut]);
        assert_eq!(answer.more, cut < expected.len());
        let keys = reader.range(&request::keys_only(request));
        let without_value = |kv: &KeyValue| KeyValue {
            value: Default::default(),
            ..kv.clone()
        };
        let expected: Vec<KeyValue> = expected[..cut].iter().map(without_value).collect();
        assert_eq!(keys.unwrap().kvs, expected);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn the_store_is_its_model(
        steps in proptest::collection::vec((step(), key(), end(), 0i64..12, 0i64..4), 1..80)
    ) {
        let mut world = World::new();
        for (step, key, end, back, limit) in steps {
            world = world.step(step);
            world.check(&key, &end, back, limit);
            world.check(b"\0", b"\0", back, 0);
        }
        // Check the whole readable history, also in a store that was built only from the log.
        let twin = Log::new().replay_all(&world.log.entries);
        let ours = world.log.store.reader();
        let theirs = twin.store.reader();
        for revision in world.compacted.max(1)..=world.model.revision {
            world.check(b"\0", b"\0", world.model.revision - revision, 0);
            if revision >= world.compacted {
                // One store may return a stored hash, which assumes the previous compaction to be finished. Members
                // compare only hashes with the same compact revision.
                let ours = ours.hash_kv(revision).unwrap().0;
                let theirs = theirs.hash_kv(revision).unwrap().0;
                if ours.compact_revision == theirs.compact_revision {
                    prop_assert_eq!(ours, theirs);
                } else {
                    prop_assert_eq!(revision, world.compacted);
                }
            }
        }
    }
}

impl Log {
    fn replay_all(mut self, entries: &[bytes::Bytes]) -> Log {
        for data in entries {
            self.try_apply_bytes(data.clone()).unwrap();
        }
        self
    }
}
