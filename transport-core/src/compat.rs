//! Shims that keep the API of earlier releases working. The workspace does not call them.

use crate::{http1::body::BodyReader, metrics::Buckets, priority_queue::SharedBudget};

#[doc(hidden)]
pub use crate::{priority_queue as lane, priority_queue::PriorityQueue as Lane};

/// Returns whether the installed handler may block a thread that reaches a failpoint.
#[deprecated(note = "no thread of the server depends on this any more")]
#[inline]
pub fn may_wait() -> bool {
    #[cfg(feature = "failpoints")]
    return crate::failpoint::installed::may_wait();
    #[cfg(not(feature = "failpoints"))]
    false
}

impl BodyReader {
    #[doc(hidden)]
    pub fn is_over(&self) -> bool {
        self.is_complete()
    }
}

impl SharedBudget {
    #[doc(hidden)]
    pub fn give(&self, bytes: usize) {
        self.release(bytes)
    }

    #[doc(hidden)]
    pub fn take(&self, bytes: usize) -> bool {
        self.try_reserve(bytes)
    }
}

impl Buckets {
    #[doc(hidden)]
    pub const USUAL: Buckets = Buckets::DEFAULT;
}
