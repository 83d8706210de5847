//! Passes a call to a member, and its responses back.
//!
//! Invariant: the proxy holds one request of a call at a time, or a few renewals. Without a namespace, responses pass as they arrive.

use std::{convert::Infallible, time::Duration};

use axum::{body::Body, extract::Request, response::Response};
use bytes::{BufMut, Bytes, BytesMut};
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use http::{HeaderMap, HeaderValue, header};
use http_body::Frame;
use http_body_util::StreamBody;
use kvstore::{methods::Method, pb::etcdserverpb::LeaseKeepAliveRequest};
use node_api::grpc::frames::{self, FrameReader};
use node_client::{Client, Error, Responses};
use tonic::Status;

use super::namespace::Namespace;

/// Time for which a call with a deadline tries to reach a member. Its client would not repeat a write after an error.
const LONG_PATIENCE: Duration = Duration::from_secs(60);
/// The proxy does not know a lease's seconds. With these, it leaves a member after 2 s without an answer.
const ASSUMED_TTL: i64 = 8;
/// Renewals of one stream that are on their way together.
const RENEWALS_AT_ONCE: usize = 64;

/// A client's call, with the headers that go on to the member.
pub(super) struct Incoming {
    pub(super) path: String,
    pub(super) metadata: HeaderMap,
    pub(super) requests: FrameReader<Body>,
}

impl Incoming {
    pub(super) fn new(request: Request, bytes_max: usize) -> Incoming {
        let (mut head, body) = request.into_parts();
        let requests = FrameReader::of_request(&head, body, bytes_max);
        // The proxy frames the messages anew, and understands no compressed response.
        for name in ["content-length", "grpc-encoding", "grpc-accept-encoding"] {
            head.headers.remove(name);
        }
        Incoming {
            path: head.uri.path().into(),
            metadata: head.headers,
            requests,
        }
    }
}

/// Answers any call but a watch.
pub(super) async fn relay(cluster: &Client, namespace: &Namespace, call: Incoming) -> Response {
    let has = |name| call.metadata.contains_key(name);
    let waits = has("grpc-timeout") && !has("hasleader");
    let mut cluster = cluster.with_metadata(call.metadata);
    if waits {
        cluster = cluster.with_patience(LONG_PATIENCE);
    }
    let (path, mut requests) = (call.path, call.requests);
    if path == LeaseKeepAliveRequest::PATH {
        return respond(renewals(cluster, requests));
    }
    let begun = async {
        let request = requests.next().await?.unwrap_or_default();
        let request = namespace.request(&path, request)?;
        cluster.stream(&path, request).await.map_err(status)
    };
    match begun.await {
        Ok(responses) => respond(passed(responses, namespace.clone(), path)),
        Err(status) => status.into_http(),
    }
}

/// The responses of a call, each with its prefix.
fn passed(
    responses: Responses,
    namespace: Namespace,
    path: String,
) -> impl Stream<Item = Result<Bytes, Status>> {
    stream::try_unfold((responses, namespace, path), async |mut state| {
        let (responses, namespace, path) = &mut state;
        let next = match namespace.changes_responses(path) {
            false => responses.next_bytes().await.map_err(status)?,
            true => match responses.next_encoded().await.map_err(status)? {
                Some(response) => Some(framed(&namespace.response(path, response)?)),
                None => None,
            },
        };
        Ok(next.map(|bytes| (bytes, state)))
    })
}

/// Answers a stream of renewals. Each is a call of its own, so that it can leave a member that hangs.
fn renewals(
    cluster: Client,
    requests: FrameReader<Body>,
) -> impl Stream<Item = Result<Bytes, Status>> {
    let ids = stream::try_unfold(requests, async |mut requests| {
        let request = requests.next().await?.map(frames::decode).transpose()?;
        Ok(request.map(|LeaseKeepAliveRequest { id }| (id, requests)))
    });
    let renew = move |id| {
        let cluster = cluster.clone();
        async move {
            let renewed = cluster.renew(id, ASSUMED_TTL).await.map_err(status)?;
            Ok(frames::encode(&renewed))
        }
    };
    ids.map_ok(renew).try_buffered(RENEWALS_AT_ONCE)
}

fn framed(message: &[u8]) -> Bytes {
    let mut frame = BytesMut::new();
    frames::append(message.len(), |to| to.put_slice(message), &mut frame);
    frame.freeze()
}

/// A member's status as it is. Trouble on the way to it is `Unavailable`.
pub(super) fn status(error: Error) -> Status {
    match error.cause() {
        Error::Status { code, message } => Status::new(*code, message),
        cause => Status::unavailable(cause.to_string()),
    }
}

/// The response with these messages, which have their prefixes. An error ends it.
pub(super) fn respond(
    messages: impl Stream<Item = Result<Bytes, Status>> + Send + 'static,
) -> Response {
    let frames = stream::unfold(Some(messages.boxed()), async |messages| {
        let mut messages = messages?;
        let status = match messages.next().await {
            Some(Ok(bytes)) => return Some((Frame::data(bytes), Some(messages))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        let mut trailers = HeaderMap::new();
        // Fails only for details, of which there are none.
        let _ = status.add_header(&mut trailers);
        Some((Frame::trailers(trailers), None))
    });
    let frames = frames.fuse().map(Ok::<_, Infallible>);
    let mut response = Response::new(Body::new(StreamBody::new(frames)));
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(header::CONTENT_TYPE, grpc);
    response
}
