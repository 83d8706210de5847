//! Writes snapshot files. A snapshot file is a database file followed by its SHA-256 checksum.
//!
//! Invariant: `path` is only ever replaced by a complete, synced snapshot with a valid checksum.

use std::{
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
};

#[cfg(feature = "aws-lc-rs")]
use aws_lc_rs::digest::{Context as Sha256, SHA256};
#[cfg(not(feature = "aws-lc-rs"))]
use sha2::{Digest, Sha256};

use super::{CHECKSUM_BYTES, OfflineError, SECTOR_BYTES, io_error};
use crate::files::{create_private, remove_if_exists, sync_parent, with_suffix};

/// A snapshot file that is being written. If it is dropped before [`SnapshotFile::finish`], it is deleted.
pub struct SnapshotFile {
    path: PathBuf,
    /// The temporary path used until the file is complete. `etcdctl` uses the same name.
    temp_path: PathBuf,
    file: File,
    checksum: RunningChecksum,
    bytes: u64,
}

impl SnapshotFile {
    /// Starts writing a snapshot that will be renamed to `path` when it is finished. The directory must exist.
    pub fn create(path: &Path) -> Result<SnapshotFile, OfflineError> {
        let temp_path = with_suffix(path, ".part");
        let file = create_private(&temp_path);
        Ok(SnapshotFile {
            path: path.into(),
            file: file.map_err(io_error("create", &temp_path))?,
            temp_path,
            checksum: RunningChecksum::default(),
            bytes: 0,
        })
    }

    /// Appends the next bytes of the snapshot.
    pub fn write(&mut self, chunk: &[u8]) -> Result<(), OfflineError> {
        let write_result = self.file.write_all(chunk);
        write_result.map_err(io_error("write", &self.temp_path))?;
        self.checksum.add(chunk);
        self.bytes += chunk.len() as u64;
        Ok(())
    }

    /// Verifies the checksum, syncs the file and renames it to its final path. Returns its length in bytes.
    pub fn finish(self) -> Result<u64, OfflineError> {
        if !has_checksum(self.bytes) {
            return Err(OfflineError::Unsigned(self.bytes));
        }
        self.checksum.check()?;
        let sync_result = self.file.sync_all();
        sync_result.map_err(io_error("sync", &self.temp_path))?;
        fs::rename(&self.temp_path, &self.path)
            .map_err(io_error("rename a file to", &self.path))?;
        sync_parent(&self.path).map_err(io_error("sync the directory of", &self.path))?;
        Ok(self.bytes)
    }
}

impl Drop for SnapshotFile {
    fn drop(&mut self) {
        // After a successful rename, there is nothing to remove. If removal fails, the next snapshot overwrites the
        // file.
        let _ = remove_if_exists(&self.temp_path);
    }
}

/// Returns whether a file of this length has a checksum.
pub(super) fn has_checksum(bytes: u64) -> bool {
    bytes % SECTOR_BYTES == CHECKSUM_BYTES as u64
}

/// Incrementally computes the SHA-256 of a stream, excluding its last 32 bytes, which hold the expected checksum.
pub(super) struct RunningChecksum {
    hasher: Sha256,
    /// The last bytes added, at most [`CHECKSUM_BYTES`].
    tail: Vec<u8>,
}

impl Default for RunningChecksum {
    fn default() -> RunningChecksum {
        RunningChecksum {
            #[cfg(feature = "aws-lc-rs")]
            hasher: Sha256::new(&SHA256),
            #[cfg(not(feature = "aws-lc-rs"))]
            hasher: Sha256::new(),
            tail: Vec::new(),
        }
    }
}

impl RunningChecksum {
    pub(super) fn add(&mut self, chunk: &[u8]) {
        let (body, new_tail) = chunk.split_at(chunk.len().saturating_sub(CHECKSUM_BYTES));
        let retained_len = CHECKSUM_BYTES - new_tail.len();
        let hashable_len = self.tail.len().saturating_sub(retained_len);
        self.hasher.update(&self.tail[..hashable_len]);
        self.hasher.update(body);
        self.tail.drain(..hashable_len);
        self.tail.extend_from_slice(new_tail);
    }

    pub(super) fn check(&self) -> Result<(), OfflineError> {
        #[cfg(feature = "aws-lc-rs")]
        let found = self.hasher.clone().finish().as_ref().to_vec();
        #[cfg(not(feature = "aws-lc-rs"))]
        let found = self.hasher.clone().finalize();
        if found[..] == self.tail[..] {
            return Ok(());
        }
        Err(OfflineError::Checksum {
            expected: hex::encode(&self.tail),
            found: hex::encode(found),
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn with_checksum(body: &[u8]) -> Vec<u8> {
        [body, &<sha2::Sha256 as sha2::Digest>::digest(body)].concat()
    }

    proptest! {
        #[test]
        fn the_checksum_is_independent_of_chunk_boundaries(
            body in proptest::collection::vec(any::<u8>(), 0..300),
            chunk_lens in proptest::collection::vec(0..100usize, 0..12),
        ) {
            let file = with_checksum(&body);
            let mut checksum = RunningChecksum::default();
            let mut rest = &file[..];
            for chunk_len in chunk_lens {
                let (chunk, after) = rest.split_at(chunk_len.min(rest.len()));
                checksum.add(chunk);
                rest = after;
            }
            checksum.add(rest);
            prop_assert!(checksum.check().is_ok());
        }
    }

    #[test]
    fn only_an_intact_snapshot_is_renamed_into_place() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup.db");
        fs::write(&path, "the last backup").unwrap();
        let intact = with_checksum(&[7; 1024]);
        let mut corrupt = intact.clone();
        corrupt[100] ^= 1;
        for invalid in [&intact[..1000], &corrupt] {
            let mut file = SnapshotFile::create(&path).unwrap();
            file.write(invalid).unwrap();
            file.finish().unwrap_err();
            assert_eq!(fs::read(&path).unwrap(), b"the last backup");
        }
        let mut file = SnapshotFile::create(&path).unwrap();
        file.write(&intact).unwrap();
        assert_eq!(file.finish().unwrap(), 1056);
        assert_eq!(fs::read(&path).unwrap(), intact);
        let file_count = fs::read_dir(dir.path()).unwrap().count();
        assert_eq!(file_count, 1, "nothing else is left");
    }
}
