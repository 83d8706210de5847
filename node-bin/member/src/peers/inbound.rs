//! raft messages that arrive from other members.
//!
//! The database of a snapshot is checked before raft sees the message, so installing it later only renames a file.
//! Invariant: a message that raft drops by its own rules is acknowledged like any other, as in Go's node.

use std::sync::{Arc, OnceLock, Weak};

use kvstore::Reader;
use raft_node::Node;
use raft_node_replica::join;
use transport_core::{
    MemberId,
    raftpb::{Message, MessageType},
};
use transport_http::{ProcessError, Raft, SnapshotStatus, Transport, Tried};

use super::received_databases::ReceivedDatabases;
use crate::error::ProposalResult;

/// The transport, connected to this member's raft node.
pub type PeerTransport = Transport<Inbound>;

/// Passes received messages to the raft node.
pub struct Inbound {
    /// Knows which members were removed.
    pub reader: Reader,
    /// Databases that arrived with snapshots.
    pub databases: Arc<ReceivedDatabases>,
    /// Set once the node runs; until then every message is refused. Weak, because the node keeps the transport, which
    /// keeps this: a stopped member must free its files.
    pub node: Arc<OnceLock<Weak<Node<ProposalResult>>>>,
}

impl Raft for Inbound {
    async fn process(&self, message: Message) -> Result<(), ProcessError> {
        let Some(node) = self.node() else {
            return Err(ProcessError::Stopped);
        };
        if message.kind() == Some(MessageType::Snapshot) {
            self.check_database(&message, node.status().applied).await?;
        }
        join::step(&node, message).await
    }

    fn try_process(&self, message: Message) -> Tried {
        join::try_step(self.node().as_deref(), message)
    }

    fn is_id_removed(&self, id: MemberId) -> bool {
        self.reader.is_removed(id)
    }

    fn report_unreachable(&self, id: MemberId) {
        if let Some(node) = self.node() {
            node.report_unreachable(id);
        }
    }

    fn report_snapshot(&self, id: MemberId, status: SnapshotStatus) {
        if let Some(node) = self.node() {
            node.report_snapshot(id, status == SnapshotStatus::Finish);
        }
    }
}

impl Inbound {
    fn node(&self) -> Option<Arc<Node<ProposalResult>>> {
        self.node.get()?.upgrade()
    }

    async fn check_database(&self, message: &Message, applied: u64) -> Result<(), ProcessError> {
        let snapshot = message.snapshot.clone().unwrap_or_default();
        let index = snapshot.metadata.as_ref().map_or(0, |m| m.index);
        if index <= applied {
            // raft ignores an old snapshot and replies with this member's log position.
            return Ok(());
        }
        let databases = self.databases.clone();
        let checked =
            tokio::task::spawn_blocking(move || databases.check(&snapshot, applied)).await;
        match checked {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(ProcessError::Dropped(error.to_string())),
            Err(error) => Err(ProcessError::Dropped(format!(
                "the check of a received database panicked: {error}"
            ))),
        }
    }
}
