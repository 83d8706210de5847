//! Fuzzes the parser for responses to stream requests. Every input must yield a head and a body, or an error.

use bytes::BytesMut;
use transport_core::http1::{
    HttpError,
    body::{BodyReader, CHUNK_END, ChunkHead, LAST_CHUNK, Next},
    head::{BodyLength, ResponseHead},
};

type ParsedResponse = (Option<ResponseHead>, Vec<u8>, Result<bool, HttpError>);

/// Checks that the chunk size does not change the result, and that a chunked body is decoded correctly.
pub fn answer(data: &[u8]) {
    let Some((&chunk_size, data)) = data.split_first() else {
        return;
    };
    let unsplit = read_response(data, data.len());
    let split = read_response(data, chunk_size.into());
    // Whether a head is too long or invalid depends on the bytes read so far, so errors may differ.
    assert_eq!(
        (&split.0, &split.1, split.2.is_ok()),
        (&unsplit.0, &unsplit.1, unsplit.2.is_ok())
    );
    let mut chunked = BytesMut::new();
    for chunk in unsplit.1.chunks(usize::from(chunk_size).max(1)) {
        chunked.extend_from_slice(ChunkHead::new(chunk.len()).as_ref());
        chunked.extend_from_slice(chunk);
        chunked.extend_from_slice(CHUNK_END);
    }
    chunked.extend_from_slice(LAST_CHUNK);
    let mut body = Vec::new();
    let result = drain(
        &mut BodyReader::new(BodyLength::Chunked),
        &mut chunked,
        &mut body,
    );
    assert_eq!((body, result), (unsplit.1, Ok(true)));
}

/// Reads a response in chunks of `chunk_size` bytes. Returns its head, its body, and whether the body is complete.
fn read_response(data: &[u8], chunk_size: usize) -> ParsedResponse {
    let mut buffer = BytesMut::new();
    let mut head = None;
    let mut body = Vec::new();
    let mut reader = BodyReader::new(BodyLength::UntilClose);
    for chunk in data.chunks(chunk_size.max(1)) {
        buffer.extend_from_slice(chunk);
        if head.is_none() {
            match ResponseHead::take(&mut buffer) {
                Ok(None) => continue,
                Ok(Some(parsed)) => {
                    reader = BodyReader::new(parsed.length);
                    head = Some(parsed);
                }
                Err(error) => return (None, body, Err(error)),
            }
        }
        match drain(&mut reader, &mut buffer, &mut body) {
            Ok(false) => {}
            result => return (head, body, result),
        }
    }
    (head, body, Ok(false))
}

/// Moves the available body bytes out of `src` and appends them to `dst`. Returns whether the body is complete.
fn drain(
    reader: &mut BodyReader,
    src: &mut BytesMut,
    dst: &mut Vec<u8>,
) -> Result<bool, HttpError> {
    loop {
        match reader.next(src)? {
            Next::Data(bytes) => dst.extend_from_slice(&bytes),
            Next::More => return Ok(false),
            Next::End => return Ok(true),
        }
    }
}
