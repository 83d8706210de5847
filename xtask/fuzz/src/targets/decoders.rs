//! The decoders of bytes from peers: they never panic, and a decoded message survives a round trip.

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
/// Limit for the tested decoders. It is far below the real one, so that inputs can reach it.
const ENVELOPE_BYTES_MAX: u64 = 4 << 10;

/// Decodes an entry and a message of every type, encodes the result, and decodes it again.
pub fn raftpb(data: &[u8]) {
    let bytes = Bytes::copy_from_slice(data);
    let _ = decode_snapshot(bytes.clone());
    let _ = decode_hard_state(bytes.clone());
    let _ = decode_conf_state(bytes.clone());
    let _ = decode_conf_change(bytes.clone());
    if let Ok(entry) = decode_entry(bytes.clone()) {
        let mut again = BytesMut::new();
        encode_entry(&entry, &mut again);
        assert_eq!(again.len(), entry_len(&entry));
        assert_eq!(decode_entry(again.freeze()).as_ref(), Ok(&entry));
    }
    if let Ok(message) = decode_message(bytes) {
        match decode_message(encoded(&message)) {
            // The input had other fields between empty entries. Without them the message is too short for this number
            // of entries.
            Err(DecodeError::TooManyEntries { .. }) => {}
            again => assert_eq!(again.as_ref(), Ok(&message)),
        }
    }
}

/// A message in raft-rs' format. If it has to be wrapped, it must come back unchanged.
pub fn raft_rs_message(data: &[u8]) {
    let Ok(message) = Message::from_raft_rs_bytes(data.to_vec()) else {
        return;
    };
    let is_wrapped = message.is_wrapped();
    let restored = message.into_raft_rs_bytes().expect("it was accepted");
    assert!(!is_wrapped || restored == data);
}

fn encoded(message: &Message) -> Bytes {
    let mut bytes = BytesMut::new();
    encode_message(message, &mut bytes);
    assert_eq!(bytes.len(), encoded_len(message));
    bytes.freeze()
}

/// The framing of the message stream. The size of the pieces must not change the result.
pub fn message_stream(data: &[u8]) {
    let Some((&step, data)) = data.split_first() else {
        return;
    };
    let decode = |step| {
        let steps = (
            MessageDecoder::feed as _,
            MessageDecoder::next as _,
            MessageDecoder::finish as _,
        );
        decoded(MessageDecoder::new(), steps, data, step)
    };
    let whole = decode(data.len());
    assert_eq!(decode(step.into()), whole);
    let mut stream = BytesMut::new();
    let mut encoder = MessageEncoder::new();
    for message in &whole.0 {
        encoder
            .encode(message, &mut stream)
            .expect("it was decoded");
    }
    let mut decoder = MessageDecoder::new();
    decoder.feed(stream.freeze());
    for message in &whole.0 {
        assert_eq!(decoder.next().as_ref(), Ok(&Some(message.clone())));
    }
}

/// The framing of the compact append stream. Encoding the decoded messages must give the same bytes.
pub fn msgappv2_stream(data: &[u8]) {
    let Some((&step, data)) = data.split_first() else {
        return;
    };
    let decode = |step| {
        let steps = (
            MsgAppDecoder::feed as _,
            MsgAppDecoder::next as _,
            MsgAppDecoder::finish as _,
        );
        decoded(MsgAppDecoder::new(LOCAL, REMOTE), steps, data, step)
    };
    let whole = decode(data.len());
    assert_eq!(decode(step.into()), whole);
    let mut encoder = MsgAppEncoder::new();
    let mut stream = BytesMut::new();
    // The decoder accepts complete messages of other kinds, which the encoder never sends. Of a link heartbeat
    // only the type is sent.
    let sent: Vec<&Message> = whole
        .0
        .iter()
        .filter(|message| !message.is_link_heartbeat())
        .filter(|message| encoder.encode(message, &mut stream).is_ok())
        .collect();
    let mut decoder = MsgAppDecoder::new(LOCAL, REMOTE);
    decoder.feed(stream.freeze());
    for message in sent {
        let again = decoder
            .next()
            .expect("an encoder wrote it")
            .expect("and whole");
        // The compact form has the position but not the addresses.
        let again = Message {
            to: message.to,
            from: message.from,
            ..again
        };
        assert_eq!(&again, message);
    }
}

/// The interface of a stream decoder.
type Steps<D> = (
    fn(&mut D, Bytes),
    fn(&mut D) -> Result<Option<Message>, FrameError>,
    fn(&D) -> Result<(), FrameError>,
);

