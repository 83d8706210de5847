//! Gateway responses: a single JSON document for a unary RPC, or one line per message for a streaming RPC.
//!
//! Invariant: each line is a separate HTTP chunk, because clients parse chunk by chunk. For the same reason, a unary
//! response is a single chunk, unless the memory budget has no room to spare for it.

use std::{convert::Infallible, future::poll_fn};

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
    error::ServerError,
    frames::{self, PREFIX_BYTES},
    pieces::Pieces,
    stream::{Next, ReplyStream},
};
use node_schema::Message;
use tonic::Code;

use super::{SMALL_BYTES_MAX, converter::Converter, errors::Errors, to_json};

/// Maximum size of a unary response that has a `Content-Length`, as in Go. A larger one is sent as a single chunk,
/// because HTTP libraries pass a chunk to the application in one piece, but other bodies as they arrive.
const UNCHUNKED_BYTES_MAX: usize = 2048;

/// Estimates a message's size as JSON, allowing a third for base64 and some more for field names.
fn json_bytes(message_bytes: usize) -> usize {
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
        let mut json = Vec::with_capacity(json_bytes(size));
        to_json::write(message, &framed, &mut json).map(|()| json)
    };
    let converted = if size <= SMALL_BYTES_MAX {
        Ok(convert())
    } else {
        offload.compute(convert).await
    };
    let text = converted?.map_err(internal)?;
    if is_chunked && text.len() > UNCHUNKED_BYTES_MAX {
        return Ok(chunked(stream::iter([Ok(text.into())])));
    }
    Ok(succeeded(build_response(StatusCode::OK, JSON, text)))
}

/// Like [`in_pieces`], but first joins the chunks for as long as the memory budget can spare the room.
pub(crate) async fn joined(
    message: &'static Message,
    pieces: Pieces,
    account: &Account,
) -> Result<Response<Body>, ServerError> {
    let mut permit = account.charge(Kind::Whole, 0);
    let mut reserve = |json: &mut Vec<u8>, capacity: usize| {
        let has_room = account.can_spare(capacity - json.capacity());
        if has_room {
            permit.resize(capacity);
            json.reserve_exact(capacity - json.len());
        }
        has_room
    };
    let mut json = Vec::new();
    if !reserve(&mut json, json_bytes(pieces.length())) {
        return Ok(in_pieces(message, pieces));
    }
    let mut rest = converted(message, pieces).boxed().fuse();
    let mut excess = None;
    while let Some(piece) = rest.try_next().await? {
        // The estimate is too low for small keys and values.
        let length = json.len() + piece.len();
        if length > json.capacity() && !reserve(&mut json, length + length / 4) {
            excess = Some(piece);
            break;
        }
        json.extend_from_slice(&piece);
    }
    json.shrink_to_fit();
    let first = stream::once(async move {
        // From here on, the client port charges the budget for the chunk.
        drop(permit);
        Ok(json.into())
    });
    Ok(chunked(
        first.chain(stream::iter(excess.map(Ok))).chain(rest),
    ))
}

/// Builds the response for a unary RPC whose message is read in chunks. An error aborts the body, because the HTTP
/// status has already been sent.
pub(crate) fn in_pieces(message: &'static Message, pieces: Pieces) -> Response<Body> {
    chunked(converted(message, pieces))
}

fn converted(
    message: &'static Message,
    pieces: Pieces,
) -> impl Stream<Item = Result<Bytes, ServerError>> + Send + 'static {
    let mut converter = Converter::new(message, pieces.length());
    let convert = move |piece: Vec<u8>| converter.convert(&piece).map_err(internal);
    pieces.converted(Vec::new(), convert)
}

fn chunked(
    chunks: impl Stream<Item = Result<Bytes, ServerError>> + Send + 'static,
) -> Response<Body> {
    let mut response = Response::new(Body::from_stream(chunks));
    response.headers_mut().insert(header::CONTENT_TYPE, JSON);
    succeeded(response)
}

/// Builds the response for a streaming RPC. It waits for the first message, because a failure before that has to be
/// reported in the HTTP status.
pub(crate) async fn stream(
    message: &'static Message,
    mut reply: Box<ReplyStream>,
    errors: Errors,
    (offload, account): (&Offload, Account),
) -> Response<Body> {
    let frames = match poll_fn(|context| reply.poll_next(context)).await {
        Next::Messages(frames) => frames,
        Next::End(Ok(())) => {
            return Response::new(Body::from_stream(empty::<Result<Bytes, Infallible>>()));
        }
        Next::End(Err(error)) => return errors.of_stream(&error),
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
            Err(error) => (errors.line(&error), None),
        };
        Some((Ok(line.into()), rest))
    });
    chunked(lines)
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
            match poll_fn(|context| self.reply.poll_next(context)).await {
                Next::Messages(frames) => self.frames = frames,
                Next::End(outcome) => return outcome.map(|()| None),
            }
        }
        let result = frames::split_first(&mut self.frames).ok_or(to_json::Malformed);
        let message = self.message;
        let result = result.map_err(internal)?;
        let size = result.len();
        let convert = move || result_line(message, &result).map_err(internal);
        if size <= SMALL_BYTES_MAX {
            return convert().map(Some);
        }
        // A line holds an entire revision, which can take milliseconds to convert. With hundreds of watchers, doing
        // that here would delay everything else on this thread, including probes.
        let _memory = self.account.charge(Kind::Answer, size);
        self.converters.run(convert).await?.map(Some)
    }
}

/// Converts one message of a streaming response.
fn result_line(message: &Message, result: &[u8]) -> Result<Vec<u8>, to_json::Malformed> {
    let mut line = Vec::with_capacity(json_bytes(result.len()));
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
        record::{Record, SlowAfter},
        stream::Responses,
    };

    /// A streaming RPC that sends these messages and ends with this outcome.
    fn replying<A: prost::Message + 'static>(
        messages: Vec<A>,
        outcome: Result<(), ServerError>,
    ) -> Box<ReplyStream> {
        let metrics = Metrics::new().unwrap();
        let grpc = GrpcMetrics::register(&metrics.recorder(), METHODS, MetricsDetail::Basic);
        let method = grpc.method("/etcdserverpb.Lease/LeaseKeepAlive").unwrap();
        let remote = ([127, 0, 0, 1], 9).into();
        let record = Record::begin(method, remote, SlowAfter::NEVER);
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
        let resources = (&Offload::on_current_runtime(), account());
        let renewed = |&id| LeaseKeepAliveResponse {
            id,
            ..Default::default()
        };
        let reply = replying(ids.iter().map(renewed).collect(), outcome);
        stream(message, reply, Errors::default(), resources).await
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
        let text = "x".repeat(2 * SMALL_BYTES_MAX);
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
        let reply = replying(responses.into(), Ok(()));
        let resources = (&offload, account.clone());
        let response = stream(message, reply, Errors::default(), resources).await;

        let mut body = response.into_body();
        let first = body.frame().await.unwrap().unwrap();
        assert_eq!(first.into_data().unwrap(), expected[0]);
        assert!(body.frame().now_or_never().is_none());
        assert!(!account.is_quiet(Kind::Answer));
        assert_eq!(frames(Response::new(body)).await, expected[1..]);
        assert!(account.is_quiet(Kind::Answer));
    }
}
