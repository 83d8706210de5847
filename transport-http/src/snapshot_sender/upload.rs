//! The requests of one snapshot: a single POST as Go sends it, or a [transfer](crate::snapshot::transfer) that resumes.
//!
//! Invariants:
//!
//! * Blocks go only to a receiver that has just named an offset. Go would store them as the database.
//! * The message has only a term in which this member has led.

use std::{
    hash::{BuildHasher, RandomState},
    io,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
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
        http_connection::{ANSWER_BYTES_MAX, HttpConnection, has_hung_up},
    },
    observe::progress::Progress,
    pipeline::post_error::{PostError, check_answer},
    snapshot::{
        compression::{self, LinkSpeed},
        leader::{KnownLeader, SenderRole},
        transfer::{self, ACCEPTS_TERMS, ACCEPTS_ZSTD, LENGTH, OFFSET, RESUME_TIMEOUT},
    },
};

/// Time limit for the body of an answer, after its head has arrived.
const ANSWER_BODY_TIMEOUT: Duration = Duration::from_secs(5);
/// Most GETs in a row that the other side may hang up on. Beyond it, the snapshot is sent as Go sends it.
const HANG_UPS_MAX: usize = 3;
/// Pause before a transfer resumes.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub(super) enum SendError {
    /// The receiver has refused the snapshot.
    #[error(transparent)]
    Refused(PostError),
    /// The connection has failed or was too slow, or a proxy has answered.
    #[error(transparent)]
    Link(PostError),
    #[error("the receiver has got nothing new for {RESUME_TIMEOUT:?}")]
    NoProgress,
    #[error("cannot read the database: {0}")]
    Source(#[from] io::Error),
    #[error("the peer is stopped, or the snapshot is of an old term")]
    Stopped,
    #[error("the term of the snapshot is over")]
    TermOver,
}

impl From<ClientError> for SendError {
    fn from(error: ClientError) -> Self {
        SendError::Link(PostError::Client(error))
    }
}

/// What a receiver of ours has answered to the GET.
#[derive(Clone, Copy)]
struct Offer {
    offset: u64,
    compresses: bool,
    outlives_term: bool,
}

