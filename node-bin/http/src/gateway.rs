//! The JSON gateway, which exposes etcd's API as POST requests with JSON bodies (etcd: grpc-gateway,
//! server/embed/serve.go).
//!
//! `routes` maps paths to methods. `request` reads request bodies, and `documents` splits streaming ones into JSON
//! documents. `from_json` and `to_json` convert messages, and `converter` converts large ones incrementally. `response`
//! and `errors` write responses, and `upgrade` handles the WebSocket handshake. The RPC itself is handled just like one
//! that arrived over gRPC ([`Services::call`]).
//!
//! Invariant: every method of etcd's services except `RangeStream` is available here.

mod converter;
pub(crate) mod documents;
mod errors;
pub(crate) mod from_json;
mod request;
mod response;
mod routes;
pub(crate) mod to_json;
#[doc(hidden)]
pub mod upgrade;

use std::{sync::Arc, time::Duration};

use axum::{
    Extension, Router,
    body::Body,
    extract::{Request, State},
    routing::any,
};
use http::{HeaderMap, HeaderName, Method, Response, StatusCode, Version, header};
use http_body_util::{BodyExt, Limited};
use kvstore::pb::method_table::Traffic;
use node_admission::in_flight::Account;
use node_go::http::error;
use node_grpc::{
    call::Reply,
    caller::{Caller, ClientInfo},
    error::ServerError,
    pieces::Answered,
    services::Services,
};
use node_member_core::backend::ServerBackend;
use tonic::Code;

#[doc(hidden)]
pub use self::errors::Errors;

/// Path prefixes of the gateway. The second is a legacy alias for the first.
const PREFIXES: [&str; 2] = ["/v3/", "/v3beta/"];
/// How long a client may pause while sending the body of a unary request.
const BODY_DEADLINE: Duration = Duration::from_secs(60);
/// Documents and messages larger than this are converted on an offload thread.
const SMALL_BYTES_MAX: usize = 256 << 10;
/// Prefix of headers that carry gRPC metadata.
const METADATA: &str = "grpc-metadata-";

/// Builds the gateway's router. The client port must add a [`ClientInfo`] extension to each request.
pub fn router<B: ServerBackend>(services: Arc<Services<B>>) -> Router {
    let mut router = Router::new();
    for prefix in PREFIXES {
        router = router
            .route(prefix, any(handle::<B>))
            .route(&format!("{prefix}{{*path}}"), any(handle::<B>));
    }
    router.with_state(services)
}

/// Strips the gateway prefix from a path. Returns `None` if it is not a gateway path.
fn route(path: &str) -> Option<&str> {
    PREFIXES.iter().find_map(|prefix| path.strip_prefix(prefix))
}

/// Returns the admission control class of an HTTP request with this path.
#[doc(hidden)]
pub fn traffic(path: &str) -> Traffic {
    const PROBES: [&str; 5] = ["/health", "/livez", "/readyz", "/metrics", "/version"];
    match route(path).and_then(routes::method) {
        Some(method) => Traffic::of(method.path),
        None if PROBES.iter().any(|probe| path.starts_with(probe)) => Traffic::Urgent,
        None => Traffic::Plain,
    }
}

async fn handle<B: ServerBackend>(
    State(services): State<Arc<Services<B>>>,
    Extension(client): Extension<ClientInfo>,
    request: Request,
) -> Response<Body> {
    let errors = Errors::of(services.options.version);
    let is_named = client
        .common_name
        .as_ref()
        .is_some_and(|name| !name.is_empty());
    if is_named && services.backend.reader().auth_enabled() {
        drain(request.into_body()).await;
        let text = "CommonName of client sending a request against gateway will be ignored and not used as expected";
        return error(StatusCode::BAD_REQUEST, text);
    }
    let Some(method) = route(request.uri().path()).and_then(routes::method) else {
        drain(request.into_body()).await;
        return errors.unary(&ServerError::Grpc(Code::NotFound, "Not Found".into()));
    };
    if upgrade::is_asked(&request) {
        return upgrade::respond(&request);
    }
    if request.method() != Method::POST {
        drain(request.into_body()).await;
        let text = "Method Not Allowed".into();
        return errors.unary(&ServerError::Grpc(Code::Unimplemented, text));
    }
    let (head, body) = request.into_parts();
    let bytes_max = services.options.receive_max;
    let call = async {
        // The certificate's common name does not identify the user on the gateway.
        let client = ClientInfo {
            common_name: None,
            ..client
        };
        let mut caller = Caller::new(client, metadata(&head.headers))?;
        // Over HTTP/1.1, each concurrent request uses its own connection. Admission control normally exempts a few
        // small writes per connection, so any number of HTTP/1.1 writers could otherwise bypass the limit on in-flight
        // proposals.
        caller.always_counts_writes =
            head.version < Version::HTTP_2 && Traffic::of(method.path) != Traffic::Urgent;
        if let Some(account) = head.extensions.get::<Account>() {
            caller.count_on(account);
        }
        let reader = request::Reader {
            message: method.request,
            bytes_max,
            account: caller.account().clone(),
        };
        let mut requests = if method.is_streaming {
            reader.stream(body)
        } else if head.extensions.get::<upgrade::OverWebSocket>().is_some() {
            // Give up on shutdown, because the client may keep the socket open without ever sending a request.
            let first = services.stop.run_until_cancelled(reader.first(body));
            first.await.ok_or(ServerError::Stopped)??
        } else {
            let offload = services.backend.offload();
            let read = reader.only(offload, &head.headers, body).await;
            match read.inspect_err(|_| services.count_unread(method.path, caller.remote())) {
                Err(ServerError::TooManyRequests) => return Err(services.refuse(method.path)),
                read => read?,
            }
        };
        let answer = services.answer(method.path, &mut caller, &mut requests);
        Ok((answer.await?, caller.account().clone()))
    };
    match call.await {
        Ok((Answered::Pieces(pieces), _)) => response::in_pieces(method.response, *pieces),
        Ok((Answered::Whole(Reply::One(framed)), _)) => {
            let response = response::unary(services.backend.offload(), method.response, framed);
            response.await.unwrap_or_else(|error| errors.unary(&error))
        }
        Ok((Answered::Whole(Reply::Stream(reply)), account)) => {
            let resources = (services.backend.offload(), account);
            response::stream(method.response, reply, errors, resources).await
        }
        Err(error) if method.is_streaming => errors.of_stream(&error),
        Err(error) => errors.unary(&error),
    }
}

/// Reads and discards the body of a rejected request. Otherwise curl reports an error over HTTP/2.
async fn drain(body: Body) {
    let read = Limited::new(body, SMALL_BYTES_MAX).collect();
    // Send the response even if the body is too large or never arrives.
    let _ = tokio::time::timeout(BODY_DEADLINE, read).await;
}

/// Extracts the gRPC metadata from a request's headers.
fn metadata(headers: &HeaderMap) -> HeaderMap {
    let named = headers.iter().filter_map(|(name, value)| {
        let name = match name.as_str() {
            "grpc-timeout" => name.clone(),
            _ if name == header::AUTHORIZATION => name.clone(),
            other => HeaderName::try_from(other.strip_prefix(METADATA)?).ok()?,
        };
        Some((name, value.clone()))
    });
    named.collect()
}
