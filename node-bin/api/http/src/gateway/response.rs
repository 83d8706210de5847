//! Gateway responses: a single JSON document for a unary RPC, or one line per message for a streaming RPC.
//!
//! Invariant: each line is a separate HTTP chunk, because clients parse chunk by chunk. For the same reason, a unary
//! response is a single chunk. The exception is a large response or revision for which the memory budget has no room to
//! spare.

use std::future::poll_fn;

use axum::body::Body;
use bytes::{Buf, Bytes};
use futures_util::{
    Stream, StreamExt, TryStreamExt,
    stream::{self, empty, unfold},
};
use http::{HeaderName, HeaderValue, Response, StatusCode, header};
use node_admission::{
    in_flight::{Account, Kind, Permit},
    offload::{Converters, Offload},
};
use node_go::http::{JSON, build_response};
use node_grpc::{
    chunked::ChunkedResponse,
    error::ServerError,
    frames::{self, PREFIX_BYTES},
    stream::{Next, ReplyStream},
    watch::MAX_IN_MEMORY_REVISION_BYTES,
};
use node_schema::Message;
use tonic::Code;

use super::{MAX_INLINE_BYTES, converter::Converter, errors::ErrorFormat, to_json};

/// Maximum size of a unary response that has a `Content-Length`, as in Go. A larger one is sent as a single chunk,
/// because HTTP libraries pass a chunk to the application in one piece, but other bodies as they arrive.
const MAX_UNCHUNKED_BYTES: usize = 2048;

const LINE_START: &[u8] = b"{\"result\":";
const LINE_END: &[u8] = b"}\n";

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
    let Some(mut joined) = Joined::new(account, chunks.length()) else {
        return Ok(incremental(message, chunks));
    };
    let mut rest = json_chunks(message, chunks).boxed().fuse();
    while let Some(chunk) = rest.try_next().await?
        && joined.push(&chunk)
    {}
    let first = stream::once(async { Ok(joined.finish().into()) });
    Ok(chunked(first.chain(rest)))
}

/// Pieces of JSON that are joined into one HTTP chunk.
struct Joined {
    json: Vec<u8>,
    permit: Permit,
}

impl Joined {
    /// Makes room for a message of this length, if the memory budget can spare it.
    fn new(account: &Account, message_bytes: usize) -> Option<Joined> {
        let capacity = estimate_json_bytes(message_bytes);
        account.can_spare(capacity).then(|| Joined {
            permit: account.charge(Kind::Retained, capacity),
            json: Vec::with_capacity(capacity),
        })
    }

    /// Appends a piece, and returns whether the budget can spare the room for more.
    fn push(&mut self, piece: &[u8]) -> bool {
        let length = self.json.len() + piece.len();
        let mut has_room = true;
        // The estimate is too low for small keys and values.
        if length > self.json.capacity() {
            let growth = piece.len() + length / 4;
            has_room = self.permit.account().can_spare(growth);
            self.json
                .reserve_exact(if has_room { growth } else { piece.len() });
            self.permit.resize(self.json.capacity());
        }
        self.json.extend_from_slice(piece);
        has_room
    }

