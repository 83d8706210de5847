//! The names of earlier releases, which keep compiling. The workspace uses only the new names.

#[doc(hidden)]
pub use crate::bootstrap_guard as founder;
#[doc(hidden)]
pub use crate::bootstrap_guard::wait_for_old_member as old_member;
#[doc(hidden)]
pub use crate::space::run as keep;
#[doc(hidden)]
pub use crate::tasks::ShutdownReason as Ended;
#[doc(hidden)]
pub use crate::tasks::wait_until_local_fallback as cannot_get_ready;
