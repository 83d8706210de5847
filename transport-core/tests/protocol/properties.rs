//! Random messages round-trip through every framing, in chunks of any size, and match prost's codec. Random bytes never
//! cause a panic.

use bytes::{Bytes, BytesMut};
use proptest::{collection::vec, prelude::*};
use prost::Message as _;
use transport_core::{
    ClusterId, MemberId,
    frame::{FrameError, MessageEncoder, MsgAppDecoder, MsgAppEncoder, snapshot},
    handshake::{Headers, Version},
    raftpb::*,
};

use crate::support::{appends, chunks, entry, message, read_messages, snapshot};

fn chunk_sizes() -> impl Strategy<Value = Vec<usize>> {
    vec(prop_oneof![1usize..20, 1000usize..50_000], 1..5)
}

/// Random bytes that often look like messages.
fn message_like_bytes() -> impl Strategy<Value = Bytes> {
    let noise = vec(any::<u8>(), 0..200).prop_map(Bytes::from);
    let small_values = vec(
        prop_oneof![0u8..16, Just(0x3a), Just(0x4a), Just(0x62)],
        0..200,
    );
    let corrupt = (
        message(),
        any::<prop::sample::Index>(),
        any::<u8>(),
        any::<bool>(),
    );
    let corrupt = corrupt.prop_map(|(message, offset, byte, truncate)| {
        let mut bytes = message.encode_to_vec();
        if !bytes.is_empty() {
            let offset = offset.index(bytes.len());
            bytes[offset] = byte;
            if truncate {
                bytes.truncate(offset);
            }
        }
        Bytes::from(bytes)
    });
    prop_oneof![noise, small_values.prop_map(Bytes::from), corrupt]
}

fn read_appends(body: &Bytes, sizes: &[usize]) -> Result<Vec<Message>, FrameError> {
    let mut decoder = MsgAppDecoder::new(MemberId(2), MemberId(1));
    let mut messages = Vec::new();
    for chunk in chunks(body, sizes) {
        decoder.feed(chunk);
        while let Some(message) = decoder.next()? {
            messages.push(message);
        }
    }
    Ok(messages)
}

/// Whether a chunk refers to the memory of a payload.
fn is_same_memory(chunk: &Bytes, payload: &Bytes) -> bool {
    chunk.as_ptr() == payload.as_ptr() && chunk.len() == payload.len()
}

/// Returns the concatenated chunks of `output`, and the number of chunks that reference one of `payloads`.
fn concat_chunks(mut output: Output, payloads: &[&Bytes]) -> (Vec<u8>, usize) {
    let mut bytes = Vec::new();
    let mut referenced = 0;
    let length = output.len();
    while let Some(chunk) = output.pop() {
        referenced += usize::from(
            payloads
                .iter()
                .any(|payload| is_same_memory(&chunk, payload)),
        );
        bytes.extend_from_slice(&chunk);
    }
    assert!(output.is_empty());
    assert_eq!(bytes.len(), length);
    (bytes, referenced)
}

