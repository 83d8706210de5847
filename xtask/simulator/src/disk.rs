//! The disks of a member as its process sees them: descriptors, delays and errors.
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

use crate::plan::Volume;

/// Where the disk for the log is mounted.
pub const LOG_MOUNT: &str = "/log";
/// Where the disk for a continuous backup is mounted.
pub const BUCKET_MOUNT: &str = "/bucket";
/// The size that each disk reports.
pub const DISK_BYTES: u64 = 1 << 40;
/// How often a hanging operation looks whether its disk is back.
const HANG_STEP: Duration = Duration::from_millis(50);
/// Descriptors of the kernel are below this number.
const FIRST_DESCRIPTOR: c_int = 1 << 30;

/// The disks of a machine, in the order of [`Volume`].
pub type Disks = [FaultDisk; 2];

/// The disks of a machine with the open files of one process.
pub struct Drive {
    disks: Mutex<Disks>,
    /// It is as slow as the data disk, but is never full and has no errors.
    bucket: Option<FaultDisk>,
    state: Mutex<State>,
}

/// How well a disk works.
#[derive(Clone, Copy, Default)]
pub struct Health {
    /// Longest time of a sync.
    pub delay: Duration,
    /// Operations that wait for the disk do not return.
    pub hangs: bool,
    /// Writes do not return either, as in a frozen file system.
    pub is_frozen: bool,
    /// No file can grow.
    pub is_full: bool,
    /// The file system reports no free space.
    pub looks_full: bool,
    /// Share of the changes and syncs that fail, half done.
    pub errors: f64,
}

/// What has a name.
pub enum Kind {
    Directory,
    /// With its size and its inode.
    File(u64, u64),
}

impl Kind {
    fn of(file: &dyn DiskFile) -> io::Result<Kind> {
        let (_, inode) = file.identity()?.unwrap_or_default();
        Ok(Kind::File(file.size()?, inode))
    }
}

#[derive(Default)]
struct State {
    open: BTreeMap<c_int, (PathBuf, Open)>,
    opened: c_int,
    health: [Health; 2],
    /// The next operation on a disk fails when this reaches 1.
    wear: [f64; 2],
    /// Where the next read without an offset begins.
    cursors: BTreeMap<c_int, u64>,
    /// Counts the mounts.
    device: u32,
    has_failed: bool,
    was_full: bool,
}

enum Open {
    /// With the names that were not read yet.
    Directory(Vec<String>),
    File(Box<dyn DiskFile>),
}

impl Drive {
    pub fn new(disks: Disks) -> Drive {
        let disks = Mutex::new(disks);
        let state = Mutex::default();
        Drive {
            disks,
            bucket: None,
            state,
        }
    }

    /// Adds the disk for a continuous backup.
    pub fn with_bucket(self, bucket: Option<FaultDisk>) -> Drive {
        Drive { bucket, ..self }
    }

    /// Takes other disks, unless a file is open.
    pub fn mount(&self, disks: &Disks) -> bool {
        let mut state = self.state.lock();
        let is_idle = state.open.is_empty();
        if is_idle {
            state.device += 1;
            *self.disks.lock() = disks.clone();
        }
        is_idle
    }

    pub fn device(&self) -> u32 {
        self.state.lock().device
    }

    pub fn set_health(&self, health: [Health; 2]) {
        let mut state = self.state.lock();
        state.health = health;
        for (disk, health) in self.disks.lock().iter().zip(health) {
            disk.set_capacity(health.is_full.then_some(0));
            state.was_full |= health.is_full;
        }
    }

    /// Whether the process has got an I/O error.
    pub fn has_failed(&self) -> bool {
        self.state.lock().has_failed
    }

    /// Whether the disk was full at some time of the process.
    pub fn was_full(&self) -> bool {
        self.state.lock().was_full
    }

    pub fn free_bytes(&self, path: &Path) -> u64 {
        match self.health(path).looks_full {
            true => 0,
            false => DISK_BYTES,
        }
    }

    /// Takes the time of a slow operation. Faults can wait for its line, such as `disk: sync /data/member/snap/db`.
    pub fn wait(&self, operation: &str, path: &Path) {
        tracing::trace!(target: "disk", "disk: {operation} {}", path.display());
        thread::sleep(self.health(path).delay.mul_f64(rand::random()));
        while self.health(path).hangs {
            thread::sleep(HANG_STEP);
        }
    }

    /// Waits until an open file can be written.
    pub fn wait_for_write(&self, file: c_int) {
        while self.health_of(file).is_frozen {
            thread::sleep(HANG_STEP);
        }
    }

    /// The path with which a descriptor was opened.
    pub fn name(&self, file: c_int) -> PathBuf {
        let path = self.state.lock().get(file).map(|(path, _)| path.clone());
        path.unwrap_or_default()
    }

