//! Passes a call to a member, and its responses back.
//!
//! Invariant: the proxy holds one request of a call at a time. Without a namespace, responses pass as they arrive.

use std::{convert::Infallible, future::pending};

use axum::{body::Body, extract::Request, response::Response};
use bytes::{BufMut, Bytes, BytesMut};
use futures_util::{FutureExt, Stream, StreamExt, TryFutureExt, stream};
use http::{HeaderMap, HeaderValue, header};
use http_body::Frame;
use http_body_util::StreamBody;
use kvstore::{methods::Method, pb::etcdserverpb::LeaseKeepAliveRequest};
use node_api::grpc::frames::{self, FrameReader};
use node_client::{Call, Client, Error, Requests, Responses};
use tonic::Status;

use super::namespace::Namespace;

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
    let cluster = cluster.with_metadata(call.metadata);
    let (path, mut requests) = (call.path, call.requests);
    if path == LeaseKeepAliveRequest::PATH {
        return respond(renewals(cluster, requests).try_flatten_stream());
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

/// Passes a stream of renewals in both directions.
async fn renewals(
    cluster: Client,
    mut requests: FrameReader<Body>,
) -> Result<impl Stream<Item = Result<Bytes, Status>>, Status> {
    let Some(first) = requests.next().await? else {
        return Ok(stream::empty().boxed());
    };
    let call = cluster.duplex(LeaseKeepAliveRequest::PATH, first).await;
    let Call {
        requests: to,
        responses,
        ..
    } = call.map_err(status)?;
    let sending = send_all(requests, to).boxed();
    let passed = stream::try_unfold(
        (sending, responses),
        async |(mut sending, mut responses)| {
            let next = tokio::select! {
                next = responses.next_bytes() => next.map_err(status)?,
                Err(failed) = &mut sending => return Err(failed),
            };
            Ok(next.map(|bytes| (bytes, (sending, responses))))
        },
    );
    Ok(passed.boxed())
}

/// Sends the further requests of a call. Resolves only if one is invalid.
async fn send_all(mut from: FrameReader<Body>, mut to: Requests) -> Result<Infallible, Status> {
    while let Some(request) = from.next().await? {
        to.send(&request).await.map_err(status)?;
    }
    to.finish();
    pending().await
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
