//! What a server takes from its host: listening sockets, memory, open files, certificates and the connection to systemd.
//!
//! A member and the proxies share these. Nothing here knows raft or etcd's API.

#![forbid(unsafe_code)]

pub mod listen;
pub mod memory;
pub mod open_files;
pub mod systemd;
pub mod tls;
