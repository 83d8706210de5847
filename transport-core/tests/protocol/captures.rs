//! Every capture of real etcd traffic can be decoded, and its messages round-trip through the encoder.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use transport_core::{
    MemberId,
    frame::{MessageEncoder, MsgAppDecoder, MsgAppEncoder, snapshot},
    handshake::{DialVerdict, Headers, PostVerdict, StreamKind, Version},
    raftpb::{Message, MessageType, decode_message, encode_message},
};

use crate::support::{
    CapturedMessage, captured_messages, chunks, fixture, read_messages, stream_body,
};

/// The chunk sizes in which a decoder is fed: all at once, byte by byte, and in uneven chunks.
const CHUNK_SIZES: [&[usize]; 4] = [&[usize::MAX >> 1], &[1], &[7, 1, 64, 3], &[4096]];

fn read_append_stream(body: &Bytes, sizes: &[usize]) -> Vec<Message> {
    let mut decoder = MsgAppDecoder::new(MemberId(0x22), MemberId(0x11));
    let mut messages = Vec::new();
    for chunk in chunks(body, sizes) {
        decoder.feed(chunk);
        while let Some(message) = decoder.next().unwrap() {
            messages.push(message);
        }
    }
    decoder.finish().unwrap();
    messages
}

fn count_by_type(messages: &[Message]) -> BTreeMap<MessageType, usize> {
    let mut counts = BTreeMap::new();
    for message in messages {
        *counts.entry(message.kind().unwrap()).or_default() += 1;
    }
    counts
}

#[test]
fn message_streams_of_all_etcd_versions_round_trip() {
    use MessageType::*;
    let expected: [(&str, &[(MessageType, usize)]); 6] = [
        (
            "message-from-3.4.23.http",
            &[
                (AppendResponse, 2),
                (RequestVote, 1),
                (RequestVoteResponse, 1),
                (Heartbeat, 125),
                (HeartbeatResponse, 1),
                (TimeoutNow, 1),
                (ReadIndexResponse, 1),
            ],
        ),
        (
            "message-from-3.5.1.http",
            &[
                (Propose, 4),
                (AppendResponse, 17),
                (RequestVote, 1),
                (RequestVoteResponse, 1),
                (Heartbeat, 9),
                (HeartbeatResponse, 117),
                (ReadIndex, 1),
            ],
        ),
        (
            "message-from-3.6.16-follower.http",
            &[
                (Propose, 3),
                (AppendResponse, 109),
                (RequestVote, 1),
                (RequestVoteResponse, 1),
                (Heartbeat, 18),
                (HeartbeatResponse, 118),
                (ReadIndex, 3),
                (RequestPreVoteResponse, 1),
            ],
        ),
        (
            "message-from-3.6.16-leader.http",
            &[
                (AppendResponse, 2),
                (RequestVote, 1),
                (RequestVoteResponse, 1),
                (Heartbeat, 125),
                (HeartbeatResponse, 11),
                (TimeoutNow, 1),
                (ReadIndexResponse, 3),
                (RequestPreVote, 1),
            ],
        ),
        (
            "message-from-3.7.3-follower.http",
            &[
                (Propose, 3),
                (AppendResponse, 109),
                (RequestVote, 1),
                (RequestVoteResponse, 1),
                (Heartbeat, 18),
                (HeartbeatResponse, 115),
                (ReadIndex, 2),
                (RequestPreVoteResponse, 1),
            ],
        ),
        (
            "message-from-3.7.3-leader.http",
            &[
                (AppendResponse, 2),
                (RequestVote, 1),
                (RequestVoteResponse, 1),
                (Heartbeat, 122),
                (HeartbeatResponse, 11),
                (TimeoutNow, 1),
                (ReadIndexResponse, 2),
                (RequestPreVote, 1),
            ],
        ),
    ];
    for (name, counts) in expected {
        let body = stream_body(name);
        let messages = read_messages(&body, CHUNK_SIZES[0]).unwrap();
        assert_eq!(
            count_by_type(&messages),
            counts.iter().copied().collect(),
            "{name}"
        );
        for sizes in CHUNK_SIZES {
            assert_eq!(read_messages(&body, sizes).unwrap(), messages, "{name}");
        }
        assert!(messages.iter().all(|m| m.snapshot.is_none()), "{name}");
        assert!(messages.iter().all(|m| !m.is_local()), "{name}");
        let mut encoded = BytesMut::new();
        for message in &messages {
            MessageEncoder::new().encode(message, &mut encoded).unwrap();
        }
        let encoded = encoded.freeze();
        assert_eq!(
            read_messages(&encoded, CHUNK_SIZES[0]).unwrap(),
            messages,
            "{name}"
        );
        assert!(
            encoded.len() <= body.len(),
            "{name}: nothing is written longer"
        );
    }
}

