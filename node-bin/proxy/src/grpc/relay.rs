//! Forwards an RPC to a member and relays the responses.
//!
//! Invariants:
//! - For each RPC, the proxy holds one request message, or one batch of lease renewals, at a time.
//! - Without a namespace, responses are forwarded as they arrive.
//! - Data that a member may send before the client reads it counts against the in-flight memory budget.
//! - Nothing is sent after the RPC's deadline.

use std::{convert::Infallible, future::poll_fn, sync::LazyLock, task::Poll, time::Duration};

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
use node_admission::in_flight::{Account, InFlightOptions, Kind, SMALL_BYTES, Share};
use node_api::grpc::{
    caller::Caller,
    check,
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
const LONG_RETRY_TIME: Duration = Duration::from_secs(60);
/// The TTL assumed for lease renewals, since the proxy does not know the real one. With this value, the proxy switches
/// to another member after 2 s without a response.
const ASSUMED_TTL: i64 = 8;
/// Maximum number of in-flight lease renewals per client stream. The first limit applies when each renewal is a
/// separate RPC, and the second when renewals are pipelined on one upstream stream.
const RENEWALS_AT_ONCE: usize = 64;
const RENEWALS_PIPELINED: usize = 1024;

/// The responses of an RPC as length-prefixed gRPC messages. An error terminates the stream.
pub(super) type Messages = BoxStream<'static, Result<Bytes, Status>>;

/// An incoming RPC, with the headers to forward to the member.
pub(super) struct Incoming {
    pub(super) path: String,
    pub(super) metadata: HeaderMap,
    /// The request metadata, parsed as a member would parse it.
    pub(super) caller: Caller,
    pub(super) requests: FrameReader<Body>,
    account: Option<Account>,
}

impl Incoming {
    pub(super) fn new(request: Request, bytes_max: usize) -> Result<Incoming, Status> {
        let (mut head, body) = request.into_parts();
        let requests = FrameReader::of_request(&head, body, bytes_max);
        // The proxy reframes the messages and cannot decode compressed responses.
        for name in ["content-length", "grpc-encoding", "grpc-accept-encoding"] {
            head.headers.remove(name);
        }
        // The listener adds this extension to every request.
        let client = head.extensions.remove().ok_or(ServerError::Canceled)?;
        Ok(Incoming {
            caller: Caller::new(client, head.headers.clone())?,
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
    call: Incoming,
) -> Result<Messages, Status> {
    let waits = call.caller.deadline().is_some() && !call.caller.requires_leader();
    let mut cluster = cluster.with_metadata(call.metadata);
    if waits {
        cluster = cluster.with_patience(LONG_RETRY_TIME);
    }
    let path = call.path;
    let mut requests = call.requests;
    if path == LeaseKeepAliveRequest::PATH {
        return Ok(renewals(cluster, requests));
    }
    let request = requests.next().await?.unwrap_or_default();
    // Namespacing decodes the request, which could use far more memory than its encoded size.
    if path == TxnRequest::PATH && !namespace.0.is_empty() {
        check::encoded_txn(&request, 0).map_err(ServerError::from)?;
    }
    let request = namespace.request(&path, request).map_err(status)?;
    let permit = match call.account.zip(expected_bytes(&path, &request)) {
        Some((account, bytes)) => Some(account.take(Kind::Whole, bytes).await),
        None => None,
    };
    let permit = permit.transpose().map_err(ServerError::from)?;
    let responses = cluster.stream(&path, request).await.map_err(status)?;
    Ok(passed(responses, permit, namespace.clone(), path).boxed())
}

/// Runs `work` until the deadline, if any. The proxy must enforce the deadline itself, because a member measures the
/// timeout from when the request arrives and does not know how long it waited here.
pub(super) async fn before<T>(
    deadline: Option<Instant>,
    mut work: impl Future<Output = T> + Unpin,
) -> Result<T, Status> {
    let Some(deadline) = deadline else {
        return Ok(work.await);
    };
    // Check the deadline before each poll. `timeout_at` polls the future first, so it could send a write after the
    // deadline if this process was suspended.
    let in_time = poll_fn(|cx| match Instant::now() < deadline {
        true => work.poll_unpin(cx),
        false => Poll::Pending,
    });
    let done = timeout_at(deadline, in_time).await;
    done.map_err(|_| ServerError::DeadlineExceeded.into())
}

/// Returns the memory to reserve for an RPC before its response size is known. Single-key requests get a small
/// reservation, so they are not queued behind range scans.
fn expected_bytes(path: &str, request: &Bytes) -> Option<usize> {
    let is_long = |op: &RequestOp| match &op.request {
        Some(Op::RequestRange(range)) => !range.range_end.is_empty(),
        Some(Op::RequestPut(_)) | None => false,
        Some(Op::RequestDeleteRange(delete)) => delete.prev_kv && !delete.range_end.is_empty(),
        Some(Op::RequestTxn(_)) => true,
    };
    let is_long = match Properties::of(path)?.reserve {
        Reserve::OfRange => {
            RangeRequest::decode(request.clone()).is_ok_and(|range| !range.range_end.is_empty())
        }
        Reserve::OfTxn => {
            check::encoded_txn(request, 0).is_ok()
                && TxnRequest::decode(request.clone())
                    .is_ok_and(|txn| txn.success.iter().chain(&txn.failure).any(is_long))
        }
        Reserve::Long => true,
        Reserve::None => return None,
    };
    Some(if is_long { *WINDOW_BYTES } else { SMALL_BYTES })
}

/// Streams the responses of an RPC as length-prefixed gRPC messages.
fn passed(
    responses: Responses,
    permit: Option<Share>,
    namespace: Namespace,
    path: String,
) -> impl Stream<Item = Result<Bytes, Status>> {
    let is_unary = [RangeRequest::PATH, TxnRequest::PATH].contains(&&*path);
    let state = (responses, namespace, path, permit, is_unary);
    stream::try_unfold(state, async |mut state| {
        let (responses, namespace, path, permit, is_estimate) = &mut state;
        let next = match namespace.changes_responses(path) {
            false => responses.next_bytes().await.map_err(status)?,
            true => match responses.next_encoded().await.map_err(status)? {
                Some(response) => {
                    Some(framed(&namespace.response(path, response).map_err(status)?))
                }
                None => None,
            },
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
fn renewals(cluster: Client, requests: FrameReader<Body>) -> Messages {
    let ids = stream::try_unfold(requests, async |mut requests| {
        let request = requests.next().await?.map(frames::decode).transpose()?;
        Ok(request.map(|LeaseKeepAliveRequest { id }| (id, requests)))
    });
    if cluster.has_other_members() {
        let renew = move |id| {
            let cluster = cluster.clone();
            async move { cluster.renew(id, ASSUMED_TTL).await.map_err(status) }
        };
        let renewed = ids.map_ok(renew).try_buffered(RENEWALS_AT_ONCE);
        return renewed.map_ok(|renewed| frames::encode(&renewed)).boxed();
    }
    let batches = ids.try_ready_chunks(RENEWALS_PIPELINED).boxed();
    let state = (cluster, batches, KeepAliveStream::default());
    Box::pin(stream::try_unfold(state, async |mut state| {
        let (cluster, batches, upstream) = &mut state;
        if upstream.is_idle() {
            match batches.try_next().await.map_err(|failed| failed.1)? {
                Some(ids) => upstream.begin(ids),
                None => return Ok(None),
            }
        }
        let renewed = upstream.next(cluster, ASSUMED_TTL).await.map_err(status)?;
        Ok(Some((frames::encode(&renewed), state)))
    }))
}

fn framed(message: &[u8]) -> Bytes {
    let mut frame = BytesMut::new();
    frames::append(message.len(), |to| to.put_slice(message), &mut frame);
    frame.freeze()
}

/// Passes a member's status through unchanged. Errors in reaching the member become `Unavailable`.
pub(super) fn status(error: Error) -> Status {
    match error.cause() {
        Error::Status { code, message } => Status::new(*code, message),
        cause => Status::unavailable(cause.to_string()),
    }
}

/// Builds the HTTP response that streams these messages until the deadline.
pub(super) fn respond(messages: Messages, deadline: Option<Instant>) -> Response {
    let frames = stream::unfold(Some(messages), move |messages| async move {
        let mut messages = messages?;
        let status = match before(deadline, messages.next()).await {
            Ok(Some(Ok(bytes))) => return Some((Frame::data(bytes), Some(messages))),
            Ok(Some(Err(status))) | Err(status) => status,
            Ok(None) => Status::ok(""),
        };
        let trailers = response::trailers(status.code(), status.message());
        Some((Frame::trailers(trailers), None))
    });
    let frames = frames.fuse().map(Ok::<_, Infallible>);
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
    fn calls_for_single_keys_are_small() {
        for (end, expected) in [("", SMALL_BYTES), ("z", *WINDOW_BYTES)] {
            let range = RangeRequest {
                key: "a".into(),
                range_end: end.into(),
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
