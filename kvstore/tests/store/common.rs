//! Helpers for the integration tests: a store with its log, and shorthand constructors for requests.

use std::{path::PathBuf, sync::Arc};

use bytes::Bytes;
use kvstore::{
    Applied, ApplyError, Event, FatalError, Response, Store, StoreConfig,
    backend::{Backend, memory::MemoryBackend},
    pb::{
        etcdserverpb::{
            AlarmType, InternalRaftRequest, LeaseGrantRequest, RangeRequest, RangeResponse,
            RequestHeader, TxnRequest, TxnResponse, alarm_request::AlarmAction,
            request_op::Request,
        },
        membershippb::ClusterVersionSetRequest,
        mvccpb::KeyValue,
    },
    watch::Content,
};
use prost::Message;
use testkit::{internal, request};

pub(crate) use request::op;

/// The path of a file in `tests/fixtures`.
pub(crate) fn fixture(name: &str) -> PathBuf {
    format!("{}/tests/fixtures/{name}", env!("CARGO_MANIFEST_DIR")).into()
}

/// A store and the entries applied to it.
pub(crate) struct TestStore {
    pub store: Store,
    pub entries: Vec<Bytes>,
}

impl TestStore {
    pub(crate) fn new() -> Self {
        TestStore::with_backend(Arc::new(MemoryBackend::default()))
    }

    pub(crate) fn with_backend(backend: Arc<dyn Backend>) -> Self {
        TestStore::with_config(config(), backend)
    }

    pub(crate) fn with_config(config: StoreConfig, backend: Arc<dyn Backend>) -> Self {
        TestStore {
            store: Store::open_on(config, backend).unwrap(),
            entries: Vec::new(),
        }
    }

    /// Applies a request as the next entry and publishes it.
    pub(crate) fn apply(&mut self, request: InternalRaftRequest) -> Applied {
        self.try_apply(request).unwrap()
    }

    pub(crate) fn try_apply(
        &mut self,
        mut request: InternalRaftRequest,
    ) -> Result<Applied, FatalError> {
        let index = self.entries.len() as u64 + 1;
        request.header.get_or_insert_with(RequestHeader::default).id = index;
        self.try_apply_bytes(request.encode_to_vec().into())
    }

    pub(crate) fn try_apply_bytes(&mut self, data: Bytes) -> Result<Applied, FatalError> {
        self.entries.push(data.clone());
        let applied = self.store.apply(self.entries.len() as u64, 1, &data)?;
        self.store.publish()?;
        Ok(applied)
    }

    pub(crate) fn apply_ok(&mut self, request: InternalRaftRequest) -> Response {
        self.apply(request).outcome.unwrap()
    }

    pub(crate) fn apply_err(&mut self, request: InternalRaftRequest) -> ApplyError {
        self.apply(request).outcome.unwrap_err()
    }

    /// Returns the main revision after the put.
    pub(crate) fn put(&mut self, key: &str, value: &str) -> i64 {
        self.apply(internal_request(put(key, value))).revision
    }

    pub(crate) fn delete(&mut self, key: &str, end: &str) -> i64 {
        match self.apply_ok(internal_request(delete(key, end))) {
            Response::DeleteRange(response) => response.deleted,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn grant(&mut self, id: i64) {
        self.apply_ok(internal!(lease_grant = LeaseGrantRequest { id, ttl: 100 }));
    }

    pub(crate) fn compact(&mut self, revision: i64) -> Result<Response, ApplyError> {
        self.apply(internal!(compaction = request::compaction(revision)))
            .outcome
    }

    /// The events since `revision`, as watchers see them.
    pub(crate) fn events(&self, revision: i64) -> Vec<Event> {
        let hub = self.store.watch_hub();
        let stream = hub.open();
        let watch_all = request::watch("", "\0", revision);
        stream.create(watch_all, |_, _| Ok(()));
        while hub.deliver().unwrap() {}
        while hub.catch_up().unwrap() {}
        let mut events = Vec::new();
        while let Some(notification) = stream.try_next() {
            if let Content::Events { batch, .. } = notification.content {
                events.extend_from_slice(batch.events());
            }
        }
        events
    }

    pub(crate) fn set_cluster_version(&mut self, version: &str) {
        self.apply_ok(internal!(
            cluster_version_set = ClusterVersionSetRequest {
                ver: version.into(),
            }
        ));
    }

    /// Formats the records of a range as `key=value`, separated by spaces.
    pub(crate) fn format_range(&self, request: &RangeRequest) -> String {
        match self.store.reader().range(request) {
            Ok(response) => format_kvs(&response.kvs),
            Err(error) => error.to_string(),
        }
    }
}

pub(crate) fn config() -> StoreConfig {
    StoreConfig::new("unused")
}

pub(crate) fn format_kvs(kvs: &[kvstore::pb::mvccpb::KeyValue]) -> String {
    let format_kv = |kv: &kvstore::pb::mvccpb::KeyValue| {
        format!(
            "{}={}",
            String::from_utf8_lossy(&kv.key),
            String::from_utf8_lossy(&kv.value)
        )
    };
    kvs.iter().map(format_kv).collect::<Vec<_>>().join(" ")
}

/// Wraps a request in an `InternalRaftRequest`.
pub(crate) fn internal_request(request: impl Into<Request>) -> InternalRaftRequest {
    let mut internal = InternalRaftRequest::default();
    match request.into() {
        Request::RequestPut(put) => internal.put = Some(put),
        Request::RequestRange(range) => internal.range = Some(range),
        Request::RequestDeleteRange(delete) => internal.delete_range = Some(delete),
        Request::RequestTxn(txn) => internal.txn = Some(txn),
    }
    internal
}

pub(crate) fn put(key: &str, value: &str) -> Request {
    Request::RequestPut(request::put(key, value))
}

pub(crate) fn range(key: &str, end: &str) -> Request {
    Request::RequestRange(request::range(key, end))
}

pub(crate) fn delete(key: &str, end: &str) -> Request {
    Request::RequestDeleteRange(request::delete(key, end))
}

pub(crate) fn txn(request: TxnRequest) -> Request {
    Request::RequestTxn(request)
}

pub(crate) fn read_range(test_store: &TestStore, request: &RangeRequest) -> RangeResponse {
    test_store.store.reader().range(request).unwrap()
}

/// The record of an existing key.
pub(crate) fn get(test_store: &TestStore, key: &str) -> KeyValue {
    read_range(test_store, &request::range(key, ""))
        .kvs
        .swap_remove(0)
}

pub(crate) fn run_txn(test_store: &mut TestStore, request: TxnRequest) -> TxnResponse {
    match test_store.apply_ok(internal_request(txn(request))) {
        Response::Txn(response) => response,
        other => panic!("{other:?}"),
    }
}

/// Returns a store after the puts a=1, b=2, c=3, a=4 and d=0 at revisions 2 to 6, so that neither revisions nor values
/// are in key order.
pub(crate) fn store_with_five_puts() -> TestStore {
    let mut test_store = TestStore::new();
    for (key, value) in [("a", "1"), ("b", "2"), ("c", "3"), ("a", "4"), ("d", "0")] {
        test_store.put(key, value);
    }
    test_store
}

/// Builds an alarm request for `member_id`.
pub(crate) fn alarm(action: AlarmAction, member_id: u64, alarm: AlarmType) -> InternalRaftRequest {
    internal!(alarm = request::alarm(action, member_id, alarm))
}
