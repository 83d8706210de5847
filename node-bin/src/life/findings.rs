//! Which failures mean that the member's data is damaged or lost.
//!
//! Invariant: an error of the system, of the flags or of versions is never damage. The first matches have no wildcard, so a
//! new error must be sorted in.

use kvstore::{FatalError, OpenError, backend::BackendError};
use node_member::{
    bootstrap::{boot::BootError, lost_data},
    healing::{Cause, Finding},
    server::RunningMember,
};
use raft_node::{DurableLogError, snap::SnapError, wal::WalError};

use crate::start::StartError;

/// The finding, if a member cannot start because of its data.
pub(super) fn at_start(error: &StartError) -> Option<Finding> {
    use StartError::*;
    let is_damage = match error {
        Boot(BootError::Log(DurableLogError::Lost(note))) => blames_this_member(note),
        Boot(error) => of_boot(error),
        Log(error) => of_log(error),
        Store(error) => of_store(error),
        Node(error) => of_node(error),
        DatabaseMissing(_) | LogLost { .. } => true,
        // One member that differs does not show which of the two is wrong.
        Inconsistent(_) => false,
        Listen(_) | Files(_) | Conversion(_) | Version(_) | Tls(_) | Transport(_) | Threads(_)
        | Tokens(_) | Discovery(..) | Collector(_) | Url(_) => false,
    };
    let cause = match error {
        Boot(BootError::Bootstrapped(_)) => Cause::Empty,
        Boot(BootError::Log(DurableLogError::Lost(_))) => Cause::Lost,
        _ => Cause::Damaged,
    };
    let reason = error.to_string();
    is_damage.then_some(Finding { cause, reason })
}

/// The finding, if a running member has ended because of its data.
pub(super) fn at_end(member: &RunningMember, reason: String) -> Option<Finding> {
    let note = lost_data::check(&member.config, member.id()).err();
    let cause = if note.is_some_and(|note| blames_this_member(&note.to_string())) {
        Cause::Lost
    } else if is_damaged_row(&reason) {
        Cause::Damaged
    } else {
        return None;
    };
    Some(Finding { cause, reason })
}

/// Whether a note of lost data shows that the loss is here. If the leader only has other entries than those that are
/// committed here, the majority may have lost data, and this member may have the last copy.
fn blames_this_member(note: &str) -> bool {
    ["as stored here", "it started empty", "differs from that of"]
        .iter()
        .any(|sign| note.contains(sign))
}

/// The store keeps the cause of a failed read only as text.
fn is_damaged_row(reason: &str) -> bool {
    let failed_read = FatalError::Read(String::new()).to_string();
    (reason.split_once(&failed_read)).is_some_and(|(_, cause)| cause.contains(" is damaged"))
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

#[cfg(test)]
mod tests {
    use std::io;

    use kvstore::ApplyError;

    use super::*;

    #[test]
    fn a_damaged_page_is_a_finding_and_an_error_of_the_disk_is_none() {
        let failed = |error: BackendError| FatalError::Read(ApplyError::from(error).to_string());
        let is_finding = |error| is_damaged_row(&failed(error).to_string());
        assert!(is_finding(BackendError::Damaged("page 7".into())));
        assert!(!is_finding(io::Error::from_raw_os_error(5).into()));
        let commit = FatalError::Commit("the file is damaged".into());
        assert!(!is_damaged_row(&commit.to_string()));
    }
}
