//! A part of the server `node-bin`: what it takes from its host, such as sockets, memory, open files, certificates and
//! systemd.
//!
//! A member and the proxies share these. Nothing here knows raft or etcd's API.

#![forbid(unsafe_code)]

#[doc(hidden)]
pub mod disk;
pub mod listen;
pub mod memory;
pub mod open_files;
pub mod systemd;
#[doc(hidden)]
pub mod threads;
pub mod tls;
