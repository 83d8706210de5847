//! Encodes the responses of an upstream watch for its clients.
//!
//! Invariant: the proxy holds one copy of a revision, however many clients receive it. A namespace needs a second one while
//! it is removed from the keys.

use std::sync::Arc;

use bytes::Bytes;
use kvstore::pb::etcdserverpb::WatchResponse;
use node_client::{
    encoded_events::EncodedEvents,
    namespace::{Keys, Namespace},
};
use prost::Message;

use super::outbox::EncodedResponse;

/// A response from a member.
pub(super) struct UpstreamResponse {
    /// The response without its events.
    pub(super) head: WatchResponse,
    pub(super) events: EncodedEvents,
}

impl UpstreamResponse {
    pub(super) fn new(
        mut head: WatchResponse,
        mut events: EncodedEvents,
        namespace: &Namespace,
    ) -> Self {
        head.events = Vec::new();
        if !namespace.0.is_empty() {
            for part in &mut events.parts {
                let mut response = decode(part.clone());
                response.translate(namespace);
                *part = response.encode_to_vec().into();
            }
        }
        UpstreamResponse { head, events }
    }

    /// Returns a copy without the events before `revision`.
    pub(super) fn starting_at(&self, revision: i64) -> Self {
        let mut events = EncodedEvents::default();
        for part in &self.events.parts {
            let mut part = part.clone();
            if events.count == 0 {
                let mut response = decode(part);
                (response.events).retain(|event| {
                    event
                        .kv
                        .as_ref()
                        .is_some_and(|kv| kv.mod_revision >= revision)
                });
                part = response.encode_to_vec().into();
            }
            // The part is valid.
            let _ = events.append(&part);
        }
        UpstreamResponse {
            head: self.head.clone(),
            events,
        }
    }

    /// Returns the messages for a client: one, or several fragments if the response is large.
    pub(super) fn messages(&self, allows_fragments: bool) -> Vec<Arc<EncodedResponse>> {
        let fragment_count = if allows_fragments {
            self.events.parts.len().saturating_sub(1)
        } else {
            0
        };
        let (fragments, rest) = self.events.parts.split_at(fragment_count);
        let message = |fragment, parts: &[Bytes]| {
            let head = WatchResponse {
                fragment,
                ..self.head.clone()
            };
            EncodedResponse::new(head, parts)
        };
        let fragments = fragments.chunks(1).map(|part| message(true, part));
        fragments.chain([message(false, rest)]).collect()
    }
}

fn decode(valid: Bytes) -> WatchResponse {
    WatchResponse::decode(valid).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use kvstore::pb::mvccpb::{Event, KeyValue};
    use node_api::grpc::frames;

    use super::{super::outbox::Outbox, *};

    const PART_BYTES: usize = 1 << 20;

    fn response(revisions: std::ops::Range<i64>) -> WatchResponse {
        let event = |mod_revision| Event {
            kv: Some(KeyValue {
                mod_revision,
                value: vec![7; PART_BYTES / 3].into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        WatchResponse {
            watch_id: 9,
            events: revisions.map(event).collect(),
            ..Default::default()
        }
    }

    /// Returns what a client receives as watcher 9.
    async fn receive(response: &UpstreamResponse, allows_fragments: bool) -> Vec<WatchResponse> {
        let outbox = Outbox::default();
        outbox.push(9, &response.messages(allows_fragments));
        outbox.close(tonic::Status::ok(""));
        let mut received = Vec::new();
        while let Ok(bytes) = outbox.next().await {
            assert!(bytes.len() < PART_BYTES + 100);
            received.extend(bytes);
        }
        assert!(outbox.has_capacity());
        let mut received = Bytes::from(received);
        std::iter::from_fn(|| frames::split_first(&mut received))
            .map(decode)
            .collect()
    }

    #[tokio::test]
    async fn a_client_gets_one_message_or_fragments_from_any_revision() {
        let mut events = EncodedEvents::default();
        let mut head = WatchResponse::default();
        for fragment in [1..6, 6..9, 9..11].map(response) {
            head = events.append(&fragment.encode_to_vec().into()).unwrap();
        }
        assert!(head == response(10..11));
        assert_eq!((events.first_revision, events.count), (Some(1), 10));
        let upstream = UpstreamResponse::new(head, events, &Namespace::default());
        for first in 1..11 {
            let rest = upstream.starting_at(first);
            assert!(
                receive(&rest, false).await == [response(first..11)],
                "{first}"
            );
            let fragments = receive(&rest, true).await;
            let last = fragments.iter().position(|fragment| !fragment.fragment);
            assert_eq!(last, Some(fragments.len() - 1));
            let events = fragments.into_iter().flat_map(|fragment| fragment.events);
            assert!(events.eq(response(first..11).events), "{first}");
        }
        assert_eq!(upstream.starting_at(11).events.first_revision, None);
    }
}
