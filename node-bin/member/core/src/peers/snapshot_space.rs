//! Makes room for an incoming snapshot database by having the WAL release its spare space when the disk is nearly full.

use std::{
    io,
    sync::{Arc, OnceLock, Weak},
};

use raft_node::Node;
use transport_core::raftpb::Message;
use transport_http::{SnapDir, SnapshotSink, SnapshotWriter};

use crate::error::ProposalResult;

/// Free space below which a transfer asks the WAL to release space. The margin gives the WAL time to do so.
const LOW_SPACE_BYTES: u64 = 16 << 20;

/// The snapshot directory of a member.
pub struct SnapshotSpace {
    /// The directory for received databases.
    pub dir: SnapDir,
    /// Set once the node is running.
    pub node: Arc<OnceLock<Weak<Node<ProposalResult>>>>,
}

impl SnapshotSink for SnapshotSpace {
    fn create(&self, message: &Message) -> io::Result<Box<dyn SnapshotWriter>> {
        self.dir.create(message)
    }

    fn free_bytes(&self) -> io::Result<Option<u64>> {
        let free = self.dir.free_bytes()?;
        if free.is_some_and(|free| free < LOW_SPACE_BYTES)
            && let Some(node) = self.node.get().and_then(Weak::upgrade)
        {
            node.reclaim_space();
        }
        Ok(free)
    }
}