#[test]
fn encoded_bytes_match_etcd_3_7() {
    for name in [
        "message-from-3.7.3-follower.http",
        "message-from-3.7.3-leader.http",
    ] {
        let body = stream_body(name);
        let mut encoded = BytesMut::new();
        for message in read_messages(&body, CHUNK_SIZES[0]).unwrap() {
            MessageEncoder::new()
                .encode(&message, &mut encoded)
                .unwrap();
        }
        assert_eq!(encoded, body[..encoded.len()], "{name}");
        assert!(
            body.len() - encoded.len() < 40,
            "{name}: one frame may be cut"
        );
    }
}

/// Returns the types of the frames in a body, using only the frame layout.
fn frame_tags(body: &[u8]) -> Vec<u8> {
    let u64_at =
        |offset: usize| u64::from_be_bytes(body[offset..offset + 8].try_into().unwrap()) as usize;
    let mut offset = 0;
    let mut tags = Vec::new();
    while offset < body.len() {
        tags.push(body[offset]);
        match body[offset] {
            0 => offset += 1,
            1 => {
                let count = u64_at(offset + 1);
                offset += 9;
                for _ in 0..count {
                    offset += 8 + u64_at(offset);
                }
                offset += 8;
            }
            2 => offset += 9 + u64_at(offset + 1),
            other => panic!("tag {other}"),
        }
    }
    tags
}

#[test]
fn append_streams_of_all_etcd_versions_round_trip() {
    for (name, heartbeat_count, entry_count) in [
        ("msgapp-from-3.4.23.http", 8, 10),
        ("msgapp-from-3.5.1.http", 8, 1),
        ("msgapp-from-3.6.16.http", 7, 56),
        ("msgapp-from-3.7.3.http", 7, 56),
    ] {
        let body = stream_body(name);
        let messages = read_append_stream(&body, CHUNK_SIZES[0]);
        for sizes in CHUNK_SIZES {
            assert_eq!(read_append_stream(&body, sizes), messages, "{name}");
        }
        let (link_heartbeats, appends): (Vec<_>, Vec<_>) =
            messages.iter().partition(|m| m.is_link_heartbeat());
        assert_eq!(link_heartbeats.len(), heartbeat_count, "{name}");
        let indexes: Vec<u64> = appends
            .iter()
            .flat_map(|m| &m.entries)
            .map(|e| e.index)
            .collect();
        assert_eq!(indexes.len(), entry_count, "{name}");
        assert!(indexes.is_sorted_by(|a, b| a + 1 == *b), "{name}: no gap");
        for append in &appends {
            let first_index = append.entries.first().map(|e| e.index);
            assert!(
                first_index.is_none_or(|index| index == append.index + 1),
                "{name}"
            );
            assert!(append.is_valid_append(), "{name}: {append:?}");
        }

        let mut encoded = BytesMut::new();
        let mut encoder = MsgAppEncoder::new();
        for message in &messages {
            encoder.encode(message, &mut encoded).unwrap();
        }
        let encoded = encoded.freeze();
        assert_eq!(
            read_append_stream(&encoded, CHUNK_SIZES[0]),
            messages,
            "{name}"
        );
        assert_eq!(
            frame_tags(&encoded),
            frame_tags(&body),
            "{name}: the same frames are compact"
        );
    }
}

trait ValidAppend {
    fn is_valid_append(&self) -> bool;
}

impl ValidAppend for Message {
    /// Checks the invariants that hold for every append from a leader.
    fn is_valid_append(&self) -> bool {
        self.msg_type == MessageType::Append as i32
            && self.term > 0
            && self.log_term <= self.term
            && self.from != 0
            && self.to != 0
            && self.entries.iter().all(|e| e.term <= self.term)
    }
}

fn posts(name: &str) -> impl Iterator<Item = CapturedMessage> {
    let messages = captured_messages(name).into_iter();
    messages.filter(|e| e.start_line.starts_with("POST /raft "))
}

#[test]
fn pipeline_posts_of_all_etcd_versions_round_trip() {
    use MessageType::*;
    for (name, kinds) in [
        (
            "pipeline-posts-from-3.5.1.http",
            &[
                HeartbeatResponse,
                AppendResponse,
                AppendResponse,
                AppendResponse,
                HeartbeatResponse,
            ][..],
        ),
        ("pipeline-post-3.6.16.http", &[HeartbeatResponse]),
        ("pipeline-post-3.7.3.http", &[Propose]),
    ] {
        let mut actual_kinds = Vec::new();
        for post in posts(name) {
            let message = decode_message(post.body.clone()).unwrap();
            let from = Headers::new(&post.headers).server_from().unwrap();
            assert_eq!(message.from, from.0, "{name}");
            let mut encoded = BytesMut::new();
            encode_message(&message, &mut encoded);
            actual_kinds.push(message.kind().unwrap());
            assert_eq!(decode_message(encoded.freeze()), Ok(message), "{name}");
        }
        assert_eq!(&actual_kinds[..], kinds, "{name}");
    }
}

