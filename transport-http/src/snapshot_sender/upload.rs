//! Uploads one snapshot, either as a single etcd-style POST or as a resumable [transfer](crate::snapshot::transfer).
//!
//! Invariants:
//!
//! * Blocks are sent only to a receiver that has just reported an offset. etcd would store the framed blocks as if they
//!   were the database.
//! * The message only ever carries a term in which this member was the leader.

use std::{
    hash::{BuildHasher, RandomState},
    io,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use go_fmt::duration;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header, response::Parts};
use http_body::Frame;
use http_body_util::StreamBody;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use transport_core::{
    frame::{block::Block, snapshot::encode_envelope},
    handshake::SNAPSHOT_PATH,
    raftpb::Message,
};

use super::database::Database;
use crate::{
    environment::PeerContext,
    error::ClientError,
    net::{
        dialer::Dialer,
        http_connection::{HttpConnection, MAX_RESPONSE_BYTES, is_connection_closed},
    },
    observe::progress::Progress,
    pipeline::post_error::{PostError, check_response},
    snapshot::{
        compression::{self, LinkSpeed},
        leader::{KnownLeader, SenderRole},
        transfer::{self, ACCEPTS_TERMS, ACCEPTS_ZSTD, LENGTH, OFFSET, RESUME_TIMEOUT},
    },
};

/// Timeout for reading a response body after its head has arrived.
const RESPONSE_BODY_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of attempts to query the resume offset if the receiver keeps closing the connection. After that, the
/// snapshot is sent as a single, non-resumable POST.
const MAX_OFFSET_QUERY_ATTEMPTS: usize = 3;
/// Pause before a transfer resumes.
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub(super) enum SendError {
    /// The receiver has rejected the snapshot.
    #[error(transparent)]
    Rejected(PostError),
    /// The connection failed or was too slow, or the response came from a proxy.
    #[error(transparent)]
    Link(PostError),
    #[error("the receiver has made no progress for {}", duration::format(*.0))]
    NoProgress(Duration),
    #[error("cannot read the database: {0}")]
    Source(#[from] io::Error),
    #[error("the peer was stopped, or the snapshot is from an earlier Raft term")]
    Stopped,
    #[error("the Raft term changed during the snapshot transfer")]
    TermChanged,
}

impl From<ClientError> for SendError {
    fn from(error: ClientError) -> Self {
        SendError::Link(PostError::Client(error))
    }
}

/// The GET response from a receiver that supports resumable transfers.
#[derive(Clone, Copy)]
struct ResumeInfo {
    offset: u64,
    use_compression: bool,
    resumes_across_terms: bool,
}

/// An in-flight snapshot upload to a peer.
pub(super) struct Upload<'a> {
    peer: &'a PeerContext,
    message: Message,
    database: &'a Database,
    progress: Progress,
    path: String,
    /// The last offset that the receiver reported, and the time at which that offset last increased. `None` while the
    /// upload cannot be resumed.
    confirmed_offset: Option<(u64, Instant)>,
    /// When the upload was interrupted. Reset to `None` as soon as the receiver reports an offset again.
    interrupted_at: Option<Instant>,
}

impl<'a> Upload<'a> {
    pub(super) fn new(peer: &'a PeerContext, message: Message, database: &'a Database) -> Self {
        let metrics = &peer.env.metrics;
        Upload {
            progress: metrics.progress(peer.id, &peer.id.to_string(), "send", Some(database.len)),
            path: format!(
                "{}{}",
                transfer::PATH_PREFIX,
                RandomState::new().hash_one(())
            ),
            peer,
            message,
            database,
            confirmed_offset: None,
            interrupted_at: None,
        }
    }

    /// Runs until the receiver's Raft node has accepted the snapshot, or the upload has failed permanently.
    pub(super) async fn run(mut self) -> Result<(), SendError> {
        let can_seek = self.database.try_rewind().await;
        let mut leader = self.peer.env.leader.subscribe();
        let local_id = self.peer.env.config.id;
        // Whether the upload can pause during an election. It cannot once data is being sent to a receiver that is
        // unable to resume in a later term.
        let can_pause = AtomicBool::new(true);
        loop {
            let term = self.message.term;
            let role = |current: &KnownLeader| current.role_of(local_id, term);
            let should_interrupt = |current: &KnownLeader| match role(current) {
                SenderRole::AwaitingElection => can_pause.load(Relaxed),
                role => role != SenderRole::Leader(term),
            };
            tokio::select! {
                biased;
                _ = leader.wait_for(should_interrupt) => {}
                result = self.run_in_term(can_seek, &can_pause) => return result,
            }
            let election_result =
                leader.wait_for(|current| role(current) != SenderRole::AwaitingElection);
            match timeout(RESUME_TIMEOUT, election_result).await {
                Ok(Ok(current)) if can_pause.load(Relaxed) && current.id == Some(local_id) => {
                    self.message.term = current.term
                }
                _ => return Err(SendError::TermChanged),
            }
        }
    }