    /// Opens a file or directory, with the flags of `open`.
    pub fn open(&self, path: &Path, flags: c_int) -> io::Result<c_int> {
        let has = |flag| flags & flag != 0;
        if flags & libc::O_TMPFILE == libc::O_TMPFILE {
            // The caller then creates a file, and removes its name.
            return Err(io::Error::from_raw_os_error(libc::EOPNOTSUPP));
        }
        let create = || self.change_names(path, |disk| disk.create(path));
        let open = match self.disk(path).open(path, Access::ReadWrite) {
            Ok(_) if has(libc::O_DIRECTORY) => return Err(ErrorKind::NotADirectory.into()),
            Ok(_) if has(libc::O_EXCL) => return Err(ErrorKind::AlreadyExists.into()),
            Ok(_) if has(libc::O_TRUNC) => Open::File(create()?),
            Ok(file) => Open::File(file),
            Err(error) => match error.kind() {
                ErrorKind::IsADirectory => Open::Directory(self.disk(path).list(path)?),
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
            return Kind::of(file);
        }
        let path = self.path(open, name)?;
        match self.disk(&path).open(&path, Access::Read) {
            Err(error) if error.kind() == ErrorKind::IsADirectory => Ok(Kind::Directory),
            file => Kind::of(&*file?),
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

    /// Reads what follows the last such read.
    pub fn read_on(&self, file: c_int, buffer: &mut [u8]) -> io::Result<usize> {
        let at = *self.state.lock().cursors.entry(file).or_default();
        let count = self.read(file, buffer, at)?;
        self.state.lock().cursors.insert(file, at + count as u64);
        Ok(count)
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
        self.wear(self.volume_of(file));
        change(self.state.lock().file(file)?)
    }

    /// Writes the start of some data. The write of all of it follows, and reports any error.
    pub fn write_part(&self, file: c_int, data: &[u8], at: u64) {
        if let Ok(file) = self.state.lock().file(file) {
            let _ = file.write_at(data, at);
        }
    }

    pub fn change_names<T>(
        &self,
        path: &Path,
        change: impl FnOnce(&dyn Disk) -> io::Result<T>,
    ) -> io::Result<T> {
        self.wear(volume(path));
        change(&self.disk(path))
    }

    pub fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        if volume(from) != volume(to) {
            return Err(ErrorKind::CrossesDevices.into());
        }
        self.change_names(from, |disk| disk.rename(from, to))
    }

    pub fn sync(&self, file: c_int) -> io::Result<()> {
        self.wear(self.volume_of(file));
        match self.state.lock().get(file)? {
            (path, Open::Directory(_)) => self.disk(path).sync_dir(path),
            (_, Open::File(file)) => file.sync_data(),
        }
    }

    /// The disk that has a path.
    pub fn disk(&self, path: &Path) -> FaultDisk {
        let bucket = self
            .bucket
            .as_ref()
            .filter(|_| path.starts_with(BUCKET_MOUNT));
        bucket.map_or_else(|| self.disks.lock()[volume(path)].clone(), FaultDisk::clone)
    }

    fn health(&self, path: &Path) -> Health {
        self.state.lock().health[volume(path)]
    }

    fn health_of(&self, file: c_int) -> Health {
        let volume = self.volume_of(file);
        self.state.lock().health[volume]
    }

    fn volume_of(&self, file: c_int) -> usize {
        let mut state = self.state.lock();
        state.get(file).map_or(0, |(path, _)| volume(path))
    }

    /// Lets the next operation on a disk fail, if it is its turn.
    fn wear(&self, volume: usize) {
        let state = &mut *self.state.lock();
        let disk = &self.disks.lock()[volume];
        state.wear[volume] += state.health[volume].errors;
        if state.wear[volume] >= 1.0 {
            state.wear[volume] = 0.0;
            state.has_failed = true;
            disk.plan(Plan {
                fail_at: Some((disk.operations() + 1, ErrorKind::Other)),
                stop_at: None,
            });
        }
    }
}

/// Disks without files.
pub fn empty_disks() -> Disks {
    [Volume::Data, Volume::Log].map(|_| FaultDisk::new(rand::random()))
}

/// Creates the directory for a continuous backup on its disk.
pub fn create_bucket(disk: &FaultDisk) {
    let made = disk
        .create_dir(BUCKET_MOUNT.as_ref())
        .and_then(|()| disk.sync_dir("/".as_ref()));
    made.expect("a disk without a plan does not fail");
}

/// The number of the disk that has a path.
fn volume(path: &Path) -> usize {
    match path.starts_with(LOG_MOUNT) {
        true => Volume::Log as usize,
        false => Volume::Data as usize,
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
