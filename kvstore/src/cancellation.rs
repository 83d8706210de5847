//! Cancellation of long reads, e.g. because their client has gone or they would return too much.
//!
//! Invariant: an interrupted read returns no partial result.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use crate::error::ApplyError;

/// Cancels a long read. The read regularly calls the function with the number of bytes read since the last call. If it
/// returns false, the read fails with [`ApplyError::Interrupted`]. The default never interrupts.
#[derive(Clone, Default)]
#[doc(alias = "Cancellation")]
pub struct Pace {
    goes_on: Option<Arc<dyn Fn(usize) -> bool + Send + Sync>>,
}

impl Pace {
    /// Cancels a read when `goes_on` returns false. It must return quickly.
    pub fn new(goes_on: impl Fn(usize) -> bool + Send + Sync + 'static) -> Pace {
        Pace {
            goes_on: Some(Arc::new(goes_on)),
        }
    }

    /// Cancels all reads once they have read more than `bytes_max` together.
    pub(crate) fn within(bytes_max: usize) -> Pace {
        let seen = AtomicUsize::new(0);
        Pace::new(move |bytes| seen.fetch_add(bytes, Relaxed) + bytes <= bytes_max)
    }

    /// Reports progress. Long reads call it regularly.
    pub(crate) fn advance(&self, bytes: usize) -> Result<(), ApplyError> {
        match &self.goes_on {
            Some(goes_on) if !goes_on(bytes) => Err(ApplyError::Interrupted),
            _ => Ok(()),
        }
    }
}
