//! Classifies store errors by the kind of [`Corruption`], if any, that they prove about the store's files.
//!
//! Invariant: the matches have no wildcard arm, so every new error variant must be classified explicitly.

use kvstore::{OpenError, ReceivedError, backend::BackendError};
use raft_node::Corruption;

/// Classifies an error from opening the store or installing a snapshot.
pub fn classify_open_error(error: &OpenError) -> Option<Corruption> {
    match error {
        OpenError::Backend { source, .. } => classify_backend_error(source),
        OpenError::Damaged { .. } => Some(Corruption::Corrupt),
        OpenError::IndexMismatch { .. } => Some(Corruption::Mismatch),
        OpenError::Io { .. } | OpenError::Fatal(_) | OpenError::Thread(..) => None,
    }
}

/// Classifies an error from checking a database that was received with a snapshot.
pub(crate) fn classify_received_error(error: &ReceivedError) -> Option<Corruption> {
    match error {
        ReceivedError::Backend(source) => classify_backend_error(source),
        ReceivedError::Damaged(_) => Some(Corruption::Corrupt),
        ReceivedError::IndexMismatch { .. } => Some(Corruption::Mismatch),
        // The v2 store document passed its checksum, so it may have been written by a different version rather than
        // corrupted.
        ReceivedError::Document(_) => None,
    }
}

fn classify_backend_error(error: &BackendError) -> Option<Corruption> {
    use BackendError::*;
    match error {
        Damaged(_) => Some(Corruption::Corrupt),
        Locked | Full | Io(_) | Other(_) => None,
    }
}
