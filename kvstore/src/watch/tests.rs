//! Tests of the watch hub on a real store. The tests drive the hub step by step.

mod contract;
mod large;
mod resource_usage;
mod rules;
mod slow;

use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use prost::Message;
use testkit::{
    internal,
    request::{self, watch},
};

use super::{Content, Notification, WatchHub, WatchStream, limits::Limits};
use crate::{
    ApplyError, Reader, Store, StoreConfig,
    backend::memory::MemoryBackend,
    pb::{
        etcdserverpb::{
            InternalRaftRequest, ResponseHeader, WatchCreateRequest, WatchResponse,
            request_op::Request,
        },
        mvccpb::{self, event::EventType},
    },
};

/// A store with its applied index and its watch hub.
struct Fixture {
    store: Store,
    backend: Arc<MemoryBackend>,
    index: u64,
    hub: WatchHub,
}

impl Fixture {
    fn new() -> Self {
        let backend = Arc::new(MemoryBackend::default());
        let store = Store::open_on(StoreConfig::new("unused"), backend.clone()).unwrap();
        Fixture {
            hub: store.watch_hub(),
            store,
            backend,
            index: 0,
        }
    }

    fn set_limits(&self, limits: Limits) {
        self.hub.inner.registry.lock().limits = limits;
    }

    /// Applies an entry without publishing it.
    fn apply(&mut self, request: &InternalRaftRequest) {
        self.index += 1;
        let header = Some(request::header(self.index));
        let request = InternalRaftRequest {
            header,
            ..request.clone()
        };
        let data = request.encode_to_vec().into();
        let applied = self.store.apply(self.index, 1, &data).unwrap();
        assert!(
            applied.outcome.is_ok(),
            "{request:?}: {:?}",
            applied.outcome
        );
    }

    /// Applies and publishes an entry. Returns the revision.
    fn apply_and_publish(&mut self, request: InternalRaftRequest) -> i64 {
        self.apply(&request);
        self.store.publish().unwrap();
        self.store.reader().revision()
    }

    fn put(&mut self, key: &str, value: &str) -> i64 {
        self.apply_and_publish(put(key, value))
    }

    fn delete(&mut self, key: &str, end: &str) -> i64 {
        self.apply_and_publish(delete(key, end))
    }

    fn compact(&mut self, revision: i64) {
        self.apply_and_publish(compaction(revision));
    }

    /// Delivers as many events as the queues can hold.
    fn deliver_all(&self) {
        while self.hub.deliver().unwrap() {}
        while self.hub.catch_up().unwrap() {}
    }

    fn watch(&self, request: WatchCreateRequest) -> WatchStream {
        let stream = self.hub.open();
        stream.create(request, |_, _| Ok(()));
        stream
    }

    /// Delivers everything and returns what the stream received.
    fn receive_all(&self, stream: &WatchStream) -> Vec<String> {
        let mut received = Vec::new();
        loop {
            self.deliver_all();
            let before = received.len();
            received.extend(drain(stream).iter().map(format_notification));
            if received.len() == before {
                return received;
            }
        }
    }
}

fn put(key: &str, value: &str) -> InternalRaftRequest {
    internal!(put = request::put(key, value))
}

fn delete(key: &str, end: &str) -> InternalRaftRequest {
    internal!(delete_range = request::delete(key, end))
}

fn compaction(revision: i64) -> InternalRaftRequest {
    internal!(compaction = request::compaction(revision))
}

fn txn(operations: Vec<Request>) -> InternalRaftRequest {
    internal!(txn = request::txn(operations))
}

/// Returns all queued notifications of a stream, one per watcher.
fn drain(stream: &WatchStream) -> Vec<Notification> {
    std::iter::from_fn(|| stream.try_next())
        .flat_map(split_by_watcher)
        .collect()
}

/// Splits a shared notification into one per watcher.
fn split_by_watcher(shared: Notification) -> impl Iterator<Item = Notification> {
    let ids = std::iter::once(shared.watch_id).chain(shared.others.clone());
    ids.map(move |watch_id| Notification {
        watch_id,
        others: Vec::new(),
        ..shared.clone()
    })
}

/// Returns the messages of a notification, as a client receives them.
fn responses(
    notification: &Notification,
    fragment_bytes: usize,
) -> Result<Vec<WatchResponse>, ApplyError> {
    // The reader only contributes its cancellation.
    static READER: LazyLock<Reader> = LazyLock::new(|| Fixture::new().store.reader());
    let header = ResponseHeader::default();
    let Content::LargeRevision(events) = &notification.content else {
        let messages = notification.messages(&header, fragment_bytes);
        return Ok(messages.iter().map(|message| message.to_pb()).collect());
    };
    let mut responses = Vec::new();
    let mut rest = Some(*events.clone());
    while let Some(events) = rest {
        let mut message = events.message(&READER, &header, fragment_bytes)?;
        let mut encoded = Vec::new();
        while message.response.bytes_left() > 0 {
            let chunk_bytes = (encoded.len() / 4).max(20);
            let max_len = encoded.len() + message.response.max_chunk_bytes(chunk_bytes);
            message.response.read(chunk_bytes, &mut encoded)?;
            assert!(encoded.len() <= max_len);
        }
        let response = WatchResponse::decode(&encoded[..]).unwrap();
        assert!(response.encode_to_vec() == encoded);
        responses.push(response);
        rest = message.rest;
    }
    Ok(responses)
}

/// Formats a notification as `id@revision` followed by its content. Puts are `key=value`, deletes are `-key`, and
/// previous values are in parentheses.
fn format_notification(notification: &Notification) -> String {
    let response = responses(notification, usize::MAX).unwrap().remove(0);
    let id = response.watch_id;
    let revision = response.header.unwrap().revision;
    let content = match &notification.content {
        Content::Created => "created".into(),
        Content::Refused(reason) => format!("refused: {reason}"),
        Content::Canceled => "canceled".into(),
        Content::Compacted(compact_revision) => format!("compacted {compact_revision}"),
        Content::Progress => "progress".into(),
        Content::Events { .. } | Content::LargeRevision(_) => {
            let events = response.events.iter().map(format_event);
            events.collect::<Vec<_>>().join(" ")
        }
    };
    format!("{id}@{revision} {content}")
}

fn format_event(event: &mvccpb::Event) -> String {
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    let kv = event.kv.as_ref().unwrap();
    let previous = event.prev_kv.as_ref();
    let previous = previous.map_or(String::new(), |kv| format!("({})", text(&kv.value)));
    if event.r#type == EventType::Delete as i32 {
        format!("-{}{previous}", text(&kv.key))
    } else {
        format!("{}={}{previous}", text(&kv.key), text(&kv.value))
    }
}
