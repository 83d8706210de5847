//! The WebSocket opening handshake (RFC 6455, section 4.2), and the gateway request that is derived from it.
//!
//! Invariant: the derived request goes through the same router as any other, and therefore the same checks.

use axum::body::Body;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version, header,
};
use node_go::http::error;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;

const PROTOCOL_VERSION: &str = "13";
/// Marks an auth token in the subprotocol list, as in `Bearer, TOKEN`. Tokens are passed this way because that list is
/// the only WebSocket header that a browser lets a page set.
const BEARER: &str = "Bearer";

/// Marks a request whose body is a sequence of WebSocket messages. Such a body does not end after the first JSON
/// document, even if the RPC is unary.
#[derive(Clone, Copy)]
pub(super) struct OverWebSocket;

/// Whether the request asks for a WebSocket.
pub(crate) fn is_requested<T>(request: &Request<T>) -> bool {
    let has_token = |name, token: &str| {
        header_items(request.headers(), name, ',').any(|item| item.eq_ignore_ascii_case(token))
    };
    request.version() == Version::HTTP_11
        && has_token(header::UPGRADE, "websocket")
        && has_token(header::CONNECTION, "upgrade")
}

/// Accepts or rejects a [WebSocket upgrade request](is_requested).
pub(super) fn respond<T>(request: &Request<T>) -> Response<Body> {
    let headers = request.headers();
    let is_supported_version = header_items(headers, header::SEC_WEBSOCKET_VERSION, ',')
        .any(|version| version == PROTOCOL_VERSION);
    let key = headers.get(header::SEC_WEBSOCKET_KEY);
    let Some(key) = key.filter(|_| is_supported_version && request.method() == Method::GET) else {
        let message = "a WebSocket needs GET, a Sec-WebSocket-Key, and Sec-WebSocket-Version 13";
        let mut response = error(StatusCode::BAD_REQUEST, message);
        let supported_version = HeaderValue::from_static(PROTOCOL_VERSION);
        response
            .headers_mut()
            .insert(header::SEC_WEBSOCKET_VERSION, supported_version);
        return response;
    };
    let mut response = Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(header::UPGRADE, "websocket")
        .header(header::CONNECTION, "Upgrade")
        .header(
            header::SEC_WEBSOCKET_ACCEPT,
            derive_accept_key(key.as_bytes()),
        );
    if header_items(headers, header::SEC_WEBSOCKET_PROTOCOL, ',').next() == Some(BEARER) {
        response = response.header(header::SEC_WEBSOCKET_PROTOCOL, BEARER);
    }
    // Cannot fail, because all these header values are valid.
    response.body(Body::empty()).unwrap_or_default()
}

/// Builds the gateway request to run once the upgrade is accepted. Returns `None` if this is not a WebSocket request.
pub fn gateway_request<T>(request: &Request<T>) -> Option<Request<()>> {
    if !is_requested(request) {
        return None;
    }
    let mut derived_request = Request::post(request.uri())
        .extension(OverWebSocket)
        .body(())
        .ok()?;
    let headers = derived_request.headers_mut();
    headers.clone_from(request.headers());
    headers.remove(header::UPGRADE);
    if let Some(token) = token(request.headers()) {
        headers.insert(header::AUTHORIZATION, token);
    }
    Some(derived_request)
}

/// Extracts the auth token. As in etcd, the `token` cookie takes precedence over the subprotocol.
fn token(headers: &HeaderMap) -> Option<HeaderValue> {
    let mut cookies = header_items(headers, header::COOKIE, ';');
    let mut protocols = header_items(headers, header::SEC_WEBSOCKET_PROTOCOL, ',');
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

fn header_items(
    headers: &HeaderMap,
    name: HeaderName,
    separator: char,
) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter();
    let texts = values.filter_map(|value| value.to_str().ok());
    texts.flat_map(move |text| text.split(separator).map(str::trim))
}
