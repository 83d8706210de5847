//! Adapters that carry raft messages between the node and the transport, in both directions.

use std::sync::Arc;

use raft_node::{Leadership, MemberId, Message, Snapshot};
use raft_node_runtime::{NodeAdapter, send_snapshot};
use transport_core::raftpb::MessageType;
use transport_http::{ProcessError, Raft, SnapshotStatus, Transport, TryProcess};

use crate::{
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
        if !self.shared.accepts_message(&message) {
            return Err(ProcessError::Dropped(
                "this member is still verifying its data directory".into(),
            ));
        }
        let check = |snapshots: Snapshots, snapshot: &Snapshot, _| match snapshots
            .disk
            .exists(&snapshots.path(snapshot.index()))
        {
            Ok(true) => Ok(()),
            _ => Err(ProcessError::Dropped(
                "the snapshot message arrived without a snapshot file".into(),
            )),
        };
        let node = NodeAdapter(&self.shared.node);
        node.process(message, &self.snapshots, check).await
    }

    fn try_process(&self, message: Message) -> TryProcess {
        if !self.shared.accepts_message(&message) && message.kind() != Some(MessageType::Snapshot) {
            // Drop the message. Raft retransmits whatever is lost.
            return TryProcess::Done(Ok(()));
        }
        NodeAdapter(&self.shared.node).try_process(message)
    }

    fn is_id_removed(&self, id: MemberId) -> bool {
        self.shared.membership.read().is_removed(id)
    }

    fn report_unreachable(&self, id: MemberId) {
        NodeAdapter(&self.shared.node).report_unreachable(id);
    }

    fn report_refused(&self, id: MemberId) {
        NodeAdapter(&self.shared.node).report_refused(id);
    }

    fn report_snapshot(&self, id: MemberId, status: SnapshotStatus) {
        NodeAdapter(&self.shared.node).report_snapshot(id, status);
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
        send_snapshot(&self.peers, message, Reader::new(file));
    }

    fn leadership(&self, leadership: Leadership) {
        self.peers.set_leader(leadership.term, leadership.leader);
    }

    fn carries_commit_term(&self) -> bool {
        true
    }

    fn continues_snapshots(&self) -> bool {
        true
    }

    fn is_removed(&self, id: MemberId) -> bool {
        self.shared.membership.read().is_removed(id)
    }
}
