//! A small HTTP client for members on loopback.

use std::{
    io::{BufRead, BufReader, Read, Take, Write},
    net::TcpStream,
    time::Duration,
};

use anyhow::{Context, Result, bail};

/// Timeout of a connect, a read and a write.
const DEADLINE: Duration = Duration::from_secs(10);
/// Largest response that is read.
const RESPONSE_BYTES_MAX: u64 = 16 << 20;

/// The body of a response, as it arrives.
pub type Body = BufReader<Take<TcpStream>>;

/// Body of the response to `GET url`. The status is ignored; only a failed connection is an error.
pub fn get(url: &str) -> Result<String> {
    text(url, request("GET", url, "")?)
}

/// Sends `GET url` and returns after the headers of the response, for a body that is no text.
pub fn download(url: &str) -> Result<Body> {
    request("GET", url, "")
}

/// Body of the response to `POST url`, with the same errors as [`get`].
pub fn post(url: &str, body: &str) -> Result<String> {
    text(url, open(url, body)?)
}

/// Sends `POST url` and returns after the headers of the response, for responses that do not end.
pub fn open(url: &str, body: &str) -> Result<Body> {
    request("POST", url, body)
}

fn text(url: &str, mut body: Body) -> Result<String> {
    let mut bytes = Vec::new();
    body.read_to_end(&mut bytes)
        .with_context(|| url.to_owned())?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn request(method: &str, url: &str, body: &str) -> Result<Body> {
    let failed = || format!("{method} {url}");
    let rest = url
        .strip_prefix("http://")
        .with_context(|| format!("{url} is not a plain HTTP URL"))?;
    let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
    let address = host.parse().with_context(|| url.to_owned())?;
    let mut stream = TcpStream::connect_timeout(&address, DEADLINE).with_context(failed)?;
    stream
        .set_read_timeout(Some(DEADLINE))
        .with_context(failed)?;
    stream
        .set_write_timeout(Some(DEADLINE))
        .with_context(failed)?;
    // With HTTP/1.0 the body is not chunked and ends with the connection.
    let length = body.len();
    let request = format!(
        "{method} /{path} HTTP/1.0\r\nHost: {host}\r\nContent-Length: {length}\r\n\r\n{body}"
    );
    stream.write_all(request.as_bytes()).with_context(failed)?;
    let mut response = BufReader::new(stream.take(RESPONSE_BYTES_MAX));
    let mut line = Vec::new();
    while line != b"\r\n" {
        line.clear();
        if response.read_until(b'\n', &mut line).with_context(failed)? == 0 {
            bail!("{method} {url}: no response");
        }
    }
    Ok(response)
}