/// One snapshot on its way to a peer.
pub(super) struct Upload<'a> {
    peer: &'a PeerContext,
    message: Message,
    database: &'a Database,
    progress: Progress,
    path: String,
    /// The last offset that the receiver has named, and when that last grew. `None` while a break cannot be resumed.
    confirmed: Option<(u64, Instant)>,
    /// Since when the receiver has not named one.
    broken_at: Option<Instant>,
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
            confirmed: None,
            broken_at: None,
        }
    }

    /// Returns when the receiver's raft has the snapshot, or when it has failed for good.
    pub(super) async fn run(mut self) -> Result<(), SendError> {
        let can_seek = self.database.try_rewind().await;
        let (mut leader, own) = (self.peer.env.leader.subscribe(), self.peer.env.config.id);
        // It can, until bytes have gone to a receiver that cannot go on in another term.
        let can_pause = AtomicBool::new(true);
        loop {
            let term = self.message.term;
            let role = |known: &KnownLeader| known.role_of(own, term);
            let interrupts = |known: &KnownLeader| match role(known) {
                SenderRole::Waits => can_pause.load(Relaxed),
                role => role != SenderRole::Leads(term),
            };
            tokio::select! {
                biased;
                _ = leader.wait_for(interrupts) => {}
                ended = self.run_in_term(can_seek, &can_pause) => return ended,
            }
            let decided = leader.wait_for(|known| role(known) != SenderRole::Waits);
            match timeout(RESUME_TIMEOUT, decided).await {
                Ok(Ok(known)) if can_pause.load(Relaxed) && known.id == Some(own) => {
                    self.message.term = known.term
                }
                _ => return Err(SendError::TermOver),
            }
        }
    }

    /// Sends the snapshot, and resumes after each break.
    async fn run_in_term(
        &mut self,
        can_seek: bool,
        can_pause: &AtomicBool,
    ) -> Result<(), SendError> {
        loop {
            let error = match self.attempt(can_seek, can_pause).await {
                Err(SendError::Link(error)) if self.confirmed.is_some() => error,
                ended => return ended,
            };
            if self.broken_at.is_none() {
                tracing::warn!("remote-peer-id" = %self.peer.id, %error, "database snapshot was interrupted; trying to resume");
            }
            if self.broken_at.get_or_insert_with(Instant::now).elapsed() >= RESUME_TIMEOUT {
                return Err(SendError::Link(error));
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// After a failure the picker moves to the peer's next URL.
    async fn attempt(&mut self, can_seek: bool, can_pause: &AtomicBool) -> Result<(), SendError> {
        let PeerContext { env, picker, .. } = self.peer;
        let offer = match can_seek {
            true => self.offer().await?,
            false => None,
        };
        // The receiver takes no bytes while its disk pauses. But a break costs a transfer little, so it notices one as soon
        // as a stream does.
        let patient = env.config.limits.snapshot_chunk_timeout;
        let dialer = Dialer {
            write_timeout: patient,
            user_timeout: offer.map_or(patient, |_| env.dialer.user_timeout),
            ..env.dialer.clone()
        };
        self.confirmed = offer.and(self.confirmed);
        let mut connection = dialer.connect_any(picker).await?;
        can_pause.store(offer.is_some_and(|offer| offer.outlives_term), Relaxed);
        let posted = self.post(&mut connection, offer).await;
        posted.inspect_err(|_| picker.unreachable(connection.url()))
    }

    /// The answer to [`ask`](Self::ask). Also `None` if the other side hangs up each time, as a proxy may for a path that
    /// Go's members do not use.
    async fn offer(&mut self) -> Result<Option<Offer>, SendError> {
        let PeerContext { env, picker, .. } = self.peer;
        for _ in 0..HANG_UPS_MAX {
            let mut connection = env.dialer.connect_any(picker).await?;
            match self.ask(&mut connection).await {
                Err(SendError::Link(PostError::Client(error)))
                    if self.confirmed.is_none() && has_hung_up(&error) => {}
                asked => return asked.inspect_err(|_| picker.unreachable(connection.url())),
            }
        }
        Ok(None)
    }

    /// Asks where to begin. `None` if the receiver knows no transfers.
    async fn ask(&mut self, connection: &mut HttpConnection) -> Result<Option<Offer>, SendError> {
        let env = &self.peer.env;
        let (headers, within) = (env.identity.request_headers(None), env.config.read_timeout);
        let asking = connection.send(&Method::GET, &self.path, headers, Bytes::new(), within);
        let head = asking.await?;
        let text = connection
            .collect(ANSWER_BODY_TIMEOUT, ANSWER_BYTES_MAX)
            .await;
        let offset = transfer::number(&head.headers, &OFFSET);
        let Some(offset) = offset.filter(|offset| *offset <= self.database.len) else {
            // A member of Go's may have taken the receiver's place.
            if self.confirmed.is_some() && head.status != StatusCode::NOT_FOUND {
                self.judge(&head, &text.unwrap_or_default())?;
            }
            return Ok(None);
        };
        let kept = self.confirmed.filter(|(before, _)| offset <= *before);
        let grown_at = kept.map_or_else(Instant::now, |(_, at)| at);
        if grown_at.elapsed() >= RESUME_TIMEOUT {
            return Err(SendError::NoProgress);
        }
        self.broken_at = None;
        if self.confirmed.replace((offset, grown_at)).is_some() {
            env.metrics.snapshot_resumed(self.peer.id);
            tracing::info!("remote-peer-id" = %self.peer.id, offset, "resuming database snapshot");
        }
        let accepts_zstd = head.headers.get(ACCEPTS_ZSTD.0) == Some(&ACCEPTS_ZSTD.1);
        Ok(Some(Offer {
            offset,
            compresses: accepts_zstd && compression::IS_BUILT && env.config.compresses_snapshots,
            outlives_term: head.headers.get(ACCEPTS_TERMS.0) == Some(&ACCEPTS_TERMS.1),
        }))
    }

    /// Posts the message and the database: in blocks after an offer, and otherwise as it is.
    async fn post(
        &mut self,
        connection: &mut HttpConnection,
        offer: Option<Offer>,
    ) -> Result<(), SendError> {
        let env = &self.peer.env;
        let mut headers: HeaderMap = env.identity.request_headers(None);
        let octets = HeaderValue::from_static("application/octet-stream");
        headers.insert(header::CONTENT_TYPE, octets);
        headers.extend(offer.map(|_| (LENGTH, self.database.len.into())));
        let path = offer.map_or(SNAPSHOT_PATH.into(), |_| self.path.clone());
        let (chunks, mut receiver) = mpsc::channel::<Vec<Bytes>>(1);
        let rest = stream::poll_fn(move |cx| receiver.poll_recv(cx)).flat_map(stream::iter);
        let body = stream::iter([encode_envelope(&self.message)]).chain(rest);
        let body = StreamBody::new(body.map(|chunk| Ok(Frame::data(chunk))));
        let within = env.config.limits.snapshot_answer_timeout;
        let head = tokio::select! {
            biased;
            // The connection is not polled after an error. It would end the request as if it were complete.
            Err(error) = self.read(offer, chunks) => return Err(error.into()),
            // A receiver that refuses the snapshot answers at once.
            head = connection.send_body(&Method::POST, &path, headers, body, within) => head?,
        };
        let text = connection.collect(ANSWER_BODY_TIMEOUT, ANSWER_BYTES_MAX);
        // Without the text, the status is enough for the error.
        self.judge(&head, &text.await.unwrap_or_default())
    }

    fn judge(&self, head: &Parts, text: &[u8]) -> Result<(), SendError> {
        let env = &self.peer.env;
        let is_final = env.is_from_member(&head.headers) && head.status != transfer::INTERRUPTED;
        check_answer(self.peer, head, text).map_err(|error| match is_final {
            true => SendError::Refused(error),
            false => SendError::Link(error),
        })
    }

    /// Passes the database to the connection. Each chunk is read while the one before is written.
    async fn read(
        &mut self,
        offer: Option<Offer>,
        chunks: mpsc::Sender<Vec<Bytes>>,
    ) -> io::Result<()> {
        let limiter = &self.peer.env.snapshot_limiter;
        let mut offset = offer.map_or(0, |offer| offer.offset);
        let (mut speed, mut sent) = (LinkSpeed::default(), (0, Instant::now()));
        // The connection has a deadline for each write, and reports its own errors.
        while let Ok(room) = chunks.reserve().await {
            speed.add(sent.0, sent.1.elapsed());
            let compresses = offer.is_some_and(|offer| offer.compresses) && speed.is_the_limit();
            let length = (self.database.len - offset).min(limiter.chunk_bytes as u64) as usize;
            let frame = move |plain| match offer {
                Some(_) if length > 0 => {
                    let payload = if compresses {
                        compression::compress(plain)
                    } else {
                        plain
                    };
                    let block = Block {
                        offset,
                        length,
                        payload,
                    };
                    vec![block.head(), block.payload]
                }
                _ => vec![plain],
            };
            let parts = self.database.read(offset, length, frame).await?;
            sent = (parts.last().map_or(0, Bytes::len), Instant::now());
            limiter.wait(sent.0).await;
            room.send(parts);
            offset += length as u64;
            self.progress.set(offset);
            if offset == self.database.len {
                break;
            }
        }
        Ok(())
    }
}
