//! Runs one JSON gateway request over a WebSocket. The client's messages form the request body, and each line of the
//! response is sent as a message.
//!
//! Invariant: the WebSocket library's read and write buffers each hold little more than `MAX_FRAME_BYTES`, because they
//! are not charged to the in-flight budget.

use std::{pin::pin, time::Duration};

use axum::body::Body;
use bytes::{Buf, Bytes};
use futures_util::{Sink, SinkExt, Stream, StreamExt};
use http::Response;
use http_body_util::BodyExt;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    sync::mpsc,
    time::timeout,
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Error, Message,
        protocol::{
            CloseFrame, Role, WebSocketConfig,
            frame::{
                Frame,
                coding::{CloseCode, Data, OpCode},
            },
        },
    },
};

use super::outgoing::OutgoingBody;

/// Maximum size of a message from the client, and of a frame sent to it.
const MAX_FRAME_BYTES: usize = 64 << 10;
const TOO_LARGE: &str = "a message may have 64 KiB; send larger requests with POST";
/// Read buffer size. The library's default would cost 128 KiB for every idle watcher.
const READ_BYTES: usize = 4 << 10;
/// How long to wait for the client to acknowledge the close. Closing a socket that has unread data resets the
/// connection, which would lose the last messages.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the request with the client's messages as its body. Returns when it completes or the client disconnects.
pub(super) async fn serve<F: Future<Output = Response<OutgoingBody>>>(
    io: impl AsyncRead + AsyncWrite + Unpin,
    respond: impl FnOnce(Body) -> F,
) -> Result<(), Error> {
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BYTES)
        .write_buffer_size(0)
        // This also limits how many pongs can pile up for a client that does not read them.
        .max_write_buffer_size(2 * MAX_FRAME_BYTES)
        .max_frame_size(Some(MAX_FRAME_BYTES))
        .max_message_size(Some(MAX_FRAME_BYTES));
    let mut socket = WebSocketStream::from_raw_socket(io, Role::Server, Some(config)).await;
    let (sink, stream) = (&mut socket).split();
    let (documents, body) = mpsc::channel(1);
    let response = respond(Body::from_stream(ReceiverStream::new(body)));
    let result = tokio::select! {
        result = receive(stream, documents) => result,
        result = async { send(sink, response.await.into_body()).await } => result,
    };
    let (code, reason) = match result {
        Ok(code) => (code, ""),
        Err(Error::Capacity(_)) => (CloseCode::Size, TOO_LARGE),
        Err(Error::Protocol(_)) => (CloseCode::Protocol, ""),
        Err(Error::Utf8(_)) => (CloseCode::Invalid, ""),
        Err(error) => return Err(error),
    };
    let close_handshake = async {
        let reason = reason.into();
        // If the client initiated the close, `close` fails, and the flush below sends the library's automatic reply
        // instead.
        let _ = socket.close(Some(CloseFrame { code, reason })).await;
        let _ = socket.flush().await;
        socket.get_mut().shutdown().await?;
        tokio::io::copy(socket.get_mut(), &mut tokio::io::sink()).await
    };
    let _ = timeout(CLOSE_TIMEOUT, close_handshake).await;
    Ok(())
}

/// Forwards the client's messages to the request body until the client closes. The library responds to pings itself.
async fn receive(
    messages: impl Stream<Item = Result<Message, Error>>,
    documents: mpsc::Sender<Result<Bytes, !>>,
) -> Result<CloseCode, Error> {
    let mut messages = pin!(messages);
    while let Some(message) = messages.next().await.transpose()? {
        if message.is_close() {
            break;
        }
        if message.is_text() || message.is_binary() {
            // Sending fails if the RPC is unary and has already received its one message.
            let _ = documents.send(Ok(message.into_data())).await;
        }
    }
    Ok(CloseCode::Normal)
}

/// Sends each line of a response as a message. A body chunk can contain a newline only as its last byte.
async fn send(
    socket: impl Sink<Message, Error = Error>,
    mut body: OutgoingBody,
) -> Result<CloseCode, Error> {
    let mut socket = pin!(socket);
    let mut kind = Data::Text;
    while let Some(frame) = body.frame().await {
        let Ok(frame) = frame else {
            return Ok(CloseCode::Error);
        };
        // The chunk holds its memory permit until the chunk has been sent.
        let Ok(mut chunk) = frame.into_data() else {
            continue;
        };
        let is_line = chunk.chunk().ends_with(b"\n");
        let is_last = is_line || http_body::Body::is_end_stream(&body);
        let mut remaining = chunk.remaining() - usize::from(is_line);
        while remaining > 0 {
            let part = chunk.copy_to_bytes(remaining.min(MAX_FRAME_BYTES));
            remaining -= part.len();
            let is_final = is_last && remaining == 0;
            let frame = Frame::message(part, OpCode::Data(kind), is_final);
            socket.send(Message::Frame(frame)).await?;
            kind = if is_final { Data::Text } else { Data::Continue };
        }
    }
    if kind == Data::Continue {
        let end = Frame::message(Bytes::new(), OpCode::Data(kind), true);
        socket.send(Message::Frame(end)).await?;
    }
    Ok(CloseCode::Normal)
}
