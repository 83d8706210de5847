//! Starts a member from a [`Config`](crate::config::Config), and stops it.

#[doc(hidden)]
pub use crate::compat::STOP_MAX;
pub use node_embed::{
    EmbedError, StartError,
    internal::{Running, SHUTDOWN_TIMEOUT, start, start_on},
};
