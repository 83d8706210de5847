//! Gateway responses: a single JSON document for a unary RPC, or one line per message for a streaming RPC.
//!
//! Invariant: each line is a separate HTTP chunk, because clients parse chunk by chunk.

use std::{
    convert::Infallible,
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll, ready},
};

use axum::body::Body;
use bytes::{Buf, Bytes};
use http::{HeaderName, HeaderValue, Response, StatusCode, header};
use http_body::Frame;
use node_go::http::{JSON, build_response};
use node_member::offload::Offload;
use node_schema::Message;
use tonic::Code;

use super::{SMALL_BYTES_MAX, converter::Converter, errors::Errors, to_json};
use crate::grpc::{
    error::ServerError,
    frames::{self, PREFIX_BYTES},
    pieces::Pieces,
    stream::{Next, ReplyStream},
};

/// Estimates a message's size as JSON, allowing a third for base64 and some more for field names.
fn json_bytes(message_bytes: usize) -> usize {
    message_bytes + message_bytes / 2 + 128
}

/// Builds the response for a successful unary RPC. `framed` is the message with its gRPC prefix.
pub(crate) async fn unary(
    offload: &Offload,
    message: &'static Message,
    mut framed: Bytes,
) -> Result<Response<Body>, ServerError> {
    framed.advance(PREFIX_BYTES);
    let size = framed.len();
    let convert = move || {
        let mut json = Vec::with_capacity(json_bytes(size));
        to_json::write(message, &framed, &mut json).map(|()| json)
    };
    let converted = if size <= SMALL_BYTES_MAX {
        Ok(convert())
    } else {
        offload.compute(convert).await
    };
    let text = converted?.map_err(internal)?;
    Ok(succeeded(build_response(
        StatusCode::OK,
        JSON,
        Bytes::from(text),
    )))
}

/// Builds the response for a unary RPC whose message is read in chunks. An error aborts the body, because the HTTP
/// status has already been sent.
pub(crate) fn in_pieces(message: &'static Message, pieces: Pieces) -> Response<Body> {
    let mut converter = Converter::new(message, pieces.length());
    let convert = move |piece: Vec<u8>| converter.convert(&piece).map_err(internal);
    let mut response = Response::new(Body::from_stream(pieces.converted(Vec::new(), convert)));
    response.headers_mut().insert(header::CONTENT_TYPE, JSON);
    succeeded(response)
}

/// Builds the response for a streaming RPC. It waits for the first message, because a failure before that has to be
/// reported in the HTTP status.
pub(crate) async fn stream(
    message: &'static Message,
    mut reply: Box<ReplyStream>,
    errors: Errors,
) -> Response<Body> {
    let frames = match poll_fn(|context| reply.poll_next(context)).await {
        Next::Messages(frames) => frames,
        Next::End(Ok(())) => return Response::new(Body::new(Lines::default())),
        Next::End(Err(error)) => return errors.of_stream(&error),
    };
    let lines = Lines {
        reply: Some((message, reply)),
        frames,
        errors,
    };
    let mut response = Response::new(Body::new(lines));
    response.headers_mut().insert(header::CONTENT_TYPE, JSON);
    succeeded(response)
}

fn internal(malformed: to_json::Malformed) -> ServerError {
    ServerError::Grpc(Code::Internal, malformed.to_string())
}

/// Adds the header that marks a response as coming from a gRPC service.
fn succeeded(mut response: Response<Body>) -> Response<Body> {
    const CONTENT_TYPE: HeaderName = HeaderName::from_static("grpc-metadata-content-type");
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(CONTENT_TYPE, grpc);
    response
}

