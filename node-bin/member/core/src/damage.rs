//! Classifies store errors by the kind of [`Damage`], if any, that they prove about the store's files.
//!
//! Invariant: the matches have no wildcard arm, so every new error variant must be classified explicitly.

use kvstore::{OpenError, ReceivedError, backend::BackendError};
use raft_node::Damage;

/// Classifies an error from opening the store or installing a snapshot.
pub fn of_store(error: &OpenError) -> Option<Damage> {
    match error {
        OpenError::Backend { source, .. } => of_backend(source),
        OpenError::Damaged { .. } => Some(Damage::Corrupt),
        OpenError::IndexMismatch { .. } => Some(Damage::Mismatch),
        OpenError::Io { .. } | OpenError::Fatal(_) | OpenError::Thread(..) => None,
    }
}

/// Classifies an error from checking a database that was received with a snapshot.
pub(crate) fn of_received(error: &ReceivedError) -> Option<Damage> {
    match error {
        ReceivedError::Backend(source) => of_backend(source),
        ReceivedError::Damaged(_) => Some(Damage::Corrupt),
        ReceivedError::IndexMismatch { .. } => Some(Damage::Mismatch),
        // The v2 store document passed its checksum, so it may have been written by a different version rather than
        // corrupted.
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
