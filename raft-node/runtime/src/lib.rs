//! Runs a `raft-node` over `transport-http`: the thread that they share, the adapter between them, and the split-brain
//! guards.
//!
//! This crate is internal to `raft-node-replica` and `node-bin`, and its API may change in any release.

#![forbid(unsafe_code)]

pub mod bootstrap_guard;
pub mod marker;
mod raft_runtime;

use std::sync::{Arc, OnceLock, Weak};

use raft_node::{MemberId, Message, Node, Snapshot, StepError};
use transport_core::raftpb::MessageType;
use transport_http::{
    OutgoingSnapshot, ProcessError, Raft, SnapshotSource, SnapshotStatus, Transport, TryProcess,
};

pub use crate::raft_runtime::RaftRuntime;

/// Implements the methods of [`Raft`] on top of a node. The transport starts first, so the node may not be running yet.
pub struct NodeAdapter<'a, R>(pub &'a OnceLock<Weak<Node<R>>>);

impl<R: Send + 'static> NodeAdapter<'_, R> {
    fn node(&self) -> Option<Arc<Node<R>>> {
        self.0.get()?.upgrade()
    }

    /// Implements [`Raft::process`]. For a new snapshot, `check` is first called on a blocking thread with `files` and
    /// the applied index. Without this check, raft could record a snapshot whose file is invalid, and the member would
    /// fail.
    pub async fn process<F: Clone + Send + 'static>(
        self,
        message: Message,
        files: &F,
        check: fn(F, &Snapshot, u64) -> Result<(), ProcessError>,
    ) -> Result<(), ProcessError> {
        let node = self.node().ok_or(ProcessError::Stopped)?;
        if message.kind() == Some(MessageType::Snapshot) {
            let snapshot = message.snapshot.clone().unwrap_or_default();
            let files = files.clone();
            let applied = node.status().applied;
            // An old snapshot needs no check, because raft ignores it and replies with this member's log position.
            if snapshot.index() > applied {
                let check_task =
                    tokio::task::spawn_blocking(move || check(files, &snapshot, applied));
                check_task.await.map_err(|error| {
                    ProcessError::Dropped(format!(
                        "the check of a received snapshot panicked: {error}"
                    ))
                })??;
            }
        }
        step(&node, message).await
    }

    /// Implements [`Raft::try_process`].
    pub fn try_process(self, message: Message) -> TryProcess {
        try_step(self.node().as_deref(), message)
    }

    /// Implements [`Raft::report_unreachable`].
    pub fn report_unreachable(self, id: MemberId) {
        if let Some(node) = self.node() {
            node.report_unreachable(id);
        }
    }

    /// Implements [`Raft::report_refused`].
    pub fn report_refused(self, id: MemberId) {
        if let Some(node) = self.node() {
            node.report_connection_refused(id);
        }
    }

    /// Implements [`Raft::report_snapshot`].
    pub fn report_snapshot(self, id: MemberId, status: SnapshotStatus) {
        if let Some(node) = self.node() {
            node.report_snapshot(id, status == SnapshotStatus::Finish);
        }
    }
}

/// Sends a node's snapshot. The outcome is reported through [`Raft::report_snapshot`].
pub fn send_snapshot<R: Raft>(
    peers: &Transport<R>,
    message: Message,
    source: impl SnapshotSource + 'static,
) {
    peers.send_snapshot(OutgoingSnapshot::new(message, source));
}

/// Implements [`Raft::process`] for a node. The caller must validate a snapshot's file first.
pub async fn step<R: Send + 'static>(node: &Node<R>, message: Message) -> Result<(), ProcessError> {
    node.step(message).await.map_err(to_process_error)
}

/// Implements [`Raft::try_process`] for a node that may not be running. Snapshots return `Busy`, because they have to
/// be validated first.
pub fn try_step<R: Send + 'static>(node: Option<&Node<R>>, message: Message) -> TryProcess {
    if message.kind() == Some(MessageType::Snapshot) {
        return TryProcess::Busy(message);
    }
    let Some(node) = node else {
        return TryProcess::Done(Err(ProcessError::Stopped));
    };
    let mut message = Some(message);
    match (node.step_now(&mut message), message) {
        (Err(StepError::Full), Some(message)) => TryProcess::Busy(message),
        (outcome, _) => TryProcess::Done(outcome.map_err(to_process_error)),
    }
}

fn to_process_error(error: StepError) -> ProcessError {
    match error {
        StepError::Removed(id) => ProcessError::Removed(id),
        StepError::NotForUs(id) => ProcessError::NotForUs(id),
        StepError::Stopped => ProcessError::Stopped,
        other => ProcessError::Dropped(other.to_string()),
    }
}
