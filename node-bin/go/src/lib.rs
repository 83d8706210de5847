//! A part of the server `node-bin`: Go's forms of durations, URLs and HTTP errors.
//!
//! etcd's users, logs and members depend on these forms, so every crate of the server shares them.
//!
//! ```
//! use node_go::duration;
//!
//! let interval = duration::parse("90s").unwrap();
//! assert_eq!(duration::format(interval), "1m30s");
//! ```

#![forbid(unsafe_code)]

pub mod duration;
pub mod http;
#[doc(hidden)]
pub mod list;
pub mod url;
