//! Operating system integration for the `node-bin` server: sockets, memory and open file limits, certificates and
//! systemd.
//!
//! Members and the proxies share this crate. It is independent of Raft and of the etcd API.

// Only `send_queue` is exempt.
#![deny(unsafe_code)]

pub mod disk;
pub mod listen;
pub mod memory;
pub mod open_files;
pub mod send_queue;
pub mod systemd;
pub mod threads;
pub mod tls;
