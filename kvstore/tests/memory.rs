//! Checks that a large delete uses little memory per key, from applying it until the next compaction.
//!
//! This binary has only one test, because the allocator counts the allocations of the whole process.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use kvstore::{
    Store, StoreConfig,
    pb::etcdserverpb::{InternalRaftRequest, LeaseRevokeRequest},
    watch::Content,
};
use prost::Message;
use testkit::allocator::{CountingAllocator, LIVE_BYTES, PEAK_BYTES};
use testkit::{internal, request, wait::eventually_within};

const KEYS: usize = 150_000;
const LEASE: i64 = 7;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

fn apply(store: &mut Store, mut entry: InternalRaftRequest) {
    let index = store.applied().0 + 1;
    entry.header = Some(request::header(index));
    let applied = store.apply(index, 1, &entry.encode_to_vec().into());
    applied.unwrap().outcome.unwrap();
    store.publish().unwrap();
}

/// Returns the peak additional bytes per key that `delete` uses, and the number of events for a watcher of
/// `watch_key..z`.
fn measure(delete: InternalRaftRequest, watch_key: &str, prev_kv: bool) -> (usize, usize) {
    let dir = tempfile::tempdir().unwrap();
    let mut config = StoreConfig::new(dir.path().join("db"));
    // With small caches, evictions cannot offset the cost of the delete.
    config.scale_to_memory_limit(0);
    config.compaction_batch_rows = 5000;
    let mut store = Store::open(config).unwrap();
    store.defer_reads(|_| false);
    apply(
        &mut store,
        internal!(lease_grant = request::grant_lease(LEASE, 100)),
    );
    let lease = delete.lease_revoke.as_ref().map_or(0, |revoke| revoke.id);
    for first in (0..KEYS).step_by(100) {
        let key = |number| format!("/registry/events/some-namespace/runaway-report-{number:07}");
        let puts = (first..first + 100).map(|number| request::leased_put(key(number), "v", lease));
        apply(&mut store, internal!(txn = request::txn(puts)));
    }
    store.flush().unwrap();
    let hub = store.watch_hub();
    let reader = store.reader();
    hub.stream_revisions_above(1 << 20);
    let stream = hub.open();
    let mut watch = request::watch(watch_key, "z", 0);
    watch.prev_kv = prev_kv;
    stream.create(watch, |_, _| Ok(()));

    let before = LIVE_BYTES.load(Relaxed);
    PEAK_BYTES.store(before, Relaxed);
    apply(&mut store, delete);
    assert_eq!(store.outcome().deleted as usize, KEYS);
    while hub.deliver().unwrap() {}
    while hub.catch_up().unwrap() {}
    let mut events = 0;
    while let Some(notification) = stream.try_next() {
        if let Content::LargeRevision(revision) = notification.content {
            let message = revision.message(&reader, &Default::default(), usize::MAX);
            let mut response = message.unwrap().response;
            events += response.counts().0;
            while response.bytes_left() > 0 {
                response.read(256 << 10, &mut Vec::new()).unwrap();
            }
        }
    }
    drop(stream);
    store.flush().unwrap();
    let bytes = (PEAK_BYTES.swap(before, Relaxed) - before) / KEYS;

    apply(&mut store, internal!(put = request::put("later", "")));
    apply(
        &mut store,
        internal!(compaction = request::compaction(reader.revision())),
    );
    let is_compacted = || reader.finished_compaction() >= reader.revision();
    eventually_within(Duration::from_secs(600), "compacted", is_compacted);
    // At this number of keys, the compaction's list of rows has just doubled, which is its worst case.
    let compaction_bytes = (PEAK_BYTES.load(Relaxed) - before) / KEYS;
    assert!(
        compaction_bytes <= 120,
        "compaction: {compaction_bytes} bytes per key"
    );
    (bytes, events)
}

#[test]
fn a_large_delete_takes_little_memory_per_key() {
    let range = || internal!(delete_range = request::delete("/", "0"));
    let txn = internal!(txn = request::txn([request::with_prev_kv(request::delete("/", "0"))]));
    let revoke = internal!(lease_revoke = LeaseRevokeRequest { id: LEASE });
    for (name, delete, watch_key, prev_kv, expected) in [
        ("range", range(), "other", false, 0),
        ("transaction", txn, "other", false, 0),
        ("lease", revoke, "other", false, 0),
        ("watched range", range(), "/", false, KEYS),
        ("watched with prev_kv", range(), "/", true, KEYS),
    ] {
        let (bytes, events) = measure(delete, watch_key, prev_kv);
        assert!(bytes <= 100, "{name}: {bytes} bytes per key");
        assert_eq!(events, expected, "{name}");
    }
}
