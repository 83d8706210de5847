//! Test helpers: captured bytes, a parser for captured HTTP, and strategies for random messages.
//!
//! The fixtures are raw TCP payloads between real etcd members. They end where the capture ended.

#![allow(dead_code)] // each test binary uses a part of this

use std::{fs, path::PathBuf};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};
use proptest::{collection::vec, option, prelude::*};
use transport_core::{
    frame::{FrameError, MessageDecoder},
    raftpb::{ConfState, Entry, Message, MessageType, Snapshot, SnapshotMetadata},
};

/// Reads a file in `tests/fixtures`.
pub(crate) fn fixture(name: &str) -> Vec<u8> {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    let path = path.join("tests/fixtures").join(name);
    fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// A request or response in a capture.
#[derive(Debug)]
pub(crate) struct CapturedMessage {
    /// The request line or status line.
    pub start_line: String,
    pub headers: HeaderMap,
    /// The body without chunk framing, as far as it was captured.
    pub body: Bytes,
}

/// Returns all requests and responses in a capture, in order.
pub(crate) fn captured_messages(name: &str) -> Vec<CapturedMessage> {
    let raw = fixture(name);
    let mut rest = &raw[..];
    let mut messages = Vec::new();
    while !rest.is_empty() {
        let end = find(rest, b"\r\n\r\n").unwrap_or_else(|| panic!("{name}: no head"));
        let head = str::from_utf8(&rest[..end]).unwrap();
        let mut lines = head.split("\r\n");
        let start_line = lines.next().unwrap().to_owned();
        let headers: HeaderMap = lines.map(parse_header).collect();
        rest = &rest[end + 4..];
        let body = if headers.contains_key("transfer-encoding") {
            decode_chunked(&mut rest)
        } else {
            let length = headers.get("content-length");
            let length = length.map_or(0, |v| v.to_str().unwrap().parse().unwrap());
            let (body, after) = rest.split_at(length);
            rest = after;
            body.to_vec()
        };
        let body = body.into();
        messages.push(CapturedMessage {
            start_line,
            headers,
            body,
        });
    }
    messages
}

/// Returns the body of the only response in the capture of a stream.
pub(crate) fn stream_body(name: &str) -> Bytes {
    let mut messages = captured_messages(name);
    assert_eq!(messages.len(), 1, "{name}");
    messages.remove(0).body
}

/// Splits `name: value`.
pub(crate) fn parse_header(line: &str) -> (HeaderName, HeaderValue) {
    let (name, value) = line.split_once(':').expect(line);
    (name.parse().unwrap(), value.trim().parse().unwrap())
}

fn decode_chunked(rest: &mut &[u8]) -> Vec<u8> {
    let mut body = Vec::new();
    while let Some(end) = find(rest, b"\r\n") {
        let size = str::from_utf8(&rest[..end]).unwrap();
        let size = usize::from_str_radix(size, 16).expect(size);
        let data = &rest[end + 2..];
        let captured_len = size.min(data.len());
        body.extend_from_slice(&data[..captured_len]);
        *rest = data.get(size + 2..).unwrap_or_default();
        if size == 0 {
            break;
        }
    }
    body
}

pub(crate) fn find(bytes: &[u8], pattern: &[u8]) -> Option<usize> {
    bytes.windows(pattern.len()).position(|w| w == pattern)
}

/// Parses hexadecimal digits. Spaces and line breaks are ignored.
pub(crate) fn hex(text: &str) -> Bytes {
    let digits: Vec<u8> = text.bytes().filter(|b| !b.is_ascii_whitespace()).collect();
    let pairs = digits.chunks(2).map(|pair| str::from_utf8(pair).unwrap());
    pairs
        .map(|pair| u8::from_str_radix(pair, 16).expect(pair))
        .collect()
}

/// Generates numbers that cover every varint length.
fn number() -> impl Strategy<Value = u64> {
    prop_oneof![
        Just(0),
        (0u32..64, any::<u64>()).prop_map(|(bits, n)| n >> bits)
    ]
}

fn payload() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        4 => vec(any::<u8>(), 0..40),
        1 => vec(any::<u8>(), 100..20_000),
    ]
    .prop_map(Bytes::from)
}

