//! Writes snapshot files. A snapshot file is a database file followed by its SHA-256 checksum.
//!
//! Invariant: `path` is only ever replaced by a complete, synced snapshot with a valid checksum.

use std::{
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
};

#[cfg(feature = "ring")]
use ring::digest::{Context as Sha256, SHA256};
#[cfg(not(feature = "ring"))]
use sha2::{Digest, Sha256};

use super::{CHECKSUM_BYTES, OfflineError, SECTOR_BYTES, io_error};
use crate::files::{beside, create_private, remove_if_there, sync_parent};

/// A snapshot file that is being written. If it is dropped before [`SnapshotFile::finish`], it is deleted.
pub struct SnapshotFile {
    path: PathBuf,
    /// The temporary path used until the file is complete. `etcdctl` uses the same name.
    unfinished: PathBuf,
    file: File,
    sum: RunningSum,
    bytes: u64,
}

impl SnapshotFile {
    /// Starts writing a snapshot that will be renamed to `path` when it is finished. The directory must exist.
    pub fn create(path: &Path) -> Result<SnapshotFile, OfflineError> {
        let unfinished = beside(path, ".part");
        let file = create_private(&unfinished);
        Ok(SnapshotFile {
            path: path.into(),
            file: file.map_err(io_error("create", &unfinished))?,
            unfinished,
            sum: RunningSum::default(),
            bytes: 0,
        })
    }

    /// Appends the next bytes of the snapshot.
    pub fn write(&mut self, piece: &[u8]) -> Result<(), OfflineError> {
        let written = self.file.write_all(piece);
        written.map_err(io_error("write", &self.unfinished))?;
        self.sum.add(piece);
        self.bytes += piece.len() as u64;
        Ok(())
    }

    /// Verifies the checksum, syncs the file and renames it to its final path. Returns its length in bytes.
    pub fn finish(self) -> Result<u64, OfflineError> {
        if !has_checksum(self.bytes) {
            return Err(OfflineError::Unsigned(self.bytes));
        }
        self.sum.check()?;
        let synced = self.file.sync_all();
        synced.map_err(io_error("sync", &self.unfinished))?;
        fs::rename(&self.unfinished, &self.path)
            .map_err(io_error("rename a file to", &self.path))?;
        sync_parent(&self.path).map_err(io_error("sync the directory of", &self.path))?;
        Ok(self.bytes)
    }
}

impl Drop for SnapshotFile {
    fn drop(&mut self) {
        // After a successful rename, there is nothing to remove. If removal fails, the next snapshot overwrites the
        // file.
        let _ = remove_if_there(&self.unfinished);
    }
}

/// Returns whether a file of this length has a checksum.
pub(super) fn has_checksum(bytes: u64) -> bool {
    bytes % SECTOR_BYTES == CHECKSUM_BYTES as u64
}

/// Incrementally computes the SHA-256 of a stream, excluding its last 32 bytes, which hold the expected checksum.
pub(super) struct RunningSum {
    sum: Sha256,
    /// The last bytes added, at most [`CHECKSUM_BYTES`].
    last: Vec<u8>,
}

impl Default for RunningSum {
    fn default() -> RunningSum {
        RunningSum {
            #[cfg(feature = "ring")]
            sum: Sha256::new(&SHA256),
            #[cfg(not(feature = "ring"))]
            sum: Sha256::new(),
            last: Vec::new(),
        }
    }
}

impl RunningSum {
    pub(super) fn add(&mut self, piece: &[u8]) {
        let (before, end) = piece.split_at(piece.len().saturating_sub(CHECKSUM_BYTES));
        let kept = CHECKSUM_BYTES - end.len();
        let passed = self.last.len().saturating_sub(kept);
        self.sum.update(&self.last[..passed]);
        self.sum.update(before);
        self.last.drain(..passed);
        self.last.extend_from_slice(end);
    }

    pub(super) fn check(&self) -> Result<(), OfflineError> {
        #[cfg(feature = "ring")]
        let found = self.sum.clone().finish().as_ref().to_vec();
        #[cfg(not(feature = "ring"))]
        let found = self.sum.clone().finalize();
        if found[..] == self.last[..] {
            return Ok(());
        }
        Err(OfflineError::Checksum {
            expected: hex(&self.last),
            found: hex(&found),
        })
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn signed(body: &[u8]) -> Vec<u8> {
        [body, &<sha2::Sha256 as sha2::Digest>::digest(body)].concat()
    }

    proptest! {
        #[test]
        fn the_sum_is_right_however_the_bytes_are_cut(
            body in proptest::collection::vec(any::<u8>(), 0..300),
            cuts in proptest::collection::vec(0..100usize, 0..12),
        ) {
            let file = signed(&body);
            let mut sum = RunningSum::default();
            let mut rest = &file[..];
            for cut in cuts {
                let (piece, after) = rest.split_at(cut.min(rest.len()));
                sum.add(piece);
                rest = after;
            }
            sum.add(rest);
            prop_assert!(sum.check().is_ok());
        }
    }

    #[test]
    fn only_a_whole_snapshot_gets_its_name() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup.db");
        fs::write(&path, "the last backup").unwrap();
        let whole = signed(&[7; 1024]);
        let mut flipped = whole.clone();
        flipped[100] ^= 1;
        for wrong in [&whole[..1000], &flipped] {
            let mut file = SnapshotFile::create(&path).unwrap();
            file.write(wrong).unwrap();
            file.finish().unwrap_err();
            assert_eq!(fs::read(&path).unwrap(), b"the last backup");
        }
        let mut file = SnapshotFile::create(&path).unwrap();
        file.write(&whole).unwrap();
        assert_eq!(file.finish().unwrap(), 1056);
        assert_eq!(fs::read(&path).unwrap(), whole);
        let left = fs::read_dir(dir.path()).unwrap().count();
        assert_eq!(left, 1, "nothing else is left");
    }
}
