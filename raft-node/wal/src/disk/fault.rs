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
    next_node: u64,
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
        FaultDisk::of(nodes, ROOT + 1, seed)
    }

    fn of(nodes: BTreeMap<u64, Node>, next_node: u64, seed: u64) -> Self {
        let state = State {
            nodes,
            next_node,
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
        let survivors = nodes.iter().map(|(number, node)| {
            let survivor = match node {
                Node::File(file) => Node::File(file.survivor(random)),
                Node::Dir(dir) => Node::Dir(dir.survivor(random)),
            };
            (*number, survivor)
        });
        let survivors = survivors.collect();
        FaultDisk::of(survivors, state.next_node, state.random.next())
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
        FaultDisk::of(nodes, state.next_node, state.random.next())
    }

    /// Returns the current contents of a file.
    pub fn content(&self, path: &Path) -> io::Result<Vec<u8>> {
        let state = self.state.lock();
        let number = state.resolve(path)?;
        state.file(number).map(|file| file.content.clone())
    }

    /// Replaces the contents of a file and makes them durable. This does not count as an operation and never triggers a
    /// fault.
    pub fn set_content(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.state.lock();
        let number = match state.resolve(path) {
            Ok(number) => number,
            Err(_) => state.create(path)?,
        };
        let (dir, _) = state.resolve_parent(path)?;
        state.dir(dir)?.sync();
        let file = state.file_mut(number)?;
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
    fn begin(&mut self) -> io::Result<io::Result<()>> {
        self.running()?;
        if let Some(mut points) = self.crash_points.take() {
            points.push(CrashPoint::of(self));
            self.crash_points = Some(points);
        }
        self.operations += 1;
        if self.plan.stop_at == Some(self.operations) {
            self.stopped = true;
            return Ok(Err(stopped()));
        }
        let failure = self.plan.fail_at.filter(|(at, _)| *at == self.operations);
        let injected = |(_, kind)| Err(io::Error::new(kind, "injected"));
        Ok(failure.map_or(Ok(()), injected))
    }

    fn running(&self) -> io::Result<()> {
        if self.stopped {
            return Err(stopped());
        }
        Ok(())
    }

    fn resolve(&self, path: &Path) -> io::Result<u64> {
        let mut number = ROOT;
        for name in names(path) {
            let Some(Node::Dir(dir)) = self.nodes.get(&number) else {
                return Err(io::ErrorKind::NotADirectory.into());
            };
            number = *dir.names.get(&name).ok_or(io::ErrorKind::NotFound)?;
        }
        Ok(number)
    }

    fn resolve_parent(&self, path: &Path) -> io::Result<(u64, String)> {
        let mut names = names(path);
        let last = names.pop().ok_or(io::ErrorKind::InvalidInput)?;
        let dir: std::path::PathBuf = names.iter().collect();
        Ok((self.resolve(&dir)?, last))
    }

    fn dir(&mut self, number: u64) -> io::Result<&mut Dir> {
        match self.nodes.get_mut(&number) {
            Some(Node::Dir(dir)) => Ok(dir),
            _ => Err(io::ErrorKind::NotADirectory.into()),
        }
    }

    fn file(&self, number: u64) -> io::Result<&File> {
        match self.nodes.get(&number) {
            Some(Node::File(file)) => Ok(file),
            _ => Err(io::ErrorKind::IsADirectory.into()),
        }
    }

    fn file_mut(&mut self, number: u64) -> io::Result<&mut File> {
        match self.nodes.get_mut(&number) {
            Some(Node::File(file)) => Ok(file),
            _ => Err(io::ErrorKind::IsADirectory.into()),
        }
    }

    fn create(&mut self, path: &Path) -> io::Result<u64> {
        if let Ok(number) = self.resolve(path) {
            self.file_mut(number)?.set_length(0);
            return Ok(number);
        }
        self.add(path, Node::File(File::default()))
    }

    fn add(&mut self, path: &Path, node: Node) -> io::Result<u64> {
        let (dir, name) = self.resolve_parent(path)?;
        let number = self.next_node;
        self.next_node += 1;
        self.nodes.insert(number, node);
        self.dir(dir)?.change(NameChange::Set(name, number));
        Ok(number)
    }
}

fn names(path: &Path) -> Vec<String> {
    path.components()
        .filter_map(|component| match component {
            Component::Normal(name) => Some(name.to_string_lossy().into_owned()),
            _ => None,
        })
        .collect()
}

fn stopped() -> io::Error {
    io::Error::other("the disk has stopped")
}

impl Disk for FaultDisk {
    fn free_bytes(&self, _: &Path) -> Option<u64> {
        self.state.lock().free_bytes()
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.running()?;
        if state.resolve(path).is_ok() {
            return Ok(());
        }
        let result = state.begin()?;
        let mut so_far = std::path::PathBuf::new();
        for name in names(path) {
            so_far.push(name);
            if state.resolve(&so_far).is_err() {
                state.add(&so_far, Node::Dir(Dir::default()))?;
            }
            if result.is_ok() {
                let (dir, _) = state.resolve_parent(&so_far)?;
                state.dir(dir)?.sync();
            }
        }
        result
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let mut state = self.state.lock();
        let result = state.begin()?;
        let number = state.create(path)?;
        let handle = self.handle(&mut state, number);
        drop(state);
        result.map(|()| handle)
    }

    fn open(&self, path: &Path, _access: Access) -> io::Result<Box<dyn DiskFile>> {
        let mut state = self.state.lock();
        state.running()?;
        let number = state.resolve(path)?;
        state.file(number)?;
        Ok(self.handle(&mut state, number))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        let result = state.begin()?;
        let (dir, old) = state.resolve_parent(from)?;
        let (target, new) = state.resolve_parent(to)?;
        let number = state.resolve(from)?;
        if result.is_err() && !state.random.coin() {
            return result;
        } else if dir == target {
            state.dir(dir)?.change(NameChange::Rename(old, new));
            return result;
        }
        for (dir, change) in [
            (target, NameChange::Set(new, number)),
            (dir, NameChange::Unset(old)),
        ] {
            let dir = state.dir(dir)?;
            dir.change(change);
            dir.sync();
        }
        result
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let state = self.state.lock();
        let number = state.resolve(path)?;
        state.file(number)?;
        drop(state);
        self.remove_dir(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.resolve(path)?;
        let result = state.begin()?;
        let (dir, name) = state.resolve_parent(path)?;
        state.dir(dir)?.change(NameChange::Unset(name));
        result
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut state = self.state.lock();
        state.running()?;
        let number = state.resolve(dir)?;
        Ok(state.dir(number)?.names.keys().cloned().collect())
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        let state = self.state.lock();
        state.running()?;
        Ok(state.resolve(path).is_ok())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        let number = state.resolve(dir)?;
        let result = state.begin()?;
        if result.is_ok() {
            state.dir(number)?.sync();
        } else {
            let changes = state.dir(number)?.changes.len() as u64;
            let some = state.random.below(changes + 1) as usize;
            state.dir(number)?.sync_some(some);
        }
        result
    }
}

impl FaultDisk {
    fn handle(&self, state: &mut State, number: u64) -> Box<dyn DiskFile> {
        let handle = state.next_handle;
        state.next_handle += 1;
        Box::new(FaultFile {
            state: self.state.clone(),
            resumed: self.resumed.clone(),
            number,
            handle,
        })
    }
}

#[cfg(test)]
mod tests;
