//! A file system on a loop device, whose writes the kernel counts.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use tempfile::TempDir;

use crate::{bench::usage::device_bytes_written, workspace};

/// Enough for two segments of the WAL and the reserve of free space. The image is sparse.
const BYTES: u64 = 1 << 30;

/// A mounted ext4. Dropping it unmounts it, and deletes its image.
pub struct Volume {
    mounted: PathBuf,
    _dir: TempDir,
}

impl Volume {
    /// Needs root.
    pub fn new() -> Result<Volume> {
        let dir = crate::tempdir()?;
        let image = dir.path().join("image");
        let mounted = dir.path().join("mounted");
        workspace::create(&image)?.set_len(BYTES)?;
        fs::create_dir(&mounted)?;
        // With lazy initialisation, the kernel would write the inode tables during the measurement.
        let mut format =
            workspace::command("mkfs.ext4 -q -b 4096 -E lazy_itable_init=0,lazy_journal_init=0");
        workspace::output_of(format.arg(&image))
            .and_then(|_| {
                workspace::output_of(workspace::command("mount -o loop").args([&image, &mounted]))
            })
            .context("counting a device's writes needs root, `mkfs.ext4` and loop devices")?;
        Ok(Volume { mounted, _dir: dir })
    }

    pub fn path(&self) -> &Path {
        &self.mounted
    }

    /// Syncs the file system, and returns the bytes that the device has written.
    pub fn written(&self) -> Result<f64> {
        device_bytes_written(&self.mounted)
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        // The loop device ends with its mount.
        if let Err(error) = workspace::run(workspace::command("umount").arg(&self.mounted)) {
            eprintln!("{error:#}");
        }
    }
}