#[test]
fn snapshot_posts_of_all_etcd_versions_round_trip() {
    for (name, message_bytes, index, member_count, database_bytes) in [
        ("snapshot-post-head-3.5.1.http", 8117, 7207, 2, 0),
        ("snapshot-post-head-3.6.16.http", 9953, 100, 4, 1973),
        ("snapshot-post-head-3.7.3.http", 9943, 100, 4, 1984),
    ] {
        let post = captured_messages(name).remove(0);
        for sizes in CHUNK_SIZES {
            let mut decoder = snapshot::EnvelopeDecoder::new(snapshot::ENVELOPE_BYTES_MAX);
            let mut remaining_chunks = chunks(&post.body, sizes);
            let envelope = loop {
                if let Some(envelope) = decoder.feed(remaining_chunks.next().unwrap()).unwrap() {
                    break envelope;
                }
            };
            assert_eq!(envelope.message_bytes, message_bytes, "{name}");
            let rest = envelope.database.into_iter().chain(remaining_chunks);
            assert_eq!(
                rest.map(|b| b.len()).sum::<usize>(),
                database_bytes,
                "{name}"
            );
            let message = envelope.message;
            assert_eq!(message.kind(), Some(MessageType::Snapshot));
            let snapshot = message.snapshot.as_ref().unwrap();
            let metadata = snapshot.metadata.as_ref().unwrap();
            assert_eq!(metadata.index, index, "{name}");
            let state = metadata.conf_state.as_ref().unwrap();
            let members = [&state.voters[..], &state.learners].concat();
            assert_eq!(members.len(), member_count, "{name}");
            assert!(members.contains(&message.to), "{name}");
            assert!(snapshot.data.starts_with(b"{\"Root\":"), "{name}");

            let encoded = snapshot::encode_envelope(&message);
            let mut decoder = snapshot::EnvelopeDecoder::new(snapshot::ENVELOPE_BYTES_MAX);
            let decoded = decoder.feed(encoded).unwrap().unwrap();
            assert_eq!(decoded.message, message, "{name}");
            assert!(decoded.database.is_empty());
        }
    }
}

#[test]
fn responses_of_all_etcd_versions_are_interpreted() {
    for (name, delivered_count) in [
        ("pipeline-answers-from-3.5.1.http", 5),
        ("pipeline-answer-3.6.16.http", 1),
        ("pipeline-answer-3.7.3.http", 1),
        ("snapshot-answer-3.5.1.http", 1),
        ("snapshot-answer-3.6.16.http", 1),
        ("snapshot-answer-3.7.3.http", 2),
    ] {
        let responses = captured_messages(name).into_iter();
        let verdicts = responses.map(|response| {
            let status = response
                .start_line
                .split(' ')
                .nth(1)
                .unwrap()
                .parse()
                .unwrap();
            PostVerdict::read(status, &response.body)
        });
        let count = verdicts.filter(|v| *v == PostVerdict::Delivered).count();
        assert_eq!(count, delivered_count, "{name}");
    }
    for name in ["message-from-3.4.23.http", "msgapp-from-3.7.3.http"] {
        let response = captured_messages(name).remove(0);
        let status = response
            .start_line
            .split(' ')
            .nth(1)
            .unwrap()
            .parse()
            .unwrap();
        for kind in StreamKind::ALL {
            let local = Version::new(3, 6, 0);
            let verdict = DialVerdict::read(local, kind, status, &response.headers, b"");
            assert_eq!(verdict, DialVerdict::Accepted, "{name}");
        }
    }
}

#[test]
fn every_fixture_is_read_by_some_test() {
    // Fails if a capture in the directory is not tested here.
    let tests = [
        include_str!("captures.rs"),
        include_str!("golden.rs"),
        include_str!("handshake.rs"),
        include_str!("probes.rs"),
    ]
    .concat();
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures");
    for file in std::fs::read_dir(dir).unwrap() {
        let name = file.unwrap().file_name().into_string().unwrap();
        if name.starts_with('.') {
            continue;
        }
        assert!(tests.contains(&format!("\"{name}\"")), "{name}");
        assert!(!fixture(&name).is_empty());
    }
}
