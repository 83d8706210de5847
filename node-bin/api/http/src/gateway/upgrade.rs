//! The WebSocket opening handshake (RFC 6455, section 4.2), and the gateway request that is derived from it.
//!
//! Invariant: the derived request goes through the same router as any other, and therefore the same checks.

use axum::body::Body;
use base64::{Engine, engine::general_purpose::STANDARD};
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version, header,
};
use node_go::http::error;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

/// The GUID that RFC 6455 specifies for computing `Sec-WebSocket-Accept`.
const KEY_SUFFIX: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
const PROTOCOL_VERSION: &str = "13";
/// Marks an auth token in the subprotocol list, as in `Bearer, TOKEN`. Tokens are passed this way because that list is
/// the only WebSocket header that a browser lets a page set.
const BEARER: &str = "Bearer";

/// Marks a request whose body is a sequence of WebSocket messages. Such a body does not end after the first JSON
/// document, even if the RPC is unary.
#[derive(Clone, Copy)]
pub(super) struct OverWebSocket;

/// Whether the request asks for a WebSocket.
pub(crate) fn is_asked<T>(request: &Request<T>) -> bool {
    let has = |name, word: &str| {
        items(request.headers(), name, ',').any(|item| item.eq_ignore_ascii_case(word))
    };
    request.version() == Version::HTTP_11
        && has(header::UPGRADE, "websocket")
        && has(header::CONNECTION, "upgrade")
}

/// Accepts or rejects a request that [asks](is_asked) for a WebSocket.
pub(super) fn respond<T>(request: &Request<T>) -> Response<Body> {
    let headers = request.headers();
    let is_known = items(headers, header::SEC_WEBSOCKET_VERSION, ',')
        .any(|version| version == PROTOCOL_VERSION);
    let key = headers.get(header::SEC_WEBSOCKET_KEY);
    let Some(key) = key.filter(|_| is_known && request.method() == Method::GET) else {
        let text = "a WebSocket needs GET, a Sec-WebSocket-Key, and Sec-WebSocket-Version 13";
        let mut response = error(StatusCode::BAD_REQUEST, text);
        let known = HeaderValue::from_static(PROTOCOL_VERSION);
        response
            .headers_mut()
            .insert(header::SEC_WEBSOCKET_VERSION, known);
        return response;
    };
    let proof = digest(
        &SHA1_FOR_LEGACY_USE_ONLY,
        &[key.as_bytes(), KEY_SUFFIX].concat(),
    );
    let mut response = Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(header::UPGRADE, "websocket")
        .header(header::CONNECTION, "Upgrade")
        .header(header::SEC_WEBSOCKET_ACCEPT, STANDARD.encode(proof));
    if items(headers, header::SEC_WEBSOCKET_PROTOCOL, ',').next() == Some(BEARER) {
        response = response.header(header::SEC_WEBSOCKET_PROTOCOL, BEARER);
    }
    // Cannot fail, because all these header values are valid.
    response.body(Body::empty()).unwrap_or_default()
}

/// Builds the gateway request to run once the upgrade is accepted. Returns `None` if this is not a WebSocket request.
pub fn call<T>(request: &Request<T>) -> Option<Request<()>> {
    if !is_asked(request) {
        return None;
    }
    let mut call = Request::post(request.uri())
        .extension(OverWebSocket)
        .body(())
        .ok()?;
    let headers = call.headers_mut();
    headers.clone_from(request.headers());
    headers.remove(header::UPGRADE);
    if let Some(token) = token(request.headers()) {
        headers.insert(header::AUTHORIZATION, token);
    }
    Some(call)
}

/// Extracts the auth token. As in etcd, the `token` cookie takes precedence over the subprotocol.
fn token(headers: &HeaderMap) -> Option<HeaderValue> {
    let mut cookies = items(headers, header::COOKIE, ';');
    let mut protocols = items(headers, header::SEC_WEBSOCKET_PROTOCOL, ',');
    let token = cookies.find_map(|cookie| cookie.strip_prefix("token="));
    let token = token.or_else(|| {
        protocols
            .find(|name| *name == BEARER)
            .and_then(|_| protocols.next())
    })?;
    format!("{BEARER} {}", token.trim_matches('"'))
        .try_into()
        .ok()
}

fn items(headers: &HeaderMap, name: HeaderName, separator: char) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter();
    let texts = values.filter_map(|value| value.to_str().ok());
    texts.flat_map(move |text| text.split(separator).map(str::trim))
}
