//! Places in the code where a test ends the member, delays it, or makes a step fail (etcd: gofail).
//!
//! Only builds with the feature `failpoints` have them; otherwise [`failpoint!`](crate::failpoint!) expands to nothing.
//! The program decides with [`install`] what happens at each point.

#[cfg(feature = "failpoints")]
pub use self::installed::{Failpoints, install, reached};

/// Marks a place with the name that etcd gives it.
///
/// ```
/// use transport_core::failpoint;
///
/// fn save(is_first: bool) -> Result<(), String> {
///     failpoint!("beforeSave");
///     failpoint!("beforeFirstSave", if is_first);
///     failpoint!("saveError", |text| return Err(text));
///     Ok(())
/// }
/// assert_eq!(save(true), Ok(()));
/// ```
#[cfg(feature = "failpoints")]
#[macro_export]
macro_rules! failpoint {
    ($name:literal) => {
        drop($crate::failpoint::reached($name))
    };
    ($name:literal, if $condition:expr) => {
        if $condition {
            $crate::failpoint!($name);
        }
    };
    ($name:literal, |$text:ident| $fail:expr) => {
        if let Some($text) = $crate::failpoint::reached($name) {
            $fail
        }
    };
}

/// Expands to nothing, because the feature `failpoints` is off.
#[cfg(not(feature = "failpoints"))]
#[macro_export]
macro_rules! failpoint {
    ($($point:tt)*) => {};
}

/// Whether the installed failpoints say that a point may delay the thread that reaches it.
#[deprecated(note = "no thread of the server depends on this any more")]
#[inline]
pub fn may_wait() -> bool {
    #[cfg(feature = "failpoints")]
    return installed::may_wait();
    #[cfg(not(feature = "failpoints"))]
    false
}

#[cfg(feature = "failpoints")]
mod installed {
    use std::sync::OnceLock;

    static INSTALLED: OnceLock<&'static dyn Failpoints> = OnceLock::new();

    /// Decides what happens at the points.
    pub trait Failpoints: Sync {
        /// A thread has reached a point. It may wait here, or end the process. Returns the text of the error if the
        /// step must fail.
        fn reached(&self, name: &'static str) -> Option<String>;

        /// Whether [`Self::reached`] may wait.
        fn may_wait(&self) -> bool;
    }

    /// Lets `failpoints` decide what happens at all points of the process. Only the first call has an effect.
    pub fn install(failpoints: &'static dyn Failpoints) {
        INSTALLED.get_or_init(|| failpoints);
    }

    /// Called by [`failpoint!`](crate::failpoint!).
    pub fn reached(name: &'static str) -> Option<String> {
        INSTALLED.get()?.reached(name)
    }

    pub(super) fn may_wait() -> bool {
        INSTALLED
            .get()
            .is_some_and(|failpoints| failpoints.may_wait())
    }
}
