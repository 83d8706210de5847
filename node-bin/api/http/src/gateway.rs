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
pub mod upgrade;

use std::{sync::Arc, time::Duration};

use axum::{
    Extension, Router,
    body::Body,
    extract::{Request, State},
    routing::any,
};
use http::{HeaderMap, HeaderName, Method, Response, StatusCode, Uri, Version, header};
use http_body_util::{BodyExt, Limited};
use kvstore::pb::method_table::Traffic;
use node_admission::in_flight::Account;
use node_go::http::{error, redirect};
use node_grpc::{
    chunked::MaybeChunked,
    client_context::{ClientContext, ClientInfo},
    error::ServerError,
    frames::RequestMessages,
    methods,
    metrics::RpcType,
    rpc::Reply,
    services::Services,
};
use node_member_core::backend::ServerBackend;
use tonic::Code;

pub use self::errors::ErrorFormat;

/// Path prefixes of the gateway. The second is a legacy alias for the first.
const PREFIXES: [&str; 2] = ["/v3/", "/v3beta/"];
/// How long a client may pause while sending the body of a unary request.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// Documents and messages larger than this are converted on an offload thread.
const MAX_INLINE_BYTES: usize = 256 << 10;
/// Prefix of headers that carry gRPC metadata.
const METADATA_PREFIX: &str = "grpc-metadata-";

/// Builds the gateway's router. The client port must add a [`ClientInfo`] extension to each request.
pub fn router<B: ServerBackend>(services: Arc<Services<B>>) -> Router {
    let add_slash = async |uri: Uri| redirect::<Body>(PREFIXES[0], &uri);
    let mut router = Router::new().route("/v3", any(add_slash));
    for prefix in PREFIXES {
        router = router
            .route(prefix, any(handle::<B>))
            .route(&format!("{prefix}{{*path}}"), any(handle::<B>));
    }
    router.with_state(services)
}

/// Strips the gateway prefix from a path. Returns `None` if it is not a gateway path.
fn strip_gateway_prefix(path: &str) -> Option<&str> {
    PREFIXES.iter().find_map(|prefix| path.strip_prefix(prefix))
}

/// Returns the admission control class of an HTTP request with this path.
pub fn traffic_class(path: &str) -> Traffic {
    const PROBES: [&str; 5] = ["/health", "/livez", "/readyz", "/metrics", "/version"];
    match strip_gateway_prefix(path).and_then(routes::method) {
        Some(method) => Traffic::for_path(method.path),
        None if PROBES.iter().any(|probe| path.starts_with(probe)) => Traffic::Urgent,
        None => Traffic::Normal,
    }
}

