//! Fault injection for tests: an in-memory file system that simulates power loss and I/O errors.
//!
//! Invariant: the same seed and the same sequence of calls produce the same disk contents.

use std::{
    collections::BTreeMap,
    io,
    path::{Component, Path},
    sync::Arc,
};

use parking_lot::{Condvar, Mutex};

#[doc(hidden)]
pub use self::crash_points::CrashPoint;
use self::{
    handle::FaultFile,
    nodes::{Dir, File, NameChange, Node, Random},
};
use super::{Access, Disk, DiskFile};

mod crash_points;
mod handle;
mod nodes;
mod space;

const ROOT: u64 = 0;

/// A schedule of faults to inject. Operations are numbered from 1; see [`FaultDisk::operations`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Plan {
    /// Power is lost in the middle of this operation, and all later operations fail.
    pub stop_at: Option<u64>,
    /// This operation fails, possibly after taking partial effect.
    pub fail_at: Option<(u64, io::ErrorKind)>,
}

/// An in-memory file system with fault injection. Clones share the same contents.
///
/// Writes are visible immediately and durable after a sync. The seed determines which unsynced changes survive a
/// [`crash`](FaultDisk::crash). Each 512-byte sector is left with one of the contents that it has had since the last
/// sync, and each file with one of the lengths. Each directory keeps its changes up to a random point. A rename across
/// directories syncs both directories, so that it is atomic.
///
/// Use a [`Plan`] to inject faults. As on Linux, a failed sync marks the data as clean even though it is not durable.
#[derive(Clone)]
pub struct FaultDisk {
    state: Arc<Mutex<State>>,
    /// Wakes stalled syncs.
    resumed: Arc<Condvar>,
}

struct State {
    /// An ordered map, so that the outcome of a crash depends only on the seed.
    nodes: BTreeMap<u64, Node>,
    next_inode: u64,
    next_handle: u64,
    random: Random,
    plan: Plan,
    operations: u64,
    stopped: bool,
    /// Whether file syncs block.
    stalled: bool,
    /// Maximum total size of all files.
    capacity: Option<u64>,
    /// Set during [`FaultDisk::record`].
    crash_points: Option<Vec<CrashPoint>>,
}

impl FaultDisk {
    /// Creates an empty disk.
    pub fn new(seed: u64) -> Self {
        let nodes = BTreeMap::from([(ROOT, Node::Dir(Dir::default()))]);
        FaultDisk::from_nodes(nodes, ROOT + 1, seed)
    }

    fn from_nodes(nodes: BTreeMap<u64, Node>, next_inode: u64, seed: u64) -> Self {
        let state = State {
            nodes,
            next_inode,
            next_handle: 1,
            random: Random(seed),
            plan: Plan::default(),
            operations: 0,
            stopped: false,
            stalled: false,
            capacity: None,
            crash_points: None,
        };
        FaultDisk {
            state: Arc::new(Mutex::new(state)),
            resumed: Arc::default(),
        }
    }

    /// Sets the faults to inject.
    pub fn plan(&self, plan: Plan) {
        self.state.lock().plan = plan;
    }

    /// Blocks every file sync until this is called again with `false`.
    pub fn stall(&self, stalled: bool) {
        self.state.lock().stalled = stalled;
        self.resumed.notify_all();
    }

    /// Returns the number of modifying operations and syncs so far.
    pub fn operations(&self) -> u64 {
        self.state.lock().operations
    }

    /// Returns whether the disk has stopped accepting operations, for example because it reached `Plan::stop_at`.
    pub fn is_stopped(&self) -> bool {
        self.state.lock().stopped
    }

    /// Simulates a power loss. Returns a disk with the surviving data, no plan, and an operation count of 0.
    pub fn crash(&self) -> FaultDisk {
        let state = &mut *self.state.lock();
        state.stopped = true;
        let State { nodes, random, .. } = state;
        let survivors = nodes.iter().map(|(inode, node)| {
            let survivor = match node {
                Node::File(file) => Node::File(file.after_crash(random)),
                Node::Dir(dir) => Node::Dir(dir.after_crash(random)),
            };
            (*inode, survivor)
        });
        let survivors = survivors.collect();
        FaultDisk::from_nodes(survivors, state.next_inode, state.random.next())
    }

