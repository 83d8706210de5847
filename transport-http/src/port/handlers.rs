//! Handles requests under `/raft`: streams, posted messages, snapshots and probes.
//!
//! `transport-core` decides which requests are accepted, and supplies the status and body for rejections.
//!
//! Invariant: no request causes a panic or a 403, or takes more memory than [`Limits`](crate::Limits) allow.
//!
//! etcd: server/etcdserver/api/rafthttp/http.go.

use std::{net::SocketAddr, time::Duration};

use bytes::{Bytes, BytesMut};
use go_fmt::duration;
use http::{HeaderValue, Request, Response, StatusCode, header};
use hyper::body::Incoming as HyperBody;
use transport_core::{
    MemberId,
    handshake::{
        Endpoint, Headers, PROBING_PATH, RAFT_PATH, SNAPSHOT_PATH, STREAM_PATH, Verdict,
        check_post, check_stream,
    },
    priority_queue::{DropReason, SharedBudget},
    raftpb::{Message, MessageType, decode_message, entries_footprint},
};

use super::{request_body::TimedBody, response_body::PeerBody};
use crate::{
    environment::rejections::RejectionLog,
    prober,
    raft::{ProcessError, Raft},
    snapshot::transfer,
    stream::{inbox::Destination, writer::StreamBody},
    transport::Transport,
    wrapped,
};

