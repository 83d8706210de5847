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
    #[doc(hidden)]
    pub fn restrict_hosts(self, routes: Router) -> Router {
        routes.route_layer(from_fn_with_state(Arc::new(self), enforce_host))
    }

    /// Protects the JSON gateway against requests from web pages. Other clients send no `Origin` header.
    ///
    /// `has_client_certificates` says whether TLS clients must present one. A browser presents its certificate no matter
    /// which page made the request, so `*` is then not enough.
    #[doc(hidden)]
    pub fn restrict_origins(self, routes: Router, has_client_certificates: bool) -> Router {
        let state = (Arc::new(self), has_client_certificates);
        routes.route_layer(from_fn_with_state(state, enforce_origin))
    }

    /// Returns why a request from a web page is rejected, if it is.
    fn origin_rejection(
        &self,
        request: &Request,
        has_client_certificates: bool,
    ) -> Option<&'static str> {
        let origin = request.headers().get(header::ORIGIN)?;
        let is_secure = is_secure(request);
        let uses_certificate = is_secure && has_client_certificates;
        if self.lists_origin(origin) || (self.origins.contains("*") && !uses_certificate) {
            return None;
        }
        if foreign_origin(request).is_some() {
            return Some(
                "web pages from this origin may not use the JSON gateway; to allow it, add the origin to --cors",
            );
        }
        // With DNS rebinding, another site's page has the same origin as the request.
        let host = request_host(request);
        let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        let is_own = is_secure || is_address || host == "localhost" || self.hosts.contains(&host);
        (!is_own).then_some(
            "web pages may not use the JSON gateway under this host name; to allow it, add the name to --host-whitelist",
        )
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
        origin != "*"
            && (self.origins.contains(origin) || self.origins.contains(&format!("{origin}:{port}")))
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
    match access.origin_rejection(&request, has_client_certificates) {
        Some(message) => error(StatusCode::FORBIDDEN, message),
        None => next.run(request).await,
    }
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
    let origin = allowed_origin(&access.origins, &request);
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

/// The value of `Access-Control-Allow-Origin`.
fn allowed_origin(origins: &BTreeSet<String>, request: &Request) -> Option<HeaderValue> {
    // A browser can make a gRPC call over TLS if the preflight request for its path succeeds.
    let package = request.uri().path().split('.').next();
    if origins.is_empty()
        && matches!(
            package,
            Some("/etcdserverpb" | "/v3lockpb" | "/v3electionpb")
        )
    {
        return None;
    }
    if allows(origins, "*") {
        return Some(HeaderValue::from_static("*"));
    }
    let origin = request.headers().get(header::ORIGIN)?;
    origins
        .contains(origin.to_str().ok()?)
        .then(|| origin.clone())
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
