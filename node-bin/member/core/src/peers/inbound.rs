//! Handles Raft messages received from other members.
//!
//! A snapshot's database is verified before Raft sees the message, so installing it later only takes a rename.
//! Invariant: a message that Raft itself drops is acknowledged like any other, as in etcd.

use std::sync::{Arc, OnceLock, Weak};

use kvstore::Reader;
use raft_node::Node;
use raft_node_runtime::NodeAdapter;
use transport_core::{
    MemberId,
    raftpb::{Message, Snapshot},
};
use transport_http::{ProcessError, Raft, SnapshotStatus, Transport, TryProcess};

use super::received_databases::ReceivedDatabases;
use crate::error::ProposalResult;

/// The transport, connected to this member's raft node.
pub type PeerTransport = Transport<Inbound>;

/// Passes received messages to the raft node.
pub struct Inbound {
    /// Used to check whether a member has been removed.
    pub reader: Reader,
    /// Databases that arrived with snapshots.
    pub databases: Arc<ReceivedDatabases>,
    /// The Raft node, which is set once it is running. Until then, every message is rejected. The reference is weak
    /// because the node owns the transport, which owns this struct. A reference cycle would keep a stopped member's
    /// files open.
    pub node: Arc<OnceLock<Weak<Node<ProposalResult>>>>,
}

impl Raft for Inbound {
    async fn process(&self, message: Message) -> Result<(), ProcessError> {
        let check = |databases: Arc<ReceivedDatabases>, snapshot: &Snapshot, applied| {
            let result = databases.check(snapshot, applied);
            result.map_err(|error| ProcessError::Dropped(error.to_string()))
        };
        let node = NodeAdapter(&self.node);
        node.process(message, &self.databases, check).await
    }

    fn try_process(&self, message: Message) -> TryProcess {
        NodeAdapter(&self.node).try_process(message)
    }

    fn is_id_removed(&self, id: MemberId) -> bool {
        self.reader.is_removed(id)
    }

    fn report_unreachable(&self, id: MemberId) {
        NodeAdapter(&self.node).report_unreachable(id);
    }

    fn report_refused(&self, id: MemberId) {
        NodeAdapter(&self.node).report_refused(id);
    }

    fn report_snapshot(&self, id: MemberId, status: SnapshotStatus) {
        NodeAdapter(&self.node).report_snapshot(id, status);
    }
}