/// The body of a streaming response: one line per message.
#[derive(Default)]
struct Lines {
    /// The response type and the running RPC, or `None` once it has ended.
    reply: Option<(&'static Message, Box<ReplyStream>)>,
    /// Messages that have not been written yet, each with its gRPC prefix.
    frames: Bytes,
    errors: Errors,
}

impl http_body::Body for Lines {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let lines = &mut *self;
        let Some((message, reply)) = &mut lines.reply else {
            return Poll::Ready(None);
        };
        if lines.frames.is_empty() {
            match ready!(reply.poll_next(context)) {
                Next::Messages(frames) => lines.frames = frames,
                Next::End(outcome) => {
                    lines.reply = None;
                    let line = outcome.err().map(|error| lines.errors.line(&error));
                    return Poll::Ready(line.map(|line| Ok(Frame::data(line.into()))));
                }
            }
        }
        let line = result_line(message, &mut lines.frames).unwrap_or_else(|malformed| {
            lines.reply = None;
            lines.errors.line(&internal(malformed))
        });
        Poll::Ready(Some(Ok(Frame::data(line.into()))))
    }
}

/// Removes the first message from `frames` and converts it.
fn result_line(message: &Message, frames: &mut Bytes) -> Result<Vec<u8>, to_json::Malformed> {
    let result = frames::split_first(frames).ok_or(to_json::Malformed)?;
    let mut line = Vec::with_capacity(json_bytes(result.len()));
    line.extend_from_slice(b"{\"result\":");
    to_json::write(message, &result, &mut line)?;
    line.extend_from_slice(b"}\n");
    Ok(line)
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use kvstore::pb::etcdserverpb::LeaseKeepAliveResponse;
    use node_config::MetricsDetail;
    use node_telemetry::metrics::Metrics;

    use super::*;
    use crate::{
        grpc::{
            methods::METHODS,
            metrics::GrpcMetrics,
            record::{Record, SlowAfter},
            stream::Responses,
        },
        http::gateway::routes::method,
    };

    /// A keep-alive call that responds with these ids and ends with this outcome.
    fn reply(ids: &'static [i64], outcome: Result<(), ServerError>) -> Box<ReplyStream> {
        let metrics = Metrics::new().unwrap();
        let grpc = GrpcMetrics::register(&metrics.recorder(), METHODS, MetricsDetail::Basic);
        let method = grpc.method("/etcdserverpb.Lease/LeaseKeepAlive").unwrap();
        let remote = ([127, 0, 0, 1], 9).into();
        let record = Record::begin(method, remote, SlowAfter::NEVER);
        let serve = |responses: Responses<LeaseKeepAliveResponse>| async move {
            for id in ids {
                let response = LeaseKeepAliveResponse {
                    id: *id,
                    ..Default::default()
                };
                responses.send(&response).await?;
            }
            outcome
        };
        Box::new(ReplyStream::new(record, method.clone(), serve))
    }

    async fn frames(response: Response<Body>) -> Vec<String> {
        let (mut body, mut frames) = (response.into_body(), Vec::new());
        while let Some(frame) = body.frame().await {
            let data = frame.unwrap().into_data().unwrap();
            frames.push(String::from_utf8(data.into()).unwrap());
        }
        frames
    }

    #[tokio::test]
    async fn each_response_is_a_frame_and_a_late_error_is_the_last_one() {
        let message = method("lease/keepalive").unwrap().response;
        let response = stream(
            message,
            reply(&[1, 2], Err(ServerError::NoLeader)),
            Errors::default(),
        )
        .await;
        assert_eq!(response.status(), 200);
        let expected = [
            "{\"result\":{\"ID\":\"1\"}}\n",
            "{\"result\":{\"ID\":\"2\"}}\n",
            "{\"error\":{\"code\":14,\"message\":\"etcdserver: no leader\"}}\n",
        ];
        assert_eq!(frames(response).await, expected);

        let response = stream(
            message,
            reply(&[], Err(ServerError::NoLeader)),
            Errors::default(),
        )
        .await;
        assert_eq!(response.status(), 503);
        assert_eq!(frames(response).await, [expected[2]]);
        let response = stream(message, reply(&[], Ok(())), Errors::default()).await;
        assert_eq!(
            (response.status(), frames(response).await),
            (StatusCode::OK, vec![])
        );
    }
}
