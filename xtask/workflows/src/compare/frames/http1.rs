//! An HTTP/1.1 client that records a response's status, its chunks and how it ends.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio::{
    io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, WriteHalf, split},
    task::JoinSet,
};
use transport_http::net::BoxIo;

use super::scenario::{Event, Recorder};

/// Maximum size of a line in the response's head, and of a chunk.
const MAX_CHUNK_BYTES: u64 = 64 << 20;

/// One request on its own connection.
pub struct Exchange {
    socket: WriteHalf<BoxIo>,
    _reader: JoinSet<()>,
}

impl Exchange {
    /// Sends a request. `target` is its method and path.
    pub async fn open(
        socket: BoxIo,
        target: &str,
        headers: &[(&str, String)],
        body: &str,
        recorder: Recorder,
    ) -> Result<Exchange> {
        let (from_server, mut socket) = split(socket);
        let mut request = format!("{target} HTTP/1.1\r\nhost: localhost\r\n");
        for (name, value) in headers {
            request += &format!("{name}: {value}\r\n");
        }
        request += &format!("content-length: {}\r\n\r\n{body}", body.len());
        socket.write_all(request.as_bytes()).await?;
        socket.flush().await?;
        let mut reader = JoinSet::new();
        reader.spawn(async move {
            let mut response = BufReader::new(from_server);
            if read_response(&mut response, &recorder).await.is_ok() {
                recorder.push_line("(complete)");
                recorder.push(Event::End);
                let _ = tokio::io::copy(&mut response, &mut tokio::io::sink()).await;
            }
            recorder.push(Event::Closed);
        });
        Ok(Exchange {
            socket,
            _reader: reader,
        })
    }

    pub async fn half_close_socket(&mut self) {
        // Fails if the server has closed the connection, which the transcript shows.
        let _ = self.socket.shutdown().await;
    }
}

async fn read_response(
    response: &mut (impl AsyncBufRead + Unpin),
    recorder: &Recorder,
) -> Result<()> {
    let status_line = read_line(response).await?;
    let status = status_line.split(' ').nth(1).context("no status")?;
    recorder.push_line(format!("status: {status}"));
    let mut length = None;
    while let Some((name, value)) = read_line(response).await?.split_once(": ") {
        match &*name.to_lowercase() {
            "location" => recorder.push_line(format!("location: {value}")),
            "content-length" => length = Some(value.parse()?),
            _ => {}
        }
    }
    if let Some(length) = length {
        read_exact(response, length).await?;
        recorder.push_line("body with Content-Length");
        return Ok(());
    }
    loop {
        let length = u64::from_str_radix(&read_line(response).await?, 16)?;
        let chunk = read_exact(response, length).await?;
        read_line(response).await?;
        if length == 0 {
            return Ok(());
        }
        recorder.push(describe_chunk(&chunk));
    }
}

fn describe_chunk(chunk: &[u8]) -> Event {
    if chunk == b"\n" {
        return Event::Line("chunk: a newline".into());
    }
    let Ok(document) = serde_json::from_slice::<Value>(chunk) else {
        return Event::Line("chunk: not one JSON document".into());
    };
    let kind = document.get("error").map_or("a document", |_| "an error");
    let end = if chunk.ends_with(b"\n") {
        " with a newline"
    } else {
        ""
    };
    Event::Message(format!("chunk: {kind}{end}"))
}

async fn read_line(response: &mut (impl AsyncBufRead + Unpin)) -> Result<String> {
    let mut line = String::new();
    response.take(MAX_CHUNK_BYTES).read_line(&mut line).await?;
    Ok(line
        .strip_suffix("\r\n")
        .context("the line is cut off")?
        .into())
}

async fn read_exact(response: &mut (impl AsyncBufRead + Unpin), length: u64) -> Result<Vec<u8>> {
    ensure!(length <= MAX_CHUNK_BYTES, "the body is too large");
    let mut bytes = vec![0; length as usize];
    response.read_exact(&mut bytes).await?;
    Ok(bytes)
}
