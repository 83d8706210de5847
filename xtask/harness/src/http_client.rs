//! A blocking HTTP/1.1 client for servers on loopback. Every request uses its own connection.

use std::{
    collections::BTreeMap,
    io::{self, BufRead, BufReader, ErrorKind::UnexpectedEof, Read, Write},
    net::TcpStream,
    time::Duration,
};

use anyhow::{Context, Result};

/// The default timeout for connecting, and for each read and write.
pub const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a line, and of a body that [`fetch`] returns.
const TEXT_BYTES_MAX: u64 = 16 << 20;

/// Request headers, as names and values.
pub type Headers<'a> = &'a [(&'a str, &'a str)];

/// A response whose body is read as it arrives.
pub struct Response<S = TcpStream> {
    /// The status code.
    pub status: u16,
    /// The headers, by lowercase name.
    pub headers: BTreeMap<String, String>,
    /// Limited to the rest of the current chunk, or of the body if it is not chunked.
    body: io::Take<BufReader<S>>,
    has_more_chunks: bool,
}

/// Returns the body of the response to `GET url`, whatever its status.
pub fn get(url: &str) -> Result<String> {
    Ok(fetch("GET", url, "", TIMEOUT)?.1)
}

/// Returns the body of the response to `POST url`, whatever its status.
pub fn post(url: &str, body: &str) -> Result<String> {
    Ok(fetch("POST", url, body, TIMEOUT)?.1)
}

/// Returns the status and body of a response, once the server has closed the connection.
pub fn fetch(method: &str, url: &str, body: &str, timeout: Duration) -> Result<(u16, String)> {
    let mut response = open(method, url, &[("connection", "close")], body, timeout)?;
    let text = io::read_to_string(response.by_ref().take(TEXT_BYTES_MAX));
    let text = text.with_context(|| format!("{method} {url}"))?;
    // The response is complete, so it does not matter how the connection closes.
    let _ = response.body.get_mut().fill_buf();
    Ok((response.status, text))
}

/// Sends a request and returns as soon as the response headers have arrived.
pub fn open(
    method: &str,
    url: &str,
    headers: Headers,
    body: impl AsRef<[u8]>,
    timeout: Duration,
) -> Result<Response> {
    let send = || {
        let rest = url.strip_prefix("http://").context("not an HTTP URL")?;
        let (host, path) = rest
            .find('/')
            .map_or((rest, "/"), |index| rest.split_at(index));
        let stream = TcpStream::connect_timeout(&host.parse()?, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        exchange(stream, method, host, path, headers, body.as_ref())
    };
    send().with_context(|| format!("{method} {url}"))
}

/// Like [`open`], but on an existing connection. A `host` in `headers` takes precedence.
pub fn exchange<S: Read + Write>(
    mut stream: S,
    method: &str,
    host: &str,
    path: &str,
    headers: Headers,
    body: &[u8],
) -> Result<Response<S>> {
    let length = body.len();
    let mut head = format!("{method} {path} HTTP/1.1\r\ncontent-length: {length}\r\n");
    let has_host = headers.iter().any(|(name, _)| *name == "host");
    for (name, value) in (!has_host).then_some(("host", host)).iter().chain(headers) {
        head += &format!("{name}: {value}\r\n");
    }
    stream.write_all(&[head.as_bytes(), b"\r\n", body].concat())?;
    Response::new(stream)
}

impl<S: Read> Response<S> {
    fn new(stream: S) -> Result<Self> {
        let mut stream = BufReader::new(stream);
        let status_line = read_line(&mut stream).context("no response")?;
        let status = status_line
            .split(' ')
            .nth(1)
            .context("no status")?
            .parse()?;
        let mut headers = BTreeMap::new();
        while let Some((name, value)) = read_line(&mut stream)?.split_once(':') {
            headers.insert(name.to_lowercase(), value.trim().to_owned());
        }
        // Both servers frame every body, so a response with neither header has none.
        let length = headers.get("content-length").map_or("0", String::as_str);
        Ok(Response {
            status,
            body: stream.take(length.parse()?),
            has_more_chunks: headers.contains_key("transfer-encoding"),
            headers,
        })
    }

    /// Returns the next chunk, or `None` after the last one. Panics on any error.
    pub fn chunk(&mut self) -> Option<String> {
        assert_eq!(self.headers["transfer-encoding"], "chunked");
        let length = self.remaining().unwrap();
        (length > 0).then(|| io::read_to_string(self.take(length)).unwrap())
    }

    /// Returns the rest of the body. Panics on any error.
    pub fn text(&mut self) -> String {
        io::read_to_string(self).unwrap()
    }

    /// Starts the next chunk if necessary, and returns the number of bytes left in it or in the body.
    fn remaining(&mut self) -> io::Result<u64> {
        if self.body.limit() == 0 && self.has_more_chunks {
            let length = u64::from_str_radix(&read_line(self.body.get_mut())?, 16);
            self.body.set_limit(length.map_err(io::Error::other)?);
            self.has_more_chunks = self.body.limit() > 0;
            // Skip the trailers after the last chunk.
            while !self.has_more_chunks && !read_line(self.body.get_mut())?.is_empty() {}
        }
        Ok(self.body.limit())
    }
}

impl<S: Read> Read for Response<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if buffer.is_empty() || self.remaining()? == 0 {
            return Ok(0);
        }
        let count = self.body.read(buffer)?;
        let ends_chunk = self.has_more_chunks && self.body.limit() == 0;
        if count == 0 || ends_chunk && !read_line(self.body.get_mut())?.is_empty() {
            return Err(io::Error::other("the body has the wrong length"));
        }
        Ok(count)
    }
}

fn read_line(stream: &mut impl BufRead) -> io::Result<String> {
    let mut line = String::new();
    stream.take(TEXT_BYTES_MAX).read_line(&mut line)?;
    Ok(line.strip_suffix("\r\n").ok_or(UnexpectedEof)?.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bodies_are_decoded_and_truncation_is_an_error() {
        let read = |text: &str| io::read_to_string(Response::new(text.as_bytes()).ok()?).ok();
        for text in [
            "HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nabc",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n2\r\nbc\r\n0\r\nA: b\r\n\r\n",
        ] {
            assert_eq!(read(text).unwrap(), "abc");
            assert_eq!((0..text.len()).find_map(|end| read(&text[..end])), None);
        }
    }
}
