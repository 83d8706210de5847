//! Requests that a client has compressed with gzip. Responses are never compressed; gRPC allows that.
//!
//! Invariant: no more is unpacked than [`length`] has said, so memory can be granted before.

use std::io::Read;

use bytes::Bytes;
use flate2::bufread::GzDecoder;
use http::HeaderMap;
use tonic::Code;

use super::error::{Result, ServerError};

/// Whether a call with these headers may have messages in gzip.
pub(super) fn is_announced(headers: &HeaderMap) -> bool {
    headers
        .get("grpc-encoding")
        .is_some_and(|name| name == "gzip")
}

/// The length of a message, which gzip has in its last four bytes. Fails in grpc-go's words if it is above `max`.
pub(super) fn length(packed: &[u8], max: usize) -> Result<usize> {
    let length = packed
        .last_chunk()
        .map_or(0, |last| u32::from_le_bytes(*last)) as usize;
    if length > max {
        let text = format!(
            "grpc: received message after decompression larger than max ({length} vs. {max})"
        );
        return Err(ServerError::Grpc(Code::ResourceExhausted, text));
    }
    Ok(length)
}

/// Unpacks a message of this length.
pub(super) fn unpack(packed: &[u8], length: usize) -> Result<Bytes> {
    let mut message = Vec::with_capacity(length);
    // The decoder checks length and checksum when it is asked for more.
    let mut decoder = GzDecoder::new(packed).take(length as u64 + 1);
    let reason = match decoder.read_to_end(&mut message) {
        Ok(read) if read == length && decoder.get_ref().get_ref().is_empty() => {
            return Ok(message.into());
        }
        Ok(_) => "it is not one gzip member of the length that it names".into(),
        Err(error) => error.to_string(),
    };
    let text = format!("grpc: failed to decompress the received message: {reason}");
    Err(ServerError::Grpc(Code::Internal, text))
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
        let understated = [&packed[..packed.len() - 4], &[9, 0, 0, 0]].concat();
        for malformed in [&understated[..], &packed.repeat(2), b""] {
            assert_eq!(read(malformed, 5000).unwrap_err().code(), Code::Internal);
        }
    }
}
