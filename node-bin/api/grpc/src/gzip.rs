//! Decompression of gzip-encoded requests. Responses are never compressed, which gRPC permits.
//!
//! Invariant: a decompressed message is never larger than the size that [`decompressed_len`] returned for it, so its memory can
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
const MEMBER_MAGIC: [u8; 3] = [0x1f, 0x8b, 8];

/// Whether the request headers declare gzip as the message encoding.
pub(super) fn is_request_encoding(headers: &HeaderMap) -> bool {
    headers
        .get("grpc-encoding")
        .is_some_and(|name| name == "gzip")
}

/// Returns a message's decompressed length. If that exceeds `max`, fails with the same error as grpc-go.
pub(super) fn decompressed_len(compressed: &[u8], max: usize) -> Result<usize> {
    // A gzip member ends with its decompressed length. If there may be several members, decompress them just to count
    // the bytes.
    let mut later_windows = compressed.windows(MEMBER_MAGIC.len()).skip(1);
    let length = if later_windows.any(|bytes| bytes == MEMBER_MAGIC) {
        let mut decoder = MultiGzDecoder::new(compressed).take((max as u64).saturating_add(1));
        io::copy(&mut decoder, &mut io::sink()).map_err(malformed)? as usize
    } else {
        let trailer = compressed.last_chunk();
        trailer.map_or(0, |trailer| u32::from_le_bytes(*trailer)) as usize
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
pub(super) fn decompress(compressed: &[u8], length: usize) -> Result<Bytes> {
    let mut message = Vec::with_capacity(length);
    // Read one extra byte, because the decoder only verifies the length and checksum when it reads past the end.
    let mut decoder = MultiGzDecoder::new(compressed).take(length as u64 + 1);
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
    fn the_size_limit_applies_after_decompression_regardless_of_the_declared_size() {
        let mut compressed = Vec::new();
        let mut encoder = GzEncoder::new(&[7; 5000][..], Compression::fast());
        encoder.read_to_end(&mut compressed).unwrap();
        let read =
            |compressed: &[u8], max| decompress(compressed, decompressed_len(compressed, max)?);
        assert_eq!(read(&compressed, 5000).unwrap(), [7; 5000][..]);
        assert_eq!(
            read(&compressed, 4999).unwrap_err().code(),
            Code::ResourceExhausted
        );
        let two_members = compressed.repeat(2);
        assert_eq!(read(&two_members, 10_000).unwrap(), [7; 10_000][..]);
        assert_eq!(
            read(&two_members, 9999).unwrap_err().code(),
            Code::ResourceExhausted
        );
        let with_trailing_bytes = [&compressed[..], &5000u32.to_le_bytes()].concat();
        let with_understated_length = [&compressed[..compressed.len() - 4], &[9, 0, 0, 0]].concat();
        for malformed in [
            &with_understated_length[..],
            &with_trailing_bytes,
            &two_members[..compressed.len() + 5],
            b"",
        ] {
            assert_eq!(read(malformed, 5000).unwrap_err().code(), Code::Internal);
        }
    }
}
