//! The capacity limit of a [`FaultDisk`], for simulating a full disk.

use std::io;

use super::{FaultDisk, State, nodes::Node};

impl FaultDisk {
    /// Limits the total size of all files, in bytes. `None` removes the limit. An operation that would exceed it fails
    /// without any effect.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state.lock().capacity = bytes;
    }
}

impl State {
    /// Checks that there is enough space for a file to grow to `size` bytes.
    pub(super) fn check_space(&self, inode: u64, size: u64) -> io::Result<()> {
        let growth = size.saturating_sub(self.file_size(inode));
        if self.free_bytes().is_some_and(|free| growth > free) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    pub(super) fn free_bytes(&self) -> Option<u64> {
        let capacity = self.capacity?;
        let dirs = self.nodes.values().filter_map(|node| match node {
            Node::Dir(dir) => Some(dir),
            Node::File(_) => None,
        });
        let used: u64 = dirs
            .flat_map(|dir| dir.names.values())
            .map(|inode| self.file_size(*inode))
            .sum();
        Some(capacity.saturating_sub(used))
    }

    fn file_size(&self, inode: u64) -> u64 {
        self.file(inode).map_or(0, |file| file.content.len() as u64)
    }
}
