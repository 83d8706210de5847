//! Cancellation of long-running reads, for example when the client has disconnected or the result would be too large.
//!
//! Invariant: an interrupted read returns no partial result.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use crate::error::ApplyError;

/// A cancellation hook for long-running reads. The read periodically invokes a callback with the number of bytes read
/// since the previous invocation. If the callback returns `false`, the read fails with [`ApplyError::Interrupted`]. The
/// default value never cancels.
#[derive(Clone, Default)]
#[doc(alias = "Cancellation")]
pub struct Pace {
    goes_on: Option<Arc<dyn Fn(usize) -> bool + Send + Sync>>,
}

impl Pace {
    /// Creates a hook that cancels the read when `goes_on` returns `false`. The callback must return quickly.
    pub fn new(goes_on: impl Fn(usize) -> bool + Send + Sync + 'static) -> Pace {
        Pace {
            goes_on: Some(Arc::new(goes_on)),
        }
    }

    /// Creates a hook that cancels its reads once they have read more than `bytes_max` in total.
    pub(crate) fn within(bytes_max: usize) -> Pace {
        let seen = AtomicUsize::new(0);
        Pace::new(move |bytes| seen.fetch_add(bytes, Relaxed) + bytes <= bytes_max)
    }

    /// Reports progress and checks for cancellation. Long-running reads call this periodically.
    pub(crate) fn advance(&self, bytes: usize) -> Result<(), ApplyError> {
        match &self.goes_on {
            Some(goes_on) if !goes_on(bytes) => Err(ApplyError::Interrupted),
            _ => Ok(()),
        }
    }
}
