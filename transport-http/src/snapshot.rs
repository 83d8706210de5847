//! Snapshot transfer: sending and receiving databases, and the source and sink traits.

pub(crate) mod compression;
pub(crate) mod disk;
pub(crate) mod file;
pub(crate) mod incoming;
pub(crate) mod leader;
pub(crate) mod limiter;
pub(crate) mod no_database;
pub(crate) mod snap_dir;
pub(crate) mod traits;
pub(crate) mod transfer;
