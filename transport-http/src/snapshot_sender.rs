//! Sends a snapshot and its database in one POST.
//!
//! etcd: server/etcdserver/api/rafthttp/snapshot_sender.go.

use std::{io, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt, stream};
use http::{HeaderValue, Method, header};
use http_body::Frame;
use http_body_util::StreamBody;
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    time::{Instant, sleep_until, timeout},
};
use tokio_util::sync::CancellationToken;
use transport_core::{
    frame::snapshot::encode_envelope,
    handshake::SNAPSHOT_PATH,
    raftpb::Message,
    status::{Action, Source},
};

use crate::{
    environment::PeerContext,
    error::ClientError,
    net::{
        dialer::Dialer,
        http_connection::{ANSWER_BYTES_MAX, HttpConnection},
    },
    observe::link::LinkEvent,
    pipeline::post_error::{PostError, check_answer},
    raft::SnapshotStatus,
    snapshot::{
        disk::step,
        traits::{OutgoingSnapshot, SnapshotSource, snapshot_index, tell},
    },
};

/// Time limit for the body of the answer, after its head has arrived.
const ANSWER_BODY_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends snapshots to a peer, one at a time.
///
/// Invariant: raft is told exactly once how each snapshot ended. It always ends, because each chunk has a deadline for
/// the disk and for the receiver.
pub(crate) struct SnapshotSender {
    peer: Arc<PeerContext>,
    /// Permits one snapshot.
    permits: Arc<Semaphore>,
    /// Raft's term in the last snapshot that was sent, and what ends its transfer.
    last: Mutex<(u64, CancellationToken)>,
}

/// The permission to send a snapshot: one per peer, and a few per transport.
///
/// A thread that reads the database also holds it. So a thread that hangs in a broken disk prevents others from hanging
/// too.
type SnapshotSlot = Arc<[OwnedSemaphorePermit; 2]>;

