//! Writes request and response heads, and parses response heads. Header names are written in title case, as in Go.

use bytes::{BufMut, Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};

use super::{HEAD_BYTES_MAX, HEADERS_MAX, HttpError};

/// Initial size of the buffer for a new head.
const HEAD_BYTES: usize = 512;

/// Encodes a request without a body. `path` must be a valid request target.
pub fn request(method: &Method, path: &str, headers: &HeaderMap) -> Bytes {
    let mut dst = BytesMut::with_capacity(HEAD_BYTES);
    for part in [method.as_str(), " ", path, " HTTP/1.1\r\n"] {
        dst.put_slice(part.as_bytes());
    }
    put_headers(headers, &mut dst);
    dst.freeze()
}

/// Encodes the head of a 200 response with a chunked body. `date` is the value of the `Date` header.
pub fn chunked_ok(headers: &HeaderMap, date: &str) -> Bytes {
    let mut dst = BytesMut::with_capacity(HEAD_BYTES);
    dst.put_slice(b"HTTP/1.1 200 OK\r\n");
    for part in ["Transfer-Encoding: chunked\r\nDate: ", date, "\r\n"] {
        dst.put_slice(part.as_bytes());
    }
    put_headers(headers, &mut dst);
    dst.freeze()
}

fn put_headers(headers: &HeaderMap, dst: &mut BytesMut) {
    for (name, value) in headers {
        let mut is_word_start = true;
        for letter in name.as_str().bytes() {
            dst.put_u8(if is_word_start {
                letter.to_ascii_uppercase()
            } else {
                letter
            });
            is_word_start = letter == b'-';
        }
        dst.put_slice(b": ");
        dst.put_slice(value.as_bytes());
        dst.put_slice(b"\r\n");
    }
    dst.put_slice(b"\r\n");
}

/// The status and headers of a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResponseHead {
    /// The status. It is never 1xx, because informational responses are skipped.
    pub status: StatusCode,
    /// The headers. A name may occur more than once.
    pub headers: HeaderMap,
    /// How the body is delimited.
    pub length: BodyLength,
}

/// How the end of a body is determined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyLength {
    /// The body ends with a zero-length chunk.
    Chunked,
    /// The body ends after this many bytes.
    Exactly(u64),
    /// The body ends when the connection is closed.
    UntilClose,
}

impl ResponseHead {
    /// Parses a head and removes it from the front of `buf`. Returns `None` if it is incomplete. Informational (1xx)
    /// responses are skipped.
    pub fn take(buf: &mut BytesMut) -> Result<Option<ResponseHead>, HttpError> {
        loop {
            let mut fields = [httparse::EMPTY_HEADER; HEADERS_MAX];
            let mut parsed = httparse::Response::new(&mut fields);
            let length = match parsed.parse(buf).map_err(HttpError::Head)? {
                httparse::Status::Complete(length) if length <= HEAD_BYTES_MAX => length,
                httparse::Status::Partial if buf.len() < HEAD_BYTES_MAX => return Ok(None),
                _ => return Err(HttpError::HeadTooLong),
            };
            let code = parsed.code.unwrap_or_default();
            let status = StatusCode::from_u16(code).map_err(|_| HttpError::Status(code))?;
            // HTTP/1.0 does not support chunked encoding.
            let supports_chunked = parsed.version == Some(1);
            let headers = header_map(parsed.headers)?;
            let _ = buf.split_to(length);
            if status.is_informational() {
                // A 101 response is invalid, because the request did not ask for a protocol upgrade.
                if status == StatusCode::SWITCHING_PROTOCOLS {
                    return Err(HttpError::Status(code));
                }
                continue;
            }
            let length = body_length(status, &headers, supports_chunked)?;
            return Ok(Some(ResponseHead {
                status,
                headers,
                length,
            }));
        }
    }
}

