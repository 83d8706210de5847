//! Gateway responses: a single JSON document for a unary RPC, or one line per message for a streaming RPC.
//!
//! Invariant: each line is a separate HTTP chunk, because clients parse chunk by chunk. For the same reason, a unary
//! response is a single chunk, unless the memory budget has no room to spare for it.

use std::future::poll_fn;

use axum::body::Body;
use bytes::{Buf, Bytes};
use futures_util::{
    Stream, StreamExt, TryStreamExt,
    stream::{self, empty, unfold},
};
use http::{HeaderName, HeaderValue, Response, StatusCode, header};
use node_admission::{
    in_flight::{Account, Kind},
    offload::{Converters, Offload},
};
use node_go::http::{JSON, build_response};
use node_grpc::{
    chunked::ChunkedResponse,
    error::ServerError,
    frames::{self, PREFIX_BYTES},
    stream::{Next, ReplyStream},
};
use node_schema::Message;
use tonic::Code;

use super::{MAX_INLINE_BYTES, converter::Converter, errors::ErrorFormat, to_json};

/// Maximum size of a unary response that has a `Content-Length`, as in Go. A larger one is sent as a single chunk,
/// because HTTP libraries pass a chunk to the application in one piece, but other bodies as they arrive.
const MAX_UNCHUNKED_BYTES: usize = 2048;

/// Estimates a message's size as JSON, allowing a third for base64 and some more for field names.
fn estimate_json_bytes(message_bytes: usize) -> usize {
    message_bytes + message_bytes / 2 + 128
}

/// Builds the response for a successful unary RPC. `framed` is the message with its gRPC prefix. `is_chunked` says
/// whether the protocol has chunked encoding.
pub(crate) async fn unary(
    offload: &Offload,
    message: &'static Message,
    mut framed: Bytes,
    is_chunked: bool,
) -> Result<Response<Body>, ServerError> {
    framed.advance(PREFIX_BYTES);
    let size = framed.len();
    let convert = move || {
        let mut json = Vec::with_capacity(estimate_json_bytes(size));
        to_json::write(message, &framed, &mut json).map(|()| json)
    };
    let result = if size <= MAX_INLINE_BYTES {
        Ok(convert())
    } else {
        offload.compute(convert).await
    };
    let json = result?.map_err(internal_error)?;
    if is_chunked && json.len() > MAX_UNCHUNKED_BYTES {
        return Ok(chunked(stream::iter([Ok(json.into())])));
    }
    Ok(with_grpc_content_type(build_response(
        StatusCode::OK,
        JSON,
        json,
    )))
}

/// Like [`incremental`], but first joins the chunks for as long as the memory budget can spare the room.
pub(crate) async fn coalesced(
    message: &'static Message,
    chunks: ChunkedResponse,
    account: &Account,
) -> Result<Response<Body>, ServerError> {
    let mut permit = account.charge(Kind::Retained, 0);
    let mut reserve = |json: &mut Vec<u8>, capacity: usize| {
        let has_capacity = account.can_spare(capacity - json.capacity());
        if has_capacity {
            permit.resize(capacity);
            json.reserve_exact(capacity - json.len());
        }
        has_capacity
    };
    let mut json = Vec::new();
    if !reserve(&mut json, estimate_json_bytes(chunks.length())) {
        return Ok(incremental(message, chunks));
    }
    let mut rest = json_chunks(message, chunks).boxed().fuse();
    let mut overflow_chunk = None;
    while let Some(chunk) = rest.try_next().await? {
        // The estimate is too low for small keys and values.
        let length = json.len() + chunk.len();
        if length > json.capacity() && !reserve(&mut json, length + length / 4) {
            overflow_chunk = Some(chunk);
            break;
        }
        json.extend_from_slice(&chunk);
    }
    json.shrink_to_fit();
    let first = stream::once(async move {
        // From here on, the client port charges the budget for the chunk.
        drop(permit);
        Ok(json.into())
    });
    Ok(chunked(
        first
            .chain(stream::iter(overflow_chunk.map(Ok)))
            .chain(rest),
    ))
}

/// Builds the response for a unary RPC whose message is read in chunks. An error aborts the body, because the HTTP
/// status has already been sent.
pub(crate) fn incremental(message: &'static Message, chunks: ChunkedResponse) -> Response<Body> {
    chunked(json_chunks(message, chunks))
}