proptest! {
    #[test]
    fn zero_copy_output_matches_a_plain_buffer_and_copies_no_large_payload(
        messages in vec(message(), 0..8),
        appends in appends(),
    ) {
        let mut buffer = BytesMut::new();
        let mut output = Output::new();
        let mut encoder = MessageEncoder::new();
        for message in &messages {
            encoder.encode(message, &mut buffer).unwrap();
            encoder.encode(message, &mut output).unwrap();
        }
        let mut buffer_encoder = MsgAppEncoder::new();
        let mut output_encoder = MsgAppEncoder::new();
        for append in &appends {
            buffer_encoder.encode(append, &mut buffer).unwrap();
            output_encoder.encode(append, &mut output).unwrap();
        }
        let all_messages = || messages.iter().chain(&appends);
        let entries = all_messages().flat_map(|m| &m.entries).map(|e| &e.data);
        let snapshots = all_messages().filter_map(|m| m.snapshot.as_ref()).map(|s| &s.data);
        let contexts = all_messages().map(|m| &m.context);
        let large_payloads: Vec<&Bytes> = entries
            .chain(snapshots)
            .chain(contexts)
            .filter(|payload| payload.len() >= REFERENCE_BYTES_MIN)
            .collect();
        let (bytes, referenced) = concat_chunks(output, &large_payloads);
        prop_assert!(bytes == buffer[..]);
        prop_assert_eq!(referenced, large_payloads.len());
    }

    #[test]
    fn message_encoding_matches_prost(message in message()) {
        let mut encoded = BytesMut::new();
        encode_message(&message, &mut encoded);
        prop_assert_eq!(encoded.len(), encoded_len(&message));
        prop_assert_eq!(&encoded[..], &message.encode_to_vec()[..]);
        prop_assert_eq!(decode_message(encoded.freeze()), Ok(message));
    }

    #[test]
    fn entries_snapshots_states_and_conf_changes_round_trip(entry in entry(), snapshot in snapshot(), change in any::<(u64, i32, u64)>()) {
        let mut encoded = BytesMut::new();
        encode_entry(&entry, &mut encoded);
        prop_assert_eq!(encoded.len(), entry_len(&entry));
        prop_assert_eq!(&encoded[..], &entry.encode_to_vec()[..]);
        prop_assert_eq!(decode_entry(encoded.freeze()), Ok(entry.clone()));
        prop_assert_eq!(decode_snapshot(snapshot.encode_to_vec().into()), Ok(snapshot.clone()));
        if let Some(state) = snapshot.metadata.and_then(|m| m.conf_state) {
            prop_assert_eq!(decode_conf_state(state.encode_to_vec().into()), Ok(state));
        }
        let hard_state = HardState { term: change.0, vote: change.2, commit: entry.index };
        prop_assert_eq!(decode_hard_state(hard_state.encode_to_vec().into()), Ok(hard_state));
        let change = ConfChange { id: change.0, change_type: change.1, node_id: change.2, context: entry.data };
        prop_assert_eq!(decode_conf_change(change.encode_to_vec().into()), Ok(change.clone()));
        prop_assert_eq!(ConfChange::decode(change.encode_gogo()), Ok(change));
    }

    #[test]
    fn decoding_of_accepted_bytes_matches_prost(bytes in message_like_bytes()) {
        if let Ok(decoded) = decode_message(bytes.clone()) {
            let mut expected = Message::decode(bytes).unwrap();
            if expected.msg_type != MessageType::Snapshot as i32 {
                expected.snapshot = expected.snapshot.filter(|s| !s.is_empty());
            }
            prop_assert_eq!(decoded, expected);
        }
    }

    #[test]
    fn the_message_stream_round_trips_in_chunks_of_any_size(messages in vec(message(), 0..8), sizes in chunk_sizes()) {
        let mut body = BytesMut::new();
        let mut encoder = MessageEncoder::new();
        for message in &messages {
            let before = body.len();
            let reported_len = encoder.encode(message, &mut body).unwrap();
            prop_assert_eq!(body.len() - before, 8 + reported_len);
        }
        prop_assert_eq!(read_messages(&body.freeze(), &sizes), Ok(messages));
    }

    #[test]
    fn the_append_stream_round_trips_in_chunks_of_any_size(messages in appends(), sizes in chunk_sizes()) {
        let mut body = BytesMut::new();
        let mut encoder = MsgAppEncoder::new();
        for message in &messages {
            let reported_len = encoder.encode(message, &mut body).unwrap();
            prop_assert_eq!(reported_len, encoded_len(message));
        }
        prop_assert_eq!(read_appends(&body.freeze(), &sizes), Ok(messages));
    }

    /// etcd has no equivalent test, and some inputs crash its members.
    #[test]
    fn arbitrary_bytes_never_panic(bytes in message_like_bytes(), sizes in chunk_sizes()) {
        let _ = decode_entry(bytes.clone());
        let _ = decode_conf_change(bytes.clone());
        let _ = decode_conf_state(bytes.clone());
        let _ = decode_snapshot(bytes.clone());
        let _ = decode_hard_state(bytes.clone());
        for length in [bytes.len() as u64, 0, 3, 1 << 40] {
            let mut framed = BytesMut::from(&length.to_be_bytes()[..]);
            framed.extend_from_slice(&bytes);
            let framed = framed.freeze();
            let unchunked = read_messages(&framed, &[framed.len()]);
            prop_assert_eq!(read_messages(&framed, &sizes).is_err(), unchunked.is_err());
            let mut decoder = snapshot::EnvelopeDecoder::new(1000);
            for chunk in chunks(&framed, &sizes) {
                if !matches!(decoder.feed(chunk), Ok(None)) {
                    break;
                }
            }
            for tag in 0..3 {
                let mut tagged = BytesMut::from(&[tag][..]);
                tagged.extend_from_slice(&framed);
                let tagged = tagged.freeze();
                let unchunked = read_appends(&tagged, &[tagged.len()]);
                prop_assert_eq!(read_appends(&tagged, &sizes).is_err(), unchunked.is_err());
            }
        }
        let _ = read_appends(&bytes, &sizes);
    }

    #[test]
    fn ids_round_trip_through_strings(id in any::<u64>()) {
        prop_assert_eq!(MemberId(id).to_string().parse(), Ok(MemberId(id)));
        prop_assert_eq!(ClusterId(id).to_string(), format!("{id:x}"));
    }

    #[test]
    fn arbitrary_headers_never_panic(text in vec(32u8..=255, 0..40)) {
        let mut headers = http::HeaderMap::new();
        let text: Vec<u8> = text.into_iter().filter(|byte| *byte != 127).collect();
        let value = http::HeaderValue::from_bytes(&text).unwrap();
        for name in ["x-server-version", "x-min-cluster-version", "x-server-from", "x-peerurls"] {
            headers.insert(name, value.clone());
        }
        let parsed = Headers::new(&headers);
        if let Ok(version) = parsed.server_version() {
            prop_assert_eq!(version.to_string().parse::<Version>(), Ok(version));
        }
        let _ = (parsed.server_from(), parsed.peer_urls());
    }
}
