//! The response of the state machine to a proposal, as the response of a method.

use kvstore::Response;

use super::error::ServerError;

/// The error for a result of the state machine that does not match the request.
pub(crate) fn unexpected(response: &Response) -> ServerError {
    let kind = format!("{response:?}");
    let kind = kind.split('(').next().unwrap_or_default();
    ServerError::Other(format!(
        "etcdserver: the result does not match the request: {kind}"
    ))
}

/// Unwraps the expected variant of the state machine's response and completes its header.
macro_rules! completed {
    ($backend:expr, $response:expr, $kind:ident) => {
        match $response {
            kvstore::Response::$kind(mut response) => {
                $backend.fill(&mut response.header);
                Ok(response)
            }
            other => Err($crate::grpc::outcome::unexpected(&other)),
        }
    };
}
pub(super) use completed;
