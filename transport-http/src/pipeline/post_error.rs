//! Why a posted message or snapshot was not accepted.

use http::{StatusCode, response::Parts};
use transport_core::handshake::PostVerdict;

use crate::{environment::Environment, error::ClientError};

/// The error of a POST that was not answered with 204.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PostError {
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("the member has been removed from the cluster")]
    Removed,
    #[error("incompatible version")]
    IncompatibleVersion,
    #[error("cluster ID mismatch")]
    ClusterIdMismatch,
    #[error("the peer takes no wrapped messages")]
    TakesNoWrapped,
    #[error("unexpected status {0}: {1:?}")]
    Status(StatusCode, String),
}

/// Returns `Ok` if the peer's raft has accepted the message.
pub(crate) fn check_answer(env: &Environment, head: &Parts, body: &[u8]) -> Result<(), PostError> {
    let status = head.status;
    match PostVerdict::read(status, body) {
        PostVerdict::Delivered => Ok(()),
        PostVerdict::Removed if env.is_from_member(&head.headers) => Err(PostError::Removed),
        PostVerdict::IncompatibleVersion => Err(PostError::IncompatibleVersion),
        PostVerdict::ClusterIdMismatch => Err(PostError::ClusterIdMismatch),
        PostVerdict::Removed | PostVerdict::PreconditionFailed | PostVerdict::Unexpected(_) => {
            Err(PostError::Status(status, excerpt(body)))
        }
    }
}

/// The beginning of an answer, for the error text.
fn excerpt(body: &[u8]) -> String {
    String::from_utf8_lossy(body)
        .trim_end()
        .chars()
        .take(200)
        .collect()
}
