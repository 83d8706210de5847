//! Exhaustive alternatives to [`FaultDisk::crash`], which picks one outcome at random: what is certain to survive, and
//! what a crash can leave at each operation.

use std::{collections::BTreeMap, path::Path};

use super::{
    FaultDisk, ROOT, State,
    nodes::{Dir, File, Node},
    path_components,
};

/// Writes are cut at every multiple of this length. WAL records are aligned to it and longer than it, so that includes
/// every record boundary, and a point inside every record.
const CUT_BYTES: usize = 8;

/// The disk just before an operation.
#[derive(Clone)]
pub struct CrashPoint {
    nodes: BTreeMap<u64, Node>,
    next_inode: u64,
    /// The file, offset and data, if the operation is a write.
    pub(super) write: Option<(u64, usize, Vec<u8>)>,
}

impl CrashPoint {
    pub(super) fn capture(state: &State) -> Self {
        let mut nodes = state.nodes.clone();
        for node in nodes.values_mut() {
            if let Node::File(file) = node {
                file.lock = None;
            }
        }
        CrashPoint {
            nodes,
            next_inode: state.next_inode,
            write: None,
        }
    }

    /// Returns the disk after the process was killed before the operation.
    pub fn after_kill(&self) -> FaultDisk {
        FaultDisk::from_nodes(self.nodes.clone(), self.next_inode, 0)
    }

    /// Returns the disk after a power loss that has kept nothing that was unsynced.
    pub fn after_power_loss(&self) -> FaultDisk {
        let synced = |(inode, node): (&u64, &Node)| {
            let node = match node {
                Node::File(file) => Node::File(File {
                    content: file.durable.clone(),
                    durable: file.durable.clone(),
                    ..File::default()
                }),
                Node::Dir(dir) => Node::Dir(Dir {
                    names: dir.durable.clone(),
                    durable: dir.durable.clone(),
                    changes: Vec::new(),
                }),
            };
            (*inode, node)
        };
        FaultDisk::from_nodes(self.nodes.iter().map(synced).collect(), self.next_inode, 0)
    }

    /// Returns the disks after the process was killed during the write, each with the number of bytes written. Cuts that
    /// only add zeros to the previous one are left out.
    pub fn after_short_writes(&self) -> impl Iterator<Item = (usize, FaultDisk)> {
        self.write.iter().flat_map(|(inode, offset, data)| {
            let lengths = (CUT_BYTES..data.len()).step_by(CUT_BYTES);
            let lengths = lengths.filter(|end| data[end - CUT_BYTES..*end] != [0; CUT_BYTES]);
            lengths.map(|length| {
                let mut nodes = self.nodes.clone();
                if let Some(Node::File(file)) = nodes.get_mut(inode) {
                    file.write(&data[..length], *offset);
                }
                (length, FaultDisk::from_nodes(nodes, self.next_inode, 0))
            })
        })
    }
}

#[doc(hidden)]
impl FaultDisk {
    /// Returns the current state of the disk, which keeps running.
    pub fn crash_point(&self) -> CrashPoint {
        CrashPoint::capture(&self.state.lock())
    }

    /// Runs `action`, and returns a crash point for each operation that this disk performed during it.
    pub fn record(&self, action: impl FnOnce()) -> Vec<CrashPoint> {
        self.state.lock().crash_points = Some(Vec::new());
        action();
        self.state.lock().crash_points.take().unwrap_or_default()
    }

    /// Returns the names in a directory that are certain to survive a power loss, in ascending order.
    pub fn synced_names(&self, dir: &Path) -> Vec<String> {
        match self.state.lock().synced_node(dir) {
            Some(Node::Dir(dir)) => dir.durable.keys().cloned().collect(),
            _ => Vec::new(),
        }
    }

    /// Calls `read` with the contents that a file had at its last sync, if its name is certain to survive a power loss.
    pub fn read_synced(&self, path: &Path, read: impl FnOnce(&[u8])) {
        if let Some(Node::File(file)) = self.state.lock().synced_node(path) {
            read(&file.durable);
        }
    }
}

impl State {
    fn synced_node(&self, path: &Path) -> Option<&Node> {
        let mut node = self.nodes.get(&ROOT)?;
        for name in path_components(path) {
            let Node::Dir(dir) = node else {
                return None;
            };
            node = self.nodes.get(dir.durable.get(&name)?)?;
        }
        Some(node)
    }
}
