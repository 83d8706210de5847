#![doc = include_str!("../README.md")]
//! # The format
//!
//! A log is a directory of segments `%016x-%016x.wal` (sequence number, index of the next entry).
//!
//! Invariants: [`Wal::open`] finds everything that [`Wal::sync`] made durable. After a failed write or sync, the log
//! refuses further writes. Only the last segment may end in a torn write. etcd: server/storage/wal.

#![forbid(unsafe_code)]

use std::{io, path::PathBuf, time::Duration};

use transport_core::{
    ClusterId, MemberId,
    raftpb::{ConfState, Entry, HardState, SnapshotMetadata},
};

use crate::disk::DiskError;

pub mod disk;
mod frame;
mod mark;
mod metrics;
mod open;
mod prepare;
mod remains;
mod repair;
mod replay;
#[doc(hidden)]
pub mod salvage;
mod segment;
pub mod snap;
mod writer;
mod zeros;

pub use metrics::{WalMetrics, declared_metrics};
pub use replay::{entries, exists, snapshots, verify};
pub use writer::Wal;

/// etcd's segment size: 64 MB.
pub const SEGMENT_BYTES: u64 = 64 * 1000 * 1000;

/// Segments to keep: etcd's default for `--max-wals`.
pub const SEGMENTS_MAX: usize = 5;

/// What to do about a member whose files are damaged.
#[doc(hidden)]
pub const WAY_OUT: &str = "if the other members have a quorum, remove this member from the cluster and add it \
    again; otherwise restore a backup";

/// Shortest time between two equal warnings about a slow disk.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The owner of a log; stored at the start of every segment (etcd: etcdserverpb.Metadata).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Metadata {
    /// The member.
    pub node_id: MemberId,
    /// Its cluster.
    pub cluster_id: ClusterId,
}

/// The log's record of a snapshot that was taken or received (etcd: walpb.Snapshot).
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct WalSnapshot {
    /// Last entry in the snapshot.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// Term of that entry.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// Configuration at `index`. Required if `index` is above 0; missing in logs of etcd 3.4.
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

/// Options of a [`Wal`].
#[derive(Clone, Debug)]
pub struct WalOptions {
    /// Size of a new segment, in bytes. A larger batch makes a larger segment, and a disk that is almost full a smaller
    /// one.
    pub segment_bytes: u64,
    /// Largest number of segments to keep; 0 keeps all. Only released segments are removed, the oldest first.
    pub segments_max: usize,
    /// Which thread prepares the next segment.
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
    /// A background thread, in small steps.
    Background,
    /// The caller's thread. All operations then happen in a fixed order, for tests.
    Inline,
}

/// The contents of a log that was opened.
#[derive(Clone, Debug, PartialEq)]
pub struct Replay {
    /// The owner of the log.
    pub metadata: Metadata,
    /// The last hard state; all zeros if none was written.
    pub hard_state: HardState,
    /// Entries after the start snapshot, without gaps. Those above `hard_state.commit` may still be replaced.
    pub entries: Vec<Entry>,
    /// Snapshot records of all segments that were read, in order.
    pub snapshots: Vec<WalSnapshot>,
    /// The torn write that was removed, if there was one.
    pub repaired: Option<Repair>,
}

/// A torn write that [`Wal::open`] moved from the end of the last segment to a `.broken` file. It was never
/// acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repair {
    /// The segment.
    pub file: PathBuf,
    /// End of the valid records, in bytes.
    pub offset: u64,
    /// What was wrong with the next record.
    pub reason: &'static str,
}

/// Why the log cannot be created, opened or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WalError {
    /// The file system failed.
    #[error("wal: {action} {}: {source}", path.display())]
    Io {
        /// What was being done.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The disk is full. Nothing was written, and the call can be repeated.
    #[error("wal: no space for another segment in {}", dir.display())]
    Full {
        /// The log's directory.
        dir: PathBuf,
    },
    /// [`Wal::create`] found a log, or other files that it must not remove.
    #[error("wal: {} is not empty", dir.display())]
    Exists {
        /// The directory.
        dir: PathBuf,
    },
    /// No segment is old enough to contain the start snapshot.
    #[error("wal: no segment in {} reaches back to index {index}; {WAY_OUT}", dir.display())]
    SegmentNotFound {
        /// The directory.
        dir: PathBuf,
        /// Index of the start snapshot.
        index: u64,
    },
    /// There is a gap in the sequence of segments.
    #[error("wal: the segment after {} is missing; {WAY_OUT}", file.display())]
    SegmentMissing {
        /// The last segment before the gap.
        file: PathBuf,
    },
    /// The path of an open segment no longer names it, so no start would find what is written.
    #[error(
        "wal: {} was deleted, moved or replaced while the member ran; if it was moved, move it back before the next \
         start; {WAY_OUT}", file.display()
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
    /// The content is invalid, and not because of a crash. Nothing was changed.
    #[error("wal: {} is corrupt at offset {offset}: {reason}; {WAY_OUT}", file.display())]
    Corrupt {
        /// The segment.
        file: PathBuf,
        /// Position of the frame, in bytes.
        offset: u64,
        /// What is wrong with the frame.
        reason: String,
    },
    /// The log has no record of the start snapshot.
    #[error("wal: no record of the snapshot at index {index}, term {term}")]
    SnapshotNotFound {
        /// Index of the start snapshot.
        index: u64,
        /// Term of the start snapshot.
        term: u64,
    },
    /// The log records the start snapshot with another term.
    #[error("wal: the snapshot at index {index} has term {found} in the log, not {term}")]
    SnapshotMismatch {
        /// Index of the start snapshot.
        index: u64,
        /// Term of the start snapshot.
        term: u64,
        /// Term in the log.
        found: u64,
    },
    /// A snapshot from the leader has replaced the log after the start snapshot, because its entries were not the
    /// cluster's. Only that snapshot or a newer one can be the start.
    #[error(
        "wal: the log after index {start} was replaced by the snapshot at index {index}, term {term}"
    )]
    Replaced {
        /// Index of the start snapshot.
        start: u64,
        /// Index of the snapshot that is needed.
        index: u64,
        /// Term of the snapshot that is needed.
        term: u64,
    },
    /// The records would make the log unreadable. Nothing was written.
    #[error("wal: refused to write: {0}")]
    Refused(String),
    /// An earlier write or sync failed. The log must be opened again to find out what is on disk.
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
