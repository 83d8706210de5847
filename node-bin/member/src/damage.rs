//! What the errors of the store prove about its files, in the terms of [`Damage`].
//!
//! Invariant: the matches have no wildcard, so a new error must be sorted in.

use kvstore::{OpenError, ReceivedError, backend::BackendError};
use raft_node::Damage;

/// The damage that keeps a store from opening or from installing a snapshot.
pub fn of_store(error: &OpenError) -> Option<Damage> {
    match error {
        OpenError::Backend { source, .. } => of_backend(source),
        OpenError::Damaged { .. } => Some(Damage::Corrupt),
        OpenError::IndexMismatch { .. } => Some(Damage::Mismatch),
        OpenError::Io { .. } | OpenError::Fatal(_) | OpenError::Thread(..) => None,
    }
}

/// The damage of a database that was received with a snapshot.
pub(crate) fn of_received(error: &ReceivedError) -> Option<Damage> {
    match error {
        ReceivedError::Backend(source) => of_backend(source),
        ReceivedError::Damaged(_) => Some(Damage::Corrupt),
        ReceivedError::IndexMismatch { .. } => Some(Damage::Mismatch),
        // The document has passed its checksum, so another version may have written it.
        ReceivedError::Document(_) => None,
    }
}

fn of_backend(error: &BackendError) -> Option<Damage> {
    use BackendError::*;
    match error {
        Damaged(_) => Some(Damage::Corrupt),
        Locked | Full | Io(_) | Other(_) => None,
    }
}
