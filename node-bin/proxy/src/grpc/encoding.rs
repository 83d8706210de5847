//! Encodes the responses of an upstream watch for its clients.
//!
//! Invariant: the proxy holds one copy of a revision, however many clients receive it, plus the fragment that it is
//! converting.

use std::sync::Arc;

use bytes::Bytes;
use kvstore::pb::etcdserverpb::WatchResponse;
use node_client::namespace::{Keys, Namespace};
use prost::Message;

use super::outbox::EncodedResponse;

/// Target size of a part, which is also a fragment for clients that accept them.
const PART_BYTES: usize = 1 << 20;

/// A response from a member.
pub(super) struct UpstreamResponse {
    /// The response without its events.
    pub(super) head: WatchResponse,
    /// The encoded events. Each part is a valid `WatchResponse` without other fields.
    parts: Vec<Bytes>,
    /// The revision of the first event.
    pub(super) oldest_revision: Option<i64>,
    pub(super) event_count: usize,
}

impl UpstreamResponse {
    /// Converts the `last` fragment of a response and the `earlier` ones, which must be valid.
    pub(super) fn new(earlier: Vec<Bytes>, mut last: WatchResponse, namespace: &Namespace) -> Self {
        let last_events = WatchResponse {
            events: std::mem::take(&mut last.events),
            ..Default::default()
        };
        let mut response = UpstreamResponse::without_events(last);
        for mut fragment in earlier.into_iter().map(decode).chain([last_events]) {
            fragment.translate(namespace);
            response.push(fragment, 0);
        }
        response
    }

    fn without_events(head: WatchResponse) -> Self {
        UpstreamResponse {
            head,
            parts: Vec::new(),
            oldest_revision: None,
            event_count: 0,
        }
    }

    /// Returns a copy without the events before `revision`.
    pub(super) fn starting_at(&self, revision: i64) -> Self {
        let mut rest = UpstreamResponse::without_events(self.head.clone());
        for (index, part) in self.parts.iter().enumerate() {
            rest.push(decode(part.clone()), revision);
            if rest.event_count > 0 {
                rest.parts.extend_from_slice(&self.parts[index + 1..]);
                break;
            }
        }
        rest
    }

    /// Appends a fragment's events from `first_revision` onwards.
    fn push(&mut self, fragment: WatchResponse, first_revision: i64) {
        let mut part = WatchResponse::default();
        let mut bytes = 0;
        for event in fragment.events {
            let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            if revision < first_revision {
                continue;
            }
            self.oldest_revision.get_or_insert(revision);
            self.event_count += 1;
            bytes += event.encoded_len();
            if bytes > PART_BYTES && !part.events.is_empty() {
                self.parts.push(part.encode_to_vec().into());
                part.events.clear();
                bytes = event.encoded_len();
            }
            part.events.push(event);
        }
        if !part.events.is_empty() {
            self.parts.push(part.encode_to_vec().into());
        }
    }

    /// Returns the messages for a client: one, or several fragments if the response is large.
    pub(super) fn messages(&self, allows_fragments: bool) -> Vec<Arc<EncodedResponse>> {
        let fragment_count = if allows_fragments {
            self.parts.len().saturating_sub(1)
        } else {
            0
        };
        let (fragments, rest) = self.parts.split_at(fragment_count);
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
        let earlier =
            [response(1..6), response(6..9)].map(|fragment| fragment.encode_to_vec().into());
        let upstream =
            UpstreamResponse::new(earlier.into(), response(9..11), &Namespace::default());
        assert_eq!(
            (upstream.oldest_revision, upstream.event_count),
            (Some(1), 10)
        );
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
        assert_eq!(upstream.starting_at(11).oldest_revision, None);
    }
}
