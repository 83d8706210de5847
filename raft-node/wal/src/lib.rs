#![doc = include_str!("../README.md")]
//! # On-disk format
//!
//! A log is a directory of segment files named `%016x-%016x.wal`. The first number is the segment's sequence number.
//! The second is the index of the next entry at the time the segment was created.
//!
//! Invariants: [`Wal::open`] recovers everything that [`Wal::sync`] made durable. After a failed write or sync, the log
//! rejects further writes. Only the last segment may end in a torn write. etcd: server/storage/wal.

#![forbid(unsafe_code)]

use std::{io, path::PathBuf, time::Duration};

use transport_core::{
    ClusterId, MemberId,
    raftpb::{ConfState, Entry, HardState, SnapshotMetadata},
};

use crate::disk::DiskError;

#[doc(hidden)]
pub mod commit;
pub mod disk;
mod frame;
mod metrics;
mod open;
mod prepare;
#[doc(hidden)]
pub mod reader;
mod repair;
mod replay;
#[doc(hidden)]
pub mod salvage;
mod segment;
pub mod snap;
mod snapshot_records;
mod sync_mark;
#[cfg(feature = "test-util")]
#[doc(hidden)]
pub mod synced;
mod torn_tail;
mod writer;
mod zero_fill;

pub use metrics::{WalMetrics, declared_metrics};
pub use replay::{entries, exists, verify};
pub use snapshot_records::{snapshots, snapshots_since};
#[doc(hidden)]
pub use writer::Retention;
pub use writer::Wal;

/// etcd's segment size: 64 MB.
pub const SEGMENT_BYTES: u64 = 64 * 1000 * 1000;

/// Default number of segments to retain, matching etcd's `--max-wals`.
pub const SEGMENTS_MAX: usize = 5;

/// Recovery advice, appended to error messages about a member's corrupt files.
#[doc(hidden)]
pub const RECOVERY_ADVICE: &str = "if the other members have a quorum, remove this member from the cluster and add it \
    again; otherwise restore a backup";

/// Minimum interval between repeated warnings about a slow disk.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Identifies the member that owns a log. It is stored at the start of every segment (etcd: etcdserverpb.Metadata).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Metadata {
    /// The member ID.
    pub node_id: MemberId,
    /// The cluster ID.
    pub cluster_id: ClusterId,
}

/// The WAL record for a snapshot that was taken or received (etcd: walpb.Snapshot).
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct WalSnapshot {
    /// Index of the last entry in the snapshot.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// Term of that entry.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// The configuration at `index`. Required if `index` is above 0, but absent from logs written by etcd 3.4.
    #[prost(message, optional, tag = "3")]
    pub conf_state: Option<ConfState>,
}

impl From<SnapshotMetadata> for WalSnapshot {
    fn from(metadata: SnapshotMetadata) -> Self {
        WalSnapshot {
            index: metadata.index,
            term: metadata.term,
            conf_state: metadata.conf_state,
        }
    }
}

/// Options for a [`Wal`].
#[derive(Clone, Debug)]
pub struct WalOptions {
    /// Size of a new segment, in bytes. A segment is made larger to fit an oversized batch, and smaller if the disk is
    /// nearly full.
    pub segment_bytes: u64,
    /// Number of segments to retain; 0 retains all. Only segments that `Wal::release_to` has released are removed,
    /// oldest first.
    pub segments_max: usize,
    /// Which thread preallocates the next segment.
    pub prepare: Prepare,
    /// Metric handles.
    pub metrics: WalMetrics,
}

impl Default for WalOptions {
    fn default() -> Self {
        WalOptions {
            segment_bytes: SEGMENT_BYTES,
            segments_max: SEGMENTS_MAX,
            prepare: Prepare::Background,
            metrics: WalMetrics::default(),
        }
    }
}

/// Which thread creates, truncates and removes segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prepare {
    /// A background thread, which works in small steps.
    Background,
    /// The caller's thread. This makes the order of operations deterministic, which is useful in tests.
    Inline,
}

