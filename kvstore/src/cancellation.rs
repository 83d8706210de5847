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
pub struct Cancellation {
    should_continue: Option<Arc<dyn Fn(usize) -> bool + Send + Sync>>,
}

impl Cancellation {
    /// Creates a hook that cancels the read when `should_continue` returns `false`. The callback must return quickly.
    pub fn new(should_continue: impl Fn(usize) -> bool + Send + Sync + 'static) -> Cancellation {
        Cancellation {
            should_continue: Some(Arc::new(should_continue)),
        }
    }

    /// Creates a hook that cancels its reads once they have read more than `max_bytes` in total.
    pub(crate) fn with_byte_limit(max_bytes: usize) -> Cancellation {
        let bytes_read = AtomicUsize::new(0);
        Cancellation::new(move |bytes| bytes_read.fetch_add(bytes, Relaxed) + bytes <= max_bytes)
    }

    /// Reports progress and checks for cancellation. Long-running reads call this periodically.
    pub(crate) fn advance(&self, bytes: usize) -> Result<(), ApplyError> {
        match &self.should_continue {
            Some(should_continue) if !should_continue(bytes) => Err(ApplyError::Interrupted),
            _ => Ok(()),
        }
    }
}
