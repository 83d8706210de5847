//! The JSON gateway: every gRPC method as a POST with a JSON body (etcd: grpc-gateway, server/embed/serve.go).
//!
//! `routes` maps paths to methods, `documents` splits streaming requests, `from_json` and `to_json` convert messages,
//! `response` writes responses. The call itself is handled like one over gRPC ([`Services::call`]). Invariant: every
//! method that is served over gRPC is served here.

mod documents;
mod from_json;
mod response;
mod routes;
mod to_json;

use std::{sync::Arc, time::Duration};

use axum::{
    Extension, Router,
    body::Body,
    extract::{Request, State},
    routing::any,
};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{HeaderMap, HeaderName, Method, Response, StatusCode, header};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use node_go::http::error;
use node_member::{backend::ServerBackend, offload::Offload};
use node_schema::Message;
use tonic::Code;

use self::documents::Documents;
use crate::grpc::{
    call::Reply,
    caller::{Caller, ClientInfo},
    error::{Result, ServerError},
    frames::{RequestMessages, too_large},
    services::Services,
};

/// Prefixes of all paths. The second is an old name of the first.
const PREFIXES: [&str; 2] = ["/v3/", "/v3beta/"];
/// Largest ratio of a JSON document to its message: base64 adds a third; the rest is for escapes and spaces.
const JSON_FACTOR: usize = 4;
/// Time for the body of a unary request to arrive.
const BODY_DEADLINE: Duration = Duration::from_secs(60);
/// Larger documents and messages are converted on the offload threads.
const SMALL_BYTES_MAX: usize = 256 << 10;
/// Prefix of headers that carry gRPC metadata.
const METADATA: &str = "grpc-metadata-";

/// The routes of the gateway. The client port must add the [`ClientInfo`] to each request.
pub fn router<B: ServerBackend>(services: Arc<Services<B>>) -> Router {
    let mut router = Router::new();
    for prefix in PREFIXES {
        router = router
            .route(prefix, any(handle::<B>))
            .route(&format!("{prefix}{{*path}}"), any(handle::<B>));
    }
    router.with_state(services)
}

async fn handle<B: ServerBackend>(
    State(services): State<Arc<Services<B>>>,
    Extension(client): Extension<ClientInfo>,
    request: Request,
) -> Response<Body> {
    let is_named = client
        .common_name
        .as_ref()
        .is_some_and(|name| !name.is_empty());
    if is_named && services.backend.reader().auth_enabled() {
        drain(request.into_body()).await;
        let text = "CommonName of client sending a request against gateway will be ignored and not used as expected";
        return error(StatusCode::BAD_REQUEST, text);
    }
    let path = request.uri().path();
    let path = PREFIXES.iter().find_map(|prefix| path.strip_prefix(prefix));
    let Some(method) = path.and_then(routes::method) else {
        drain(request.into_body()).await;
        return response::unary_error(&ServerError::Grpc(Code::NotFound, "Not Found".into()));
    };
    if request.method() != Method::POST {
        drain(request.into_body()).await;
        let text = "Method Not Allowed".into();
        return response::unary_error(&ServerError::Grpc(Code::Unimplemented, text));
    }
    let (head, body) = request.into_parts();
    let bytes_max = services.options.receive_max;
    let call = async {
        // The certificate's name does not identify the user here.
        let client = ClientInfo {
            common_name: None,
            ..client
        };
        let mut caller = Caller::new(client, metadata(&head.headers))?;
        let mut requests = if method.is_streaming {
            messages(method.request, bytes_max, body)
        } else {
            let message =
                only_message(services.backend.offload(), method.request, bytes_max, body).await?;
            RequestMessages::Read(message)
        };
        services.call(method.path, &mut caller, &mut requests).await
    };
    match call.await {
        Ok(Reply::One(framed)) => {
            response::unary(services.backend.offload(), method.response, framed).await
        }
        Ok(Reply::Stream(reply)) => response::stream(method.response, reply).await,
        Err(error) if method.is_streaming => response::stream_error(&error),
        Err(error) => response::unary_error(&error),
    }
}

/// Reads the body of a refused request. Without this, curl reports an error over HTTP/2.
async fn drain(body: Body) {
    let read = Limited::new(body, SMALL_BYTES_MAX).collect();
    // The response is sent even if the client sends more or nothing.
    let _ = tokio::time::timeout(BODY_DEADLINE, read).await;
}

/// The gRPC metadata from a request's headers.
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

/// Converts a JSON document to a message of at most `bytes_max` bytes.
fn convert(message: &'static Message, json: &[u8], bytes_max: usize) -> Result<Bytes> {
    let read = from_json::read(message, json).map_err(|error| invalid(&error))?;
    if read.len() > bytes_max {
        return Err(too_large(read.len(), bytes_max));
    }
    Ok(read)
}

fn invalid(error: &dyn std::error::Error) -> ServerError {
    ServerError::Grpc(Code::InvalidArgument, error.to_string())
}

/// Reads the message of a unary request.
async fn only_message(
    offload: &Offload,
    message: &'static Message,
    bytes_max: usize,
    body: Body,
) -> Result<Bytes> {
    let json_max = bytes_max.saturating_mul(JSON_FACTOR);
    let read = tokio::time::timeout(BODY_DEADLINE, Limited::new(body, json_max).collect());
    let json = match read.await {
        Ok(Ok(read)) => read.to_bytes(),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            return Err(too_large(json_max, bytes_max));
        }
        Ok(Err(_)) => return Err(ServerError::Canceled),
        Err(_) => return Err(ServerError::DeadlineExceeded),
    };
    if json.len() <= SMALL_BYTES_MAX {
        return convert(message, &json, bytes_max);
    }
    offload
        .compute(move || convert(message, &json, bytes_max))
        .await?
}

/// Reads the messages of a streaming request as they arrive.
fn messages(message: &'static Message, bytes_max: usize, body: Body) -> RequestMessages {
    let state = (
        body.into_data_stream(),
        Documents::new(bytes_max.saturating_mul(JSON_FACTOR)),
    );
    let messages = stream::try_unfold(state, move |(mut body, mut documents)| async move {
        loop {
            if let Some(json) = documents.next().map_err(|error| invalid(&error))? {
                let read = convert(message, &json, bytes_max)?;
                return Ok(Some((read, (body, documents))));
            }
            match body.next().await {
                Some(Ok(piece)) => documents.push(&piece),
                Some(Err(_)) => return Err(ServerError::Canceled),
                None => {
                    documents.finish().map_err(|error| invalid(&error))?;
                    return Ok(None);
                }
            }
        }
    });
    RequestMessages::Messages(messages.boxed())
}
