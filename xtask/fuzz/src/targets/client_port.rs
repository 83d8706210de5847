//! Fuzzes the parsers on the client port, which read a client's bytes before it is authenticated.
//!
//! The first byte of each input is the chunk size in which the rest arrives. It must not affect the result.

use std::{io, pin::pin};

use bytes::Bytes;
use futures_util::{FutureExt, stream};
use http::Request;
use http_body::Frame;
use http_body_util::StreamBody;
use node_api::{grpc::frames::FrameReader, internal};
use node_schema::generated::api::METHODS;
use tokio::io::AsyncReadExt;
use tokio_util::io::StreamReader;

/// Maximum size of a message or document. It is small, so that inputs can exceed it.
const MAX_BYTES: usize = 8 << 10;

/// Reads the rest of the input both at once and in chunks, asserts that the results are equal, and returns the result.
fn read_with_any_chunking<T: std::fmt::Debug + PartialEq>(
    data: &[u8],
    read: impl Fn(&[Bytes]) -> T,
) -> Option<(&[u8], T)> {
    let (&chunk_size, data) = data.split_first()?;
    let chunks = |size: usize| Vec::from_iter(data.chunks(size.max(1)).map(Bytes::copy_from_slice));
    let unsplit = read(&chunks(data.len()));
    assert_eq!(read(&chunks(chunk_size.into())), unsplit);
    Some((data, unsplit))
}

/// Fuzzes the body of a gRPC request, with and without gzip. Uncompressed messages must match the bytes that were sent.
pub fn grpc_frames(data: &[u8]) {
    read_with_any_chunking(data, |chunks| messages(chunks, "gzip"));
    let Some((sent, (messages, is_complete))) =
        read_with_any_chunking(data, |chunks| messages(chunks, "identity"))
    else {
        return;
    };
    let encode_frame =
        |message: &Bytes| [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
    let encode_frame = Vec::from_iter(messages.iter().flat_map(encode_frame));
    assert!(sent.starts_with(&encode_frame));
    assert_eq!(is_complete, encode_frame.len() == sent.len());
}

/// Returns the messages in a body, and whether they make up the entire body.
fn messages(chunks: &[Bytes], encoding: &str) -> (Vec<Bytes>, bool) {
    let request = Request::builder().header("grpc-encoding", encoding);
    let (head, ()) = request.body(()).unwrap().into_parts();
    let frames = chunks.iter().cloned().map(Frame::data);
    let body = StreamBody::new(stream::iter(frames.map(Ok::<_, !>)));
    let mut reader = FrameReader::of_request(&head, body, MAX_BYTES);
    let mut decoded = Vec::new();
    loop {
        match reader.next().now_or_never().expect("the body has arrived") {
            Ok(Some(message)) => {
                assert!(message.len() <= MAX_BYTES);
                decoded.push(message);
            }
            result => return (decoded, result.is_ok()),
        }
    }
}

/// Fuzzes the start of an HTTP/2 connection. The rewritten `:authority` must be valid and as long as the original.
pub fn authority(data: &[u8]) {
    if let Some((sent, Some(rewritten))) = read_with_any_chunking(data, rewrite_authorities) {
        assert_eq!(rewritten.len(), sent.len());
        assert_eq!(
            rewrite_authorities(&[rewritten.clone().into()]),
            Some(rewritten)
        );
    }
}

fn rewrite_authorities(chunks: &[Bytes]) -> Option<Vec<u8>> {
    let client = StreamReader::new(stream::iter(chunks.iter().cloned().map(io::Result::Ok)));
    let read = async {
        let mut bytes = Vec::new();
        let stream_reader = internal::with_valid_authorities(client).await.ok()?;
        pin!(stream_reader).read_to_end(&mut bytes).await.unwrap();
        Some(bytes)
    };
    read.now_or_never().expect("all bytes have arrived")
}

/// The body of a request to the JSON gateway. An accepted request must survive a round trip through JSON.
pub fn gateway(data: &[u8]) {
    let split =
        |chunks: &[Bytes]| internal::documents(chunks.iter().map(|chunk| &chunk[..]), MAX_BYTES);
    let Some((body, (documents, _))) = read_with_any_chunking(data, split) else {
        return;
    };
    assert!(documents.iter().all(|document| document.len() <= MAX_BYTES));
    // The first byte also picks the method.
    let request = METHODS[usize::from(data[0]) % METHODS.len()].request;
    if let Some(message) = internal::from_json(request, body) {
        let json = internal::to_json(request, &message).expect("a valid message");
        assert_eq!(internal::from_json(request, &json), Some(message));
    }
}
