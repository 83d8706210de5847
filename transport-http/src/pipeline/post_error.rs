//! Errors from posting a message or snapshot.

use go_fmt::quoted;
use http::{StatusCode, response::Parts};
use transport_core::handshake::{Headers, PostVerdict};

use crate::{environment::PeerContext, error::ClientError};

/// The error for a POST that did not receive a 204 response.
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
    #[error("the peer does not accept messages with fields that only raft-rs has")]
    WrappedNotAccepted,
    #[error("unexpected status {}: {}", .0, quoted(.1))]
    Status(StatusCode, String),
}

/// Returns `Ok` if the peer's Raft has accepted the message. Logs the same rejections as etcd's `checkPostResponse`.
pub(crate) fn check_response(
    peer: &PeerContext,
    head: &Parts,
    body: &[u8],
) -> Result<(), PostError> {
    let env = &peer.env;
    let status = head.status;
    match PostVerdict::read(status, body) {
        PostVerdict::Delivered => Ok(()),
        PostVerdict::Removed if env.is_from_member(&head.headers) => Err(PostError::Removed),
        PostVerdict::IncompatibleVersion => {
            if let Some(suppressed) = peer.ignored_posts_log.open() {
                tracing::error!(
                    "remote-peer-id" = %peer.id,
                    error = %PostError::IncompatibleVersion,
                    "held-back" = suppressed,
                    "request sent was ignored by peer"
                );
            }
            Err(PostError::IncompatibleVersion)
        }
        PostVerdict::ClusterIdMismatch => {
            if let Some(suppressed) = peer.ignored_posts_log.open() {
                tracing::error!(
                    "remote-peer-id" = %peer.id,
                    "remote-peer-cluster-id" = Headers::new(&head.headers).cluster_id().unwrap_or_default(),
                    "local-member-cluster-id" = %env.config.cluster_id,
                    "held-back" = suppressed,
                    "request sent was ignored due to cluster ID mismatch"
                );
            }
            Err(PostError::ClusterIdMismatch)
        }
        PostVerdict::Removed | PostVerdict::PreconditionFailed | PostVerdict::Unexpected(_) => {
            // A proxy or an authentication layer may quote a secret header in its response.
            let is_body_safe_to_log =
                env.config.request_headers.is_empty() || env.is_from_member(&head.headers);
            let text = if is_body_safe_to_log {
                excerpt(body)
            } else {
                "(redacted)".into()
            };
            Err(PostError::Status(status, text))
        }
    }
}

/// Returns the start of a response body, for use in an error message.
fn excerpt(body: &[u8]) -> String {
    String::from_utf8_lossy(body)
        .trim_end()
        .chars()
        .take(200)
        .collect()
}
