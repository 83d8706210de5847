//! Reads a snapshot from a request body: first the message, then the database, which goes to the sink piece by piece.
//!
//! Invariant: the sink commits only a database that was received completely.
//!
//! etcd: server/etcdserver/api/rafthttp/http.go, `snapshotHandler`.

use std::{io, sync::Arc};

use bytes::Bytes;
use tokio::sync::mpsc;
use transport_core::{
    frame::snapshot::{Envelope, EnvelopeDecoder},
    handshake::Verdict,
    raftpb::{Message, MessageType},
};

use super::request_body::TimedBody;
use crate::{
    environment::Environment,
    snapshot::{
        disk::step,
        traits::{SnapshotSink, SnapshotWriter},
    },
};

/// The free space is checked each time this many bytes have been received.
const SPACE_CHECK_BYTES: usize = 1 << 20;
/// Most pieces between socket and disk, and most that are written at once. A piece is at most hyper's read buffer.
/// Beyond it, the socket waits.
const PIECES_AHEAD_MAX: usize = 4;

/// Reads the message before the database, which may have `limit` bytes.
pub(crate) async fn envelope(body: &mut TimedBody, limit: u64) -> Result<Envelope, Verdict> {
    let mut decoder = EnvelopeDecoder::new(limit);
    while let Some(piece) = body.chunk().await {
        let piece = piece.map_err(malformed)?;
        if let Some(envelope) = decoder.feed(piece).map_err(malformed)? {
            return check(envelope);
        }
    }
    Err(malformed(decoder.finish()))
}

fn malformed(cause: impl ToString) -> Verdict {
    Verdict::SnapshotMalformed {
        cause: cause.to_string(),
    }
}

fn unsaved(cause: impl ToString) -> Verdict {
    Verdict::SnapshotUnsaved {
        cause: cause.to_string(),
    }
}

fn check(envelope: Envelope) -> Result<Envelope, Verdict> {
    if envelope.message.kind() != Some(MessageType::Snapshot) {
        return Err(Verdict::SnapshotWrongType);
    }
    // Such a snapshot is useless, and the newest Go members crash on it.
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

/// Writes the database to the sink, in a task of its own. Returns its size in bytes when it is durable.
pub(crate) async fn save(
    env: &Environment,
    sink: Arc<dyn SnapshotSink>,
    message: &Message,
    first: impl Iterator<Item = Bytes>,
    body: &mut TimedBody,
) -> Result<u64, Verdict> {
    let (pieces, received) = mpsc::channel(PIECES_AHEAD_MAX);
    let message = message.clone();
    let reserve = env.config.limits.snapshot_disk_reserve_bytes;
    let saving = env
        .tracker
        .spawn_on(write(sink, reserve, message, received), &env.runtime);
    let fed = feed(pieces, first, body).await;
    // `feed` has dropped the channel, so the task ends when it has written all pieces.
    let saved = saving
        .await
        .unwrap_or_else(|error| Err(io::Error::other(error)));
    match (fed, saved) {
        // If both fail, the disk's error is the cause: it closed the channel.
        (_, Err(error)) if error.kind() != io::ErrorKind::ConnectionAborted => Err(unsaved(error)),
        (Err(error), _) | (Ok(()), Err(error)) => Err(unsaved(error)),
        (Ok(()), Ok(bytes)) => Ok(bytes),
    }
}

/// Passes the request body to the writing task. `None` follows a complete body.
async fn feed(
    pieces: mpsc::Sender<Option<Bytes>>,
    first: impl Iterator<Item = Bytes>,
    body: &mut TimedBody,
) -> io::Result<()> {
    let gone = |_| io::Error::from(io::ErrorKind::BrokenPipe);
    for piece in first {
        pieces.send(Some(piece)).await.map_err(gone)?;
    }
    while let Some(piece) = body.chunk().await {
        pieces.send(Some(piece?)).await.map_err(gone)?;
    }
    pieces.send(None).await.map_err(gone)
}

/// Fails if fewer than `reserve` bytes are free. The raft log needs that space to record the snapshot.
fn check_space(sink: &dyn SnapshotSink, reserve: u64) -> io::Result<()> {
    match sink.free_bytes()? {
        Some(free) if free < reserve => Err(io::Error::new(
            io::ErrorKind::StorageFull,
            format!("{free} bytes are free on the disk, {reserve} must stay so"),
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
}

impl DatabaseWriter {
    fn begin(
        sink: Arc<dyn SnapshotSink>,
        reserve: u64,
        message: &Message,
    ) -> io::Result<DatabaseWriter> {
        check_space(&*sink, reserve)?;
        Ok(DatabaseWriter {
            writer: sink.create(message)?,
            sink,
            reserve,
            unchecked: 0,
        })
    }

    fn write(&mut self, data: &[u8]) -> io::Result<()> {
        self.unchecked += data.len();
        if self.unchecked >= SPACE_CHECK_BYTES {
            check_space(&*self.sink, self.reserve)?;
            self.unchecked = 0;
        }
        self.writer.write(data)
    }
}

/// Writes the pieces to the sink until the database is complete.
async fn write(
    sink: Arc<dyn SnapshotSink>,
    reserve: u64,
    message: Message,
    mut received: mpsc::Receiver<Option<Bytes>>,
) -> io::Result<u64> {
    let blocks = sink.blocks();
    let mut writing = step(blocks, move || {
        DatabaseWriter::begin(sink, reserve, &message)
    })
    .await?;
    loop {
        let mut pieces = Vec::with_capacity(PIECES_AHEAD_MAX);
        if received.recv_many(&mut pieces, PIECES_AHEAD_MAX).await == 0 {
            return step(blocks, move || {
                // The transfer was interrupted. Dropping the writer deletes the file, which may block.
                drop(writing);
                Err(io::ErrorKind::ConnectionAborted.into())
            })
            .await;
        }
        let ended = matches!(pieces.last(), Some(None));
        writing = step(blocks, move || {
            let mut data = pieces.iter().flatten();
            data.try_for_each(|data| writing.write(data))?;
            Ok(writing)
        })
        .await?;
        if ended {
            return step(blocks, move || writing.writer.commit()).await;
        }
    }
}
