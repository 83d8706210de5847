//! The handshake rules respond to probes of a peer port exactly as real etcd members do.

use bytes::Bytes;
use http::{HeaderMap, Method, StatusCode};
use transport_core::{
    frame::snapshot::{ENVELOPE_BYTES_MAX, EnvelopeDecoder},
    handshake::*,
    raftpb::decode_message,
};

use crate::{
    handshake::{Members, identity},
    support::{find, fixture, parse_header},
};

/// A response: status, headers and body.
type Response = (StatusCode, HeaderMap, String);

fn rejection_response(verdict: Verdict, endpoint: Endpoint) -> Response {
    let headers = verdict.headers(&identity(), endpoint);
    (verdict.status(), headers, verdict.body())
}

/// Simulates a peer port using only the handshake rules.
fn serve(method: &Method, path: &str, headers: &HeaderMap, body: &[u8], removed: bool) -> Response {
    let local = identity();
    let members = Members { removed };
    if path.starts_with(STREAM_PATH) {
        return match check_stream(&local, method, path, headers, &members) {
            Ok(_) => (StatusCode::OK, local.stream_headers(), String::new()),
            Err(verdict) => rejection_response(verdict, Endpoint::Stream),
        };
    }
    let endpoint = match path {
        RAFT_PATH => Endpoint::Raft,
        SNAPSHOT_PATH => Endpoint::Snapshot,
        other => panic!("{other}"),
    };
    if let Err(verdict) = check_post(&local, method, headers) {
        return rejection_response(verdict, endpoint);
    }
    let body = Bytes::copy_from_slice(body);
    let rejection = match endpoint {
        Endpoint::Raft if removed => Some(Verdict::MessageRefused),
        Endpoint::Raft => decode_message(body)
            .err()
            .map(|_| Verdict::MessageMalformed),
        _ => {
            let mut decoder = EnvelopeDecoder::new(ENVELOPE_BYTES_MAX);
            let error = decoder.feed(body).err().unwrap_or_else(|| decoder.finish());
            let cause = error.to_string();
            Some(Verdict::SnapshotMalformed { cause })
        }
    };
    match rejection {
        Some(verdict) => rejection_response(verdict, endpoint),
        None => (
            StatusCode::NO_CONTENT,
            local.cluster_headers(),
            String::new(),
        ),
    }
}

/// A request sent with curl, and the member's response.
struct Probe {
    method: Method,
    path: String,
    headers: HeaderMap,
    body: Vec<u8>,
    removed: bool,
    /// `None` if the connection was closed without a response.
    response: Option<Response>,
}

fn probes() -> Vec<Probe> {
    const HOST: &[u8] = b" http://127.0.0.1:12380";
    let mut rest = &fixture("http-error-probes-3.5.1.txt")[..];
    let mut probes = Vec::new();
    let mut removed = false;
    while let Some(offset) = find(rest, b"##### ") {
        removed |= find(&rest[..offset], b" removed from cluster ").is_some();
        let block = &rest[offset + 5..];
        let url_start = find(block, HOST).unwrap();
        let options = &block[..url_start];
        let block = &block[url_start + HOST.len()..];
        let line_end = find(block, b"\n").unwrap();
        let end = find(block, b" [rc=").unwrap();
        let path = str::from_utf8(&block[..line_end]).unwrap().to_owned();
        let response = (line_end < end).then(|| parse_response(&block[line_end + 1..end]));
        rest = &block[end..];
        if path.starts_with(STREAM_PATH) || path == RAFT_PATH || path == SNAPSHOT_PATH {
            let (method, headers, body) = parse_options(options);
            probes.push(Probe {
                method,
                path,
                headers,
                body,
                removed,
                response: response.flatten(),
            });
        }
    }
    probes
}

/// Parses `-X METHOD`, `-H Name:value` and `--data-binary bytes`.
fn parse_options(options: &[u8]) -> (Method, HeaderMap, Vec<u8>) {
    let mut method = Method::GET;
    let mut headers = HeaderMap::new();
    let mut body = Vec::new();
    let mut args = options.split(|b| *b == b' ').filter(|w| !w.is_empty());
    while let Some(option) = args.next() {
        let value = args.next().unwrap();
        match option {
            b"-X" => method = Method::from_bytes(value).unwrap(),
            b"-H" => headers
                .extend([parse_header(str::from_utf8(value).unwrap())].map(|(n, v)| (Some(n), v))),
            b"--data-binary" => body = value.to_vec(),
            other => panic!("{}", String::from_utf8_lossy(other)),
        }
    }
    (method, headers, body)
}

fn parse_response(bytes: &[u8]) -> Option<Response> {
    let end = find(bytes, b"\r\n\r\n")?;
    let head = str::from_utf8(&bytes[..end]).unwrap();
    let mut lines = head.split("\r\n");
    let status = lines.next()?.split(' ').nth(1)?.parse().unwrap();
    let body = String::from_utf8(bytes[end + 4..].to_vec()).unwrap();
    Some((status, lines.map(parse_header).collect(), body))
}

#[test]
fn peer_handler_responses_match_those_captured_from_etcd() {
    let probes = probes();
    assert_eq!(probes.len(), 21);
    for probe in probes {
        let Probe {
            method,
            path,
            headers,
            body,
            removed,
            response,
        } = probe;
        let description = format!("{method} {path} {headers:?}");
        let (status, actual_headers, text) = serve(&method, &path, &headers, &body, removed);
        let Some((etcd_status, mut etcd_headers, etcd_text)) = response else {
            // The version is malformed, which made etcd's handler panic.
            assert_eq!(
                (status, &text[..]),
                (StatusCode::PRECONDITION_FAILED, "incompatible version\n")
            );
            continue;
        };
        assert_eq!(status, etcd_status, "{description}");
        assert_eq!(text, etcd_text, "{description}");
        // Headers that the HTTP library adds.
        etcd_headers.remove("date");
        etcd_headers.remove("transfer-encoding");
        if let Some(length) = etcd_headers.remove("content-length") {
            assert_eq!(length, text.len().to_string(), "{description}");
        }
        assert_eq!(actual_headers, etcd_headers, "{description}");
    }
}
