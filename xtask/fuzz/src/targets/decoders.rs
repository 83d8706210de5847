//! Fuzzes the decoders for peer traffic. They must never panic, and a decoded message must survive a round trip.

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use transport_core::{
    ClusterId, MemberId,
    frame::{
        FrameError, MessageDecoder, MessageEncoder, MsgAppDecoder, MsgAppEncoder,
        block::{BLOCK_BYTES_MAX, BlockDecoder},
        snapshot,
    },
    handshake::{
        DialVerdict, Endpoint, Identity, Membership, PostVerdict, StreamKind, Version, check_post,
        check_stream,
    },
    raftpb::{
        DecodeError, Message, decode_conf_change, decode_conf_state, decode_entry,
        decode_hard_state, decode_message, decode_snapshot, encode_entry, encode_message,
        encoded_len, entry_len,
    },
};

const LOCAL: MemberId = MemberId(2);
const REMOTE: MemberId = MemberId(1);
/// Size limit for the decoders under test. It is far below the real limit, so that inputs can reach it.
const MAX_ENVELOPE_BYTES: u64 = 4 << 10;

/// Decodes an entry and a message of every type, encodes the result, and decodes it again.
pub fn raftpb(data: &[u8]) {
    let bytes = Bytes::copy_from_slice(data);
    let _ = decode_snapshot(bytes.clone());
    let _ = decode_hard_state(bytes.clone());
    let _ = decode_conf_state(bytes.clone());
    let _ = decode_conf_change(bytes.clone());
    if let Ok(entry) = decode_entry(bytes.clone()) {
        let mut reencoded = BytesMut::new();
        encode_entry(&entry, &mut reencoded);
        assert_eq!(reencoded.len(), entry_len(&entry));
        assert_eq!(decode_entry(reencoded.freeze()).as_ref(), Ok(&entry));
    }
    if let Ok(message) = decode_message(bytes) {
        match decode_message(encode_to_bytes(&message)) {
            // The input had other fields between empty entries. Without them, the message is too short for this many
            // entries.
            Err(DecodeError::TooManyEntries { .. }) => {}
            reencoded => assert_eq!(reencoded.as_ref(), Ok(&message)),
        }
    }
}

/// A message in the raft-rs format. If it has to be wrapped, it must round-trip unchanged.
pub fn raft_rs_message(data: &[u8]) {
    let Ok(message) = Message::from_raft_rs_bytes(data.to_vec()) else {
        return;
    };
    let is_wrapped = message.is_wrapped();
    let restored = message.into_raft_rs_bytes().expect("it was accepted");
    assert!(!is_wrapped || restored == data);
}

fn encode_to_bytes(message: &Message) -> Bytes {
    let mut bytes = BytesMut::new();
    encode_message(message, &mut bytes);
    assert_eq!(bytes.len(), encoded_len(message));
    bytes.freeze()
}

/// The framing of the message stream. The chunk size must not change the result.
pub fn message_stream(data: &[u8]) {
    let Some((&chunk_size, data)) = data.split_first() else {
        return;
    };
    let decode = |chunk_size| {
        let methods = (
            MessageDecoder::feed as _,
            MessageDecoder::next as _,
            MessageDecoder::finish as _,
        );
        decode_stream(MessageDecoder::new(), methods, data, chunk_size)
    };
    let unsplit = decode(data.len());
    assert_eq!(decode(chunk_size.into()), unsplit);
    let mut stream = BytesMut::new();
    let mut encoder = MessageEncoder::new();
    for message in &unsplit.0 {
        encoder
            .encode(message, &mut stream)
            .expect("it was decoded");
    }
    let mut decoder = MessageDecoder::new();
    decoder.feed(stream.freeze());
    for message in &unsplit.0 {
        assert_eq!(decoder.next().as_ref(), Ok(&Some(message.clone())));
    }
}

/// The framing of the msgappv2 stream. The decoded messages must survive a round trip.
pub fn msgappv2_stream(data: &[u8]) {
    let Some((&chunk_size, data)) = data.split_first() else {
        return;
    };
    let decode = |chunk_size| {
        let methods = (
            MsgAppDecoder::feed as _,
            MsgAppDecoder::next as _,
            MsgAppDecoder::finish as _,
        );
        decode_stream(MsgAppDecoder::new(LOCAL, REMOTE), methods, data, chunk_size)
    };
    let unsplit = decode(data.len());
    assert_eq!(decode(chunk_size.into()), unsplit);
    let mut encoder = MsgAppEncoder::new();
    let mut stream = BytesMut::new();
    // The decoder accepts full messages of other types, which the encoder never sends. For a link heartbeat, only the
    // type is sent.
    let sent: Vec<&Message> = unsplit
        .0
        .iter()
        .filter(|message| !message.is_link_heartbeat())
        .filter(|message| encoder.encode(message, &mut stream).is_ok())
        .collect();
    let mut decoder = MsgAppDecoder::new(LOCAL, REMOTE);
    decoder.feed(stream.freeze());
    for message in sent {
        let reencoded = decoder
            .next()
            .expect("an encoder wrote it")
            .expect("and whole");
        // The compact encoding includes the log position, but not `to` and `from`.
        let reencoded = Message {
            to: message.to,
            from: message.from,
            ..reencoded
        };
        assert_eq!(&reencoded, message);
    }
}

