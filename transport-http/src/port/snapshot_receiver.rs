//! Reads a snapshot from a request body: first the message, then the database, which is streamed to the sink.
//!
//! Invariant: the sink commits only a database that was received completely.
//!
//! etcd: server/etcdserver/api/rafthttp/http.go, `snapshotHandler`.

use std::{io, ops::ControlFlow, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::{sync::mpsc, time::timeout};
use tokio_util::sync::CancellationToken;
use transport_core::{
    frame::snapshot::{Envelope, EnvelopeDecoder},
    handshake::Verdict,
    raftpb::{Message, MessageType},
};

use super::request_body::TimedBody;
use crate::{
    environment::Environment,
    observe::progress::Progress,
    snapshot::{
        compression::decompress,
        disk::step,
        incoming::{Piece, unsaved},
        traits::{SnapshotSink, SnapshotWriter},
        transfer::RESUME_TIMEOUT,
    },
};

/// The free space is checked each time this many bytes have been received.
const SPACE_CHECK_BYTES: usize = 1 << 20;
/// Maximum number of chunks buffered between the socket and the disk, and written in one batch. A chunk is at most one
/// block or the size of hyper's read buffer. A full queue applies backpressure.
const PIECES_AHEAD_MAX: usize = 4;

/// Reads the message that precedes the database, up to `limit` bytes. Pass the result to [`check`].
pub(crate) async fn envelope(body: &mut TimedBody, limit: u64) -> Result<Envelope, Verdict> {
    let mut decoder = EnvelopeDecoder::new(limit);
    while let Some(piece) = body.chunk().await {
        let piece = piece.map_err(malformed)?;
        if let Some(envelope) = decoder.feed(piece).map_err(malformed)? {
            return Ok(envelope);
        }
    }
    Err(malformed(decoder.finish()))
}

pub(super) fn malformed(cause: impl ToString) -> Verdict {
    Verdict::SnapshotMalformed {
        cause: cause.to_string(),
    }
}

/// Rejects a message that is not a complete snapshot.
pub(super) fn check(envelope: Envelope) -> Result<Envelope, Verdict> {
    if envelope.message.kind() != Some(MessageType::Snapshot) {
        return Err(Verdict::SnapshotWrongType);
    }
    // A snapshot without metadata is useless, and crashes recent etcd versions.
    if envelope
        .message
        .snapshot
        .as_ref()
        .is_none_or(|snapshot| snapshot.metadata.is_none())
    {
        return Err(malformed("snapshot is missing"));
    }
    Ok(envelope)
}

/// The writer task's end of the chunk queue.
pub(super) struct Pieces {
    received: mpsc::Receiver<Piece>,
    cancel: CancellationToken,
}

/// Creates a chunk queue that is closed by `cancel`.
pub(super) fn pieces(cancel: CancellationToken) -> (mpsc::Sender<Piece>, Pieces) {
    let (sender, received) = mpsc::channel(PIECES_AHEAD_MAX);
    (sender, Pieces { received, cancel })
}

impl Pieces {
    /// Waits for at least one chunk.
    async fn next(&mut self, within: Duration) -> Vec<Piece> {
        let mut pieces = Vec::with_capacity(PIECES_AHEAD_MAX);
        let receiving = timeout(
            within,
            self.received.recv_many(&mut pieces, PIECES_AHEAD_MAX),
        );
        let error = match self.cancel.run_until_cancelled(receiving).await {
            Some(Ok(1..)) => return pieces,
            Some(Ok(0)) => io::ErrorKind::ConnectionAborted.into(),
            Some(Err(_)) => io::Error::other(format!("received no snapshot data for {within:?}")),
            None => io::Error::other(
                "the transfer was superseded by another snapshot or leader, or the transport was stopped",
            ),
        };
        vec![Piece::Broken(error)]
    }
}

/// Writes the database to the sink in a separate task. Returns its size in bytes once it is durable.
pub(super) async fn save(
    env: &Environment,
    message: &Message,
    pieces: Pieces,
    progress: Progress,
) -> Result<u64, Verdict> {
    let sink = Arc::clone(&env.config.snapshot_sink);
    let limits = &env.config.limits;
    let reserve = limits.snapshot_disk_reserve_bytes;
    let message = message.clone();
    let begin = move |sink| DatabaseWriter::begin(sink, reserve, &message, progress);
    // The writer task's timeout is longer than the request handler's, so that the handler detects a silent sender
    // first.
    let within = RESUME_TIMEOUT.max(limits.snapshot_chunk_timeout.saturating_mul(2));
    let saving = (env.tracker).spawn_on(write(sink, begin, pieces, within), &env.runtime);
    saving.await.map_err(unsaved)?.map_err(unsaved)
}

/// Forwards a request body to the writer task until the body ends or the task exits.
pub(super) async fn feed(pieces: mpsc::Sender<Piece>, first: Vec<Bytes>, body: &mut TimedBody) {
    let mut first = first.into_iter();
    while let Ok(room) = pieces.reserve().await {
        let next = match first.next() {
            Some(piece) => Some(Ok(piece)),
            None => body.chunk().await,
        };
        match next {
            Some(Ok(piece)) => room.send(Piece::Plain(piece)),
            Some(Err(error)) => return room.send(Piece::Broken(error)),
            None => return room.send(Piece::End),
        }
    }
}

/// Fails if fewer than `reserve` bytes are free. The Raft log needs that space to record the snapshot.
fn check_space(sink: &dyn SnapshotSink, reserve: u64) -> io::Result<()> {
    match sink.free_bytes()? {
        Some(free) if free < reserve => Err(io::Error::new(
            io::ErrorKind::StorageFull,
            format!(
                "not enough disk space for the snapshot: {free} bytes are free, and {reserve} must remain free"
            ),
        )),
        _ => Ok(()),
    }
}

/// A database that is being written to the sink.
struct DatabaseWriter {
    sink: Arc<dyn SnapshotSink>,
    writer: Box<dyn SnapshotWriter>,
    reserve: u64,
    /// Bytes written since the last check of the free space.
    unchecked: usize,
    progress: Progress,
}

impl DatabaseWriter {
    fn begin(
        sink: Arc<dyn SnapshotSink>,
        reserve: u64,
        message: &Message,
        progress: Progress,
    ) -> io::Result<DatabaseWriter> {
        check_space(&*sink, reserve)?;
        Ok(DatabaseWriter {
            writer: sink.create(message)?,
            sink,
            reserve,
            unchecked: 0,
            progress,
        })
    }

    fn write(&mut self, data: &[u8]) -> io::Result<()> {
        self.unchecked += data.len();
        if self.unchecked >= SPACE_CHECK_BYTES {
            check_space(&*self.sink, self.reserve)?;
            self.unchecked = 0;
        }
        self.progress.set(self.progress.done() + data.len() as u64);
        self.writer.write(data)
    }
}

/// Writes chunks to the sink until the database is complete.
async fn write(
    sink: Arc<dyn SnapshotSink>,
    begin: impl FnOnce(Arc<dyn SnapshotSink>) -> io::Result<DatabaseWriter> + Send + 'static,
    mut pieces: Pieces,
    within: Duration,
) -> io::Result<u64> {
    let blocks = sink.blocks();
    let mut writing = step(blocks, move || begin(sink)).await?;
    loop {
        let next = pieces.next(within).await;
        // The writer is moved into the closure so that, after an error, it is dropped on the blocking thread. Dropping
        // it deletes the file.
        let written = step(blocks, move || {
            for piece in next {
                match piece {
                    Piece::Plain(data) => writing.write(&data)?,
                    Piece::Block(block) => writing.write(&decompress(block)?)?,
                    Piece::End => return writing.writer.commit().map(ControlFlow::Break),
                    Piece::Broken(error) => return Err(error),
                }
            }
            Ok(ControlFlow::Continue(writing))
        });
        match written.await? {
            ControlFlow::Continue(rest) => writing = rest,
            ControlFlow::Break(bytes) => return Ok(bytes),
        }
    }
}
