//! Compresses database blocks with zstd while the network is the bottleneck.
//!
//! Blocks are compressed independently, so a transfer can resume at any block.

use std::{io, time::Duration};

use bytes::Bytes;
use transport_core::frame::block::Block;

/// Whether this build has the feature `zstd`.
pub(crate) const IS_AVAILABLE: bool = cfg!(feature = "zstd");

/// Link speed, in bytes per second, above which compression would become the bottleneck.
const FAST_LINK_BYTES_PER_SECOND: f64 = 150e6;

/// The measured link throughput for one request.
#[derive(Default)]
pub(crate) struct LinkSpeed {
    bytes: u64,
    waited: Duration,
}

impl LinkSpeed {
    /// Records that `bytes` were sent, and how long the sender waited for the network to accept them.
    pub(crate) fn add(&mut self, bytes: usize, waited: Duration) {
        self.bytes += bytes as u64;
        self.waited += waited;
    }

    pub(crate) fn is_bottleneck(&self) -> bool {
        self.waited.as_secs_f64() * FAST_LINK_BYTES_PER_SECOND > self.bytes as f64
    }
}

/// Compresses `uncompressed`, or returns it unchanged if compression does not shrink it.
#[cfg(feature = "zstd")]
pub(crate) fn compress(uncompressed: Bytes) -> Bytes {
    /// The fastest of zstd's usual levels.
    const LEVEL: i32 = 1;
    let compressed = zstd::bulk::compress(&uncompressed, LEVEL).ok();
    (compressed.filter(|compressed| compressed.len() < uncompressed.len()))
        .map_or(uncompressed, Bytes::from)
}

#[cfg(not(feature = "zstd"))]
pub(crate) fn compress(uncompressed: Bytes) -> Bytes {
    uncompressed
}

/// Decompresses a block, allocating no more than its declared length.
pub(crate) fn decompress(block: Block) -> io::Result<Bytes> {
    if !block.is_compressed() {
        return Ok(block.payload);
    }
    #[cfg(feature = "zstd")]
    if let Ok(uncompressed) = zstd::bulk::decompress(&block.payload, block.length)
        && uncompressed.len() == block.length
    {
        return Ok(uncompressed.into());
    }
    let message = format!("cannot decompress the block at byte {}", block.offset);
    Err(io::Error::new(io::ErrorKind::InvalidData, message))
}

#[cfg(all(test, feature = "zstd"))]
mod tests {
    use super::*;

    #[test]
    fn a_block_must_decompress_to_its_declared_length() {
        let uncompressed = Bytes::from(vec![7; 1000]);
        let block = |length| Block {
            offset: 0,
            length,
            payload: compress(uncompressed.clone()),
        };
        assert_eq!(decompress(block(1000)).unwrap(), uncompressed);
        assert!(decompress(block(999)).is_err() && decompress(block(1001)).is_err());
    }
}