    /// Simulates killing the process. Returns the disk as the next process sees it, with everything that was written.
    /// Unsynced data may still be lost in a later crash.
    pub fn kill(&self) -> FaultDisk {
        let state = &mut *self.state.lock();
        state.stopped = true;
        let mut nodes = state.nodes.clone();
        for node in nodes.values_mut() {
            if let Node::File(file) = node {
                file.lock = None;
            }
        }
        FaultDisk::from_nodes(nodes, state.next_inode, state.random.next())
    }

    /// Returns the current contents of a file.
    pub fn content(&self, path: &Path) -> io::Result<Vec<u8>> {
        let state = self.state.lock();
        let inode = state.resolve(path)?;
        state.file(inode).map(|file| file.content.clone())
    }

    /// Replaces the contents of a file and makes them durable. This does not count as an operation and never triggers a
    /// fault.
    pub fn set_content(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.state.lock();
        let inode = match state.resolve(path) {
            Ok(inode) => inode,
            Err(_) => state.create(path)?,
        };
        let (dir, _) = state.resolve_parent(path)?;
        state.dir(dir)?.sync();
        let file = state.file_mut(inode)?;
        file.content = bytes.to_vec();
        file.durable = bytes.to_vec();
        file.dirty.clear();
        file.lengths.clear();
        Ok(())
    }
}

impl std::fmt::Debug for FaultDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FaultDisk")
    }
}

impl State {
    /// Counts an operation and returns the result that the fault plan assigns to it. If the inner result is an error,
    /// the caller applies the operation only partially.
    fn start_operation(&mut self) -> io::Result<io::Result<()>> {
        self.check_running()?;
        if let Some(mut points) = self.crash_points.take() {
            points.push(CrashPoint::capture(self));
            self.crash_points = Some(points);
        }
        self.operations += 1;
        if self.plan.stop_at == Some(self.operations) {
            self.stopped = true;
            return Ok(Err(stopped_error()));
        }
        let failure = self
            .plan
            .fail_at
            .filter(|(operation, _)| *operation == self.operations);
        let injected = |(_, kind)| Err(io::Error::new(kind, "injected"));
        Ok(failure.map_or(Ok(()), injected))
    }

    fn check_running(&self) -> io::Result<()> {
        if self.stopped {
            return Err(stopped_error());
        }
        Ok(())
    }

    fn resolve(&self, path: &Path) -> io::Result<u64> {
        let mut inode = ROOT;
        for name in path_components(path) {
            let Some(Node::Dir(dir)) = self.nodes.get(&inode) else {
                return Err(io::ErrorKind::NotADirectory.into());
            };
            inode = *dir.names.get(&name).ok_or(io::ErrorKind::NotFound)?;
        }
        Ok(inode)
    }

    fn resolve_parent(&self, path: &Path) -> io::Result<(u64, String)> {
        let mut names = path_components(path);
        let last = names.pop().ok_or(io::ErrorKind::InvalidInput)?;
        let dir: std::path::PathBuf = names.iter().collect();
        Ok((self.resolve(&dir)?, last))
    }

    fn dir(&mut self, inode: u64) -> io::Result<&mut Dir> {
        match self.nodes.get_mut(&inode) {
            Some(Node::Dir(dir)) => Ok(dir),
            _ => Err(io::ErrorKind::NotADirectory.into()),
        }
    }

    fn file(&self, inode: u64) -> io::Result<&File> {
        match self.nodes.get(&inode) {
            Some(Node::File(file)) => Ok(file),
            _ => Err(io::ErrorKind::IsADirectory.into()),
        }
    }

    fn file_mut(&mut self, inode: u64) -> io::Result<&mut File> {
        match self.nodes.get_mut(&inode) {
            Some(Node::File(file)) => Ok(file),
            _ => Err(io::ErrorKind::IsADirectory.into()),
        }
    }