    /// Returns the chunk. From here on, the client port charges the budget for it.
    fn finish(mut self) -> Vec<u8> {
        self.json.shrink_to_fit();
        self.json
    }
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
/// reported in the HTTP status. `is_chunked` is as for [`unary`].
pub(crate) async fn stream(
    message: &'static Message,
    mut reply: Box<ReplyStream>,
    error_format: ErrorFormat,
    offload: &Offload,
    account: Account,
    is_chunked: bool,
) -> Response<Body> {
    reply.allow_chunking_above(MAX_IN_MEMORY_REVISION_BYTES);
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
        long_line: None,
        is_chunked,
        account,
        converters: offload.converters().clone(),
    };
    let lines = unfold(Some(lines), move |lines| async move {
        let mut lines = lines?;
        let (line, rest) = match lines.next().await {
            Ok(line) => (line?, Some(lines)),
            // An error line would become part of the unfinished one.
            Err(error) if lines.long_line.is_some() => return Some((Err(error), None)),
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
    /// The line that has been written in part.
    long_line: Option<LongLine>,
    is_chunked: bool,
    account: Account,
    converters: Converters,
}

/// A line whose message arrives in pieces.
struct LongLine {
    converter: Converter,
    /// Number of bytes of the message that have yet to be converted.
    remaining: usize,
}

impl Lines {
    /// Returns the next line or piece of a long line, or `None` if the RPC has completed successfully.
    async fn next(&mut self) -> Result<Option<Vec<u8>>, ServerError> {
        if self.long_line.is_some() {
            return self.continue_long_line().await.map(Some);
        }
        if !self.fill().await? {
            return Ok(None);
        }
        let Some(result) = frames::split_first(&mut self.frames) else {
            let start = Box::pin(self.start_long_line()).await;
            return start.map(Some).inspect_err(|_| self.long_line = None);
        };
        let message = self.message;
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

    /// Returns as much of a long line as belongs in its first chunk.
    async fn start_long_line(&mut self) -> Result<Vec<u8>, ServerError> {
        self.frames.advance(1);
        let length = self.frames.get_u32() as usize;
        self.long_line = Some(LongLine {
            converter: Converter::new(self.message, length),
            remaining: length,
        });
        let mut piece = [LINE_START, &self.continue_long_line().await?].concat();
        let joined = self.is_chunked.then(|| Joined::new(&self.account, length));
        let Some(mut joined) = joined.flatten() else {
            return Ok(piece);
        };
        while joined.push(&piece) && self.long_line.is_some() {
            piece = self.continue_long_line().await?;
        }
        Ok(joined.finish())
    }

    /// Waits until `frames` holds something. Returns `false` if the RPC has completed successfully.
    async fn fill(&mut self) -> Result<bool, ServerError> {
        if self.frames.is_empty() {
            match poll_fn(|cx| self.reply.poll_next(cx)).await {
                Next::Messages(frames) => self.frames = frames,
                Next::End(outcome) => return outcome.map(|()| false),
            }
        }
        Ok(true)
    }

    /// Converts the next piece of a long line.
    async fn continue_long_line(&mut self) -> Result<Vec<u8>, ServerError> {
        self.fill().await?.ok_or(ServerError::Canceled)?;
        let piece = std::mem::take(&mut self.frames);
        let line = self.long_line.as_mut().ok_or(ServerError::Canceled)?;
        let mut converter = std::mem::take(&mut line.converter);
        line.remaining -= piece.len();
        let _permit = self.account.charge(Kind::Response, piece.len());
        let convert = move || (converter.convert(&piece), converter);
        let (json, converter) = self.converters.run(convert).await?;
        line.converter = converter;
        let mut json = json.map_err(internal_error)?;
        if line.remaining == 0 {
            json.extend_from_slice(LINE_END);
            self.long_line = None;
        }
        Ok(json)
    }
}

/// Converts one message of a streaming response.
fn result_line(message: &Message, result: &[u8]) -> Result<Vec<u8>, to_json::Malformed> {
    let mut line = Vec::with_capacity(estimate_json_bytes(result.len()));
    line.extend_from_slice(LINE_START);
    to_json::write(message, result, &mut line)?;
    line.extend_from_slice(LINE_END);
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
        stream(
            message,
            reply,
            ErrorFormat::default(),
            &offload,
            account,
            true,
        )
        .await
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
        let response = stream(
            message,
            reply,
            error_format,
            &offload,
            account.clone(),
            true,
        )
        .await;

        let mut body = response.into_body();
        let first = body.frame().await.unwrap().unwrap();
        assert_eq!(first.into_data().unwrap(), expected[0]);
        assert!(body.frame().now_or_never().is_none());
        assert!(!account.is_quiet(Kind::Response));
        assert_eq!(frames(Response::new(body)).await, expected[1..]);
        assert!(account.is_quiet(Kind::Response));
    }
}
