//! Databases that are generated from the stamps of their messages, and the source and sink for them.
//!
//! They are in memory, so no disk access takes time that the simulated clock does not count.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    io,
    sync::Arc,
};

use bytes::{Buf, Bytes};
use rand::{Rng, RngExt, SeedableRng, rngs::SmallRng};
use transport_core::raftpb::Message;
use transport_http::{SnapshotSink, SnapshotSource, SnapshotWriter};

use super::{
    member::{MemberContext, now},
    message::Stamp,
};

/// Size of the transport's reads.
const CHUNK_BYTES: usize = 256 << 10;
/// Maximum number of bytes that a source returns per read.
const MAX_READ_BYTES: usize = 100_000;

impl Stamp {
    /// Generates the database for this stamp. Its size is 0, small, about one or two chunks, or up to a few chunks.
    pub(crate) fn database(&self) -> Bytes {
        let mut rng = self.rng();
        let bytes = match rng.random_range(0..8) {
            0 => 0,
            1..4 => rng.random_range(1..2_000),
            4 | 5 => CHUNK_BYTES * rng.random_range(1..=2) + rng.random_range(0..3) - 1,
            _ => rng.random_range(2_000..600_000),
        };
        let mut database = vec![0; bytes];
        rng.fill_bytes(&mut database);
        database.into()
    }

    /// Whether reading fails before the end.
    pub(crate) fn source_fails(&self) -> bool {
        self.number.is_multiple_of(7)
    }

    fn rng(&self) -> SmallRng {
        let mut hasher = DefaultHasher::new();
        self.hash(&mut hasher);
        SmallRng::seed_from_u64(hasher.finish())
    }
}

/// The source for the database of a stamp.
pub(crate) struct Source {
    length: u64,
    remaining: Bytes,
    fails: bool,
}

impl Source {
    pub(crate) fn new(stamp: &Stamp) -> Source {
        let mut remaining = stamp.database();
        let length = remaining.len() as u64;
        if stamp.source_fails() {
            remaining.truncate(remaining.len() / 2);
        }
        Source {
            length,
            remaining,
            fails: stamp.source_fails(),
        }
    }
}

impl SnapshotSource for Source {
    fn len(&self) -> u64 {
        self.length
    }

    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if self.remaining.is_empty() && self.fails {
            return Err(io::Error::other("the disk is broken"));
        }
        let len = buf.len().min(self.remaining.len()).min(MAX_READ_BYTES);
        self.remaining.copy_to_slice(&mut buf[..len]);
        Ok(len)
    }

    fn blocks(&self) -> bool {
        false
    }
}

/// Compares a received database with the generated one.
pub(crate) struct CheckingSink(pub Arc<MemberContext>);

impl SnapshotSink for CheckingSink {
    fn create(&self, message: &Message) -> io::Result<Box<dyn SnapshotWriter>> {
        let context = Arc::clone(&self.0);
        let Some(stamp) = context
            .ledger
            .lock()
            .record_snapshot_start(now(), context.id, message)
        else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        Ok(Box::new(CheckingWriter {
            context,
            stamp,
            bytes: Vec::new(),
        }))
    }

    fn blocks(&self) -> bool {
        false
    }
}

struct CheckingWriter {
    context: Arc<MemberContext>,
    stamp: Stamp,
    bytes: Vec<u8>,
}

impl SnapshotWriter for CheckingWriter {
    fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.bytes.extend_from_slice(chunk);
        Ok(())
    }

    fn commit(self: Box<Self>) -> io::Result<u64> {
        let context = &self.context;
        let stamp = &self.stamp;
        let mut ledger = context.ledger.lock();
        ledger.store(now(), context.id, stamp, &self.bytes);
        Ok(self.bytes.len() as u64)
    }
}
