//! A flag that records whether the database has failed an integrity check.
//!
//! [`ApplyError`] and [`FatalError`](crate::FatalError) store their cause only as a string, so the flag must be set
//! before a backend error is converted to either type.
//!
//! Invariant: an I/O error never sets the flag.

use std::{
    fmt::Display,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use crate::{backend::BackendError, error::ApplyError};

/// The corruption flag for one database. Clones share the same flag.
#[derive(Clone, Default)]
pub(crate) struct CorruptionFlag(Arc<AtomicBool>);

impl CorruptionFlag {
    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Relaxed)
    }

    fn set(&self, reason: &dyn Display) {
        if !self.0.swap(true, Relaxed) {
            tracing::error!(%reason, "the database is damaged");
        }
    }

    /// Sets the flag if the backend error indicates corruption, and returns the error unchanged.
    pub(crate) fn observe_error(&self, error: BackendError) -> BackendError {
        if matches!(error, BackendError::Damaged(_)) {
            self.set(&error);
        }
        error
    }

    /// Sets the flag, and returns the error for a row that cannot be decoded.
    pub(crate) fn corrupt_row(&self, reason: String) -> ApplyError {
        self.set(&reason);
        ApplyError::Backend(reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_corrupt_page_sets_the_flag_but_an_io_error_does_not() {
        let corruption = CorruptionFlag::default();
        corruption.observe_error(std::io::Error::other("the file is damaged").into());
        corruption.observe_error(BackendError::Full);
        assert!(!corruption.is_set());
        corruption.observe_error(BackendError::Damaged("page 7".into()));
        assert!(corruption.is_set());
    }
}
