//! Reads a snapshot from a request body: first the message, then the database, which is streamed to the sink.
//!
//! Invariant: the sink commits only a database that was received completely.
//!
//! etcd: server/etcdserver/api/rafthttp/http.go, `snapshotHandler`.

use std::{io, ops::ControlFlow, sync::Arc, time::Duration};

use bytes::Bytes;
use go_fmt::duration;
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
        disk::run_blocking,
        incoming::{Chunk, save_failed},
        traits::{SnapshotSink, SnapshotWriter},
        transfer::RESUME_TIMEOUT,
    },
};

/// The free space is checked each time this many bytes have been received.
const SPACE_CHECK_BYTES: usize = 1 << 20;
/// Maximum number of chunks buffered between the socket and the disk, and written in one batch. A chunk is at most one
/// block or the size of hyper's read buffer. A full queue applies backpressure.
const MAX_BUFFERED_CHUNKS: usize = 4;

/// Reads the message that precedes the database, up to `limit` bytes. Pass the result to [`check_envelope`].
pub(crate) async fn decode_envelope(body: &mut TimedBody, limit: u64) -> Result<Envelope, Verdict> {
    let mut decoder = EnvelopeDecoder::new(limit);
    while let Some(chunk) = body.chunk().await {
        let chunk = chunk.map_err(malformed)?;
        if let Some(envelope) = decoder.feed(chunk).map_err(malformed)? {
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
pub(super) fn check_envelope(envelope: Envelope) -> Result<Envelope, Verdict> {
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
pub(super) struct ChunkReceiver {
    receiver: mpsc::Receiver<Chunk>,
    cancel: CancellationToken,
}

/// Creates a chunk queue that is closed by `cancel`.
pub(super) fn chunk_channel(cancel: CancellationToken) -> (mpsc::Sender<Chunk>, ChunkReceiver) {
    let (sender, receiver) = mpsc::channel(MAX_BUFFERED_CHUNKS);
    (sender, ChunkReceiver { receiver, cancel })
}

impl ChunkReceiver {
    /// Waits for at least one chunk.
    async fn next(&mut self, time_limit: Duration) -> Vec<Chunk> {
        let mut batch = Vec::with_capacity(MAX_BUFFERED_CHUNKS);
        let receiving = timeout(
            time_limit,
            self.receiver.recv_many(&mut batch, MAX_BUFFERED_CHUNKS),
        );
        let error = match self.cancel.run_until_cancelled(receiving).await {
            Some(Ok(1..)) => return batch,
            Some(Ok(0)) => io::ErrorKind::ConnectionAborted.into(),
            Some(Err(_)) => io::Error::other(format!(
                "received no snapshot data for {}",
                duration::format(time_limit)
            )),
            None => io::Error::other(
                "the transfer was superseded by another snapshot or leader, or the transport was stopped",
            ),
        };
        vec![Chunk::Failed(error)]
    }
}

/// Writes the database to the sink in a separate task. Returns its size in bytes once it is durable.
pub(super) async fn save(
    env: &Environment,
    message: &Message,
    chunks: ChunkReceiver,
    progress: Progress,
) -> Result<u64, Verdict> {
    let sink = Arc::clone(&env.config.snapshot_sink);
    let limits = &env.config.limits;
    let reserve_bytes = limits.snapshot_disk_reserve_bytes;
    let message = message.clone();
    let create_writer = move |sink| DatabaseWriter::create(sink, reserve_bytes, &message, progress);
    // The writer task's timeout is longer than the request handler's, so that the handler detects a silent sender
    // first.
    let time_limit = RESUME_TIMEOUT.max(limits.snapshot_chunk_timeout.saturating_mul(2));
    let saving = (env.tracker).spawn_on(
        write_database(sink, create_writer, chunks, time_limit),
        &env.runtime,
    );
    saving.await.map_err(save_failed)?.map_err(save_failed)
}

/// Forwards a request body to the writer task until the body ends or the task exits.
pub(super) async fn feed(
    chunks: mpsc::Sender<Chunk>,
    initial_chunks: Vec<Bytes>,
    body: &mut TimedBody,
) {
    let mut initial_chunks = initial_chunks.into_iter();
    while let Ok(permit) = chunks.reserve().await {
        let next = match initial_chunks.next() {
            Some(chunk) => Some(Ok(chunk)),
            None => body.chunk().await,
        };
        match next {
            Some(Ok(chunk)) => permit.send(Chunk::Plain(chunk)),
            Some(Err(error)) => return permit.send(Chunk::Failed(error)),
            None => return permit.send(Chunk::End),
        }
    }
}

/// Fails if fewer than `reserve_bytes` bytes are free. The Raft log needs that space to record the snapshot.
fn check_space(sink: &dyn SnapshotSink, reserve_bytes: u64) -> io::Result<()> {
    match sink.free_bytes()? {
        Some(free) if free < reserve_bytes => Err(io::Error::new(
            io::ErrorKind::StorageFull,
            format!(
                "not enough disk space for the snapshot: {free} bytes are free, and {reserve_bytes} must remain free"
            ),
        )),
        _ => Ok(()),
    }
}

/// A database that is being written to the sink.
struct DatabaseWriter {
    sink: Arc<dyn SnapshotSink>,
    writer: Box<dyn SnapshotWriter>,
    reserve_bytes: u64,
    /// Bytes written since the last check of the free space.
    unchecked_bytes: usize,
    progress: Progress,
}

impl DatabaseWriter {
    fn create(
        sink: Arc<dyn SnapshotSink>,
        reserve_bytes: u64,
        message: &Message,
        progress: Progress,
    ) -> io::Result<DatabaseWriter> {
        check_space(&*sink, reserve_bytes)?;
        Ok(DatabaseWriter {
            writer: sink.create(message)?,
            sink,
            reserve_bytes,
            unchecked_bytes: 0,
            progress,
        })
    }

    fn write(&mut self, data: &[u8]) -> io::Result<()> {
        self.unchecked_bytes += data.len();
        if self.unchecked_bytes >= SPACE_CHECK_BYTES {
            check_space(&*self.sink, self.reserve_bytes)?;
            self.unchecked_bytes = 0;
        }
        self.progress
            .set(self.progress.transferred() + data.len() as u64);
        self.writer.write(data)
    }
}

/// Writes chunks to the sink until the database is complete.
async fn write_database(
    sink: Arc<dyn SnapshotSink>,
    create_writer: impl FnOnce(Arc<dyn SnapshotSink>) -> io::Result<DatabaseWriter> + Send + 'static,
    mut chunks: ChunkReceiver,
    time_limit: Duration,
) -> io::Result<u64> {
    let may_block = sink.blocks();
    let mut database = run_blocking(may_block, move || create_writer(sink)).await?;
    loop {
        let batch = chunks.next(time_limit).await;
        // The writer is moved into the closure so that, after an error, it is dropped on the blocking thread. Dropping
        // it deletes the file.
        let write_step = run_blocking(may_block, move || {
            for chunk in batch {
                match chunk {
                    Chunk::Plain(data) => database.write(&data)?,
                    Chunk::Block(block) => database.write(&decompress(block)?)?,
                    Chunk::End => return database.writer.commit().map(ControlFlow::Break),
                    Chunk::Failed(error) => return Err(error),
                }
            }
            Ok(ControlFlow::Continue(database))
        });
        match write_step.await? {
            ControlFlow::Continue(writer) => database = writer,
            ControlFlow::Break(bytes) => return Ok(bytes),
        }
    }
}
