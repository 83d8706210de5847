//! What a process has found in its data directory.

use raft_node::wal::Metadata;

/// The condition of the member's data, as determined by the last attempt to open or run it.
#[derive(Clone, Debug, Default)]
pub enum DataState {
    /// The files have not been opened yet, or may have changed since.
    #[default]
    Unopened,
    /// There is no WAL, or it has no entries.
    Empty,
    /// A file is missing or fails its integrity checks.
    Corrupt(Finding),
    /// The files belong to a member that the cluster has removed.
    Removed,
    /// The files are intact, but belong to a member with these other peer URLs. It has either moved or been cloned.
    OtherUrls(Metadata, Vec<String>),
}

/// Why a member's data is not usable.
#[derive(Clone, Debug)]
pub struct Finding {
    /// The category, used as a metric label.
    pub cause: Cause,
    /// The description, used in the log.
    pub reason: String,
}

/// The kind of a [`Finding`].
#[derive(Clone, Copy, Debug)]
pub enum Cause {
    /// There is no WAL.
    Empty,
    /// A file is missing or fails its integrity checks.
    Corrupt,
}
