//! Sends a file as the database of a snapshot.

use std::{
    fs::File,
    io::{self, Read, Seek, SeekFrom},
    path::Path,
};

use super::traits::SnapshotSource;

/// A [`SnapshotSource`] that reads the database from a file. It supports resuming a transfer after a broken connection.
///
/// The file must not change while it is sent. It may be deleted, or replaced by a rename.
#[derive(Debug)]
pub struct SnapshotFile {
    file: File,
    len: u64,
}

impl SnapshotFile {
    /// Opens a regular file. The error message includes the path.
    pub fn open(path: impl AsRef<Path>) -> io::Result<SnapshotFile> {
        let path = path.as_ref();
        let open = || {
            // Check the file type before opening it, because opening a named pipe would block until it has a writer.
            if !path.metadata()?.is_file() {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidInput,
                    "it is not a regular file",
                ));
            }
            let file = File::open(path)?;
            let len = file.metadata()?.len();
            Ok(SnapshotFile { file, len })
        };
        open().map_err(|error| {
            let message = format!("cannot open the snapshot {}: {error}", path.display());
            io::Error::new(error.kind(), message)
        })
    }
}

impl SnapshotSource for SnapshotFile {
    fn len(&self) -> u64 {
        self.len
    }

    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.file.read(buf)
    }

    fn seek(&mut self, offset: u64) -> io::Result<()> {
        self.file.seek(SeekFrom::Start(offset)).map(drop)
    }
}
