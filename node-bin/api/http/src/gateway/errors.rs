//! Formats gateway errors as JSON and maps them to HTTP status codes.
//!
//! The error objects of etcd 3.5 have different fields from those of 3.6, and some clients rely on those fields to tell
//! errors apart.

use axum::body::Body;
use bytes::Bytes;
use futures_util::stream;
use http::{HeaderValue, Response, StatusCode, header};
use node_config::version::Version;
use node_go::http::{JSON, build_response};
use node_grpc::error::ServerError;
use serde_json::json;
use tonic::Code;

/// The error format that a member uses.
#[derive(Clone, Copy, Debug, Default)]
pub struct ErrorFormat {
    /// Whether errors also include the fields that etcd 3.5 sends.
    has_v3_5_fields: bool,
}

impl ErrorFormat {
    /// Returns the format for a member that announces this version.
    pub fn for_version(version: Version) -> ErrorFormat {
        ErrorFormat {
            has_v3_5_fields: (version.major, version.minor) < (3, 6),
        }
    }

    /// Builds the response for a failed unary RPC.
    pub fn unary_response(self, error: &ServerError) -> Response<Body> {
        let code = error.code();
        let message = error.to_string();
        let mut json = json!({"code": code as i32, "message": message});
        if self.has_v3_5_fields {
            json["error"] = message.as_str().into();
        }
        let mut response: Response<Body> =
            build_response(http_status(code), JSON, Bytes::from(json.to_string()));
        if code == Code::Unauthenticated
            && let Ok(header_value) = HeaderValue::from_str(&message)
        {
            let headers = response.headers_mut();
            headers.insert(header::WWW_AUTHENTICATE, header_value);
        }
        response
    }

    /// Builds the response for a streaming RPC that failed before its first message.
    pub(super) fn stream_response(self, error: &ServerError) -> Response<Body> {
        // Like every line of a stream, it is sent as a chunk.
        let line = stream::iter([Ok::<_, !>(self.error_line(error))]);
        let head: Response<Body> = build_response(http_status(error.code()), JSON, Bytes::new());
        head.map(|_| Body::from_stream(line))
    }

    /// Builds the last line of a failed streaming response.
    pub(super) fn error_line(self, error: &ServerError) -> Vec<u8> {
        let code = error.code() as i32;
        let status = http_status(error.code());
        let mut json = json!({"code": code, "message": error.to_string()});
        if self.has_v3_5_fields {
            json["grpc_code"] = code.into();
            json["http_code"] = status.as_u16().into();
            json["http_status"] = status.canonical_reason().unwrap_or_default().into();
        }
        format!("{{\"error\":{json}}}\n").into()
    }
}

/// The HTTP status for a gRPC code.
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        // nginx's code for a client that has disconnected; `http` has no constant for it.
        Code::Cancelled => StatusCode::from_u16(499).unwrap_or(StatusCode::BAD_REQUEST),
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use serde_json::Value;

    use super::*;

    #[tokio::test]
    async fn gateway_errors_use_the_etcd_3_5_format_if_the_announced_version_is_3_5() {
        let error = ServerError::NoLeader;
        let text = "etcdserver: no leader";
        let unary = async |format: ErrorFormat| {
            let body = format
                .unary_response(&error)
                .into_body()
                .collect()
                .await
                .unwrap();
            serde_json::from_slice::<Value>(&body.to_bytes()).unwrap()
        };
        let [old, new] = [5, 6].map(|minor| ErrorFormat::for_version(Version::new(3, minor, 9)));
        assert_eq!(unary(new).await, json!({"code": 14, "message": text}));
        assert_eq!(
            unary(old).await,
            json!({"code": 14, "message": text, "error": text})
        );
        let line: Value = serde_json::from_slice(&old.error_line(&error)).unwrap();
        let fields = json!({
            "code": 14, "message": text, "grpc_code": 14, "http_code": 503, "http_status": "Service Unavailable",
        });
        assert_eq!(line, json!({ "error": fields }));
    }
}
