#![doc = include_str!("../README.md")]
//! # File format
//!
//! A file consists of two meta pages, followed by the branch and leaf pages of B+ trees (go.etcd.io/bbolt: page.go,
//! node.go, bucket.go). The current meta page points to the bucket list, a tree with one row per bucket that points to
//! that bucket's tree. A small bucket is stored *inline*, within its row in the list. All integers are little-endian.
//!
//! Invariant: this crate never interprets the contents of rows.

#![forbid(unsafe_code)]

// `cache`, `files` and `salvage` are shared with `kvstore`. They are not part of the API.
#[doc(hidden)]
pub mod cache;
mod commit;
mod database;
mod defragment;
pub mod disk;
mod file;
mod freelist;
mod leaf_cache;
mod leaf_index;
mod lookup;
mod meta;
mod node;
mod open;
mod page;
mod read_ahead;
#[doc(hidden)]
pub mod salvage;
mod snapshot;
mod state;
mod tree;
mod view;

#[doc(hidden)]
pub use self::database::UncheckedDatabase;
pub use self::{
    database::{BucketChanges, CommitOutcome, Database},
    defragment::Defragmentation,
    tree::{Change, Edit},
    view::FileView,
};

#[cfg(test)]
mod tests;

use std::{io, ops::ControlFlow};

#[doc(hidden)]
pub use durable_files as files;

/// The magic number at the start of every meta page.
const MAGIC: u32 = 0xED0C_DAED;
/// The format version in every meta page. No other version is supported.
const VERSION: u32 = 2;
/// Size of the page header in bytes.
const PAGE_HEADER_SIZE: usize = 16;
/// Size in bytes of an element header in a leaf or branch.
const ELEMENT_SIZE: usize = 16;
/// Size in bytes of the meta record that follows the page header.
const META_SIZE: usize = 64;
/// Number of bytes of the meta record that its checksum covers.
const META_CHECKSUM_OFFSET: usize = 56;
/// Size of the header in front of an inline bucket's page. It holds the root page ID, which is 0, and a sequence number
/// that etcd does not use.
const BUCKET_HEADER_SIZE: usize = 16;

const BRANCH_PAGE_FLAG: u16 = 1;
const LEAF_PAGE_FLAG: u16 = 2;
const META_PAGE_FLAG: u16 = 4;
const FREELIST_PAGE_FLAG: u16 = 0x10;

/// The flag that marks a leaf element as a bucket.
const BUCKET_LEAF_FLAG: u32 = 1;
/// The freelist page ID recorded in the meta page when the freelist is not stored.
const NO_FREELIST: u64 = u64::MAX;

/// Maximum key length in bytes.
pub const KEY_BYTES_MAX: usize = 32_768;
/// Maximum value length in bytes, which is more than any raft log entry holds. bbolt allows four times as much.
pub const VALUE_BYTES_MAX: usize = 512 << 20;

/// A scan callback, which receives the key and value of each row.
pub type Visit<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// The callback of a multi-key lookup, which receives the index of each key that exists, and its value.
pub type VisitFound<'a> = dyn FnMut(usize, &[u8]) -> ControlFlow<()> + 'a;

/// An error from reading or writing a database file.
#[derive(Debug, thiserror::Error)]
pub enum BoltError {
    /// An I/O error.
    #[error("cannot access the database file: {0}")]
    Io(#[from] io::Error),
    /// The file is in use by another process, or was opened twice in this one.
    #[error("the database file is in use by another process")]
    Locked,
    /// The disk is full. The database is unchanged, and the commit can be retried.
    #[error("no space left for the database file")]
    Full,
    /// An earlier write failed. The file must be opened again.
    #[error("an earlier write to the database file failed")]
    Failed,
    /// A key is empty or too long, or a value is too long. The database is unchanged.
    #[error("a key is empty or too long, or a value is too long")]
    Row,
    /// Both meta pages are invalid.
    #[error("this is not a database file: both meta pages are invalid")]
    NoMeta,
    /// The file is shorter than the length recorded in its meta page.
    #[error("the database file is truncated: it has {len} of {expected} bytes")]
    Short {
        /// The actual length in bytes.
        len: u64,
        /// The length recorded in the meta page, in bytes.
        expected: u64,
    },
    /// A page is invalid.
    #[error("the database file is damaged at page {page}: {reason}")]
    Damaged {
        /// The page ID.
        page: u64,
        /// A description of the problem.
        reason: &'static str,
    },
}

fn corrupt_page(page: u64, reason: &'static str) -> BoltError {
    BoltError::Damaged { page, reason }
}

/// Computes the 64-bit FNV-1a hash, which meta pages use as their checksum.
fn fnv1a64(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

/// Returns the `N` bytes at offset `offset`, or `None` if they are out of bounds.
fn bytes_at<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    bytes_at(bytes, offset).map(u16::from_le_bytes)
}

fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    bytes_at(bytes, offset).map(u32::from_le_bytes)
}

fn u64_at(bytes: &[u8], offset: usize) -> Option<u64> {
    bytes_at(bytes, offset).map(u64::from_le_bytes)
}
