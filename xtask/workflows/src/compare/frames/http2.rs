//! A gRPC client that records the server's HTTP/2 frames.
//!
//! h2 runs the connection and decodes the headers. It hides frame boundaries and control frames, so its input passes
//! through a [`Tap`].

use std::sync::Arc;

use anyhow::{Context, Result};
use bytes::{Buf, Bytes};
use h2::{
    Reason, SendStream,
    client::{Builder, ResponseFuture},
};
use http::{HeaderMap, Request};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split},
    sync::{Notify, mpsc},
    task::JoinSet,
    time::timeout,
};
use tokio_util::sync::CancellationToken;
use transport_http::net::BoxIo;

use super::scenario::{Event, Recorder, STEP_TIMEOUT, Step};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const END_STREAM: u8 = 1;
/// The default limit on a frame's payload.
const MAX_FRAME_BYTES: usize = 16 << 10;
/// A flow-control window that no response fills.
const WIDE_WINDOW: u32 = 1 << 30;
/// A window that holds the first message of a large stream, but not all of them.
const NARROW_WINDOW: u32 = 1500 << 10;
const SETTING_NAMES: [&str; 6] = [
    "HEADER_TABLE_SIZE",
    "ENABLE_PUSH",
    "MAX_CONCURRENT_STREAMS",
    "INITIAL_WINDOW_SIZE",
    "MAX_FRAME_SIZE",
    "MAX_HEADER_LIST_SIZE",
];

/// One RPC on its own connection.
pub struct Rpc {
    requests: SendStream<Bytes>,
    widen_signal: Arc<Notify>,
    shutdown: CancellationToken,
    _tasks: JoinSet<()>,
}

impl Rpc {
    pub async fn open(
        socket: BoxIo,
        request: Request<()>,
        steps: &[Step],
        recorder: Recorder,
    ) -> Result<Rpc> {
        let mut tasks = JoinSet::new();
        let (h2_io, tap_io) = duplex(MAX_FRAME_BYTES);
        let (mut from_h2, to_h2) = split(tap_io);
        let (from_server, mut to_server) = split(socket);
        let shutdown = CancellationToken::new();
        let stop = shutdown.clone();
        tasks.spawn(async move {
            let copy = tokio::io::copy(&mut from_h2, &mut to_server);
            // If h2 closes its side first, the socket stays open, so that the transcript shows what the server does.
            if stop.run_until_cancelled(copy).await.is_none() {
                let _ = to_server.shutdown().await;
                let _ = tokio::io::copy(&mut from_h2, &mut tokio::io::sink()).await;
            }
        });
        let is_narrow = steps.contains(&Step::ReadLate);
        let (mut client, mut connection) = Builder::new()
            .initial_window_size(if is_narrow {
                NARROW_WINDOW
            } else {
                WIDE_WINDOW
            })
            .initial_connection_window_size(WIDE_WINDOW)
            .handshake::<_, Bytes>(h2_io)
            .await?;
        let (response, requests) = client.send_request(request, false)?;
        let widen_signal = Arc::new(Notify::new());
        let widen_requested = Arc::clone(&widen_signal);
        tasks.spawn(async move {
            let _client = client;
            tokio::select! {
                _ = &mut connection => return,
                () = widen_requested.notified() => drop(connection.set_initial_window_size(WIDE_WINDOW)),
            }
            let _ = connection.await;
        });
        let (blocks_tx, header_blocks) = mpsc::channel(2);
        tasks.spawn(async move { drop(decode_headers(response, blocks_tx).await) });
        let mut tap = Tap {
            from_server,
            to_h2,
            header_blocks,
            messages: MessageParser::default(),
            is_half_closed: steps.contains(&Step::HalfClose),
            recorder,
        };
        tasks.spawn(async move {
            while tap.forward_frame().await.is_ok() {}
            tap.recorder.push(Event::Closed);
        });
        Ok(Rpc {
            requests,
            widen_signal,
            shutdown,
            _tasks: tasks,
        })
    }

    /// Sends request data. If the stream has ended, the transcript shows why.
    pub fn send(&mut self, data: Vec<u8>, is_last: bool) {
        let _ = self.requests.send_data(data.into(), is_last);
    }

    pub fn half_close_socket(&self) {
        self.shutdown.cancel();
    }

    pub fn widen_window(&self) {
        self.widen_signal.notify_one();
    }
}

/// Reports the headers and then the trailers, with their raw values.
async fn decode_headers(
    response: ResponseFuture,
    header_blocks: mpsc::Sender<String>,
) -> Result<()> {
    let format_headers = |headers: &HeaderMap| {
        let fields = headers
            .iter()
            .map(|(name, value)| format!("[{name}: {}]", value.as_bytes().escape_ascii()));
        fields.collect::<String>()
    };
    let (head, mut body) = response.await?.into_parts();
    let status = head.status.as_u16();
    header_blocks
        .send(format!(
            "[:status: {status}]{}",
            format_headers(&head.headers)
        ))
        .await?;
    while body.data().await.transpose()?.is_some() {}
    let trailers = body.trailers().await?.context("no trailers")?;
    Ok(header_blocks.send(format_headers(&trailers)).await?)
}

