//! Decompression of gzip-encoded requests. Responses are never compressed, which gRPC permits.
//!
//! Invariant: a decompressed message is never larger than the size that [`length`] returned for it, so its memory can
//! be reserved in advance.

use std::{
    fmt::Display,
    io::{self, Read},
};

use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;
use http::HeaderMap;
use tonic::Code;

use super::error::{Result, ServerError};

/// The first bytes of a gzip member. A message may consist of several members (RFC 1952, section 2.2).
const MEMBER_BEGIN: [u8; 3] = [0x1f, 0x8b, 8];

/// Whether the request headers declare gzip as the message encoding.
pub(super) fn is_announced(headers: &HeaderMap) -> bool {
    headers
        .get("grpc-encoding")
        .is_some_and(|name| name == "gzip")
}

/// Returns a message's decompressed length. If that exceeds `max`, fails with the same error as grpc-go.
pub(super) fn length(packed: &[u8], max: usize) -> Result<usize> {
    // A gzip member ends with its decompressed length. If there may be several members, decompress them just to count
    // the bytes.
    let mut later = packed.windows(MEMBER_BEGIN.len()).skip(1);
    let length = if later.any(|bytes| bytes == MEMBER_BEGIN) {
        let mut decoder = MultiGzDecoder::new(packed).take((max as u64).saturating_add(1));
        io::copy(&mut decoder, &mut io::sink()).map_err(malformed)? as usize
    } else {
        let last = packed.last_chunk();
        last.map_or(0, |last| u32::from_le_bytes(*last)) as usize
    };
    if length > max {
        let text = format!(
            "grpc: received message after decompression larger than max ({length} vs. {max})"
        );
        return Err(ServerError::Grpc(Code::ResourceExhausted, text));
    }
    Ok(length)
}

/// Decompresses a message whose decompressed size is `length`.
pub(super) fn unpack(packed: &[u8], length: usize) -> Result<Bytes> {
    let mut message = Vec::with_capacity(length);
    // Read one extra byte, because the decoder only verifies the length and checksum when it reads past the end.
    let mut decoder = MultiGzDecoder::new(packed).take(length as u64 + 1);
    if decoder.read_to_end(&mut message).map_err(malformed)? != length {
        return Err(malformed("it does not have the length that it names"));
    }
    Ok(message.into())
}

fn malformed(reason: impl Display) -> ServerError {
    let text = format!("grpc: failed to decompress the received message: {reason}");
    ServerError::Grpc(Code::Internal, text)
}

#[cfg(test)]
mod tests {
    use flate2::{Compression, read::GzEncoder};

    use super::*;

    #[test]
    fn a_message_is_limited_after_decompression_whatever_it_claims() {
        let mut packed = Vec::new();
        let mut encoder = GzEncoder::new(&[7; 5000][..], Compression::fast());
        encoder.read_to_end(&mut packed).unwrap();
        let read = |packed: &[u8], max| unpack(packed, length(packed, max)?);
        assert_eq!(read(&packed, 5000).unwrap(), [7; 5000][..]);
        assert_eq!(
            read(&packed, 4999).unwrap_err().code(),
            Code::ResourceExhausted
        );
        let twice = packed.repeat(2);
        assert_eq!(read(&twice, 10_000).unwrap(), [7; 10_000][..]);
        assert_eq!(
            read(&twice, 9999).unwrap_err().code(),
            Code::ResourceExhausted
        );
        let trailing = [&packed[..], &5000u32.to_le_bytes()].concat();
        let understated = [&packed[..packed.len() - 4], &[9, 0, 0, 0]].concat();
        for malformed in [&understated[..], &trailing, &twice[..packed.len() + 5], b""] {
            assert_eq!(read(malformed, 5000).unwrap_err().code(), Code::Internal);
        }
    }
}