pub(crate) fn entry() -> impl Strategy<Value = Entry> {
    (any::<i32>(), number(), number(), payload()).prop_map(|(entry_type, term, index, data)| {
        Entry {
            entry_type,
            term,
            index,
            data,
        }
    })
}

fn conf_state() -> impl Strategy<Value = ConfState> {
    let ids = || vec(number(), 0..5);
    (ids(), ids(), ids(), ids(), any::<bool>()).prop_map(
        |(voters, learners, voters_outgoing, learners_next, auto_leave)| ConfState {
            voters,
            learners,
            voters_outgoing,
            learners_next,
            auto_leave,
        },
    )
}

pub(crate) fn snapshot() -> impl Strategy<Value = Snapshot> {
    let metadata = (option::of(conf_state()), number(), number());
    let metadata = metadata.prop_map(|(conf_state, index, term)| SnapshotMetadata {
        conf_state,
        index,
        term,
    });
    (payload(), option::of(metadata)).prop_map(|(data, metadata)| Snapshot { data, metadata })
}

/// Generates any message that round-trips unchanged. Only a snapshot message may have an empty snapshot.
pub(crate) fn message() -> impl Strategy<Value = Message> {
    let kind = prop_oneof![8 => 0i32..24, 1 => any::<i32>()];
    let head = (kind, number(), number(), number(), number(), number());
    let tail = (
        number(),
        option::of(snapshot()),
        any::<bool>(),
        number(),
        payload(),
    );
    (head, vec(entry(), 0..6), tail).prop_map(|(head, entries, tail)| {
        let (msg_type, to, from, term, log_term, index) = head;
        let (commit, snapshot, reject, reject_hint, context) = tail;
        let is_snapshot = msg_type == MessageType::Snapshot as i32;
        Message {
            msg_type,
            to,
            from,
            term,
            log_term,
            index,
            entries,
            commit,
            snapshot: snapshot
                .filter(|s| is_snapshot || !s.is_empty())
                .map(Box::new),
            reject,
            reject_hint,
            context,
        }
    })
}

/// The appends of one leader on a connection. Most of them continue after the last entry.
pub(crate) fn appends() -> impl Strategy<Value = Vec<Message>> {
    let step = (vec(payload(), 0..5), 0u64..100, 0u32..10);
    vec(step, 1..20).prop_map(|steps| {
        let mut term = 0;
        let mut index = 0;
        let mut commit = 0;
        let mut messages = Vec::new();
        for (payloads, delta, event) in steps {
            let log_term = term;
            match event {
                0 => term += delta,
                1 => index = u64::wrapping_add(index, delta),
                2 => index = u64::saturating_sub(index, delta),
                3 => messages.push(Message::link_heartbeat()),
                _ => {}
            }
            commit += delta;
            let from_index = index;
            let entries: Vec<Entry> = payloads
                .into_iter()
                .map(|data| {
                    index += 1;
                    Entry {
                        entry_type: 0,
                        term,
                        index,
                        data,
                    }
                })
                .collect();
            messages.push(Message {
                msg_type: MessageType::Append as i32,
                to: 2,
                from: 1,
                term,
                log_term,
                index: from_index,
                entries,
                commit,
                ..Message::default()
            });
        }
        messages
    })
}

/// Decodes the body of a message stream that arrives in [`chunks`].
pub(crate) fn read_messages(body: &Bytes, sizes: &[usize]) -> Result<Vec<Message>, FrameError> {
    let mut decoder = MessageDecoder::new();
    let mut messages = Vec::new();
    for chunk in chunks(body, sizes) {
        decoder.feed(chunk);
        while let Some(message) = decoder.next()? {
            messages.push(message);
        }
    }
    Ok(messages)
}

/// Splits `bytes` into chunks, cycling through `sizes`.
pub(crate) fn chunks<'a>(bytes: &'a Bytes, sizes: &'a [usize]) -> impl Iterator<Item = Bytes> + 'a {
    let mut offset = 0;
    let mut sizes = sizes.iter().cycle();
    std::iter::from_fn(move || {
        let start = offset;
        offset = bytes.len().min(offset + *sizes.next().unwrap_or(&1));
        (start < bytes.len()).then(|| bytes.slice(start..offset))
    })
}
