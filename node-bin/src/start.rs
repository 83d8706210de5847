//! Starts a member from a [`Config`](crate::config::Config), and stops it.

pub use node_embed::{
    EmbedError, StartError,
    internal::{Running, SHUTDOWN_TIMEOUT, start, start_on},
};
