use futures_util::stream;
use http_body_util::StreamBody;
use node_admission::in_flight::{InFlight, Kind};

use super::*;

fn reader(
    chunks: Vec<&[u8]>,
    max_message_bytes: usize,
) -> FrameReader<impl Body<Data = Bytes, Error = !> + Unpin + use<>> {
    let frames: Vec<_> = chunks
        .into_iter()
        .map(|chunk| Ok(Frame::data(Bytes::copy_from_slice(chunk))))
        .collect();
    FrameReader::new(StreamBody::new(stream::iter(frames)), max_message_bytes)
}

fn framed(length: u32, message: &[u8]) -> Vec<u8> {
    let mut framed = vec![0];
    framed.extend(length.to_be_bytes());
    framed.extend(message);
    framed
}

#[test]
fn responses_are_split_into_messages_by_their_length_prefixes() {
    let mut frames = Bytes::from([framed(2, b"ab"), framed(0, b""), framed(3, b"cd")].concat());
    assert_eq!(split_first(&mut frames).unwrap(), "ab");
    assert_eq!(split_first(&mut frames).unwrap(), "");
    assert_eq!(split_first(&mut frames), None);
    assert_eq!(split_first(&mut Bytes::from_static(&[0; 4])), None);
}

#[tokio::test]
async fn messages_are_decoded_regardless_of_chunk_boundaries() {
    let lengths = [0_u32, 3, 300, 0, 1];
    let body: Vec<u8> = lengths
        .iter()
        .flat_map(|length| framed(*length, &vec![7; *length as usize]))
        .collect();
    for size in [1, 2, 3, 5, 7, 64, body.len()] {
        let mut reader = reader(body.chunks(size).collect(), 300);
        for length in lengths {
            let message = reader.next().await.unwrap().unwrap();
            assert_eq!(message, vec![7; length as usize], "pieces of {size}");
        }
        assert_eq!(reader.next().await, Ok(None));
    }
}

#[tokio::test]
async fn a_unary_message_is_decoded_regardless_of_chunk_boundaries() {
    let message = framed(300, &[9; 300]);
    for size in [1, 4, 5, 6, 100, 305] {
        let mut reader = reader(message.chunks(size).collect(), 300);
        assert_eq!(reader.only().await.unwrap(), vec![9; 300]);
    }
    let mut empty = reader(vec![&framed(0, b"")], 0);
    assert_eq!(empty.only().await.unwrap(), "");
}

#[tokio::test]
async fn errors_for_invalid_requests_match_grpc_go() {
    let cases: [(Vec<u8>, Code, &str); 6] = [
        (
            framed(301, b""),
            Code::ResourceExhausted,
            "grpc: received message larger than max (301 vs. 300)",
        ),
        (
            framed(u32::MAX, b"x"),
            Code::ResourceExhausted,
            "grpc: received message larger than max (4294967295 vs. 300)",
        ),
        (
            vec![1, 0, 0, 0, 1, 7],
            Code::Unimplemented,
            "grpc: Decompressor is not installed for the encoding of the request",
        ),
        (
            [framed(1, b"x"), framed(1, b"y")].concat(),
            Code::Internal,
            "grpc: more than one message in a unary request",
        ),
        (
            framed(3, b"xy"),
            Code::Internal,
            "grpc: the request ended within a message",
        ),
        (
            vec![],
            Code::Internal,
            "grpc: the request ended within a message",
        ),
    ];
    for (bytes, code, text) in cases {
        let mut reader = reader(bytes.chunks(4).collect(), 300);
        let error = reader.only().await.unwrap_err();
        assert_eq!(error, ServerError::Grpc(code, text.into()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_that_stays_incomplete_times_out() {
    let first = stream::iter([Ok::<_, !>(Frame::data(Bytes::from_static(&[0])))]);
    let body = StreamBody::new(stream::StreamExt::chain(first, stream::pending()));
    assert_eq!(
        FrameReader::new(body, 300).next().await,
        Err(timeout_error())
    );
}

#[tokio::test(start_paused = true)]
async fn only_unary_requests_time_out_before_their_first_byte() {
    let silent_body = || StreamBody::new(stream::pending::<Result<Frame<Bytes>, !>>());
    assert_eq!(
        FrameReader::new(silent_body(), 300).only().await,
        Err(timeout_error())
    );
    let mut reader = FrameReader::new(silent_body(), 300);
    let next = tokio::time::timeout(100 * FRAME_TIMEOUT, reader.next());
    assert!(next.await.is_err());
}

#[tokio::test(start_paused = true)]
async fn an_exhausted_memory_budget_rejects_a_large_request_but_not_a_small_one() {
    let account = InFlight::default().local_account();
    let (mut head, ()) = http::Request::new(()).into_parts();
    head.extensions.insert(account.clone());
    let read = async |length: u32| {
        let body = framed(length, &vec![7; length as usize]);
        let chunks = body.chunks(1000).map(Bytes::copy_from_slice);
        let chunks = chunks.map(|chunk| Ok::<_, !>(Frame::data(chunk)));
        let body = StreamBody::new(stream::iter(chunks));
        let mut reader = FrameReader::of_request(&head, body, 1 << 20);
        reader.only().await.map(|message| message.len())
    };
    let entire_budget = account.charge(Kind::Request, 1 << 30);
    assert_eq!(read(2000).await, Ok(2000));
    assert_eq!(read(100_000).await, Err(ServerError::TooManyRequests));
    drop(entire_budget);
    assert_eq!(read(100_000).await, Ok(100_000));
}
