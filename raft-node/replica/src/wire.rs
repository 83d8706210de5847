//! Raft's messages between the node and the transport, in both directions.

use std::sync::Arc;

use raft_node::{MemberId, Message};
use transport_core::raftpb::MessageType;
use transport_http::{OutgoingSnapshot, ProcessError, Raft, SnapshotStatus, Transport, Tried};

use crate::{
    join,
    shared::Shared,
    snapshots::{Reader, SnapshotFile, Snapshots},
    state::Application,
};

/// The transport of a replica.
pub(crate) type Peers<S> = Transport<Inbound<S>>;

/// Passes received messages to the node.
pub(crate) struct Inbound<S: Application> {
    pub shared: Arc<Shared<S>>,
    pub snapshots: Snapshots,
}

impl<S: Application> Raft for Inbound<S> {
    async fn process(&self, message: Message) -> Result<(), ProcessError> {
        if !self.shared.hears() {
            return Err(ProcessError::Dropped(
                "this member still checks its directory".into(),
            ));
        }
        let node = self.shared.node().ok_or(ProcessError::Stopped)?;
        let index = message
            .snapshot
            .as_ref()
            .map_or(0, |snapshot| snapshot.index());
        // Raft ignores an old snapshot. A new one that has come without its file would be recorded, and end this member.
        if message.kind() == Some(MessageType::Snapshot) && index > node.status().applied {
            let (disk, path) = (self.snapshots.disk.clone(), self.snapshots.path(index));
            let exists = tokio::task::spawn_blocking(move || disk.exists(&path)).await;
            if !matches!(exists, Ok(Ok(true))) {
                return Err(ProcessError::Dropped("the snapshot has no file".into()));
            }
        }
        join::step(&node, message).await
    }

    fn try_process(&self, message: Message) -> Tried {
        if !self.shared.hears() && message.kind() != Some(MessageType::Snapshot) {
            // Raft repeats what is lost.
            return Tried::Done(Ok(()));
        }
        join::try_step(self.shared.node().as_deref(), message)
    }

    fn is_id_removed(&self, id: MemberId) -> bool {
        self.shared.membership.read().is_removed(id)
    }

    fn report_unreachable(&self, id: MemberId) {
        if let Some(node) = self.shared.node() {
            node.report_unreachable(id);
        }
    }

    fn report_snapshot(&self, id: MemberId, status: SnapshotStatus) {
        if let Some(node) = self.shared.node() {
            node.report_snapshot(id, status == SnapshotStatus::Finish);
        }
    }
}

/// Passes the node's messages to the transport.
pub(crate) struct Outbound<S: Application> {
    pub shared: Arc<Shared<S>>,
    pub peers: Peers<S>,
}

impl<S: Application> raft_node::Transport<Arc<SnapshotFile>> for Outbound<S> {
    fn send(&self, messages: Vec<Message>) {
        self.peers.send(messages);
    }

    fn send_snapshot(&self, message: Message, file: Arc<SnapshotFile>) {
        let source = Box::new(Reader::new(file));
        self.peers.send_snapshot(OutgoingSnapshot {
            message,
            source,
            done: None,
        });
    }

    fn is_removed(&self, id: MemberId) -> bool {
        self.shared.membership.read().is_removed(id)
    }
}