/// Records the frames on their way from the server to h2.
struct Tap {
    from_server: ReadHalf<BoxIo>,
    to_h2: WriteHalf<DuplexStream>,
    header_blocks: mpsc::Receiver<String>,
    messages: MessageParser,
    /// Whether the client ends its side of the stream. If not, the stream is open until the server resets it.
    is_half_closed: bool,
    recorder: Recorder,
}

impl Tap {
    async fn forward_frame(&mut self) -> Result<()> {
        let mut header = [0; 9];
        self.from_server.read_exact(&mut header).await?;
        let [a, b, c, kind, flags, ..] = header;
        let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
        self.from_server.read_exact(&mut payload).await?;
        // Fails once h2 has closed the connection.
        let _ = self
            .to_h2
            .write_all(&[&header[..], &payload].concat())
            .await;

        let recorder = &self.recorder;
        let reason_at = |offset: usize| -> Result<Reason> {
            Ok(payload
                .get(offset..)
                .unwrap_or_default()
                .try_get_u32()?
                .into())
        };
        match kind {
            DATA => {
                let messages = self.messages.push_frame(&payload).into_iter();
                messages.for_each(|line| recorder.push(Event::Message(line.into())));
            }
            HEADERS => {
                let block = timeout(STEP_TIMEOUT, self.header_blocks.recv())
                    .await
                    .ok()
                    .flatten();
                let block = block.unwrap_or("(rejected by h2)".into());
                let end = if flags & END_STREAM == 0 {
                    ""
                } else {
                    " END_STREAM"
                };
                recorder.push_line(format!("HEADERS {block}{end}"));
            }
            RST_STREAM => {
                recorder.push_line(format!("RST_STREAM {:?}", reason_at(0)?));
                recorder.push(Event::End);
            }
            GOAWAY => recorder.push_line(format!("GOAWAY {:?}", reason_at(4)?)),
            SETTINGS => {
                let mut settings: Vec<_> = payload
                    .as_chunks::<6>()
                    .0
                    .iter()
                    .map(|setting| &setting[..])
                    .collect();
                settings.sort();
                for mut setting in settings {
                    let id = usize::from(setting.get_u16());
                    let name = SETTING_NAMES.get(id.wrapping_sub(1)).unwrap_or(&"unknown");
                    let line = format!("SETTINGS {name} = {}", setting.get_u32());
                    recorder.push(Event::Setting(line));
                }
            }
            _ => {}
        }
        if kind == DATA && flags & END_STREAM != 0 {
            recorder.push_line("DATA END_STREAM");
        }
        if [DATA, HEADERS].contains(&kind) && flags & END_STREAM != 0 && self.is_half_closed {
            recorder.push(Event::End);
        }
        Ok(())
    }
}

/// Finds the gRPC messages in a stream's DATA frames.
#[derive(Default)]
struct MessageParser {
    partial_message: Vec<u8>,
    /// Whether the incomplete message started in the middle of a frame.
    started_mid_frame: bool,
}

impl MessageParser {
    /// Describes the framing of each message that ends in this frame.
    fn push_frame(&mut self, payload: &[u8]) -> Vec<&'static str> {
        if payload.is_empty() {
            return vec!["DATA: an empty frame"];
        }
        let mut is_continued = !self.partial_message.is_empty();
        self.partial_message.extend(payload);
        let mut lines = Vec::new();
        while let Some(mut length) = self.partial_message.get(1..5)
            && let length = 5 + length.get_u32() as usize
            && length <= self.partial_message.len()
        {
            self.partial_message.drain(..length);
            let ends_mid_frame = !self.partial_message.is_empty();
            lines.push(if self.started_mid_frame || ends_mid_frame {
                "DATA: a message that shares a frame"
            } else if is_continued && length <= MAX_FRAME_BYTES {
                "DATA: a small message in several frames"
            } else {
                "DATA: a message"
            });
            self.started_mid_frame = ends_mid_frame;
            is_continued = false;
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_frames_and_split_messages_are_detected() {
        let message = [0, 0, 0, 0, 1, 7];
        let mut messages = MessageParser::default();
        assert_eq!(messages.push_frame(&message), ["DATA: a message"]);
        let shared = ["DATA: a message that shares a frame"; 2];
        assert_eq!(messages.push_frame(&message.repeat(2)), shared);
        assert!(messages.push_frame(&message[..2]).is_empty());
        let fragmented = ["DATA: a small message in several frames"];
        assert_eq!(messages.push_frame(&message[2..]), fragmented);
    }
}