fn json_chunks(
    message: &'static Message,
    chunks: ChunkedResponse,
) -> impl Stream<Item = Result<Bytes, ServerError>> + Send + 'static {
    let mut converter = Converter::new(message, chunks.length());
    let convert = move |chunk: Vec<u8>| converter.convert(&chunk).map_err(internal_error);
    chunks.into_converted_stream(Vec::new(), convert)
}

fn chunked(
    chunks: impl Stream<Item = Result<Bytes, ServerError>> + Send + 'static,
) -> Response<Body> {
    let mut response = Response::new(Body::from_stream(chunks));
    response.headers_mut().insert(header::CONTENT_TYPE, JSON);
    with_grpc_content_type(response)
}

/// Builds the response for a streaming RPC. It waits for the first message, because a failure before that has to be
/// reported in the HTTP status.
pub(crate) async fn stream(
    message: &'static Message,
    mut reply: Box<ReplyStream>,
    error_format: ErrorFormat,
    offload: &Offload,
    account: Account,
) -> Response<Body> {
    let frames = match poll_fn(|cx| reply.poll_next(cx)).await {
        Next::Messages(frames) => frames,
        Next::End(Ok(())) => {
            return Response::new(Body::from_stream(empty::<Result<Bytes, !>>()));
        }
        Next::End(Err(error)) => return error_format.stream_response(&error),
    };
    let lines = Lines {
        message,
        reply,
        frames,
        account,
        converters: offload.converters().clone(),
    };
    let lines = unfold(Some(lines), move |lines| async move {
        let mut lines = lines?;
        let (line, rest) = match lines.next().await {
            Ok(line) => (line?, Some(lines)),
            Err(error) => (error_format.error_line(&error), None),
        };
        Some((Ok(line.into()), rest))
    });
    chunked(lines)
}

fn internal_error(malformed: to_json::Malformed) -> ServerError {
    ServerError::Grpc(Code::Internal, malformed.to_string())
}

/// Adds the header that marks a response as coming from a gRPC service.
fn with_grpc_content_type(mut response: Response<Body>) -> Response<Body> {
    const CONTENT_TYPE: HeaderName = HeaderName::from_static("grpc-metadata-content-type");
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(CONTENT_TYPE, grpc);
    response
}

/// The body of a streaming response: one line per message.
struct Lines {
    message: &'static Message,
    reply: Box<ReplyStream>,
    /// Messages that have not been written yet, each with its gRPC prefix.
    frames: Bytes,
    account: Account,
    converters: Converters,
}

impl Lines {
    /// Returns the next line, or `None` if the RPC has completed successfully.
    async fn next(&mut self) -> Result<Option<Vec<u8>>, ServerError> {
        if self.frames.is_empty() {
            match poll_fn(|cx| self.reply.poll_next(cx)).await {
                Next::Messages(frames) => self.frames = frames,
                Next::End(outcome) => return outcome.map(|()| None),
            }
        }
        let result = frames::split_first(&mut self.frames).ok_or(to_json::Malformed);
        let message = self.message;
        let result = result.map_err(internal_error)?;
        let size = result.len();
        let convert = move || result_line(message, &result).map_err(internal_error);
        if size <= MAX_INLINE_BYTES {
            return convert().map(Some);
        }
        // A line holds an entire revision, which can take milliseconds to convert. With hundreds of watchers, doing
        // that here would delay everything else on this thread, including probes.
        let _permit = self.account.charge(Kind::Response, size);
        self.converters.run(convert).await?.map(Some)
    }
}

