use std::assert_matches;

use bytes::BytesMut;

use super::*;

fn decoder() -> MsgAppDecoder {
    MsgAppDecoder::new(MemberId(2), MemberId(1))
}

fn decode_error(bytes: &[u8]) -> FrameError {
    let mut decoder = decoder();
    decoder.feed(Bytes::copy_from_slice(bytes));
    let error = decoder.next().unwrap_err();
    assert_eq!(decoder.next(), Err(error), "an error stays");
    assert_eq!(decoder.finish(), Err(error));
    error
}

fn frame(tag: u8, numbers: &[u64]) -> Vec<u8> {
    let numbers = numbers.iter().flat_map(|n| n.to_be_bytes());
    std::iter::once(tag).chain(numbers).collect()
}

#[test]
fn input_that_crashes_etcd_is_a_stream_error() {
    let limit = FRAME_BYTES_MAX;
    let length = u64::MAX;
    assert_eq!(decode_error(&[3]), FrameError::UnknownTag(3));
    let too_long = FrameError::TooLong { length, limit };
    assert_eq!(decode_error(&frame(FULL, &[u64::MAX])), too_long);
    assert_eq!(decode_error(&frame(COMPACT, &[u64::MAX])), too_long);
    let limit = limit - 8;
    let too_long = FrameError::TooLong { length, limit };
    assert_eq!(decode_error(&frame(COMPACT, &[1, u64::MAX])), too_long);
    let count = ENTRIES_MAX + 1;
    let bytes = 8 * count;
    let too_many = FrameError::Decode(DecodeError::TooManyEntries { count, bytes });
    assert_eq!(decode_error(&frame(COMPACT, &[count as u64])), too_many);
    let garbage = [&frame(FULL, &[2])[..], &[0xff, 0xff]].concat();
    assert_matches!(decode_error(&garbage), FrameError::Decode(_));
}

#[test]
fn the_size_limit_applies_to_the_total_frame_length() {
    let half = FRAME_BYTES_MAX / 2;
    let mut decoder = decoder();
    decoder.feed(frame(COMPACT, &[3, half]).into());
    assert_eq!(decoder.next(), Ok(None));
    assert_eq!(decoder.budget, half - 24);
    assert_eq!(decoder.finish(), Err(FrameError::Truncated));
    assert!(decoder.entries.capacity() <= 1);
}

#[test]
fn an_append_that_would_lose_a_field_is_sent_as_a_full_frame() {
    let plain = Message {
        msg_type: MessageType::Append as i32,
        ..Message::default()
    };
    let with_context = Message {
        context: Bytes::from_static(b"x"),
        ..plain.clone()
    };
    let first_byte = |message: &Message| {
        let mut dst = BytesMut::new();
        MsgAppEncoder::new().encode(message, &mut dst).unwrap();
        dst[0]
    };
    assert_eq!(first_byte(&plain), COMPACT);
    assert_eq!(first_byte(&with_context), FULL);
}

#[test]
fn encoder_and_decoder_count_the_same_bytes() {
    let append = |index: u64, entries: u64| Message {
        msg_type: MessageType::Append as i32,
        to: 2,
        from: 1,
        term: 5,
        log_term: 5,
        index,
        entries: (1..=entries)
            .map(|n| Entry {
                term: 5,
                index: index + n,
                data: vec![7; 300 * n as usize].into(),
                ..Entry::default()
            })
            .collect(),
        ..Message::default()
    };
    let mut encoder = MsgAppEncoder::new();
    let mut decoder = decoder();
    // A full frame, a compact frame, an empty compact frame, and a link heartbeat.
    let sent = [
        append(9, 1),
        append(10, 3),
        append(13, 0),
        Message::link_heartbeat(),
    ];
    for message in sent {
        let mut body = BytesMut::new();
        let bytes = encoder.encode(&message, &mut body).unwrap();
        decoder.feed(body.freeze());
        assert_eq!(decoder.next_sized(), Ok(Some((message.clone(), bytes))));
        assert_eq!(bytes, encoded_len(&message));
    }
}

#[test]
fn other_message_types_are_rejected() {
    let vote = Message {
        msg_type: MessageType::RequestVote as i32,
        to: 2,
        ..Message::default()
    };
    let mut dst = BytesMut::new();
    let result = MsgAppEncoder::new().encode(&vote, &mut dst);
    assert_eq!(result, Err(EncodeError::NotAppend(5)));
    assert!(dst.is_empty());
}