async fn handle<B: ServerBackend>(
    State(services): State<Arc<Services<B>>>,
    Extension(client): Extension<ClientInfo>,
    request: Request,
) -> Response<Body> {
    let error_format = ErrorFormat::for_version(services.options.version);
    let has_common_name = client
        .common_name
        .as_ref()
        .is_some_and(|name| !name.is_empty());
    if has_common_name && services.backend.reader().auth_enabled() {
        drain(request.into_body()).await;
        let message = "CommonName of client sending a request against gateway will be ignored and not used as expected";
        return error(StatusCode::BAD_REQUEST, message);
    }
    let Some(method) = strip_gateway_prefix(request.uri().path()).and_then(routes::method) else {
        drain(request.into_body()).await;
        return error_format.unary_response(&ServerError::Grpc(Code::NotFound, "Not Found".into()));
    };
    if upgrade::is_requested(&request) {
        return upgrade::respond(&request);
    }
    if request.method() != Method::POST {
        drain(request.into_body()).await;
        let message = "Method Not Allowed".into();
        return error_format.unary_response(&ServerError::Grpc(Code::Unimplemented, message));
    }
    let (head, body) = request.into_parts();
    let max_bytes = services.options.receive_max;
    let mut is_stream_open = false;
    let rpc = async {
        // The certificate's common name does not identify the user on the gateway.
        let client = ClientInfo {
            common_name: None,
            ..client
        };
        let mut client_context = ClientContext::new(client, metadata(&head.headers))?;
        // Over HTTP/1.1, each concurrent request uses its own connection. Admission control normally exempts a few
        // small writes per connection, so any number of HTTP/1.1 writers could otherwise bypass the limit on in-flight
        // proposals.
        client_context.always_counts_writes =
            head.version < Version::HTTP_2 && Traffic::for_path(method.path) != Traffic::Urgent;
        if let Some(account) = head.extensions.get::<Account>() {
            client_context.charge_to(account);
        }
        let reader = request::RequestReader {
            message: method.request,
            max_bytes,
            account: client_context.account().clone(),
        };
        let is_bidirectional =
            method.is_streaming && methods::METHODS.contains(&(method.path, RpcType::BidiStream));
        let mut requests = if is_bidirectional {
            reader.stream(body)
        } else if method.is_streaming {
            let first_message = services.stop.run_until_cancelled(reader.read_first(body));
            let first_message = first_message.await.ok_or(ServerError::Stopped)??;
            RequestMessages::Read(first_message.unwrap_or_default())
        } else if head.extensions.get::<upgrade::OverWebSocket>().is_some() {
            // Give up on shutdown, because the client may keep the socket open without ever sending a request.
            let first_message = services.stop.run_until_cancelled(reader.read_first(body));
            let first_message = first_message.await.ok_or(ServerError::Stopped)??;
            RequestMessages::Read(first_message.ok_or(ServerError::Canceled)?)
        } else {
            let offload = services.backend.offload();
            let result = reader.read_unary(offload, &head.headers, body).await;
            match result
                .inspect_err(|_| services.count_unread(method.path, client_context.remote()))
            {
                Err(ServerError::TooManyRequests) => return Err(services.reject(method.path)),
                result => result?,
            }
        };
        // As in etcd, an error in reading the only request has the same format for every method.
        is_stream_open = method.is_streaming;
        let response = services.handle(method.path, &mut client_context, &mut requests);
        Ok((response.await?, client_context.account().clone()))
    };
    let is_chunked = head.version == Version::HTTP_11
        && head.extensions.get::<upgrade::OverWebSocket>().is_none();
    match rpc.await {
        Ok((MaybeChunked::Chunked(chunks), account)) if is_chunked => {
            let response = response::coalesced(method.response, *chunks, &account);
            response
                .await
                .unwrap_or_else(|error| error_format.unary_response(&error))
        }
        Ok((MaybeChunked::Chunked(chunks), _)) => response::incremental(method.response, *chunks),
        Ok((MaybeChunked::Complete(Reply::One(framed)), _)) => {
            let offload = services.backend.offload();
            let response = response::unary(offload, method.response, framed, is_chunked);
            response
                .await
                .unwrap_or_else(|error| error_format.unary_response(&error))
        }
        Ok((MaybeChunked::Complete(Reply::Stream(reply)), account)) => {
            let offload = services.backend.offload();
            response::stream(
                method.response,
                reply,
                error_format,
                offload,
                account,
                is_chunked,
            )
            .await
        }
        Err(error) if is_stream_open => error_format.stream_response(&error),
        Err(error) => error_format.unary_response(&error),
    }
}

/// Reads and discards the body of a rejected request. Otherwise curl reports an error over HTTP/2.
pub(crate) async fn drain(body: Body) {
    let read = Limited::new(body, MAX_INLINE_BYTES).collect();
    // Send the response even if the body is too large or never arrives.
    let _ = tokio::time::timeout(BODY_TIMEOUT, read).await;
}

/// Extracts the gRPC metadata from a request's headers.
fn metadata(headers: &HeaderMap) -> HeaderMap {
    let entries = headers.iter().filter_map(|(name, value)| {
        let name = match name.as_str() {
            "grpc-timeout" => name.clone(),
            _ if name == header::AUTHORIZATION => name.clone(),
            other => HeaderName::try_from(other.strip_prefix(METADATA_PREFIX)?).ok()?,
        };
        Some((name, value.clone()))
    });
    entries.collect()
}