/// The contents recovered when a log is opened.
#[derive(Clone, Debug, PartialEq)]
pub struct Replay {
    /// The owner of the log.
    pub metadata: Metadata,
    /// The last hard state, or all zeros if none was written.
    pub hard_state: HardState,
    /// The contiguous entries after the snapshot that replay started from. Those above `hard_state.commit` may still be
    /// overwritten.
    pub entries: Vec<Entry>,
    /// The snapshot records from all segments that were read, in order.
    pub snapshots: Vec<WalSnapshot>,
    /// The torn write that was removed, if there was one.
    pub repaired: Option<Repair>,
}

/// A torn write that [`Wal::open`] moved from the end of the last segment to a `.broken` file. Its contents were never
/// acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repair {
    /// The segment.
    pub file: PathBuf,
    /// Byte offset of the end of the valid records.
    pub offset: u64,
    /// What was wrong with the record at `offset`.
    pub reason: &'static str,
}

/// An error creating, opening or writing the log.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WalError {
    /// A file system operation failed.
    #[error("wal: {action} {}: {source}", path.display())]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The disk is full. Nothing was written, and the operation can be retried.
    #[error("wal: no space for another segment in {}", dir.display())]
    Full {
        /// The log's directory.
        dir: PathBuf,
    },
    /// [`Wal::create`] found an existing log, or other files that it must not remove.
    #[error("wal: {} is not empty", dir.display())]
    Exists {
        /// The directory.
        dir: PathBuf,
    },
    /// No segment is old enough to contain the start snapshot, which is the snapshot that replay was asked to start
    /// from.
    #[error("wal: the segment in {} that contains index {index} is missing; {RECOVERY_ADVICE}", dir.display())]
    SegmentNotFound {
        /// The directory.
        dir: PathBuf,
        /// Index of the start snapshot.
        index: u64,
    },
    /// There is a gap in the sequence of segments.
    #[error("wal: the segment after {} is missing; {RECOVERY_ADVICE}", file.display())]
    SegmentMissing {
        /// The last segment before the gap.
        file: PathBuf,
    },
    /// An open segment was deleted, moved or replaced, so data written to it would not be found after a restart.
    #[error(
        "wal: {} was deleted, moved or replaced while the member ran; if it was moved, move it back before the next \
         start; {RECOVERY_ADVICE}", file.display()
    )]
    SegmentGone {
        /// The segment.
        file: PathBuf,
    },
    /// The log is open in another process, or through another handle.
    #[error("wal: {} is locked: another process uses this data directory", file.display())]
    Locked {
        /// The segment.
        file: PathBuf,
    },
    /// The log is corrupt in a way that a crash cannot explain. No file was modified.
    #[error("wal: {} is corrupt at offset {offset}: {reason}; {RECOVERY_ADVICE}", file.display())]
    Corrupt {
        /// The segment.
        file: PathBuf,
        /// Byte offset of the frame.
        offset: u64,
        /// What is wrong with the frame.
        reason: String,
    },
    /// The log has no record of the snapshot that replay was asked to start from.
    #[error("wal: no record of the snapshot at index {index}, term {term}")]
    SnapshotNotFound {
        /// Index of the start snapshot.
        index: u64,
        /// Term of the start snapshot.
        term: u64,
    },
    /// The log records a different term for the snapshot that replay was asked to start from.
    #[error("wal: the snapshot at index {index} has term {found} in the log, not {term}")]
    SnapshotMismatch {
        /// Index of the start snapshot.
        index: u64,
        /// Term of the start snapshot.
        term: u64,
        /// Term in the log.
        found: u64,
    },
    /// The entries after the start snapshot conflicted with the leader's log, and were replaced by a snapshot from the
    /// leader. Replay must start from the leader's snapshot or a newer one.
    #[error(
        "wal: the log after index {start} was replaced by the snapshot at index {index}, term {term}"
    )]
    Replaced {
        /// Index of the start snapshot.
        start: u64,
        /// Index of the required snapshot.
        index: u64,
        /// Term of the required snapshot.
        term: u64,
    },
    /// The write was rejected because its records would make the log unreadable. Nothing was written.
    #[error("wal: refused to write: {0}")]
    Refused(String),
    /// An earlier write or sync failed. The log must be reopened to determine what reached the disk.
    #[error("wal: an earlier write failed; the log must be reopened")]
    Failed,
}

impl From<DiskError> for WalError {
    fn from(error: DiskError) -> Self {
        WalError::Io {
            action: error.action,
            path: error.path,
            source: error.source,
        }
    }
}