/// The interface of a stream decoder.
type DecoderMethods<D> = (
    fn(&mut D, Bytes),
    fn(&mut D) -> Result<Option<Message>, FrameError>,
    fn(&D) -> Result<(), FrameError>,
);

/// Decodes `data` in chunks of `chunk_size` bytes, up to the first error. Returns the messages and the result.
fn decode_stream<D>(
    mut decoder: D,
    (feed, next, finish): DecoderMethods<D>,
    data: &[u8],
    chunk_size: usize,
) -> (Vec<Message>, Result<(), FrameError>) {
    let mut messages = Vec::new();
    for chunk in data.chunks(chunk_size.max(1)) {
        feed(&mut decoder, Bytes::copy_from_slice(chunk));
        loop {
            match next(&mut decoder) {
                Ok(Some(message)) => messages.push(message),
                Ok(None) => break,
                Err(error) => return (messages, Err(error)),
            }
        }
    }
    (messages, finish(&decoder))
}

/// The head of a snapshot. The decoded message and database together must be the input, byte for byte.
pub fn snapshot_envelope(data: &[u8]) {
    let Some((&chunk_size, data)) = data.split_first() else {
        return;
    };
    let mut decoder = snapshot::EnvelopeDecoder::new(MAX_ENVELOPE_BYTES);
    let mut bytes_fed = 0;
    for chunk in data.chunks(usize::from(chunk_size).max(1)) {
        bytes_fed += chunk.len();
        match decoder.feed(Bytes::copy_from_slice(chunk)) {
            Ok(None) => {}
            Ok(Some(envelope)) => {
                let head_len = 8 + envelope.message_bytes as usize;
                assert_eq!(envelope.database.concat(), &data[head_len..bytes_fed]);
                assert!(envelope.message_bytes <= MAX_ENVELOPE_BYTES);
                return;
            }
            Err(_) => {
                let reencoded = decoder.feed(Bytes::from_static(b"more"));
                assert!(reencoded.is_err(), "an error stays");
                return;
            }
        }
    }
    let _ = decoder.finish();
}

/// Decodes the blocks of a snapshot transfer. The first byte is the chunk size.
pub fn snapshot_blocks(data: &[u8]) {
    const END_OFFSET: u64 = 1 << 20;
    let Some((&chunk_size, data)) = data.split_first() else {
        return;
    };
    let mut decoder = BlockDecoder::new(0, END_OFFSET);
    let mut offset = 0;
    let mut reencoded = Vec::new();
    for chunk in data.chunks(usize::from(chunk_size).max(1)) {
        let has_failed = decoder.next_block().is_err();
        decoder.feed(Bytes::copy_from_slice(chunk));
        while let Ok(Some(block)) = decoder.next_block() {
            assert!(!has_failed, "an error stays");
            assert!(block.offset == offset && block.length <= BLOCK_BYTES_MAX);
            offset += block.length as u64;
            reencoded.extend([block.head(), block.payload].concat());
        }
    }
    assert!(offset <= END_OFFSET && data.starts_with(&reencoded));
}

struct StubMembership;

impl Membership for StubMembership {
    fn is_removed(&self, id: MemberId) -> bool {
        id == MemberId(9)
    }

    fn is_peer(&self, id: MemberId) -> bool {
        id == REMOTE
    }
}

/// Request and response heads. A rejection must never have status 403, and building its body and headers must not
/// panic.
pub fn handshake(data: &[u8]) {
    let mut lines = data.split(|byte| *byte == b'\n');
    let first_line = lines.next().unwrap_or_default();
    let (method, path) = match first_line.iter().position(|byte| *byte == b' ') {
        Some(index) => (&first_line[..index], &first_line[index + 1..]),
        None => (first_line, &b""[..]),
    };
    let headers = headers(lines);
    let local = Identity::new(LOCAL, ClusterId(0xabc), Version::new(3, 6, 0));
    let method = Method::from_bytes(method).unwrap_or(Method::GET);
    let path = String::from_utf8_lossy(path);
    if let Err(verdict) = check_stream(&local, &method, &path, &headers, &StubMembership) {
        check_rejection(&local, &verdict, Endpoint::Stream);
    }
    if let Err(verdict) = check_post(&local, &method, &headers) {
        check_rejection(&local, &verdict, Endpoint::Raft);
    }
    let status = u16::from(first_line.first().copied().unwrap_or_default()) + 100;
    let status = StatusCode::from_u16(status * 2).unwrap_or(StatusCode::OK);
    for kind in StreamKind::ALL {
        let _ = DialVerdict::read(local.server_version, kind, status, &headers, first_line);
    }
    let _ = PostVerdict::read(status, first_line);
}

fn check_rejection(
    local: &Identity,
    verdict: &transport_core::handshake::Verdict,
    endpoint: Endpoint,
) {
    assert_ne!(verdict.status(), StatusCode::FORBIDDEN);
    assert!(!verdict.status().is_success());
    let _ = (verdict.body(), verdict.headers(local, endpoint));
}

fn headers<'a>(lines: impl Iterator<Item = &'a [u8]>) -> HeaderMap {
    let pairs = lines.filter_map(|line| {
        let index = line.iter().position(|byte| *byte == b':')?;
        let name = HeaderName::from_bytes(&line[..index]).ok()?;
        let value = HeaderValue::from_bytes(line[index + 1..].trim_ascii()).ok()?;
        Some((name, value))
    });
    pairs.collect()
}
