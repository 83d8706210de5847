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

use self::file::{CHECKSUM_BYTES, Temporary};
pub(crate) use self::file::{Reader, SnapshotFile};
use crate::{
    bookmark::{Bookmark, Head},
    codec::invalid,
};

/// The magic number at the start of a file. Its last byte is the format version.
const MARK: &[u8; 8] = b"replica1";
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

    /// Writes a snapshot. Unless `is_kept` is set, the file is unlinked and not durable, and its space is freed when
    /// the result is dropped.
    pub(crate) fn write(
        &self,
        head: &Head,
        is_kept: bool,
        state: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<Arc<SnapshotFile>> {
        let temporary = write(&self.disk, &self.dir, head, state)?;
        let file = temporary.open()?;
        if is_kept {
            temporary.keep_as(&self.path(head.index))?;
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
        head: &Head,
        state: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        write(&self.disk, &self.dir, head, state)?.keep_as(&self.diverged_path())
    }

    /// Opens a snapshot's file and verifies all of it.
    pub(crate) fn open(&self, snapshot: &Snapshot) -> io::Result<Opened> {
        let file = self.disk.open(&self.path(snapshot.index()), Access::Read)?;
        self.check(SnapshotFile::new(file)?, snapshot)
    }

    fn check(&self, file: Arc<SnapshotFile>, snapshot: &Snapshot) -> io::Result<Opened> {
        let opened = read(file)?;
        let bookmark = &opened.bookmark;
        let place = |snapshot: &Snapshot| snapshot.metadata.as_ref().map(|at| (at.index, at.term));
        if bookmark.cluster != self.cluster.0 || place(&bookmark.snapshot()) != place(snapshot) {
            return Err(invalid(
                "the snapshot belongs to a different cluster or log position",
            ));
        }
        Ok(opened)
    }
}

/// Writes a snapshot file to any path on the operating system's file system. Returns the snapshot's index.
pub(crate) fn write_backup(
    path: &Path,
    head: &Head,
    state: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<u64> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let path = path::absolute(path)?;
    let dir = path.parent().ok_or(io::ErrorKind::IsADirectory)?;
    write(&disk, dir, head, state)?.keep_as(&path)?;
    Ok(head.index)
}

pub(crate) fn open_backup(path: &Path) -> io::Result<Opened> {
    read(SnapshotFile::new(RealDisk.open(path, Access::Read)?)?)
}

fn write(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    head: &Head,
    state: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<Temporary> {
    let mut temporary = Temporary::create(disk, dir)?;
    let mut to = BufWriter::with_capacity(BUFFER_BYTES, &mut temporary);
    let written = (|| {
        to.write_all(MARK)?;
        to.write_all(&(head.bytes.len() as u64).to_be_bytes())?;
        to.write_all(&head.bytes)?;
        state(&mut to)?;
        to.flush()
    })();
    drop(to);
    // The application may have wrapped or ignored an I/O error.
    temporary.check().and(written)?;
    temporary.add_checksum()?;
    Ok(temporary)
}

/// Verifies an entire file and reads its bookmark.
fn read(file: Arc<SnapshotFile>) -> io::Result<Opened> {
    let buffered = || BufReader::with_capacity(BUFFER_BYTES, Reader::new(file.clone()));
    io::copy(&mut buffered(), &mut io::sink())?;

    let mut state = buffered().take(file.bytes - CHECKSUM_BYTES);
    let mut mark = [0; 8];
    let mut length = [0; 8];
    let mut head = Vec::new();
    state.read_exact(&mut mark)?;
    if mark != *MARK {
        return Err(invalid(
            "the file is not a replica snapshot that this version can read",
        ));
    }
    state.read_exact(&mut length)?;
    state
        .by_ref()
        .take(u64::from_be_bytes(length))
        .read_to_end(&mut head)?;
    let bookmark = Bookmark::from_bytes(&head)?;
    Ok(Opened {
        file,
        bookmark,
        state,
    })
}

/// An open snapshot that has been verified.
pub(crate) struct Opened {
    pub file: Arc<SnapshotFile>,
    pub bookmark: Bookmark,
    /// The part of the file that the application wrote.
    pub state: io::Take<BufReader<Reader>>,
}

impl SnapshotSink for Snapshots {
    fn create(&self, message: &Message) -> io::Result<Box<dyn SnapshotWriter>> {
        Ok(Box::new(Received {
            snapshots: self.clone(),
            snapshot: *message.snapshot.clone().unwrap_or_default(),
            temporary: Temporary::create(&self.disk, &self.dir)?,
        }))
    }
}

/// A snapshot that is being received from the leader.
struct Received {
    snapshots: Snapshots,
    snapshot: Snapshot,
    temporary: Temporary,
}

impl SnapshotWriter for Received {
    fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.temporary.write_all(chunk)
    }

    /// Verifies the file before raft sees the snapshot. Once the WAL has recorded the snapshot, this member cannot
    /// start without a valid file.
    fn commit(self: Box<Self>) -> io::Result<u64> {
        let checked = self
            .snapshots
            .check(self.temporary.open()?, &self.snapshot)?;
        self.temporary
            .keep_as(&self.snapshots.path(self.snapshot.index()))?;
        Ok(checked.file.bytes)
    }
}