fn header_map(fields: &[httparse::Header<'_>]) -> Result<HeaderMap, HttpError> {
    let mut headers = HeaderMap::with_capacity(fields.len());
    for field in fields {
        let name = HeaderName::from_bytes(field.name.as_bytes());
        let value = HeaderValue::from_bytes(field.value);
        // httparse accepts a few characters that `HeaderName` and `HeaderValue` reject.
        match (name, value) {
            (Ok(name), Ok(value)) => headers.append(name, value),
            (Err(_), _) => return Err(HttpError::Head(httparse::Error::HeaderName)),
            (_, Err(_)) => return Err(HttpError::Head(httparse::Error::HeaderValue)),
        };
    }
    Ok(headers)
}

/// Determines how the body of a response to a GET request is delimited (RFC 9112 §6.3).
fn body_length(
    status: StatusCode,
    headers: &HeaderMap,
    supports_chunked: bool,
) -> Result<BodyLength, HttpError> {
    if status == StatusCode::NO_CONTENT || status == StatusCode::NOT_MODIFIED {
        return Ok(BodyLength::Exactly(0));
    }
    if let Some(codings) = headers
        .get_all(header::TRANSFER_ENCODING)
        .iter()
        .next_back()
    {
        let last = codings.as_bytes().rsplit(|byte| *byte == b',').next();
        let chunked = last.is_some_and(|last| last.trim_ascii().eq_ignore_ascii_case(b"chunked"));
        // Transfer codings other than `chunked` are not supported.
        return if chunked && supports_chunked {
            Ok(BodyLength::Chunked)
        } else {
            Err(HttpError::Length)
        };
    }
    let mut lengths = headers.get_all(header::CONTENT_LENGTH).iter();
    let Some(first) = lengths.next() else {
        return Ok(BodyLength::UntilClose);
    };
    if lengths.any(|other| other != first) {
        return Err(HttpError::Length);
    }
    let digits = first
        .to_str()
        .ok()
        .filter(|text| !text.is_empty() && text.bytes().all(|digit| digit.is_ascii_digit()));
    let length = digits.and_then(|text| text.parse().ok());
    length.map(BodyLength::Exactly).ok_or(HttpError::Length)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn parse_head(text: &str) -> Result<Option<ResponseHead>, HttpError> {
        ResponseHead::take(&mut BytesMut::from(text))
    }

    #[test]
    fn request_encoding_matches_go_net_http() {
        let headers = HeaderMap::from_iter([
            (header::HOST, HeaderValue::from_static("a:2380")),
            (
                HeaderName::from_static("x-raft-to"),
                HeaderValue::from_static("b66b2921ec552136"),
            ),
        ]);
        assert_eq!(
            request(&Method::GET, "/raft/stream/msgapp/1", &headers),
            "GET /raft/stream/msgapp/1 HTTP/1.1\r\nHost: a:2380\r\nX-Raft-To: b66b2921ec552136\r\n\r\n"
        );
    }

    #[test]
    fn a_response_head_round_trips() {
        let headers = HeaderMap::from_iter([(
            HeaderName::from_static("x-server-version"),
            HeaderValue::from_static("3.6.0"),
        )]);
        let mut bytes = BytesMut::from(&chunked_ok(&headers, "Sat, 28 Nov 2026 20:00:00 GMT")[..]);
        bytes.extend_from_slice(b"rest");
        let parsed = ResponseHead::take(&mut bytes).unwrap().unwrap();
        assert_eq!(
            (parsed.status, parsed.length),
            (StatusCode::OK, BodyLength::Chunked)
        );
        assert_eq!(parsed.headers["x-server-version"], "3.6.0");
        assert_eq!(parsed.headers["date"], "Sat, 28 Nov 2026 20:00:00 GMT");
        assert_eq!(&bytes[..], b"rest");
    }

    #[test]
    fn a_head_is_parsed_only_when_complete_and_within_the_limits() {
        let text = "HTTP/1.1 412 Precondition Failed\r\nContent-Length: 3\r\n\r\n";
        for cut in 0..text.len() {
            assert_eq!(parse_head(&text[..cut]), Ok(None), "{cut}");
        }
        assert_eq!(
            parse_head(text).unwrap().unwrap().length,
            BodyLength::Exactly(3)
        );
        let oversized_head = format!("HTTP/1.1 200 OK\r\nX: {}", "x".repeat(HEAD_BYTES_MAX));
        assert_eq!(parse_head(&oversized_head), Err(HttpError::HeadTooLong));
        let many_headers = "A: b\r\n".repeat(HEADERS_MAX + 1);
        assert_eq!(
            parse_head(&format!("HTTP/1.1 200 OK\r\n{many_headers}\r\n")),
            Err(HttpError::Head(httparse::Error::TooManyHeaders))
        );
        assert_matches!(parse_head("\x16\x03\x01"), Err(HttpError::Head(_)));
    }

    #[test]
    fn informational_heads_are_skipped() {
        let parsed =
            parse_head("HTTP/1.1 103 Early Hints\r\nLink: x\r\n\r\nHTTP/1.1 200 OK\r\n\r\n");
        let parsed = parsed.unwrap().unwrap();
        assert_eq!((parsed.status, parsed.headers.len()), (StatusCode::OK, 0));
        assert_eq!(
            parse_head("HTTP/1.1 101 Switching Protocols\r\n\r\n"),
            Err(HttpError::Status(101))
        );
    }

    #[test]
    fn the_head_determines_the_length_of_the_body() {
        let length = |status: &str, fields: &str| {
            parse_head(&format!("HTTP/1.{status}\r\n{fields}\r\n"))
                .map(|parsed| parsed.unwrap().length)
        };
        for (status, fields, expected) in [
            ("1 200 OK", "", Ok(BodyLength::UntilClose)),
            ("1 204 No Content", "", Ok(BodyLength::Exactly(0))),
            (
                "1 200 OK",
                "Transfer-Encoding: Chunked\r\n",
                Ok(BodyLength::Chunked),
            ),
            (
                "0 200 OK",
                "Transfer-Encoding: chunked\r\n",
                Err(HttpError::Length),
            ),
            (
                "1 200 OK",
                "Transfer-Encoding: gzip\r\n",
                Err(HttpError::Length),
            ),
            (
                "1 200 OK",
                "Content-Length: 9\r\nTransfer-Encoding: chunked\r\n",
                Ok(BodyLength::Chunked),
            ),
            (
                "1 404 Not Found",
                "Content-Length: 7\r\nContent-Length: 7\r\n",
                Ok(BodyLength::Exactly(7)),
            ),
            (
                "1 200 OK",
                "Content-Length: 7\r\nContent-Length: 8\r\n",
                Err(HttpError::Length),
            ),
            ("1 200 OK", "Content-Length: +7\r\n", Err(HttpError::Length)),
            (
                "1 200 OK",
                "Content-Length: 99999999999999999999\r\n",
                Err(HttpError::Length),
            ),
        ] {
            assert_eq!(length(status, fields), expected, "{status} {fields}");
        }
    }
}
