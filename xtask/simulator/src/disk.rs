//! A member's disks as its process sees them: file descriptors, delays and errors.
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

/// The mount point of the WAL disk.
pub const LOG_MOUNT: &str = "/log";
/// The mount point of the continuous backup disk.
pub const BUCKET_MOUNT: &str = "/bucket";
/// The size that each disk reports.
pub const DISK_BYTES: u64 = 1 << 40;
/// How often a hung operation checks whether its disk has recovered.
const HANG_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Real file descriptors are below this number.
const FIRST_DESCRIPTOR: c_int = 1 << 30;

/// The disks of a machine, in the order of [`Volume`].
pub type Disks = [FaultDisk; 2];

/// A machine's disks, together with the open files of one process.
pub struct Drive {
    disks: Mutex<Disks>,
    /// The backup disk. It is as slow as the data disk, but is never full and has no errors.
    bucket: Option<FaultDisk>,
    state: Mutex<State>,
}

/// The faults that currently affect a disk.
#[derive(Clone, Copy, Default)]
pub struct DiskHealth {
    /// Maximum duration of a sync.
    pub delay: Duration,
    /// Operations that wait for the disk do not return.
    pub hangs: bool,
    /// Writes do not return either, as in a frozen file system.
    pub is_frozen: bool,
    /// No file can grow.
    pub is_full: bool,
    /// The file system reports no free space.
    pub reports_full: bool,
    /// The fraction of modifications and syncs that fail partway through.
    pub error_rate: f64,
}

/// What a path refers to.
pub enum EntryKind {
    Directory,
    /// A file, with its size and inode number.
    File(u64, u64),
}

impl EntryKind {
    fn from_file(file: &dyn DiskFile) -> io::Result<EntryKind> {
        let (_, inode) = file.identity()?.unwrap_or_default();
        Ok(EntryKind::File(file.size()?, inode))
    }
}

#[derive(Default)]
struct State {
    open_files: BTreeMap<c_int, (PathBuf, OpenFile)>,
    open_count: c_int,
    health: [DiskHealth; 2],
    /// Accumulates each disk's error rate. The next operation on a disk fails when this reaches 1.
    error_accumulator: [f64; 2],
    /// The offset at which the next sequential read starts.
    cursors: BTreeMap<c_int, u64>,
    /// The device number, which is incremented by each mount.
    device: u32,
    has_failed: bool,
    was_full: bool,
}

enum OpenFile {
    /// A directory, with the names that have not been read yet.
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

    /// Replaces the disks, unless a file is open.
    pub fn mount(&self, disks: &Disks) -> bool {
        let mut state = self.state.lock();
        let is_idle = state.open_files.is_empty();
        if is_idle {
            state.device += 1;
            *self.disks.lock() = disks.clone();
        }
        is_idle
    }

    pub fn device(&self) -> u32 {
        self.state.lock().device
    }

    pub fn set_health(&self, health: [DiskHealth; 2]) {
        let mut state = self.state.lock();
        state.health = health;
        for (disk, health) in self.disks.lock().iter().zip(health) {
            disk.set_capacity(health.is_full.then_some(0));
            state.was_full |= health.is_full;
        }
    }

    /// Whether the process has received an I/O error.
    pub fn has_failed(&self) -> bool {
        self.state.lock().has_failed
    }

    /// Whether the disk was full at any time while the process was running.
    pub fn was_full(&self) -> bool {
        self.state.lock().was_full
    }

    pub fn free_bytes(&self, path: &Path) -> u64 {
        if self.health(path).reports_full {
            0
        } else {
            DISK_BYTES
        }
    }

    /// Blocks for as long as a slow operation takes. Faults can be triggered by its log line, such as `disk: sync
    /// /data/member/snap/db`.
    pub fn wait(&self, operation: &str, path: &Path) {
        tracing::trace!(target: "disk", "disk: {operation} {}", path.display());
        thread::sleep(self.health(path).delay.mul_f64(rand::random()));
        while self.health(path).hangs {
            thread::sleep(HANG_POLL_INTERVAL);
        }
    }