/// Converts one message of a streaming response.
fn result_line(message: &Message, result: &[u8]) -> Result<Vec<u8>, to_json::Malformed> {
    let mut line = Vec::with_capacity(estimate_json_bytes(result.len()));
    line.extend_from_slice(b"{\"result\":");
    to_json::write(message, result, &mut line)?;
    line.extend_from_slice(b"}\n");
    Ok(line)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use http_body_util::BodyExt;
    use kvstore::pb::etcdserverpb::{LeaseKeepAliveResponse, WatchResponse};
    use node_admission::in_flight::InFlight;
    use node_config::MetricsDetail;
    use node_telemetry::metrics::Metrics;

    use super::*;
    use crate::gateway::routes::method;
    use node_grpc::{
        methods::METHODS,
        metrics::GrpcMetrics,
        record::{Record, SlowThresholds},
        stream::Responses,
    };

    /// A streaming RPC that sends these messages and ends with this outcome.
    fn reply_stream<A: prost::Message + 'static>(
        messages: Vec<A>,
        outcome: Result<(), ServerError>,
    ) -> Box<ReplyStream> {
        let metrics = Metrics::new().unwrap();
        let grpc = GrpcMetrics::register(&metrics.recorder(), METHODS, MetricsDetail::Basic);
        let method = grpc.method("/etcdserverpb.Lease/LeaseKeepAlive").unwrap();
        let remote = ([127, 0, 0, 1], 9).into();
        let record = Record::start(method, remote, SlowThresholds::NEVER);
        let serve = |responses: Responses<A>| async move {
            for message in messages {
                responses.send(&message).await?;
            }
            outcome
        };
        Box::new(ReplyStream::new(record, method.clone(), serve))
    }

    async fn frames(response: Response<Body>) -> Vec<String> {
        let mut body = response.into_body();
        let mut frames = Vec::new();
        while let Some(frame) = body.frame().await {
            let data = frame.unwrap().into_data().unwrap();
            frames.push(String::from_utf8(data.into()).unwrap());
        }
        frames
    }

    /// Responds to a keep-alive RPC.
    async fn respond(ids: &'static [i64], outcome: Result<(), ServerError>) -> Response<Body> {
        let message = method("lease/keepalive").unwrap().response;
        let offload = Offload::on_current_runtime();
        let account = account();
        let keep_alive_response = |&id| LeaseKeepAliveResponse {
            id,
            ..Default::default()
        };
        let reply = reply_stream(ids.iter().map(keep_alive_response).collect(), outcome);
        stream(message, reply, ErrorFormat::default(), &offload, account).await
    }

    fn account() -> Account {
        InFlight::default().account(([127, 0, 0, 1], 9).into())
    }

    #[tokio::test]
    async fn each_response_is_a_frame_and_a_late_error_is_the_last_one() {
        let response = respond(&[1, 2], Err(ServerError::NoLeader)).await;
        assert_eq!(response.status(), 200);
        let expected = [
            "{\"result\":{\"ID\":\"1\"}}\n",
            "{\"result\":{\"ID\":\"2\"}}\n",
            "{\"error\":{\"code\":14,\"message\":\"etcdserver: no leader\"}}\n",
        ];
        assert_eq!(frames(response).await, expected);

        let response = respond(&[], Err(ServerError::NoLeader)).await;
        assert_eq!(response.status(), 503);
        assert_eq!(frames(response).await, [expected[2]]);
        let response = respond(&[], Ok(())).await;
        assert_eq!(
            (response.status(), frames(response).await),
            (StatusCode::OK, vec![])
        );
    }

    #[tokio::test]
    async fn a_large_response_is_converted_on_another_thread_and_is_still_one_frame() {
        let text = "x".repeat(2 * MAX_INLINE_BYTES);
        let reasons = ["first".to_string(), text, "last".to_string()];
        let expected = (reasons.clone())
            .map(|reason| format!("{{\"result\":{{\"cancel_reason\":\"{reason}\"}}}}\n"));
        let responses = reasons.map(|cancel_reason| WatchResponse {
            cancel_reason,
            ..Default::default()
        });
        let offload = Offload::on_current_runtime();
        let account = account();
        let message = method("watch").unwrap().response;
        let reply = reply_stream(responses.into(), Ok(()));
        let error_format = ErrorFormat::default();
        let response = stream(message, reply, error_format, &offload, account.clone()).await;

        let mut body = response.into_body();
        let first = body.frame().await.unwrap().unwrap();
        assert_eq!(first.into_data().unwrap(), expected[0]);
        assert!(body.frame().now_or_never().is_none());
        assert!(!account.is_quiet(Kind::Response));
        assert_eq!(frames(Response::new(body)).await, expected[1..]);
        assert!(account.is_quiet(Kind::Response));
    }
}
