//! The parsers of the client port. They read a caller's bytes before it is authenticated.
//!
//! The first byte of each input is the size of the pieces in which the rest arrives. That must not change the result.

use std::{convert::Infallible, io, pin::pin};

use bytes::Bytes;
use futures_util::{FutureExt, stream};
use http::Request;
use http_body::Frame;
use http_body_util::StreamBody;
use node_api::{grpc::frames::FrameReader, internal};
use node_schema::generated::api::METHODS;
use tokio::io::AsyncReadExt;
use tokio_util::io::StreamReader;

/// Largest message or document. It is small, so that inputs exceed it.
const BYTES_MAX: usize = 8 << 10;

/// Reads the rest of the input whole and in pieces, and returns the common result.
fn in_any_pieces<T: std::fmt::Debug + PartialEq>(
    data: &[u8],
    read: impl Fn(&[Bytes]) -> T,
) -> Option<(&[u8], T)> {
    let (&step, data) = data.split_first()?;
    let pieces = |size: usize| Vec::from_iter(data.chunks(size.max(1)).map(Bytes::copy_from_slice));
    let whole = read(&pieces(data.len()));
    assert_eq!(read(&pieces(step.into())), whole);
    Some((data, whole))
}

/// The body of a gRPC request, with and without gzip. Plain messages must be those that were sent.
pub fn grpc_frames(data: &[u8]) {
    in_any_pieces(data, |pieces| messages(pieces, "gzip"));
    let Some((sent, (messages, is_whole))) =
        in_any_pieces(data, |pieces| messages(pieces, "identity"))
    else {
        return;
    };
    let framed =
        |message: &Bytes| [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
    let framed = Vec::from_iter(messages.iter().flat_map(framed));
    assert!(sent.starts_with(&framed));
    assert_eq!(is_whole, framed.len() == sent.len());
}

/// The messages of a body, and whether they are all of it.
fn messages(pieces: &[Bytes], encoding: &str) -> (Vec<Bytes>, bool) {
    let request = Request::builder().header("grpc-encoding", encoding);
    let (head, ()) = request.body(()).unwrap().into_parts();
    let frames = pieces.iter().cloned().map(Frame::data);
    let body = StreamBody::new(stream::iter(frames.map(Ok::<_, Infallible>)));
    let mut reader = FrameReader::of_request(&head, body, BYTES_MAX);
    let mut found = Vec::new();
    loop {
        match reader.next().now_or_never().expect("the body has arrived") {
            Ok(Some(message)) => {
                assert!(message.len() <= BYTES_MAX);
                found.push(message);
            }
            ended => return (found, ended.is_ok()),
        }
    }
}

/// The start of an HTTP/2 connection. The new `:authority` must have the length of the old one, and be valid.
pub fn authority(data: &[u8]) {
    if let Some((sent, Some(once))) = in_any_pieces(data, rewritten) {
        assert_eq!(once.len(), sent.len());
        assert_eq!(rewritten(&[once.clone().into()]), Some(once));
    }
}

fn rewritten(pieces: &[Bytes]) -> Option<Vec<u8>> {
    let client = StreamReader::new(stream::iter(pieces.iter().cloned().map(io::Result::Ok)));
    let read = async {
        let mut bytes = Vec::new();
        let opened = internal::with_valid_authorities(client).await.ok()?;
        pin!(opened).read_to_end(&mut bytes).await.unwrap();
        Some(bytes)
    };
    read.now_or_never().expect("all bytes have arrived")
}

/// The body of a request to the JSON gateway. A request that is accepted must survive the way back to JSON.
pub fn gateway(data: &[u8]) {
    let split =
        |pieces: &[Bytes]| internal::documents(pieces.iter().map(|piece| &piece[..]), BYTES_MAX);
    let Some((body, (documents, _))) = in_any_pieces(data, split) else {
        return;
    };
    assert!(documents.iter().all(|one| one.len() <= BYTES_MAX));
    // The first byte also picks the method.
    let request = METHODS[usize::from(data[0]) % METHODS.len()].request;
    if let Some(message) = internal::from_json(request, body) {
        let json = internal::to_json(request, &message).expect("a valid message");
        assert_eq!(internal::from_json(request, &json), Some(message));
    }
}
