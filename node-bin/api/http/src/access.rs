//! Access control for the client endpoints: allowed host names and CORS origins (etcd: server/embed/serve.go,
//! `accessController`).
//!
//! Invariant: a plaintext request for a host that is not on the allowlist never reaches an endpoint. This prevents DNS
//! rebinding attacks, in which a web page points its own host name at a member's address.
//!
//! Invariant: a web page reaches the JSON gateway only if its origin is listed, or if it is the member's own origin under
//! a name that cannot be rebound.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use axum::{
    Router,
    body::Body,
    extract::{Request, State},
    middleware::{Next, from_fn_with_state},
    response::Response,
};
use go_fmt::quoted;
use http::{HeaderValue, Method, StatusCode, header};
use node_go::http::{error, foreign_origin, redirect_to_clean_path};
use node_grpc::client_context::ClientInfo;

use super::gateway::drain;

/// Paths that get no CORS headers unless `--cors` is set. The first reveals the command line. The others are gRPC
/// services, which a browser can call over TLS if its preflight request succeeds.
const PRIVATE_PATHS: [&str; 4] = ["/debug/", "/etcdserverpb.", "/v3lockpb.", "/v3electionpb."];

/// The allowed origins and hosts. A list that is empty or contains `*` allows everything, except that the JSON
/// gateway admits only what is listed.
#[derive(Clone, Debug)]
pub struct Access {
    /// Origins whose pages may send requests.
    pub origins: BTreeSet<String>,
    /// Host names that requests may use.
    pub hosts: BTreeSet<String>,
}

impl Access {
    /// Applies the host allowlist to these routes, without adding CORS headers.
    pub fn restrict_hosts(self, routes: Router) -> Router {
        routes.route_layer(from_fn_with_state(Arc::new(self), enforce_host))
    }

    /// Protects the JSON gateway against requests from web pages. Other clients send no `Origin` header.
    ///
    /// `has_client_certificates` says whether TLS clients must present one. A browser presents its certificate no matter
    /// which page made the request, so `*` is then not enough.
    pub fn restrict_origins(self, routes: Router, has_client_certificates: bool) -> Router {
        let state = (Arc::new(self), has_client_certificates);
        routes.route_layer(from_fn_with_state(state, enforce_origin))
    }

    /// Whether a request may use the JSON gateway.
    fn admits_origin(&self, request: &Request, has_client_certificates: bool) -> bool {
        let Some(origin) = request.headers().get(header::ORIGIN) else {
            return true;
        };
        let is_secure = is_secure(request);
        let uses_certificate = is_secure && has_client_certificates;
        if self.lists_origin(origin) || (self.origins.contains("*") && !uses_certificate) {
            return true;
        }
        // With DNS rebinding, another site's page has the same origin as the request.
        let host = request_host(request);
        let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        let is_own = is_secure || is_address || host == "localhost" || self.hosts.contains(&host);
        is_own && foreign_origin(request).is_none()
    }

    /// The value of `Access-Control-Allow-Origin`.
    fn allowed_origin(&self, request: &Request) -> Option<HeaderValue> {
        let path = request.uri().path();
        if self.origins.is_empty() && PRIVATE_PATHS.iter().any(|prefix| path.starts_with(prefix)) {
            return None;
        }
        if allows(&self.origins, "*") {
            return Some(HeaderValue::from_static("*"));
        }
        let origin = request.headers().get(header::ORIGIN)?;
        self.lists_origin(origin).then(|| origin.clone())
    }

    /// Whether an origin is explicitly listed. Listed origins always include a port, whereas browsers omit the default
    /// port.
    fn lists_origin(&self, origin: &HeaderValue) -> bool {
        let origin = origin.to_str().unwrap_or_default();
        let port = if origin.starts_with("https:") {
            443
        } else {
            80
        };
        let forms = [origin, &format!("{origin}:{port}")];
        let is_match = |listed: &String| forms.iter().any(|form| listed.eq_ignore_ascii_case(form));
        origin != "*" && self.origins.iter().any(is_match)
    }

    fn host_rejection(&self, request: &Request) -> Option<Response> {
        let host = request_host(request);
        // TLS prevents DNS rebinding, because the member has no certificate for the attacker's host name.
        if is_secure(request) || allows(&self.hosts, &host) {
            return None;
        }
        tracing::warn!(
            host,
            "rejecting HTTP request to prevent DNS rebinding attacks"
        );
        Some(error(
            StatusCode::MISDIRECTED_REQUEST,
            &unknown_host_message(&host),
        ))
    }
}

fn is_secure(request: &Request) -> bool {
    let client = request.extensions().get::<ClientInfo>();
    client.is_some_and(|client| client.is_secure)
}

async fn enforce_host(State(access): State<Arc<Access>>, request: Request, next: Next) -> Response {
    match access.host_rejection(&request) {
        Some(rejection) => rejection,
        None => next.run(request).await,
    }
}

async fn enforce_origin(
    State((access, has_client_certificates)): State<(Arc<Access>, bool)>,
    request: Request,
    next: Next,
) -> Response {
    if access.admits_origin(&request, has_client_certificates) {
        return next.run(request).await;
    }
    let message = "web pages from this origin may not use the JSON gateway; to allow it, add the origin to --cors";
    error(StatusCode::FORBIDDEN, message)
}

fn allows(list: &BTreeSet<String>, name: &str) -> bool {
    list.is_empty() || list.contains("*") || list.contains(name)
}

/// Middleware that enforces the host allowlist and the CORS policy. It also redirects unclean paths, because a browser
/// follows a redirect only if it has the CORS headers.
pub(super) async fn enforce_access(
    State(access): State<Arc<Access>>,
    request: Request,
    next: Next,
) -> Response {
    if let Some(rejection) = access.host_rejection(&request) {
        return rejection;
    }
    let origin = access.allowed_origin(&request);
    let mut response = if request.method() == Method::OPTIONS {
        Response::new(Body::empty())
    } else if let Some(redirect) = redirect_to_clean_path(request.uri()) {
        drain(request.into_body()).await;
        redirect
    } else {
        next.run(request).await
    };
    if let Some(origin) = origin {
        let headers = response.headers_mut();
        let methods = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
        headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, methods);
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        let allowed_headers = HeaderValue::from_static("accept, content-type, authorization");
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, allowed_headers);
    }
    response
}

/// The host name of a request, without its port.
fn request_host(request: &Request) -> String {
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

fn unknown_host_message(host: &str) -> String {
    format!(
        "This member does not serve requests for the host name {}.\n\
         Either use TLS, or allow the name with --host-whitelist {}.\n\
         The rule keeps web pages from reaching a member through DNS rebinding (CVE-2018-5702).",
        quoted(host),
        quoted(host)
    )
}
