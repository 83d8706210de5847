use bytes::BytesMut;

use super::*;

fn decoder() -> MsgAppDecoder {
    MsgAppDecoder::new(MemberId(2), MemberId(1))
}

fn fail(bytes: &[u8]) -> FrameError {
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
fn bytes_that_crash_go_members_are_stream_errors() {
    let limit = FRAME_BYTES_MAX;
    let length = u64::MAX;
    assert_eq!(fail(&[3]), FrameError::UnknownTag(3));
    let too_long = FrameError::TooLong { length, limit };
    assert_eq!(fail(&frame(FULL, &[u64::MAX])), too_long);
    assert_eq!(fail(&frame(COMPACT, &[u64::MAX])), too_long);
    let limit = limit - 8;
    let too_long = FrameError::TooLong { length, limit };
    assert_eq!(fail(&frame(COMPACT, &[1, u64::MAX])), too_long);
    let count = ENTRIES_MAX + 1;
    let bytes = 8 * count;
    let too_many = FrameError::Decode(DecodeError::TooManyEntries { count, bytes });
    assert_eq!(fail(&frame(COMPACT, &[count as u64])), too_many);
    let garbage = [&frame(FULL, &[2])[..], &[0xff, 0xff]].concat();
    assert!(matches!(fail(&garbage), FrameError::Decode(_)));
}

#[test]
fn lengths_are_bounded_over_the_whole_frame() {
    let half = FRAME_BYTES_MAX / 2;
    let mut decoder = decoder();
    decoder.feed(frame(COMPACT, &[3, half]).into());
    assert_eq!(decoder.next(), Ok(None));
    assert_eq!(decoder.budget, half - 24);
    assert_eq!(decoder.finish(), Err(FrameError::Truncated));
    assert!(decoder.entries.capacity() <= 1);
}

#[test]
fn an_append_that_would_lose_a_field_goes_out_whole() {
    let plain = Message {
        msg_type: MessageType::Append as i32,
        ..Message::default()
    };
    let odd = Message {
        context: Bytes::from_static(b"x"),
        ..plain.clone()
    };
    let first_byte = |message: &Message| {
        let mut to = BytesMut::new();
        MsgAppEncoder::new().encode(message, &mut to).unwrap();
        to[0]
    };
    assert_eq!(first_byte(&plain), COMPACT);
    assert_eq!(first_byte(&odd), FULL);
}

#[test]
fn both_ends_count_the_same_bytes() {
    let append = |index: u64, entries: u64| Message {
        msg_type: MessageType::Append as i32,
        to: 2,
        from: 1,
        term: 5,
        log_term: 5,
        index,
        entries: (1..=entries)
            .map(|at| Entry {
                term: 5,
                index: index + at,
                data: vec![7; 300 * at as usize].into(),
                ..Entry::default()
            })
            .collect(),
        ..Message::default()
    };
    let mut encoder = MsgAppEncoder::new();
    let mut decoder = decoder();
    // Full, compact, compact and empty, and the heartbeat.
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
fn other_kinds_are_refused() {
    let vote = Message {
        msg_type: MessageType::RequestVote as i32,
        to: 2,
        ..Message::default()
    };
    let mut to = BytesMut::new();
    let refused = MsgAppEncoder::new().encode(&vote, &mut to);
    assert_eq!(refused, Err(EncodeError::NotAppend(5)));
    assert!(to.is_empty());
}