#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error(transparent)]
    Post(#[from] PostError),
    #[error("cannot read the database: {0}")]
    Source(#[from] io::Error),
    #[error("cannot read the database: no progress for {0:?}")]
    Stalled(Duration),
    #[error("the peer is stopped, or the snapshot is of an old term")]
    Stopped,
}

impl From<ClientError> for SendError {
    fn from(error: ClientError) -> Self {
        SendError::Post(PostError::Client(error))
    }
}

impl SnapshotSender {
    pub(crate) fn new(peer: &Arc<PeerContext>) -> Arc<SnapshotSender> {
        Arc::new(SnapshotSender {
            peer: Arc::clone(peer),
            permits: Arc::new(Semaphore::new(1)),
            last: Mutex::default(),
        })
    }

    /// Sends a snapshot in a task of its own. Fails at once if another one is being sent to the peer. Snapshots are sent
    /// even while the peer is paused.
    pub(crate) fn send(self: &Arc<Self>, snapshot: OutgoingSnapshot) {
        match self.begin(snapshot.message.term) {
            Ok((slot, cancel)) => {
                let sending = Arc::clone(self).run(snapshot, slot, cancel);
                self.peer.env.spawn(sending);
            }
            Err(reason) => {
                tracing::warn!("remote-peer-id" = %self.peer.id, reason, "refused to send database snapshot");
                self.peer.count_failure();
                self.failed(reason.into());
                tell(snapshot.done, false);
            }
        }
    }

    /// Returns what a new transfer must hold, and what ends it.
    fn begin(&self, term: u64) -> Result<(SnapshotSlot, CancellationToken), &'static str> {
        let Ok(of_all) = Arc::clone(&self.peer.env.snapshot_sends).try_acquire_owned() else {
            return Err("too many snapshots are being sent");
        };
        if self.peer.cancel.is_cancelled() {
            return Err("the peer is stopped");
        }
        let mut last = self.last.lock();
        let Ok(of_peer) = Arc::clone(&self.permits).try_acquire_owned() else {
            if term > last.0 {
                // The receiver's raft would ignore the old snapshot. Raft soon sends the new one again.
                last.1.cancel();
            }
            return Err("a snapshot is already on its way");
        };
        let cancel = self.peer.cancel.child_token();
        *last = (term, cancel.clone());
        Ok((Arc::new([of_all, of_peer]), cancel))
    }

    /// Sends the snapshot, and reports the result to raft and to [`OutgoingSnapshot::done`].
    async fn run(
        self: Arc<Self>,
        snapshot: OutgoingSnapshot,
        slot: SnapshotSlot,
        cancel: CancellationToken,
    ) {
        let PeerContext { id, env, .. } = &*self.peer;
        let (total, index) = (snapshot.total_bytes(), snapshot_index(&snapshot.message));
        let metrics = env.metrics.snapshot_send(*id);
        tracing::info!(
            "snapshot-index" = index,
            "remote-peer-id" = %id,
            bytes = total,
            "sending database snapshot"
        );
        let begun = Instant::now();
        metrics.inflights.increment(1.0);
        let database = Database {
            left: snapshot.source.len(),
            source: Some(snapshot.source),
            chunk_bytes: env.snapshot_limiter.chunk_bytes(),
            slot,
        };
        // This frees the slot before the report, because raft may send another snapshot at once.
        let posting = cancel.run_until_cancelled(self.post(&snapshot.message, database));
        let outcome = posting.await.unwrap_or(Err(SendError::Stopped));
        metrics.inflights.decrement(1.0);
        if let Err(error) = &outcome {
            tracing::warn!(
                "snapshot-index" = index,
                "remote-peer-id" = %id,
                error = %error,
                "failed to send database snapshot"
            );
            if matches!(error, SendError::Post(PostError::Removed)) {
                self.peer.says_removed();
            }
            (self.peer.activity).deactivate(Source::SendSnapshot, Action::Post, error);
            self.peer.send_failed();
            self.failed(error.to_string());
        } else {
            self.peer.activity.activate();
            env.reports.report_snapshot(*id, SnapshotStatus::Finish);
            metrics.success.increment(1);
            metrics.seconds.record(begun.elapsed());
            self.peer.count_sent(total);
            tracing::info!("snapshot-index" = index, "remote-peer-id" = %id, "sent database snapshot");
        }
        tell(snapshot.done, outcome.is_ok());
    }

    fn failed(&self, cause: String) {
        let PeerContext {
            id, env, activity, ..
        } = &*self.peer;
        activity.tell(LinkEvent::SnapshotFailed { peer: *id, cause });
        env.metrics.snapshot_send(*id).failures.increment(1);
        env.reports.report_snapshot(*id, SnapshotStatus::Failure);
    }

    /// Sends the request. After a failure the picker moves to the peer's next URL.
    async fn post(&self, message: &Message, database: Database) -> Result<(), SendError> {
        let PeerContext { env, picker, .. } = &*self.peer;
        let chunk_timeout = env.config.limits.snapshot_chunk_timeout;
        let dialer = Dialer {
            // The receiver takes no bytes while its disk pauses.
            write_timeout: chunk_timeout,
            user_timeout: chunk_timeout,
            ..env.dialer.clone()
        };
        let mut connection = dialer.connect_any(picker).await?;
        let posted = self.transfer(&mut connection, message, database).await;
        posted.inspect_err(|_| picker.unreachable(connection.url()))
    }

    async fn transfer(
        &self,
        connection: &mut HttpConnection,
        message: &Message,
        database: Database,
    ) -> Result<(), SendError> {
        let env = &self.peer.env;
        let mut headers = env.identity.request_headers(None);
        let octets = HeaderValue::from_static("application/octet-stream");
        headers.insert(header::CONTENT_TYPE, octets);
        let (chunks, mut receiver) = mpsc::channel(1);
        let body = stream::iter([encode_envelope(message)]);
        let body = body.chain(stream::poll_fn(move |cx| receiver.poll_recv(cx)));
        let body = StreamBody::new(body.map(|chunk| Ok(Frame::data(chunk))));
        let within = env.config.limits.snapshot_answer_timeout;
        let head = tokio::select! {
            biased;
            // The connection is not polled after an error. It would end the request as if it were complete.
            Err(error) = self.read(database, chunks) => return Err(error),
            // A receiver that refuses the snapshot answers at once.
            head = connection.send_body(&Method::POST, SNAPSHOT_PATH, headers, body, within) => head?,
        };
        let text = connection.collect(ANSWER_BODY_TIMEOUT, ANSWER_BYTES_MAX);
        // Without the text, the status is enough for the error.
        Ok(check_answer(env, &head, &text.await.unwrap_or_default())?)
    }

    /// Passes the database to the connection. Each chunk is read while the one before is written.
    async fn read(
        &self,
        mut database: Database,
        chunks: mpsc::Sender<Bytes>,
    ) -> Result<(), SendError> {
        let env = &self.peer.env;
        let within = env.config.limits.snapshot_chunk_timeout;
        // The connection has a deadline for each write, and reports its own errors.
        while let Ok(room) = chunks.reserve().await {
            let read = timeout(within, database.next()).await;
            let Some(chunk) = read.map_err(|_| SendError::Stalled(within))?? else {
                break;
            };
            if let Some(at) = env.snapshot_limiter.reserve(chunk.len()) {
                sleep_until(at).await;
            }
            room.send(chunk);
        }
        Ok(())
    }
}

/// A database that is read chunk by chunk.
struct Database {
    /// `None` after the last chunk.
    source: Option<Box<dyn SnapshotSource>>,
    left: u64,
    chunk_bytes: usize,
    slot: SnapshotSlot,
}

impl Database {
    /// Reads the next chunk, or `None` after the last one. Fails if the source has fewer or more bytes than announced.
    async fn next(&mut self) -> io::Result<Option<Bytes>> {
        let Some(mut source) = self.source.take() else {
            return Ok(None);
        };
        let bytes = self.left.min(self.chunk_bytes as u64);
        self.left -= bytes;
        let (is_last, slot) = (self.left == 0, Arc::clone(&self.slot));
        let (chunk, rest) = step(source.blocks(), move || {
            let _slot = slot;
            let chunk = read_exactly(&mut *source, bytes as usize)?;
            if is_last && source.read(&mut [0])? > 0 {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "expected EOF"));
            }
            // The source is closed here after the last chunk, because that may block too.
            Ok((chunk, (!is_last).then_some(source)))
        })
        .await?;
        self.source = rest;
        Ok(Some(chunk))
    }
}

fn read_exactly(source: &mut dyn SnapshotSource, bytes: usize) -> io::Result<Bytes> {
    let mut chunk = BytesMut::zeroed(bytes);
    let mut filled = 0;
    while filled < bytes {
        match source.read(&mut chunk[filled..]) {
            Ok(0) => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "short read")),
            Ok(read) => filled += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(chunk.freeze())
}
