//! The disk of a member as its process sees it: descriptors, delays and errors.
//!
//! raft-node's [`FaultDisk`] holds the data, and decides what survives a power loss.

use std::{
    collections::BTreeMap,
    ffi::c_int,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use parking_lot::Mutex;
use raft_node::disk::{
    Access, Disk, DiskFile,
    fault::{FaultDisk, Plan},
};

/// Descriptors of the kernel are below this number.
const FIRST_DESCRIPTOR: c_int = 1 << 30;

/// A disk with the open files of one process.
pub struct Drive {
    pub disk: FaultDisk,
    state: Mutex<State>,
}

/// How well a drive works.
#[derive(Clone, Copy, Default)]
pub struct Health {
    /// Longest time of a sync.
    pub delay: Duration,
    /// No file can grow.
    pub is_full: bool,
    /// Share of the changes and syncs that fail, half done.
    pub errors: f64,
}

/// What has a name.
pub enum Kind {
    Directory,
    /// With its size.
    File(u64),
}

#[derive(Default)]
struct State {
    open: BTreeMap<c_int, (PathBuf, Open)>,
    opened: c_int,
    health: Health,
    /// The next operation fails when this reaches 1.
    wear: f64,
    has_failed: bool,
    was_full: bool,
}

enum Open {
    /// With the names that were not read yet.
    Directory(Vec<String>),
    File(Box<dyn DiskFile>),
}

impl Drive {
    pub fn new(disk: FaultDisk) -> Drive {
        let state = Mutex::default();
        Drive { disk, state }
    }

    pub fn set_health(&self, health: Health) {
        self.disk.set_capacity(health.is_full.then_some(0));
        let mut state = self.state.lock();
        state.health = health;
        state.was_full |= health.is_full;
    }

    /// Whether the process has got an I/O error.
    pub fn has_failed(&self) -> bool {
        self.state.lock().has_failed
    }

    /// Whether the disk was full at some time of the process.
    pub fn was_full(&self) -> bool {
        self.state.lock().was_full
    }

    pub fn free_bytes(&self) -> u64 {
        match self.state.lock().health.is_full {
            true => 0,
            false => 1 << 40,
        }
    }

    /// Takes the time of a slow operation. Faults can wait for its line, such as `disk: sync /data/member/snap/db`.
    pub fn wait(&self, operation: &str, file: c_int) {
        let path = self.state.lock().get(file).map(|(path, _)| path.clone());
        tracing::trace!(target: "disk", "disk: {operation} {}", path.unwrap_or_default().display());
        let delay = self.state.lock().health.delay;
        thread::sleep(delay.mul_f64(rand::random()));
    }

    /// Opens a file or directory, with the flags of `open`.
    pub fn open(&self, path: &Path, flags: c_int) -> io::Result<c_int> {
        let has = |flag| flags & flag != 0;
        let create = || self.change_names(|disk| disk.create(path));
        let open = match self.disk.open(path, Access::ReadWrite) {
            Ok(_) if has(libc::O_DIRECTORY) => return Err(ErrorKind::NotADirectory.into()),
            Ok(_) if has(libc::O_EXCL) => return Err(ErrorKind::AlreadyExists.into()),
            Ok(_) if has(libc::O_TRUNC) => Open::File(create()?),
            Ok(file) => Open::File(file),
            Err(error) => match error.kind() {
                ErrorKind::IsADirectory => Open::Directory(self.disk.list(path)?),
                ErrorKind::NotFound if has(libc::O_CREAT) => Open::File(create()?),
                _ => return Err(error),
            },
        };
        let mut state = self.state.lock();
        state.opened += 1;
        let descriptor = FIRST_DESCRIPTOR + state.opened;
        state.open.insert(descriptor, (path.into(), open));
        Ok(descriptor)
    }

    pub fn close(&self, file: c_int) -> io::Result<()> {
        let closed = self.state.lock().open.remove(&file);
        closed.map(drop).ok_or_else(not_open)
    }

    /// The path of a name in an open directory, or in the working directory.
    pub fn path(&self, dir: c_int, name: &Path) -> io::Result<PathBuf> {
        match dir {
            libc::AT_FDCWD => Ok(name.into()),
            _ => Ok(self.state.lock().get(dir)?.0.join(name)),
        }
    }

    /// What an open file is, or a name in an open directory.
    pub fn kind(&self, open: c_int, name: &Path) -> io::Result<Kind> {
        if let Ok(file) = self.state.lock().file(open) {
            return file.size().map(Kind::File);
        }
        match self.disk.open(&self.path(open, name)?, Access::Read) {
            Err(error) if error.kind() == ErrorKind::IsADirectory => Ok(Kind::Directory),
            file => file?.size().map(Kind::File),
        }
    }

    pub fn next_name(&self, dir: c_int) -> io::Result<Option<String>> {
        match self.state.lock().get(dir)? {
            (_, Open::Directory(names)) => Ok(names.pop()),
            (_, Open::File(_)) => Err(ErrorKind::NotADirectory.into()),
        }
    }

    pub fn read(&self, file: c_int, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        self.state.lock().file(file)?.read_at(buffer, at)
    }

    pub fn lock(&self, file: c_int) -> io::Result<()> {
        match self.state.lock().file(file)?.try_lock()? {
            true => Ok(()),
            false => Err(ErrorKind::WouldBlock.into()),
        }
    }

    pub fn change(
        &self,
        file: c_int,
        change: impl FnOnce(&dyn DiskFile) -> io::Result<()>,
    ) -> io::Result<()> {
        self.wear();
        change(self.state.lock().file(file)?)
    }

    pub fn change_names<T>(
        &self,
        change: impl FnOnce(&dyn Disk) -> io::Result<T>,
    ) -> io::Result<T> {
        self.wear();
        change(&self.disk)
    }

    pub fn sync(&self, file: c_int) -> io::Result<()> {
        self.wear();
        match self.state.lock().get(file)? {
            (path, Open::Directory(_)) => self.disk.sync_dir(path),
            (_, Open::File(file)) => file.sync_data(),
        }
    }

    /// Lets the next operation fail, if it is its turn.
    fn wear(&self) {
        let mut state = self.state.lock();
        state.wear += state.health.errors;
        if state.wear >= 1.0 {
            (state.wear, state.has_failed) = (0.0, true);
            self.disk.plan(Plan {
                fail_at: Some((self.disk.operations() + 1, ErrorKind::Other)),
                stop_at: None,
            });
        }
    }
}

impl State {
    fn get(&mut self, descriptor: c_int) -> io::Result<&mut (PathBuf, Open)> {
        self.open.get_mut(&descriptor).ok_or_else(not_open)
    }

    fn file(&mut self, descriptor: c_int) -> io::Result<&dyn DiskFile> {
        match self.get(descriptor)? {
            (_, Open::File(file)) => Ok(&**file),
            (_, Open::Directory(_)) => Err(ErrorKind::IsADirectory.into()),
        }
    }
}

fn not_open() -> io::Error {
    io::Error::from_raw_os_error(libc::EBADF)
}
