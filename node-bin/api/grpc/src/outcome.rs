//! Converts the state machine's result for a proposal into an RPC response.

use super::error::ServerError;

/// The error for a state machine result that does not match the request.
pub(crate) fn unexpected_response_error(expected: &str) -> ServerError {
    ServerError::Other(format!(
        "etcdserver: the result does not match the request: expected {expected}"
    ))
}

/// Unwraps the expected variant of the state machine's response and fills in its header.
macro_rules! completed {
    ($backend:expr, $response:expr, $kind:ident) => {
        match $response {
            kvstore::Response::$kind(mut response) => {
                $backend.fill(&mut response.header);
                Ok(response)
            }
            _ => Err($crate::outcome::unexpected_response_error(stringify!(
                $kind
            ))),
        }
    };
}
pub(super) use completed;