    /// Sends the snapshot, resuming after each interruption.
    async fn run_in_term(
        &mut self,
        can_seek: bool,
        can_pause: &AtomicBool,
    ) -> Result<(), SendError> {
        loop {
            let error = match self.attempt(can_seek, can_pause).await {
                Err(SendError::Link(error)) if self.confirmed_offset.is_some() => error,
                result => return result,
            };
            if self.interrupted_at.is_none() {
                tracing::warn!("remote-peer-id" = %self.peer.id, %error, "database snapshot was interrupted; trying to resume");
            }
            if self
                .interrupted_at
                .get_or_insert_with(Instant::now)
                .elapsed()
                >= RESUME_TIMEOUT
            {
                return Err(SendError::Link(error));
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Makes one attempt to upload the snapshot. After a failure, the URL picker advances to the peer's next URL.
    async fn attempt(&mut self, can_seek: bool, can_pause: &AtomicBool) -> Result<(), SendError> {
        let PeerContext { env, picker, .. } = self.peer;
        let resume = if can_seek {
            self.query_resume_info().await?
        } else {
            None
        };
        // The receiver stops reading while its disk stalls, so allow a long write timeout. A resumable transfer is
        // cheap to interrupt, so it keeps the short TCP user timeout and detects a dead connection as quickly as a
        // stream does.
        let chunk_timeout = env.config.limits.snapshot_chunk_timeout;
        let dialer = Dialer {
            write_timeout: chunk_timeout,
            user_timeout: resume.map_or(chunk_timeout, |_| env.dialer.user_timeout),
            ..env.dialer.clone()
        };
        self.confirmed_offset = resume.and(self.confirmed_offset);
        let mut connection = dialer.connect_any(picker).await?;
        can_pause.store(
            resume.is_some_and(|resume| resume.resumes_across_terms),
            Relaxed,
        );
        let result = self.post(&mut connection, resume).await;
        result.inspect_err(|_| picker.mark_unreachable(connection.url()))
    }

    /// Queries the resume offset with [`query_offset`](Self::query_offset), retrying if the connection is closed. Returns `None` if the
    /// receiver does not support resumable transfers or if every attempt is closed. A proxy may close connections for
    /// paths that etcd does not use.
    async fn query_resume_info(&mut self) -> Result<Option<ResumeInfo>, SendError> {
        let PeerContext { env, picker, .. } = self.peer;
        for _ in 0..MAX_OFFSET_QUERY_ATTEMPTS {
            let mut connection = env.dialer.connect_any(picker).await?;
            match self.query_offset(&mut connection).await {
                Err(SendError::Link(PostError::Client(error)))
                    if self.confirmed_offset.is_none() && is_connection_closed(&error) => {}
                result => return result.inspect_err(|_| picker.mark_unreachable(connection.url())),
            }
        }
        Ok(None)
    }

    /// Queries the resume offset. Returns `None` if the receiver does not support resumable transfers.
    async fn query_offset(
        &mut self,
        connection: &mut HttpConnection,
    ) -> Result<Option<ResumeInfo>, SendError> {
        let env = &self.peer.env;
        let headers = env.identity.request_headers(None);
        let time_limit = env.config.read_timeout;
        let request = connection.send(&Method::GET, &self.path, headers, Bytes::new(), time_limit);
        let head = request.await?;
        let response_body = connection
            .collect(RESPONSE_BODY_TIMEOUT, MAX_RESPONSE_BYTES)
            .await;
        let offset = transfer::numeric_header(&head.headers, &OFFSET);
        let Some(offset) = offset.filter(|offset| *offset <= self.database.len) else {
            // The receiver reported an offset earlier but no longer does. A 404 may mean that it was replaced by an
            // etcd member, so only other statuses are checked for errors.
            if self.confirmed_offset.is_some() && head.status != StatusCode::NOT_FOUND {
                self.check_result(&head, &response_body.unwrap_or_default())?;
            }
            return Ok(None);
        };
        let stalled_offset = self
            .confirmed_offset
            .filter(|(previous, _)| offset <= *previous);
        let advanced_at = stalled_offset.map_or_else(Instant::now, |(_, instant)| instant);
        let mut stall_timeout = RESUME_TIMEOUT;
        if offset == self.database.len {
            // The offset cannot grow while the receiver syncs and verifies the database.
            stall_timeout =
                stall_timeout.max(env.config.limits.snapshot_response_timeout_for(offset));
        }
        if advanced_at.elapsed() >= stall_timeout {
            return Err(SendError::NoProgress(stall_timeout));
        }
        self.interrupted_at = None;
        if self
            .confirmed_offset
            .replace((offset, advanced_at))
            .is_some()
        {
            env.metrics.snapshot_resumed(self.peer.id);
            tracing::info!("remote-peer-id" = %self.peer.id, offset, "resuming database snapshot");
        }
        let accepts_zstd = head.headers.get(ACCEPTS_ZSTD.0) == Some(&ACCEPTS_ZSTD.1);
        Ok(Some(ResumeInfo {
            offset,
            use_compression: accepts_zstd
                && compression::IS_AVAILABLE
                && env.config.compresses_snapshots,
            resumes_across_terms: head.headers.get(ACCEPTS_TERMS.0) == Some(&ACCEPTS_TERMS.1),
        }))
    }

    /// Posts the message and the database, framed in blocks for a resumable transfer and unframed otherwise.
    async fn post(
        &mut self,
        connection: &mut HttpConnection,
        resume: Option<ResumeInfo>,
    ) -> Result<(), SendError> {
        let env = &self.peer.env;
        let mut headers: HeaderMap = env.identity.request_headers(None);
        let content_type = HeaderValue::from_static("application/octet-stream");
        headers.insert(header::CONTENT_TYPE, content_type);
        headers.extend(resume.map(|_| (LENGTH, self.database.len.into())));
        let path = resume.map_or(SNAPSHOT_PATH.into(), |_| self.path.clone());
        let (chunks, mut receiver) = mpsc::channel::<Vec<Bytes>>(1);
        let rest = stream::poll_fn(move |cx| receiver.poll_recv(cx)).flat_map(stream::iter);
        let body = stream::iter([encode_envelope(&self.message)]).chain(rest);
        let body = StreamBody::new(body.map(|chunk| Ok(Frame::data(chunk))));
        let time_limit = env
            .config
            .limits
            .snapshot_response_timeout_for(self.database.len);
        let head = tokio::select! {
            biased;
            // Stop polling the connection after a read error, or it would finish the request as if the body were
            // complete.
            Err(error) = self.read_database(resume, chunks) => return Err(error.into()),
            // A receiver that rejects the snapshot responds without waiting for the body.
            head = connection.send_body(&Method::POST, &path, headers, body, time_limit) => head?,
        };
        let response_body = connection.collect(RESPONSE_BODY_TIMEOUT, MAX_RESPONSE_BYTES);
        // If the body cannot be read, the status alone is enough to build the error.
        self.check_result(&head, &response_body.await.unwrap_or_default())
    }

    fn check_result(&self, head: &Parts, response_body: &[u8]) -> Result<(), SendError> {
        let env = &self.peer.env;
        let is_final = env.is_from_member(&head.headers) && head.status != transfer::INTERRUPTED;
        check_response(self.peer, head, response_body).map_err(|error| {
            if is_final {
                SendError::Rejected(error)
            } else {
                SendError::Link(error)
            }
        })
    }

    /// Reads the database and passes it to the connection in chunks. Each chunk is read while the previous one is being
    /// written.
    async fn read_database(
        &mut self,
        resume: Option<ResumeInfo>,
        chunks: mpsc::Sender<Vec<Bytes>>,
    ) -> io::Result<()> {
        let limiter = &self.peer.env.snapshot_limiter;
        let mut offset = resume.map_or(0, |resume| resume.offset);
        let mut speed = LinkSpeed::default();
        let mut last_chunk = (0, Instant::now());
        // The connection has a deadline for each write, and reports its own errors.
        while let Ok(permit) = chunks.reserve().await {
            speed.add(last_chunk.0, last_chunk.1.elapsed());
            let should_compress =
                resume.is_some_and(|resume| resume.use_compression) && speed.is_bottleneck();
            let length = (self.database.len - offset).min(limiter.chunk_bytes as u64) as usize;
            let frame = move |uncompressed| match resume {
                Some(_) if length > 0 => {
                    let payload = if should_compress {
                        compression::compress(uncompressed)
                    } else {
                        uncompressed
                    };
                    let block = Block {
                        offset,
                        length,
                        payload,
                    };
                    vec![block.head(), block.payload]
                }
                _ => vec![uncompressed],
            };
            let parts = self.database.read(offset, length, frame).await?;
            last_chunk = (parts.last().map_or(0, Bytes::len), Instant::now());
            limiter.wait(last_chunk.0).await;
            permit.send(parts);
            offset += length as u64;
            self.progress.set(offset);
            if offset == self.database.len {
                break;
            }
        }
        Ok(())
    }
}
