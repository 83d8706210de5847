//! Access control for the client endpoints: allowed host names and origins (etcd: server/embed/serve.go,
//! `accessController`).
//!
//! Invariant: a request for a host that is not listed reaches no endpoint. This prevents DNS rebinding, where a web
//! page gives a member's address a name of its own.

use std::{collections::BTreeSet, sync::Arc};

use axum::{
    body::Body,
    extract::{Request, State},
    middleware::Next,
    response::Response,
};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use node_go::http::error;

use super::gateway::upgrade;
use crate::grpc::caller::ClientInfo;

/// The allowed origins and hosts. An empty list, or one with `*`, allows everything.
#[derive(Clone, Debug)]
pub struct Access {
    /// Origins whose pages may send requests.
    pub origins: BTreeSet<String>,
    /// Host names that requests may use.
    pub hosts: BTreeSet<String>,
}

fn allows(list: &BTreeSet<String>, name: &str) -> bool {
    list.is_empty() || list.contains("*") || list.contains(name)
}

/// Passes an allowed request on and rejects all others.
pub(super) async fn control(
    State(access): State<Arc<Access>>,
    request: Request,
    next: Next,
) -> Response {
    let host = host_of(&request);
    // TLS makes DNS rebinding impossible: the member has no certificate for the other name.
    let is_secure = request
        .extensions()
        .get::<ClientInfo>()
        .is_some_and(|client| client.is_secure);
    if !is_secure && !allows(&access.hosts, &host) {
        tracing::warn!(
            host,
            "rejecting HTTP request to prevent DNS rebinding attacks"
        );
        return error(StatusCode::MISDIRECTED_REQUEST, &unknown_host(&host));
    }
    let origin = allowed_origin(&access.origins, request.headers());
    // A browser leaves it to the server which pages may read from a WebSocket.
    if origin.is_none() && upgrade::is_asked(&request) && is_from_other_site(request.headers()) {
        let text = "pages of this origin may not open a WebSocket; allow it with --cors";
        return error(StatusCode::FORBIDDEN, text);
    }
    let mut response = if request.method() == Method::OPTIONS {
        Response::new(Body::empty())
    } else {
        next.run(request).await
    };
    if let Some(origin) = origin {
        let headers = response.headers_mut();
        let methods = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
        headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, methods);
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        let allowed = HeaderValue::from_static("accept, content-type, authorization");
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, allowed);
    }
    response
}

/// The value of `Access-Control-Allow-Origin`.
fn allowed_origin(origins: &BTreeSet<String>, headers: &HeaderMap) -> Option<HeaderValue> {
    if allows(origins, "*") {
        return Some(HeaderValue::from_static("*"));
    }
    let origin = headers.get(header::ORIGIN)?;
    origins
        .contains(origin.to_str().ok()?)
        .then(|| origin.clone())
}

/// Programs name no origin, or the server itself.
fn is_from_other_site(headers: &HeaderMap) -> bool {
    let text = |name| {
        headers
            .get(name)
            .map(|value| value.to_str().unwrap_or_default())
    };
    let is_own = |(_, site)| Some(site) == text(header::HOST);
    text(header::ORIGIN).is_some_and(|origin| !origin.split_once("://").is_some_and(is_own))
}

/// The host name of a request, without its port.
fn host_of(request: &Request) -> String {
    let header = request
        .headers()
        .get(header::HOST)
        .and_then(|host| host.to_str().ok());
    let authority = || {
        request
            .uri()
            .authority()
            .map(|authority| authority.as_str())
    };
    let host = header.or_else(authority).unwrap_or_default();
    node_go::url::split_host_port(host)
        .map_or(host, |(host, _)| host)
        .to_string()
}

fn unknown_host(host: &str) -> String {
    format!(
        "This member does not serve requests for the host name {host:?}.\n\
         Either use TLS, or allow the name with --host-whitelist {host:?}.\n\
         The rule keeps web pages from reaching a member through DNS rebinding (CVE-2018-5702)."
    )
}
