//! Snapshot files, named `<index>.snap.db`. Each consists of a magic number, the length-prefixed bookmark, the state,
//! and a checksum over all of these.
//!
//! Local snapshots, received snapshots and backups all use this format. `raft-node` removes a snapshot file once a
//! newer snapshot exists, and removes temporary files at startup.
//!
//! Invariants: a file gets its final name only once it is complete and durable. The application only reads files whose
//! checksum has been verified.

mod file;

use std::{
    io::{self, BufReader, BufWriter, Read, Write},
    path::{self, Path, PathBuf},
    sync::Arc,
};

use raft_node::{
    ClusterId, Message, Snapshot,
    disk::{Access, Disk, RealDisk},
};
use transport_http::{SnapDir, SnapshotSink, SnapshotWriter};

use self::file::{CHECKSUM_BYTES, TempFile};
pub(crate) use self::file::{Reader, SnapshotFile};
use crate::{
    bookmark::{Bookmark, SnapshotHeader},
    codec::invalid_data,
};

/// The magic number at the start of a file. Its last byte is the format version.
const MAGIC: &[u8; 8] = b"replica1";
/// Buffer size for reads and writes.
const BUFFER_BYTES: usize = 256 << 10;

/// A member's snapshot directory.
#[derive(Clone)]
pub(crate) struct Snapshots {
    pub disk: Arc<dyn Disk>,
    pub dir: PathBuf,
    pub cluster: ClusterId,
}

impl Snapshots {
    pub(crate) fn path(&self, index: u64) -> PathBuf {
        self.dir.join(SnapDir::file_name(index))
    }

    /// Writes a snapshot. Unless `is_durable` is set, the file is unlinked and not durable, and its space is freed when
    /// the result is dropped.
    pub(crate) fn write(
        &self,
        header: &SnapshotHeader,
        is_durable: bool,
        write_state: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<Arc<SnapshotFile>> {
        let temp_file = write(&self.disk, &self.dir, header, write_state)?;
        let file = temp_file.open()?;
        if is_durable {
            temp_file.persist(&self.path(header.index))?;
        }
        Ok(file)
    }

    /// Returns the path of the backup taken when members first diverge. It is never deleted automatically.
    pub(crate) fn diverged_path(&self) -> PathBuf {
        self.dir.with_file_name("diverged.backup")
    }

    pub(crate) fn has_diverged(&self) -> bool {
        self.disk.exists(&self.diverged_path()).unwrap_or(false)
    }

    pub(crate) fn write_diverged(
        &self,
        header: &SnapshotHeader,
        write_state: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        write(&self.disk, &self.dir, header, write_state)?.persist(&self.diverged_path())
    }

    /// Opens a snapshot's file and verifies all of it.
    pub(crate) fn open(&self, snapshot: &Snapshot) -> io::Result<OpenedSnapshot> {
        let file = self.disk.open(&self.path(snapshot.index()), Access::Read)?;
        self.check(SnapshotFile::new(file)?, snapshot)
    }

    fn check(&self, file: Arc<SnapshotFile>, snapshot: &Snapshot) -> io::Result<OpenedSnapshot> {
        let opened = read(file)?;
        let bookmark = &opened.bookmark;
        let position = |snapshot: &Snapshot| {
            snapshot
                .metadata
                .as_ref()
                .map(|metadata| (metadata.index, metadata.term))
        };
        if bookmark.cluster != self.cluster.0
            || position(&bookmark.snapshot()) != position(snapshot)
        {
            return Err(invalid_data(
                "the snapshot belongs to a different cluster or log position",
            ));
        }
        Ok(opened)
    }
}

/// Writes a snapshot file to any path on the operating system's file system. Returns the snapshot's index.
pub(crate) fn write_backup(
    path: &Path,
    header: &SnapshotHeader,
    write_state: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<u64> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let path = path::absolute(path)?;
    let dir = path.parent().ok_or(io::ErrorKind::IsADirectory)?;
    write(&disk, dir, header, write_state)?.persist(&path)?;
    Ok(header.index)
}

pub(crate) fn open_backup(path: &Path) -> io::Result<OpenedSnapshot> {
    read(SnapshotFile::new(RealDisk.open(path, Access::Read)?)?)
}

fn write(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    header: &SnapshotHeader,
    write_state: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<TempFile> {
    let mut temp_file = TempFile::create(disk, dir)?;
    let mut writer = BufWriter::with_capacity(BUFFER_BYTES, &mut temp_file);
    let write_result = (|| {
        writer.write_all(MAGIC)?;
        writer.write_all(&(header.bytes.len() as u64).to_be_bytes())?;
        writer.write_all(&header.bytes)?;
        write_state(&mut writer)?;
        writer.flush()
    })();
    drop(writer);
    // The application may have wrapped or ignored an I/O error.
    temp_file.check().and(write_result)?;
    temp_file.add_checksum()?;
    Ok(temp_file)
}

/// Verifies an entire file and reads its bookmark.
fn read(file: Arc<SnapshotFile>) -> io::Result<OpenedSnapshot> {
    let new_reader = || BufReader::with_capacity(BUFFER_BYTES, Reader::new(file.clone()));
    io::copy(&mut new_reader(), &mut io::sink())?;

    let mut state = new_reader().take(file.bytes - CHECKSUM_BYTES);
    let mut magic = [0; 8];
    let mut length = [0; 8];
    let mut header = Vec::new();
    state.read_exact(&mut magic)?;
    if magic != *MAGIC {
        return Err(invalid_data(
            "the file is not a replica snapshot that this version can read",
        ));
    }
    state.read_exact(&mut length)?;
    state
        .by_ref()
        .take(u64::from_be_bytes(length))
        .read_to_end(&mut header)?;
    let bookmark = Bookmark::from_bytes(&header)?;
    Ok(OpenedSnapshot {
        file,
        bookmark,
        state,
    })
}

/// An open snapshot that has been verified.
pub(crate) struct OpenedSnapshot {
    pub file: Arc<SnapshotFile>,
    pub bookmark: Bookmark,
    /// The part of the file that the application wrote.
    pub state: io::Take<BufReader<Reader>>,
}

impl SnapshotSink for Snapshots {
    fn create(&self, message: &Message) -> io::Result<Box<dyn SnapshotWriter>> {
        Ok(Box::new(IncomingSnapshot {
            snapshots: self.clone(),
            snapshot: *message.snapshot.clone().unwrap_or_default(),
            temp_file: TempFile::create(&self.disk, &self.dir)?,
        }))
    }
}

/// A snapshot that is being received from the leader.
struct IncomingSnapshot {
    snapshots: Snapshots,
    snapshot: Snapshot,
    temp_file: TempFile,
}

impl SnapshotWriter for IncomingSnapshot {
    fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.temp_file.write_all(chunk)
    }

    /// Verifies the file before raft sees the snapshot. Once the WAL has recorded the snapshot, this member cannot
    /// start without a valid file.
    fn commit(self: Box<Self>) -> io::Result<u64> {
        let verified = self
            .snapshots
            .check(self.temp_file.open()?, &self.snapshot)?;
        self.temp_file
            .persist(&self.snapshots.path(self.snapshot.index()))?;
        Ok(verified.file.bytes)
    }
}
