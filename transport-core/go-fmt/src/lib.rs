//! Quoted strings, durations and gRPC status codes as Go prints them, for etcd-compatible messages and logs.
//!
//! Use these functions instead of `{:?}` for anything that users see or store, because `Debug` output can change with
//! any release of Rust or of a library.
//!
//! ```
//! use go_fmt::{duration, quoted};
//!
//! assert_eq!(quoted(b"a\tb\xff"), r#""a\tb\xff""#);
//! assert_eq!(duration::format(std::time::Duration::from_secs(90)), "1m30s");
//! ```

#![forbid(unsafe_code)]

pub mod duration;
mod grpc;
mod quote;
mod size;

pub use grpc::grpc_code_name;
pub use quote::{escaped, is_mark, is_printable, quoted, quoted_list, quoted_path};
pub use size::bytes;
