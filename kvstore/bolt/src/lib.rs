#![doc = include_str!("../README.md")]
//! # The format
//!
//! A file consists of pages: two metas, and B+ trees of branches and leaves (go.etcd.io/bbolt: page.go, node.go,
//! bucket.go). The current meta points to the bucket list, a tree whose rows point to the tree of each bucket. A small
//! bucket lies within its row of the list ("inline"). All numbers are little-endian.
//!
//! Invariant: this crate does not know what the rows mean.

#![forbid(unsafe_code)]

// `cache`, `files` and `salvage` are shared with `kvstore`. They are not part of the API.
#[doc(hidden)]
pub mod cache;
mod commit;
mod database;
mod defragment;
pub mod disk;
mod file;
#[doc(hidden)]
pub mod files;
mod image;
mod meta;
mod node;
mod open;
mod page;
#[doc(hidden)]
pub mod salvage;
mod space;
mod state;
mod tree;
mod view;

pub use self::{
    database::{BucketChanges, Database, Fit},
    defragment::Defragmentation,
    tree::{Change, Edit},
    view::FileView,
};

#[cfg(test)]
mod tests;

use std::{io, ops::ControlFlow};

/// The first number of every meta.
const MAGIC: u32 = 0xED0C_DAED;
/// The format version in every meta; there is no other.
const VERSION: u32 = 2;
/// Bytes of a page before its elements.
const PAGE_HEADER: usize = 16;
/// Bytes of one element of a leaf or branch.
const ELEMENT: usize = 16;
/// Bytes of a meta after the page header.
const META: usize = 64;
/// Bytes of a meta that are covered by its checksum.
const META_CHECKED: usize = 56;
/// Bytes before the page of an inline bucket: its root, which is 0, and a sequence number that etcd does not use.
const BUCKET_HEADER: usize = 16;

const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META_PAGE: u16 = 4;
const FREELIST: u16 = 0x10;

/// Flag of a leaf element that holds a bucket.
const IS_BUCKET: u32 = 1;
/// The freelist page in the meta if etcd did not store the freelist.
const NO_FREELIST: u64 = u64::MAX;

/// Longest key in bytes.
pub const KEY_BYTES_MAX: usize = 32_768;
/// Longest value in bytes. No log entry is that long. bbolt allows four times as much.
pub const VALUE_BYTES_MAX: usize = 512 << 20;

/// The callback of a scan, with the key and the value of each row.
pub type Visit<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// Why a database file could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum BoltError {
    /// An I/O error.
    #[error("cannot access the database file: {0}")]
    Io(#[from] io::Error),
    /// The file is in use by another process, or was opened twice in this one.
    #[error("the database file is in use by another process")]
    Locked,
    /// The disk is full. Nothing has changed; the commit may be repeated.
    #[error("no space left for the database file")]
    Full,
    /// An earlier write failed. The file must be opened again.
    #[error("an earlier write to the database file failed")]
    Failed,
    /// A row is not allowed in a database file. Nothing has changed.
    #[error("a key is empty or too long, or a value is too long")]
    Row,
    /// Both meta pages are invalid.
    #[error("this is not a database file: both meta pages are invalid")]
    NoMeta,
    /// The file is shorter than its meta says.
    #[error("the database file is truncated: it has {len} of {expected} bytes")]
    Short {
        /// The actual length in bytes.
        len: u64,
        /// The length according to the meta, in bytes.
        expected: u64,
    },
    /// A page is invalid.
    #[error("the database file is damaged at page {page}: {reason}")]
    Damaged {
        /// The page's number.
        page: u64,
        /// What is wrong.
        reason: &'static str,
    },
}

fn damaged(page: u64, reason: &'static str) -> BoltError {
    BoltError::Damaged { page, reason }
}

/// FNV-1a with 64 bits, the checksum of a meta.
fn fnv1a64(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

/// `N` bytes at an offset, if there are so many.
fn bytes_at<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    bytes_at(bytes, at).map(u16::from_le_bytes)
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes_at(bytes, at).map(u32::from_le_bytes)
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    bytes_at(bytes, at).map(u64::from_le_bytes)
}
