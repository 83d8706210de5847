//! Forwards an RPC to a member and relays the responses.
//!
//! Invariants:
//! - For each RPC, the proxy holds one request message, or one batch of lease renewals, at a time.
//! - Without a namespace, responses are forwarded as they arrive.
//! - Data that a member may send before the client reads it counts against the in-flight memory budget.
//! - Nothing is sent after the RPC's deadline.

use std::{future::poll_fn, sync::LazyLock, task::Poll, time::Duration};

use axum::{body::Body, extract::Request, response::Response};
use bytes::{BufMut, Bytes, BytesMut};
use futures_util::{
    FutureExt, Stream, StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use http::{HeaderMap, HeaderValue, header};
use http_body::Frame;
use http_body_util::StreamBody;
use kvstore::{
    methods::Method,
    pb::etcdserverpb::{
        LeaseKeepAliveRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request as Op,
    },
    pb::method_table::{Properties, Reserve},
};
use node_admission::in_flight::{Account, InFlightOptions, Kind, Permit, SMALL_BYTES};
use node_api::grpc::{
    check,
    client_context::ClientContext,
    error::ServerError,
    frames::{self, FrameReader},
    response,
};
use node_client::{Client, Error, Responses, keep_alive::KeepAliveStream, namespace::Namespace};
use prost::Message;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

/// The flow-control window: how many response bytes a member may send before the client reads them. It also limits the
/// data transferred per round trip.
pub(super) static WINDOW_BYTES: LazyLock<usize> =
    LazyLock::new(|| (InFlightOptions::default().bytes / 512).max(512 << 10));
/// How long the proxy keeps trying to reach a member for a request that has a deadline. The proxy retries because the
/// client would not retry a failed write.
const LONG_RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// The TTL assumed for lease renewals, since the proxy does not know the real one. With this value, the proxy switches
/// to another member after 2 s without a response.
const ASSUMED_TTL: i64 = 8;
/// Maximum number of in-flight lease renewals per client stream. The first limit applies when each renewal is a
/// separate RPC, and the second when renewals are pipelined on one upstream stream.
const MAX_CONCURRENT_RENEWALS: usize = 64;
const MAX_PIPELINED_RENEWALS: usize = 1024;

/// The responses of an RPC as length-prefixed gRPC messages. An error terminates the stream.
pub(super) type Messages = BoxStream<'static, Result<Bytes, Status>>;

/// An incoming RPC, with the headers to forward to the member.
pub(super) struct IncomingRpc {
    pub(super) path: String,
    pub(super) metadata: HeaderMap,
    /// The request metadata, parsed as a member would parse it.
    pub(super) context: ClientContext,
    pub(super) requests: FrameReader<Body>,
    account: Option<Account>,
}

impl IncomingRpc {
    pub(super) fn new(request: Request, bytes_max: usize) -> Result<IncomingRpc, Status> {
        let (mut head, body) = request.into_parts();
        let requests = FrameReader::of_request(&head, body, bytes_max);
        // The proxy reframes the messages and cannot decode compressed responses.
        for name in ["content-length", "grpc-encoding", "grpc-accept-encoding"] {
            head.headers.remove(name);
        }
        // The listener adds this extension to every request.
        let client = head.extensions.remove().ok_or(ServerError::Canceled)?;
        Ok(IncomingRpc {
            context: ClientContext::new(client, head.headers.clone())?,
            path: head.uri.path().into(),
            account: head.extensions.remove(),
            metadata: head.headers,
            requests,
        })
    }
}

/// Handles any RPC other than `Watch`.
pub(super) async fn relay(
    cluster: &Client,
    namespace: &Namespace,
    rpc: IncomingRpc,
) -> Result<Messages, Status> {
    let should_wait = rpc.context.deadline().is_some() && !rpc.context.requires_leader();
    let mut cluster = cluster.with_metadata(rpc.metadata);
    if should_wait {
        cluster = cluster.with_retry_timeout(LONG_RETRY_TIMEOUT);
    }
    let path = rpc.path;
    let mut requests = rpc.requests;
    if path == LeaseKeepAliveRequest::PATH {
        return Ok(relay_keep_alives(cluster, requests));
    }
    let request = requests.next().await?.unwrap_or_default();
    // Namespacing decodes the request, which could use far more memory than its encoded size.
    if path == TxnRequest::PATH && !namespace.0.is_empty() {
        check::encoded_txn(&request, 0).map_err(ServerError::from)?;
    }
    let request = namespace.request(&path, request).map_err(to_status)?;
    let permit = match rpc.account.zip(expected_bytes(&path, &request)) {
        Some((account, bytes)) => Some(account.acquire(Kind::Retained, bytes).await),
        None => None,
    };
    let permit = permit.transpose()?;
    let responses = cluster.stream(&path, request).await.map_err(to_status)?;
    Ok(relay_responses(responses, permit, namespace.clone(), path).boxed())
}

/// Runs `work` until the deadline, if any. The proxy must enforce the deadline itself, because a member measures the
/// timeout from when the request arrives and does not know how long it waited here.
pub(super) async fn run_until_deadline<T>(
    deadline: Option<Instant>,
    mut work: impl Future<Output = T> + Unpin,
) -> Result<T, Status> {
    let Some(deadline) = deadline else {
        return Ok(work.await);
    };
    // Check the deadline before each poll. `timeout_at` polls the future first, so it could send a write after the
    // deadline if this process was suspended.
    let guarded_work = poll_fn(|cx| {
        if Instant::now() < deadline {
            work.poll_unpin(cx)
        } else {
            Poll::Pending
        }
    });
    let result = timeout_at(deadline, guarded_work).await;
    result.map_err(|_| ServerError::DeadlineExceeded.into())
}

/// Returns the memory to reserve for an RPC before its response size is known. Single-key requests get a small
/// reservation, so they are not queued behind range scans.
fn expected_bytes(path: &str, request: &Bytes) -> Option<usize> {
    let is_large_op = |op: &RequestOp| match &op.request {
        Some(Op::RequestRange(range)) => !range.range_end.is_empty(),
        Some(Op::RequestPut(_)) | None => false,
        Some(Op::RequestDeleteRange(delete)) => delete.prev_kv && !delete.range_end.is_empty(),
        Some(Op::RequestTxn(_)) => true,
    };
    let is_large = match Properties::of(path)?.reserve {
        Reserve::OfRange => {
            RangeRequest::decode(request.clone()).is_ok_and(|range| !range.range_end.is_empty())
        }
        Reserve::OfTxn => {
            check::encoded_txn(request, 0).is_ok()
                && TxnRequest::decode(request.clone())
                    .is_ok_and(|txn| txn.success.iter().chain(&txn.failure).any(is_large_op))
        }
        Reserve::Long => true,
        Reserve::None => return None,
    };
    Some(if is_large { *WINDOW_BYTES } else { SMALL_BYTES })
}

/// Streams the responses of an RPC as length-prefixed gRPC messages.
fn relay_responses(
    responses: Responses,
    permit: Option<Permit>,
    namespace: Namespace,
    path: String,
) -> impl Stream<Item = Result<Bytes, Status>> {
    let is_unary = [RangeRequest::PATH, TxnRequest::PATH].contains(&&*path);
    let state = (responses, namespace, path, permit, is_unary);
    stream::try_unfold(state, async |mut state| {
        let (responses, namespace, path, permit, is_estimate) = &mut state;
        let next = if namespace.changes_responses(path) {
            match responses.next_encoded().await.map_err(to_status)? {
                Some(response) => Some(encode_frame(
                    &namespace.response(path, response).map_err(to_status)?,
                )),
                None => None,
            }
        } else {
            responses.next_bytes().await.map_err(to_status)?
        };
        if std::mem::take(is_estimate)
            && let (Some(permit), Some(&[_, a, b, c, d, ..])) = (permit, next.as_deref())
        {
            permit.resize((*WINDOW_BYTES).min(u32::from_be_bytes([a, b, c, d]) as usize));
        }
        Ok(next.map(|bytes| (bytes, state)))
    })
}

/// Handles a lease keep-alive stream. With multiple endpoints, each renewal is a separate RPC, so that no open stream
/// delays a member's shutdown.
fn relay_keep_alives(cluster: Client, requests: FrameReader<Body>) -> Messages {
    let ids = stream::try_unfold(requests, async |mut requests| {
        let request = requests.next().await?.map(frames::decode).transpose()?;
        Ok(request.map(|LeaseKeepAliveRequest { id }| (id, requests)))
    });
    if cluster.has_other_members() {
        let renew = move |id| {
            let cluster = cluster.clone();
            async move { cluster.renew(id, ASSUMED_TTL).await.map_err(to_status) }
        };
        let responses = ids.map_ok(renew).try_buffered(MAX_CONCURRENT_RENEWALS);
        return responses
            .map_ok(|response| frames::encode(&response))
            .boxed();
    }
    let batches = ids.try_ready_chunks(MAX_PIPELINED_RENEWALS).boxed();
    let state = (cluster, batches, KeepAliveStream::default());
    Box::pin(stream::try_unfold(state, async |mut state| {
        let (cluster, batches, upstream) = &mut state;
        if upstream.is_idle() {
            match batches.try_next().await.map_err(|error| error.1)? {
                Some(ids) => upstream.start(ids),
                None => return Ok(None),
            }
        }
        let response = upstream
            .next(cluster, ASSUMED_TTL)
            .await
            .map_err(to_status)?;
        Ok(Some((frames::encode(&response), state)))
    }))
}

fn encode_frame(message: &[u8]) -> Bytes {
    let mut frame = BytesMut::new();
    frames::append(message.len(), |buf| buf.put_slice(message), &mut frame);
    frame.freeze()
}

/// Passes a member's status through unchanged. Errors in reaching the member become `Unavailable`.
pub(super) fn to_status(error: Error) -> Status {
    match error.cause() {
        Error::Status { code, message } => Status::new(*code, message),
        cause => Status::unavailable(cause.to_string()),
    }
}

/// Builds the HTTP response that streams these messages until the deadline.
pub(super) fn respond(messages: Messages, deadline: Option<Instant>) -> Response {
    let frames = stream::unfold(Some(messages), move |messages| async move {
        let mut messages = messages?;
        let status = match run_until_deadline(deadline, messages.next()).await {
            Ok(Some(Ok(bytes))) => return Some((Frame::data(bytes), Some(messages))),
            Ok(Some(Err(status))) | Err(status) => status,
            Ok(None) => Status::ok(""),
        };
        let trailers = response::trailers(status.code(), status.message());
        Some((Frame::trailers(trailers), None))
    });
    let frames = frames.fuse().map(Ok::<_, !>);
    let mut response = Response::new(Body::new(StreamBody::new(frames)));
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(header::CONTENT_TYPE, grpc);
    response
}

/// Builds the HTTP response for an RPC that failed before it reached a member, or that the member rejected.
pub(super) fn reject(status: Status) -> Response {
    // The client port turns this into a trailers-only response. axum would give an empty body a `content-length`.
    respond(stream::iter([Err(status)]).boxed(), None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_key_requests_get_a_small_reservation() {
        for (range_end, expected) in [("", SMALL_BYTES), ("z", *WINDOW_BYTES)] {
            let range = RangeRequest {
                key: "a".into(),
                range_end: range_end.into(),
                ..Default::default()
            };
            let request = Some(Op::RequestRange(range.clone()));
            let txn = TxnRequest {
                failure: vec![RequestOp { request }],
                ..Default::default()
            };
            let bytes = |path, request: Vec<u8>| expected_bytes(path, &request.into());
            assert_eq!(
                bytes(RangeRequest::PATH, range.encode_to_vec()),
                Some(expected)
            );
            assert_eq!(bytes(TxnRequest::PATH, txn.encode_to_vec()), Some(expected));
        }
        assert_eq!(expected_bytes("/v3lockpb.Lock/Lock", &Bytes::new()), None);
    }
}
