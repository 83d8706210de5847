//! Blocking HTTP/1.1 requests to servers on loopback. Every request uses its own connection.

use std::{
    collections::BTreeMap,
    io::{self, BufRead, BufReader, Read},
    time::Duration,
};

use anyhow::{Context, Result};
use ureq::{Agent, BodyReader, http::Request};

/// The default timeout for connecting, and for each read and write.
pub const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a body that [`fetch`] returns.
const MAX_TEXT_BYTES: u64 = 16 << 20;

/// Request headers, as names and values.
pub type Headers<'a> = &'a [(&'a str, &'a str)];

/// A response whose body is read as it arrives.
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The headers, by lowercase name.
    pub headers: BTreeMap<String, String>,
    /// The body.
    pub body: BufReader<BodyReader<'static>>,
}

/// Returns the body of the response to `GET url`, whatever its status.
pub fn get(url: &str) -> Result<String> {
    Ok(fetch("GET", url, "", TIMEOUT)?.1)
}

/// Returns the body of the response to `POST url`, whatever its status.
pub fn post(url: &str, body: &str) -> Result<String> {
    Ok(fetch("POST", url, body, TIMEOUT)?.1)
}

/// Returns the status and body of a response.
pub fn fetch(method: &str, url: &str, body: &str, timeout: Duration) -> Result<(u16, String)> {
    let response = open(method, url, &[("connection", "close")], body, timeout)?;
    let text = io::read_to_string(response.body.take(MAX_TEXT_BYTES));
    Ok((
        response.status,
        text.with_context(|| format!("{method} {url}"))?,
    ))
}

/// Sends a request and returns as soon as the response headers have arrived.
pub fn open(
    method: &str,
    url: &str,
    headers: Headers,
    body: impl AsRef<[u8]>,
    timeout: Duration,
) -> Result<Response> {
    let config = Agent::config_builder()
        .proxy(None)
        .max_redirects(0)
        .http_status_as_error(false)
        .allow_non_standard_methods(true)
        .accept("")
        // Each header must fit into it.
        .output_buffer_size(1 << 20)
        .timeout_connect(Some(timeout))
        .timeout_per_read(Some(timeout))
        .timeout_per_write(Some(timeout));
    let mut request = Request::builder().method(method).uri(url);
    for (name, value) in headers {
        request = request.header(*name, value.as_bytes());
    }
    let response = config.build().new_agent().run(request.body(body.as_ref())?);
    let (head, body) = response
        .with_context(|| format!("{method} {url}"))?
        .into_parts();
    let headers = head.headers.iter();
    let headers = headers.map(|(name, value)| Ok((name.to_string(), value.to_str()?.into())));
    Ok(Response {
        status: head.status.as_u16(),
        headers: headers.collect::<Result<_>>()?,
        body: BufReader::new(body.into_reader()),
    })
}

impl Response {
    /// Returns the next line with its line break, or `None` at the end of the body. Panics on any error.
    pub fn line(&mut self) -> Option<String> {
        let mut line = String::new();
        (self.body.read_line(&mut line).unwrap() > 0).then_some(line)
    }

    /// Returns the rest of the body. Panics on any error.
    pub fn text(&mut self) -> String {
        io::read_to_string(&mut self.body).unwrap()
    }
}