    /// Waits until an open file can be written.
    pub fn wait_for_write(&self, fd: c_int) {
        while self.health_for_fd(fd).is_frozen {
            thread::sleep(HANG_POLL_INTERVAL);
        }
    }

    /// The path with which a descriptor was opened.
    pub fn opened_path(&self, fd: c_int) -> PathBuf {
        let path = self.state.lock().get(fd).map(|(path, _)| path.clone());
        path.unwrap_or_default()
    }

    /// Opens a file or directory, with the flags of `open(2)`.
    pub fn open(&self, path: &Path, flags: c_int) -> io::Result<c_int> {
        let has_flag = |flag| flags & flag != 0;
        if flags & libc::O_TMPFILE == libc::O_TMPFILE {
            // The caller then falls back to creating a file and unlinking it.
            return Err(io::Error::from_raw_os_error(libc::EOPNOTSUPP));
        }
        let create = || self.modify_dir(path, |disk| disk.create(path));
        let open_file = match self.disk(path).open(path, Access::ReadWrite) {
            Ok(_) if has_flag(libc::O_DIRECTORY) => return Err(ErrorKind::NotADirectory.into()),
            Ok(_) if has_flag(libc::O_EXCL) => return Err(ErrorKind::AlreadyExists.into()),
            Ok(_) if has_flag(libc::O_TRUNC) => OpenFile::File(create()?),
            Ok(file) => OpenFile::File(file),
            Err(error) => match error.kind() {
                ErrorKind::IsADirectory => OpenFile::Directory(self.disk(path).list(path)?),
                ErrorKind::NotFound if has_flag(libc::O_CREAT) => OpenFile::File(create()?),
                _ => return Err(error),
            },
        };
        let mut state = self.state.lock();
        state.open_count += 1;
        let descriptor = FIRST_DESCRIPTOR + state.open_count;
        state
            .open_files
            .insert(descriptor, (path.into(), open_file));
        Ok(descriptor)
    }

    pub fn close(&self, fd: c_int) -> io::Result<()> {
        let entry = self.state.lock().open_files.remove(&fd);
        entry.map(drop).ok_or_else(bad_descriptor)
    }

    /// Resolves a name relative to an open directory, or to the working directory.
    pub fn resolve_path(&self, dir: c_int, name: &Path) -> io::Result<PathBuf> {
        match dir {
            libc::AT_FDCWD => Ok(name.into()),
            _ => Ok(self.state.lock().get(dir)?.0.join(name)),
        }
    }

    /// Returns the kind of an open file, or of a name in an open directory.
    pub fn kind(&self, fd: c_int, name: &Path) -> io::Result<EntryKind> {
        if let Ok(file) = self.state.lock().file(fd) {
            return EntryKind::from_file(file);
        }
        let path = self.resolve_path(fd, name)?;
        match self.disk(&path).open(&path, Access::Read) {
            Err(error) if error.kind() == ErrorKind::IsADirectory => Ok(EntryKind::Directory),
            file => EntryKind::from_file(&*file?),
        }
    }

    pub fn next_name(&self, dir: c_int) -> io::Result<Option<String>> {
        match self.state.lock().get(dir)? {
            (_, OpenFile::Directory(names)) => Ok(names.pop()),
            (_, OpenFile::File(_)) => Err(ErrorKind::NotADirectory.into()),
        }
    }

    pub fn read(&self, fd: c_int, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.state.lock().file(fd)?.read_at(buffer, offset)
    }

    /// Reads from the file's cursor, and advances it.
    pub fn read_sequential(&self, fd: c_int, buffer: &mut [u8]) -> io::Result<usize> {
        let offset = *self.state.lock().cursors.entry(fd).or_default();
        let count = self.read(fd, buffer, offset)?;
        self.state.lock().cursors.insert(fd, offset + count as u64);
        Ok(count)
    }

    pub fn lock(&self, fd: c_int) -> io::Result<()> {
        self.state
            .lock()
            .file(fd)?
            .try_lock()?
            .ok_or_else(|| ErrorKind::WouldBlock.into())
    }

