//! Snapshots whose message has the whole state.

use std::io;

use transport_core::raftpb::Message;

use super::traits::{OutgoingSnapshot, SnapshotSink, SnapshotSource, SnapshotWriter};

/// The default sink. It takes only a database of no bytes.
pub(crate) struct NoDatabase;

impl OutgoingSnapshot {
    /// A snapshot whose message has the whole state, in `snapshot.data`. Its receiver needs no sink.
    pub fn without_database(message: Message) -> Self {
        OutgoingSnapshot::new(message, ())
    }
}

/// No database: the message has the whole state.
impl SnapshotSource for () {
    fn len(&self) -> u64 {
        0
    }

    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Ok(0)
    }

    fn blocks(&self) -> bool {
        false
    }
}

impl SnapshotSink for NoDatabase {
    fn create(&self, _: &Message) -> io::Result<Box<dyn SnapshotWriter>> {
        Ok(Box::new(NoDatabase))
    }

    fn blocks(&self) -> bool {
        false
    }
}

impl SnapshotWriter for NoDatabase {
    fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        if chunk.is_empty() {
            return Ok(());
        }
        let cause =
            "the receiver has no place for a database; set its `TransportConfig::snapshot_sink`";
        Err(io::Error::new(io::ErrorKind::Unsupported, cause))
    }

    fn commit(self: Box<Self>) -> io::Result<u64> {
        Ok(0)
    }
}