impl<R: Raft> Transport<R> {
    /// Handles a request under `/raft`. A request for any other path is returned to the caller as `Err`.
    ///
    /// A stream response has an unbounded body, so serve it over HTTP/1.1 with no read deadline on the connection. For
    /// routers such as axum's, the transport also implements [`Service`](tower_service::Service).
    #[expect(clippy::result_large_err, reason = "the request is handed back")]
    pub async fn serve(
        &self,
        request: Request<HyperBody>,
        remote: SocketAddr,
    ) -> Result<Response<PeerBody>, Request<HyperBody>> {
        let rest = request.uri().path().strip_prefix(RAFT_PATH);
        if rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/')) {
            Ok(self
                .handle(request.map(PeerBody::boxed), Some(remote))
                .await)
        } else {
            Err(request)
        }
    }

    /// Handles any request. Unknown paths get 404.
    pub(super) async fn handle(
        &self,
        request: Request<PeerBody>,
        remote: Option<SocketAddr>,
    ) -> Response<PeerBody> {
        let transfer_id = request.uri().path().strip_prefix(transfer::PATH_PREFIX);
        let transfer_id = transfer_id.and_then(|id| id.parse().ok());
        let endpoint = match request.uri().path() {
            _ if transfer_id.is_some() => Endpoint::Snapshot,
            RAFT_PATH => Endpoint::Raft,
            SNAPSHOT_PATH => Endpoint::Snapshot,
            wrapped::PATH if self.0.env.takes_wrapped => match *request.method() {
                http::Method::GET => return self.wrapping_supported_response(),
                _ => Endpoint::Raft,
            },
            PROBING_PATH => return text_response(StatusCode::OK, prober::response_body()),
            STREAM_PATH => return redirect_to_streams(&request),
            path => match path.strip_prefix(STREAM_PATH) {
                Some(rest) if rest.starts_with('/') => Endpoint::Stream,
                _ => return not_found(),
            },
        };
        let result = match endpoint {
            Endpoint::Raft => self.serve_message(request).await,
            Endpoint::Snapshot => self.serve_snapshot(transfer_id, request).await,
            Endpoint::Stream => self.serve_stream(&request),
        };
        result.unwrap_or_else(|verdict| self.reject(&verdict, endpoint, remote))
    }

    fn wrapping_supported_response(&self) -> Response<PeerBody> {
        let mut response = self.delivered_response();
        response.headers_mut().extend([wrapped::SUPPORT_HEADER]);
        response
    }

    fn reject(
        &self,
        verdict: &Verdict,
        endpoint: Endpoint,
        remote: Option<SocketAddr>,
    ) -> Response<PeerBody> {
        let metrics = &self.0.env.metrics;
        metrics.request_rejected(endpoint_label(endpoint), cause_label(verdict));
        tracing::debug!(
            remote = remote.map(tracing::field::display), endpoint = endpoint_label(endpoint),
            reason = %verdict.text(),
            "refused a peer request"
        );
        let mut response = Response::new(PeerBody::from(verdict.body()));
        *response.status_mut() = verdict.status();
        *response.headers_mut() = verdict.headers(&self.0.env.identity, endpoint);
        response
    }

    fn serve_stream(&self, request: &Request<PeerBody>) -> Result<Response<PeerBody>, Verdict> {
        let identity = &self.0.env.identity;
        let check_result = check_stream(
            identity,
            request.method(),
            request.uri().path(),
            request.headers(),
            self,
        );
        let stream = check_result.inspect_err(|verdict| {
            self.0.env.rejections.log_rejected_stream(
                verdict,
                request.uri().path(),
                request.headers(),
            );
            if let Verdict::SenderNotFound(Some(sender_info)) = verdict {
                self.discover_remote(sender_info);
            }
        })?;
        let peer_table = self.peer_table();
        let peer = peer_table.peers.get(&stream.from.0);
        let connection_close = request.extensions().get().cloned().unwrap_or_default();
        let takes_wrapped = wrapped::is_accepted(request.headers());
        let body = peer
            .and_then(|peer| {
                StreamBody::attach(peer.outbox(stream.kind), connection_close, takes_wrapped)
            })
            // The peer was removed since the check, or is being stopped.
            .ok_or(Verdict::SenderNotFound(None))?;
        peer.iter()
            .for_each(|peer| peer.stream_attached(stream.kind));
        let mut response = Response::new(PeerBody::stream(body));
        *response.headers_mut() = identity.stream_headers();
        Ok(response)
    }

    async fn serve_message(
        &self,
        request: Request<PeerBody>,
    ) -> Result<Response<PeerBody>, Verdict> {
        let shared = &self.0;
        let log = &shared.env.rejections;
        let check_result = check_post(&shared.env.identity, request.method(), request.headers());
        let sender_info =
            check_result.inspect_err(|verdict| log.log_incompatible(verdict, request.headers()))?;
        sender_info
            .iter()
            .for_each(|sender_info| self.discover_remote(sender_info));
        let from = Headers::new(request.headers()).server_from();
        let (bytes, mut reservation) = self
            .read_message(request)
            .await
            .inspect_err(|_| self.count_received_failure(from))?;
        let length = bytes.len() as u64;
        let message = decode_message(bytes).map_err(|error| {
            self.count_received_failure(from);
            log.log_malformed(error)
        })?;
        if message.is_wrapped() {
            let limit = shared.env.config.limits.post_body_bytes;
            reservation.reserve_for_entries(&message.context, limit, log)?;
        }
        let sender = self.peer_table().context(MemberId(message.from)).cloned();
        if let Some(sender) = &sender {
            sender.count_received(length);
        } else if sender_info.is_none() {
            self.warn_about_missing_urls(MemberId(message.from));
        }
        let count_dropped = |reason| match &sender {
            Some(sender) => sender.metrics.dropped_posts.count(reason, 1),
            None => shared.env.metrics.posted_by_unknown_peers.count(reason, 1),
        };
        if let Destination::Discard(reason) = Destination::for_message(&message, &shared.env) {
            // Raft would accept and ignore such a message, so respond with success.
            count_dropped(reason);
            return Ok(self.delivered_response());
        }
        let limits = &shared.env.config.limits;
        let time_limit = match message.route_kind() {
            Some(MessageType::Snapshot) => limits.snapshot_answer_timeout,
            _ => limits.post_timeout,
        };
        let result = self.process(message, time_limit).await;
        result.map_err(|error| {
            count_dropped(match error {
                ProcessError::Stopped => DropReason::Stopped,
                _ => DropReason::Refused,
            });
            Verdict::MessageRefused
        })?;
        Ok(self.delivered_response())
    }

    /// Reads the body of a posted message. The returned reservation covers the memory for the body and for the decoded
    /// entries.
    async fn read_message(
        &self,
        request: Request<PeerBody>,
    ) -> Result<(Bytes, Reservation), Verdict> {
        let shared = &self.0;
        let config = &shared.env.config;
        let log = &shared.env.rejections;
        let limit = config.limits.post_body_bytes;
        let mut reservation = Reservation {
            budget: shared.post_budget.clone(),
            bytes: 0,
        };
        let mut body = TimedBody::new(request.into_body(), &config.limits, config.read_timeout);
        let mut buffer = BytesMut::new();
        let mut first_chunk = None;
        while let Some(chunk) = body.chunk().await {
            let chunk = chunk.map_err(|error| log.log_unreadable(error))?;
            let exceeds_limit =
                buffer.len() + first_chunk.as_ref().map_or(0, Bytes::len) + chunk.len() > limit;
            if exceeds_limit {
                return Err(log.log_unreadable(format_args!("the message exceeds {limit} bytes")));
            }
            if !reservation.try_reserve(chunk.len()) {
                return Err(log.log_unreadable(
                    "the memory limit for incoming Raft messages has been reached",
                ));
            }
            // Most bodies arrive in a single chunk, which is not copied.
            match first_chunk.take() {
                None if buffer.is_empty() => first_chunk = Some(chunk),
                None => buffer.extend_from_slice(&chunk),
                Some(previous) => {
                    buffer.extend_from_slice(&previous);
                    buffer.extend_from_slice(&chunk);
                }
            }
        }
        let bytes = first_chunk.unwrap_or_else(|| buffer.freeze());
        reservation.reserve_for_entries(&bytes, limit, log)?;
        Ok((bytes, reservation))
    }

    /// Passes a message to Raft. Fails if Raft takes too long or the transport is stopped.
    pub(super) async fn process(
        &self,
        message: Message,
        time_limit: Duration,
    ) -> Result<(), ProcessError> {
        let shared = &self.0;
        let is_snapshot = message.route_kind() == Some(MessageType::Snapshot);
        let snapshot_sender = is_snapshot.then_some(MemberId(message.from));
        let processing = tokio::time::timeout(time_limit, shared.raft_handle.process(message));
        let result = tokio::select! {
            biased;
            () = shared.env.cancel.cancelled() => return Err(ProcessError::Stopped),
            result = processing => result,
        };
        let result = result.unwrap_or_else(|_| {
            Err(ProcessError::Dropped(format!(
                "raft did not accept the message within {}",
                duration::format(time_limit)
            )))
        });
        result.inspect_err(|error| {
            shared
                .env
                .rejections
                .log_unprocessed(error, snapshot_sender)
        })
    }

    /// Builds the response for an accepted message or snapshot.
    pub(super) fn delivered_response(&self) -> Response<PeerBody> {
        let mut response = Response::new(PeerBody::empty());
        *response.status_mut() = StatusCode::NO_CONTENT;
        *response.headers_mut() = self.0.env.identity.cluster_headers();
        response
    }

    /// Counts a failure to receive a message. The sender's ID is used as a label only if it belongs to a known peer or
    /// remote, because arbitrary IDs would make the metric's cardinality unbounded.
    pub(super) fn count_received_failure(&self, from: Option<MemberId>) {
        match from.and_then(|from| self.peer_table().context(from).cloned()) {
            Some(sender) => sender.metrics.received_failures.increment(1),
            None => self.0.env.metrics.received_failure_unknown(),
        }
    }
}

