//! Multi-version concurrency control (MVCC; etcd: server/storage/mvcc). Every write is assigned a revision, and every
//! revision since the last compaction can be read.
//!
//! - `keyspace` holds the state shared by the apply thread and readers.
//! - `index` is the in-memory key index. It is a lock-protected `tree`, whose leaves are defined in `block`.
//! - `view` reads the keys at one revision, and `write` modifies them.
//! - `range`, `txn`, `hash` and `compact` implement etcd's operations on top of these modules.
//! - `sizes` measures the keys and their histories.
//! - `restore` rebuilds the index from a backend.
//! - `deferred` postpones large reads, and `streaming` later streams their results in chunks.
//!
//! Invariant: there is a single writer thread. Readers see each revision atomically, and never wait for a commit.

pub(crate) mod block;
pub(crate) mod compact;
pub(crate) mod deferred;
pub mod event;
pub(crate) mod hash;
pub(crate) mod history;
pub(crate) mod index;
pub mod interval;
pub mod intervals;
pub(crate) mod keyspace;
mod live_count;
pub(crate) mod packed_keys;
pub(crate) mod pending;
pub(crate) mod range;
pub(crate) mod response_pins;
pub(crate) mod restore;
pub mod revision;
pub(crate) mod row;
pub(crate) mod sizes;
pub(crate) mod stored_hashes;
pub(crate) mod streaming;
pub(crate) mod tombstones;
pub(crate) mod tree;
pub(crate) mod txn;
pub(crate) mod view;
pub(crate) mod write;

pub use deferred::Deferred;
pub use event::{Event, EventKind};
pub use interval::KeyInterval;
pub use intervals::KeySet;
pub use range::is_valid_sort;
pub(crate) use response_pins::GrowthLimit;
pub use revision::{Revision, RowKey};
pub use stored_hashes::KeyValueHash;
pub use streaming::{LocatedRows, StreamedResponse};
pub use txn::is_read_only;