    pub fn modify_file(
        &self,
        fd: c_int,
        change: impl FnOnce(&dyn DiskFile) -> io::Result<()>,
    ) -> io::Result<()> {
        self.maybe_inject_error(self.volume_for_fd(fd));
        change(self.state.lock().file(fd)?)
    }

    /// Writes a prefix of some data. The full write follows, and reports any error.
    pub fn write_part(&self, fd: c_int, data: &[u8], offset: u64) {
        if let Ok(file) = self.state.lock().file(fd) {
            let _ = file.write_at(data, offset);
        }
    }

    pub fn modify_dir<T>(
        &self,
        path: &Path,
        change: impl FnOnce(&dyn Disk) -> io::Result<T>,
    ) -> io::Result<T> {
        self.maybe_inject_error(volume_index(path));
        change(&self.disk(path))
    }

    pub fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        if volume_index(from) != volume_index(to) {
            return Err(ErrorKind::CrossesDevices.into());
        }
        self.modify_dir(from, |disk| disk.rename(from, to))
    }

    pub fn sync(&self, fd: c_int) -> io::Result<()> {
        self.maybe_inject_error(self.volume_for_fd(fd));
        match self.state.lock().get(fd)? {
            (path, OpenFile::Directory(_)) => self.disk(path).sync_dir(path),
            (_, OpenFile::File(file)) => file.sync_data(),
        }
    }

    /// The disk that holds a path.
    pub fn disk(&self, path: &Path) -> FaultDisk {
        let bucket = self
            .bucket
            .as_ref()
            .filter(|_| path.starts_with(BUCKET_MOUNT));
        bucket.map_or_else(
            || self.disks.lock()[volume_index(path)].clone(),
            FaultDisk::clone,
        )
    }

    fn health(&self, path: &Path) -> DiskHealth {
        self.state.lock().health[volume_index(path)]
    }

    fn health_for_fd(&self, fd: c_int) -> DiskHealth {
        let volume = self.volume_for_fd(fd);
        self.state.lock().health[volume]
    }

    fn volume_for_fd(&self, fd: c_int) -> usize {
        let mut state = self.state.lock();
        state.get(fd).map_or(0, |(path, _)| volume_index(path))
    }

    /// Makes the next operation on a disk fail, if the error rate says that a failure is due.
    fn maybe_inject_error(&self, volume: usize) {
        let state = &mut *self.state.lock();
        let disk = &self.disks.lock()[volume];
        state.error_accumulator[volume] += state.health[volume].error_rate;
        if state.error_accumulator[volume] >= 1.0 {
            state.error_accumulator[volume] = 0.0;
            state.has_failed = true;
            disk.plan(Plan {
                fail_at: Some((disk.operations() + 1, ErrorKind::Other)),
                stop_at: None,
            });
        }
    }
}

/// Creates empty disks.
pub fn empty_disks() -> Disks {
    [Volume::Data, Volume::Log].map(|_| FaultDisk::new(rand::random()))
}

/// Creates the directory for a continuous backup on its disk.
pub fn create_bucket(disk: &FaultDisk) {
    let result = disk
        .create_dir(BUCKET_MOUNT.as_ref())
        .and_then(|()| disk.sync_dir("/".as_ref()));
    result.expect("a disk without a plan does not fail");
}

/// The index of the disk that holds a path.
fn volume_index(path: &Path) -> usize {
    if path.starts_with(LOG_MOUNT) {
        Volume::Log as usize
    } else {
        Volume::Data as usize
    }
}

impl State {
    fn get(&mut self, descriptor: c_int) -> io::Result<&mut (PathBuf, OpenFile)> {
        self.open_files
            .get_mut(&descriptor)
            .ok_or_else(bad_descriptor)
    }

    fn file(&mut self, descriptor: c_int) -> io::Result<&dyn DiskFile> {
        match self.get(descriptor)? {
            (_, OpenFile::File(file)) => Ok(&**file),
            (_, OpenFile::Directory(_)) => Err(ErrorKind::IsADirectory.into()),
        }
    }
}

fn bad_descriptor() -> io::Error {
    io::Error::from_raw_os_error(libc::EBADF)
}
