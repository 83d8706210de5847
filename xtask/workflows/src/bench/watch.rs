//! `cargo xtask bench watch`: measures watches on node-bin and on etcd.

mod cases;
mod client;

pub use self::cases::CASES;
