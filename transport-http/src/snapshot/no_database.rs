//! Snapshots that carry the entire state in the Raft message.

use std::io;

use transport_core::raftpb::Message;

use super::traits::{OutgoingSnapshot, SnapshotSink, SnapshotSource, SnapshotWriter};

/// The default sink, which accepts only an empty database.
pub(crate) struct NoDatabase;

impl OutgoingSnapshot {
    /// Creates a snapshot whose entire state is in the message's `snapshot.data`. The receiver needs no sink.
    pub fn without_database(message: Message) -> Self {
        OutgoingSnapshot::new(message, ())
    }
}

/// An empty source, for a snapshot whose entire state is in the Raft message.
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
        let cause = "the receiver is not configured to store database snapshots; set its `TransportConfig::snapshot_sink`";
        Err(io::Error::new(io::ErrorKind::Unsupported, cause))
    }

    fn commit(self: Box<Self>) -> io::Result<u64> {
        Ok(0)
    }
}