/// The endpoint's name in metrics.
fn endpoint_label(endpoint: Endpoint) -> &'static str {
    match endpoint {
        Endpoint::Raft => "message",
        Endpoint::Snapshot => "snapshot",
        Endpoint::Stream => "stream",
    }
}

/// Returns the metric label for a rejection's cause.
fn cause_label(verdict: &Verdict) -> &'static str {
    match verdict {
        Verdict::MethodNotAllowed { .. } => "method",
        Verdict::IncompatibleVersion => "incompatible_version",
        Verdict::ClusterIdMismatch => "cluster_id_mismatch",
        Verdict::InvalidPath => "invalid_path",
        Verdict::InvalidFrom => "invalid_from",
        Verdict::RemovedMember => "removed_member",
        Verdict::SenderNotFound(_) => "sender_not_found",
        Verdict::ToFieldMismatch => "to_field_mismatch",
        Verdict::MessageUnreadable => "unreadable",
        Verdict::MessageMalformed | Verdict::SnapshotMalformed { .. } => "malformed",
        Verdict::MessageRefused | Verdict::SnapshotRefused { .. } => "raft",
        Verdict::SnapshotWrongType => "wrong_type",
        Verdict::SnapshotUnsaved { .. } => "unsaved",
    }
}

/// Bytes reserved from a budget, which are released on drop.
struct Reservation {
    budget: SharedBudget,
    bytes: usize,
}

impl Reservation {
    /// Reserves memory for a message's decoded entries. An entry that is 4 bytes on the wire takes 56 bytes in memory.
    fn reserve_for_entries(
        &mut self,
        encoded: &Bytes,
        limit: usize,
        log: &RejectionLog,
    ) -> Result<(), Verdict> {
        let entries_bytes = entries_footprint(encoded).map_err(|error| log.log_malformed(error))?;
        (self.bytes + entries_bytes <= limit && self.try_reserve(entries_bytes)).ok_or_else(|| {
            log.log_unreadable(
                "the decoded entries would exceed the memory limit for incoming Raft messages",
            )
        })
    }

    fn try_reserve(&mut self, bytes: usize) -> bool {
        let reserved = self.budget.try_reserve(bytes);
        self.bytes += if reserved { bytes } else { 0 };
        reserved
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.release(self.bytes);
    }
}

fn text_response(status: StatusCode, body: impl Into<PeerBody>) -> Response<PeerBody> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    let content_type = HeaderValue::from_static("text/plain; charset=utf-8");
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, content_type);
    response
}

pub(super) fn not_found() -> Response<PeerBody> {
    let mut response = text_response(StatusCode::NOT_FOUND, "404 page not found\n");
    response.headers_mut().insert(
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    );
    response
}

/// Builds the redirect that Go's `ServeMux` sends when the trailing slash is missing.
fn redirect_to_streams(request: &Request<PeerBody>) -> Response<PeerBody> {
    let query = request
        .uri()
        .query()
        .map(|query| format!("?{query}"))
        .unwrap_or_default();
    let location = format!("{STREAM_PATH}/{query}");
    let mut response = Response::new(PeerBody::empty());
    *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
    if request.method() == http::Method::GET {
        let escaped = location
            .replace('&', "&amp;")
            .replace('<', "&lt;")
            .replace('>', "&gt;")
            .replace('"', "&#34;");
        *response.body_mut() = format!(
            "<a href=\"{}\">Moved Permanently</a>.\n\n",
            escaped.replace('\'', "&#39;")
        )
        .into();
        let html = HeaderValue::from_static("text/html; charset=utf-8");
        response.headers_mut().insert(header::CONTENT_TYPE, html);
    }
    if let Ok(location) = HeaderValue::from_str(&location) {
        response.headers_mut().insert(header::LOCATION, location);
    }
    response
}
