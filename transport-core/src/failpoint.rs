//! Failpoints: named locations in the code where a test can crash the member, delay it, or inject an error (etcd:
//! gofail).
//!
//! Failpoints exist only in builds with the `failpoints` feature; otherwise [`failpoint!`](crate::failpoint!) expands
//! to nothing. The binary calls [`install`] to control what happens at each failpoint.

#[cfg(feature = "failpoints")]
pub use self::installed::{Failpoints, install, reached};

/// Declares a failpoint. Use the name of the corresponding failpoint in etcd.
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

/// Expands to nothing, because the `failpoints` feature is disabled.
#[cfg(not(feature = "failpoints"))]
#[macro_export]
macro_rules! failpoint {
    ($($point:tt)*) => {};
}

#[cfg(feature = "failpoints")]
mod installed {
    use std::sync::OnceLock;

    static INSTALLED: OnceLock<&'static dyn Failpoints> = OnceLock::new();

    /// A handler that decides what happens at each failpoint.
    pub trait Failpoints: Sync {
        /// Called when a thread reaches the failpoint `name`. The handler may block the thread or terminate the
        /// process. To make the operation fail, it returns the error message.
        fn reached(&self, name: &'static str) -> Option<String>;
    }

    /// Installs `failpoints` as the handler for the whole process. Only the first call has an effect.
    pub fn install(failpoints: &'static dyn Failpoints) {
        INSTALLED.get_or_init(|| failpoints);
    }

    /// Runs the installed handler, if any, for the failpoint `name`. Called by [`failpoint!`](crate::failpoint!).
    pub fn reached(name: &'static str) -> Option<String> {
        INSTALLED.get()?.reached(name)
    }
}
