//! The forms in which Go's standard library reads and writes durations, URLs and HTTP errors.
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
pub mod url;