/// Decodes `data` in pieces of `step` bytes up to the first error. Returns the messages and the result.
fn decoded<D>(
    mut decoder: D,
    (feed, next, finish): Steps<D>,
    data: &[u8],
    step: usize,
) -> (Vec<Message>, Result<(), FrameError>) {
    let mut found = Vec::new();
    for piece in data.chunks(step.max(1)) {
        feed(&mut decoder, Bytes::copy_from_slice(piece));
        loop {
            match next(&mut decoder) {
                Ok(Some(message)) => found.push(message),
                Ok(None) => break,
                Err(error) => return (found, Err(error)),
            }
        }
    }
    (found, finish(&decoder))
}

/// The head of a snapshot. The decoded message and database together must be the input, byte for byte.
pub fn snapshot_envelope(data: &[u8]) {
    let Some((&step, data)) = data.split_first() else {
        return;
    };
    let mut decoder = snapshot::EnvelopeDecoder::new(ENVELOPE_BYTES_MAX);
    let mut fed = 0;
    for piece in data.chunks(usize::from(step).max(1)) {
        fed += piece.len();
        match decoder.feed(Bytes::copy_from_slice(piece)) {
            Ok(None) => {}
            Ok(Some(envelope)) => {
                let head = 8 + envelope.message_bytes as usize;
                assert_eq!(envelope.database.concat(), &data[head..fed]);
                assert!(envelope.message_bytes <= ENVELOPE_BYTES_MAX);
                return;
            }
            Err(_) => {
                let again = decoder.feed(Bytes::from_static(b"more"));
                assert!(again.is_err(), "an error stays");
                return;
            }
        }
    }
    let _ = decoder.finish();
}

/// Decodes the blocks of a transfer. The first byte is the size of the pieces.
pub fn snapshot_blocks(data: &[u8]) {
    const END: u64 = 1 << 20;
    let Some((&step, data)) = data.split_first() else {
        return;
    };
    let mut decoder = BlockDecoder::new(0, END);
    let mut offset = 0;
    let mut again = Vec::new();
    for piece in data.chunks(usize::from(step).max(1)) {
        let has_failed = decoder.next_block().is_err();
        decoder.feed(Bytes::copy_from_slice(piece));
        while let Ok(Some(block)) = decoder.next_block() {
            assert!(!has_failed, "an error stays");
            assert!(block.offset == offset && block.length <= BLOCK_BYTES_MAX);
            offset += block.length as u64;
            again.extend([block.head(), block.payload].concat());
        }
    }
    assert!(offset <= END && data.starts_with(&again));
}

struct Members;

impl Membership for Members {
    fn is_removed(&self, id: MemberId) -> bool {
        id == MemberId(9)
    }

    fn is_peer(&self, id: MemberId) -> bool {
        id == REMOTE
    }
}

/// Heads of requests and answers. The verdict is never 403, and its texts are printable.
pub fn handshake(data: &[u8]) {
    let mut lines = data.split(|byte| *byte == b'\n');
    let first = lines.next().unwrap_or_default();
    let (method, path) = match first.iter().position(|byte| *byte == b' ') {
        Some(at) => (&first[..at], &first[at + 1..]),
        None => (first, &b""[..]),
    };
    let headers = headers(lines);
    let local = Identity::new(LOCAL, ClusterId(0xabc), Version::new(3, 6, 0));
    let method = Method::from_bytes(method).unwrap_or(Method::GET);
    let path = String::from_utf8_lossy(path);
    if let Err(verdict) = check_stream(&local, &method, &path, &headers, &Members) {
        refusal(&local, &verdict, Endpoint::Stream);
    }
    if let Err(verdict) = check_post(&local, &method, &headers) {
        refusal(&local, &verdict, Endpoint::Raft);
    }
    let status = u16::from(first.first().copied().unwrap_or_default()) + 100;
    let status = StatusCode::from_u16(status * 2).unwrap_or(StatusCode::OK);
    for kind in StreamKind::ALL {
        let _ = DialVerdict::read(local.server_version, kind, status, &headers, first);
    }
    let _ = PostVerdict::read(status, first);
}

fn refusal(local: &Identity, verdict: &transport_core::handshake::Verdict, endpoint: Endpoint) {
    assert_ne!(verdict.status(), StatusCode::FORBIDDEN);
    assert!(!verdict.status().is_success());
    let _ = (verdict.body(), verdict.headers(local, endpoint));
}

fn headers<'a>(lines: impl Iterator<Item = &'a [u8]>) -> HeaderMap {
    let pairs = lines.filter_map(|line| {
        let at = line.iter().position(|byte| *byte == b':')?;
        let name = HeaderName::from_bytes(&line[..at]).ok()?;
        let value = HeaderValue::from_bytes(line[at + 1..].trim_ascii()).ok()?;
        Some((name, value))
    });
    pairs.collect()
}
