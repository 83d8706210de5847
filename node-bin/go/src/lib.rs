//! Go-compatible durations, URLs and HTTP errors for the `node-bin` server.
//!
//! etcd's users, log parsers and peers depend on these formats, so all of the server's crates share them.
//!
//! ```
//! use node_go::duration;
//!
//! let interval = duration::parse("90s").unwrap();
//! assert_eq!(duration::format(interval), "1m30s");
//! ```

#![forbid(unsafe_code)]

pub mod clock;
pub mod http;
pub mod list;
pub mod url;

pub use go_fmt::duration;
