//! The names of earlier releases, which keep compiling. The workspace uses only the new names.

#[doc(hidden)]
pub use crate::{
    bootstrap_guard as founder,
    bootstrap_guard::wait_for_old_member as old_member,
    space::run as keep,
    tasks::{ShutdownReason as Ended, wait_until_local_fallback as cannot_get_ready},
};
