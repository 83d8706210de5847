//! Shims that keep the API of earlier releases working. The workspace does not call them.

/// Returns whether the installed handler may block a thread that reaches a failpoint.
#[deprecated(note = "no thread of the server depends on this any more")]
#[inline]
pub fn may_wait() -> bool {
    #[cfg(feature = "failpoints")]
    return crate::failpoint::installed::may_wait();
    #[cfg(not(feature = "failpoints"))]
    false
}
