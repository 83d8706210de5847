//! Source and sink traits for snapshot databases.

use std::{fmt, io};

use tokio::sync::oneshot;
use transport_core::{
    MemberId,
    raftpb::{Message, encoded_len},
};

/// Stores received databases. Its methods may block: they run on blocking threads unless [`blocks`](Self::blocks)
/// returns false.
pub trait SnapshotSink: Send + Sync + 'static {
    /// Starts storing the database for `message`, which is a snapshot message with metadata.
    fn create(&self, message: &Message) -> io::Result<Box<dyn SnapshotWriter>>;

    /// Returns the free storage space in bytes, or `None` if unknown. Called before a database is received and after
    /// every MiB written.
    fn free_bytes(&self) -> io::Result<Option<u64>> {
        Ok(None)
    }

    /// Whether the sink or its writers may block on disk I/O. An in-memory sink returns false, and is then called
    /// directly instead of on a blocking thread.
    fn blocks(&self) -> bool {
        true
    }
}

/// Stores one database. If it is dropped before [`commit`](SnapshotWriter::commit), it must delete what it has written.
pub trait SnapshotWriter: Send {
    /// Writes the whole chunk.
    fn write(&mut self, chunk: &[u8]) -> io::Result<()>;

    /// Makes the complete database durable and visible. Returns its size in bytes.
    fn commit(self: Box<Self>) -> io::Result<u64>;
}

/// The database that is sent with a snapshot. Reads may block: they run on blocking threads unless
/// [`blocks`](Self::blocks) returns false.
pub trait SnapshotSource: Send + 'static {
    /// Size of the whole database, in bytes.
    fn len(&self) -> u64;

    /// Whether the database has no bytes.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Reads some bytes. Returns 0 at the end.
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize>;

    /// Seeks back to a previously read offset, or to 0 before the first read. If this is implemented and the peer also
    /// uses this transport, a snapshot resumes after a broken connection and may be compressed. The default returns
    /// `Unsupported`, so a broken connection fails the snapshot.
    fn seek(&mut self, offset: u64) -> io::Result<()> {
        let _ = offset;
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Whether reads may block on disk I/O. An in-memory source returns false, and is then read directly instead of on
    /// a blocking thread.
    fn blocks(&self) -> bool {
        true
    }
}

/// A snapshot to send to a peer.
///
/// etcd: server/etcdserver/api/snap/message.go, `Message`.
///
/// ```
/// use transport_http::{Message, OutgoingSnapshot, Transport};
///
/// /// Sends a state that is small enough to be in the message.
/// fn send(transport: &Transport, message: Message) {
///     transport.send_snapshot(OutgoingSnapshot::without_database(message));
/// }
/// ```
pub struct OutgoingSnapshot {
    /// The snapshot message. Its `to` field identifies the recipient.
    pub message: Message,
    /// The database.
    pub source: Box<dyn SnapshotSource>,
    /// If set, receives `true` if the peer accepted the snapshot and `false` otherwise.
    pub done: Option<oneshot::Sender<bool>>,
}

impl OutgoingSnapshot {
    /// Creates a snapshot whose outcome is reported only to Raft.
    pub fn new(message: Message, source: impl SnapshotSource) -> Self {
        OutgoingSnapshot {
            message,
            source: Box::new(source),
            done: None,
        }
    }

    /// Returns the combined size of the message and the database, as counted in the sent-bytes metric.
    pub fn total_bytes(&self) -> u64 {
        encoded_len(&self.message) as u64 + self.source.len()
    }
}

/// Notifies the application of whether the peer accepted a snapshot.
pub(crate) fn notify_done(done: Option<oneshot::Sender<bool>>, accepted: bool) {
    if let Some(done) = done {
        // The receiver of this channel may be gone.
        let _ = done.send(accepted);
    }
}

/// Index in the Raft log of the snapshot in `message`, or 0 without metadata.
pub(crate) fn snapshot_index(message: &Message) -> u64 {
    let metadata = message.snapshot.as_ref().and_then(|s| s.metadata.as_ref());
    metadata.map_or(0, |metadata| metadata.index)
}

impl fmt::Debug for OutgoingSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OutgoingSnapshot")
            .field("to", &MemberId(self.message.to))
            .field("database_bytes", &self.source.len())
            .finish_non_exhaustive()
    }
}
