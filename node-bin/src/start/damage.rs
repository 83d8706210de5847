//! Which refusals to start mean that the member's data is damaged or lost.
//!
//! Invariant: an error of the system is never damage. The first matches have no wildcard, so a new error must be sorted in.

use kvstore::{OpenError, backend::BackendError};
use node_member::bootstrap::boot::BootError;
use raft_node::{DurableLogError, snap::SnapError, wal::WalError};

use super::StartError;

/// What the log says beside such a refusal.
pub const DAMAGE_HELP: &str = "with --self-heal, a member replaces itself while a majority of the others works; without \
    them, `etcdutl repair --data-dir DIR` says what is damaged, and saves what is whole";

impl StartError {
    /// Whether this member's data is damaged or lost. Errors of the system, of the flags and of versions are not.
    pub fn is_damage(&self) -> bool {
        use StartError::*;
        match self {
            Boot(error) => of_boot(error),
            Log(error) => of_log(error),
            Store(error) => of_store(error),
            Node(error) => of_node(error),
            DatabaseMissing(_) | LogLost { .. } | Inconsistent(_) => true,
            Listen(_) | Files(_) | Conversion(_) | Version(_) | Tls(_) | Transport(_)
            | Threads(_) | Tokens(_) | Discovery(..) | Collector(_) | Url(_) => false,
        }
    }
}

fn of_boot(error: &BootError) -> bool {
    use BootError::*;
    match error {
        Log(error) => of_log(error),
        Bootstrapped(_) => true,
        Cluster(_)
        | Join(_)
        | Registry(_)
        | Srv(_)
        | Unlisted(_)
        | OtherMember { .. }
        | V2Data(_)
        | LogOfOtherMember { .. }
        | Interrupted(_)
        | Directory { .. } => false,
    }
}

fn of_log(error: &DurableLogError) -> bool {
    use WalError::*;
    matches!(
        error,
        DurableLogError::Wal(
            SegmentNotFound { .. }
                | SegmentMissing { .. }
                | Corrupt { .. }
                | SnapshotNotFound { .. }
                | SnapshotMismatch { .. }
                | Replaced { .. }
        ) | DurableLogError::Snap(SnapError::Broken { .. })
            | DurableLogError::SnapshotLost { .. }
            | DurableLogError::Unrelated { .. }
            | DurableLogError::Lost(_)
    )
}

fn of_store(error: &OpenError) -> bool {
    match error {
        OpenError::Backend { source, .. } => matches!(source, BackendError::Damaged(_)),
        OpenError::Damaged { .. } | OpenError::IndexMismatch { .. } => true,
        OpenError::Io { .. } | OpenError::Fatal(_) | OpenError::Thread(..) => false,
    }
}

fn of_node(error: &raft_node::StartError) -> bool {
    use raft_node::StartError::*;
    match error {
        LogLost { .. } | Mismatch { .. } | Damaged(_) => true,
        Storage(error) => of_log(error),
        // The received database is missing or damaged. This error keeps its cause only as text.
        Snapshot(error) => {
            error.action.contains("doesn't exist") || error.reason.contains("damaged")
        }
        _ => false,
    }
}