    fn create(&mut self, path: &Path) -> io::Result<u64> {
        if let Ok(inode) = self.resolve(path) {
            self.file_mut(inode)?.set_length(0);
            return Ok(inode);
        }
        self.add(path, Node::File(File::default()))
    }

    fn add(&mut self, path: &Path, node: Node) -> io::Result<u64> {
        let (dir, name) = self.resolve_parent(path)?;
        let inode = self.next_inode;
        self.next_inode += 1;
        self.nodes.insert(inode, node);
        self.dir(dir)?.change(NameChange::Set(name, inode));
        Ok(inode)
    }
}

fn path_components(path: &Path) -> Vec<String> {
    path.components()
        .filter_map(|component| match component {
            Component::Normal(name) => Some(name.to_string_lossy().into_owned()),
            _ => None,
        })
        .collect()
}

fn stopped_error() -> io::Error {
    io::Error::other("the disk has stopped")
}

impl Disk for FaultDisk {
    fn free_bytes(&self, _: &Path) -> Option<u64> {
        self.state.lock().free_bytes()
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.check_running()?;
        if state.resolve(path).is_ok() {
            return Ok(());
        }
        let result = state.start_operation()?;
        let mut prefix = std::path::PathBuf::new();
        for name in path_components(path) {
            prefix.push(name);
            if state.resolve(&prefix).is_err() {
                state.add(&prefix, Node::Dir(Dir::default()))?;
            }
            if result.is_ok() {
                let (dir, _) = state.resolve_parent(&prefix)?;
                state.dir(dir)?.sync();
            }
        }
        result
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let mut state = self.state.lock();
        let result = state.start_operation()?;
        let inode = state.create(path)?;
        let handle = self.handle(&mut state, inode);
        drop(state);
        result.map(|()| handle)
    }

    fn open(&self, path: &Path, _access: Access) -> io::Result<Box<dyn DiskFile>> {
        let mut state = self.state.lock();
        state.check_running()?;
        let inode = state.resolve(path)?;
        state.file(inode)?;
        Ok(self.handle(&mut state, inode))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        let result = state.start_operation()?;
        let (dir, old_name) = state.resolve_parent(from)?;
        let (target_dir, new_name) = state.resolve_parent(to)?;
        let inode = state.resolve(from)?;
        if result.is_err() && !state.random.flip_coin() {
            return result;
        } else if dir == target_dir {
            state
                .dir(dir)?
                .change(NameChange::Rename(old_name, new_name));
            return result;
        }
        for (dir, change) in [
            (target_dir, NameChange::Set(new_name, inode)),
            (dir, NameChange::Unset(old_name)),
        ] {
            let dir = state.dir(dir)?;
            dir.change(change);
            dir.sync();
        }
        result
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let state = self.state.lock();
        let inode = state.resolve(path)?;
        state.file(inode)?;
        drop(state);
        self.remove_dir(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.resolve(path)?;
        let result = state.start_operation()?;
        let (dir, name) = state.resolve_parent(path)?;
        state.dir(dir)?.change(NameChange::Unset(name));
        result
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut state = self.state.lock();
        state.check_running()?;
        let inode = state.resolve(dir)?;
        Ok(state.dir(inode)?.names.keys().cloned().collect())
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        let state = self.state.lock();
        state.check_running()?;
        Ok(state.resolve(path).is_ok())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        let inode = state.resolve(dir)?;
        let result = state.start_operation()?;
        if result.is_ok() {
            state.dir(inode)?.sync();
        } else {
            let changes = state.dir(inode)?.changes.len() as u64;
            let durable_count = state.random.below(changes + 1) as usize;
            state.dir(inode)?.sync_first(durable_count);
        }
        result
    }
}

impl FaultDisk {
    fn handle(&self, state: &mut State, inode: u64) -> Box<dyn DiskFile> {
        let handle = state.next_handle;
        state.next_handle += 1;
        Box::new(FaultFile {
            state: self.state.clone(),
            resumed: self.resumed.clone(),
            inode,
            handle,
        })
    }
}

#[cfg(test)]
mod tests;
