//! A file system on a loop device, whose writes the kernel counts.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use tempfile::TempDir;

use crate::{bench::usage::device_bytes_written, workspace};

/// Enough for two segments of the WAL and the reserve of free space. The image is sparse.
const IMAGE_BYTES: u64 = 1 << 30;

/// A mounted ext4 file system. Dropping it unmounts it and deletes its image.
pub struct Volume {
    mount_point: PathBuf,
    _dir: TempDir,
}

impl Volume {
    /// Creates and mounts a volume. Requires root.
    pub fn new() -> Result<Volume> {
        let dir = crate::tempdir()?;
        let image = dir.path().join("image");
        let mount_point = dir.path().join("mounted");
        workspace::create(&image)?.set_len(IMAGE_BYTES)?;
        fs::create_dir(&mount_point)?;
        // With lazy initialisation, the kernel would write the inode tables during the measurement.
        let mut format =
            workspace::command("mkfs.ext4 -q -b 4096 -E lazy_itable_init=0,lazy_journal_init=0");
        workspace::output_of(format.arg(&image))
            .and_then(|_| {
                workspace::output_of(
                    workspace::command("mount -o loop").args([&image, &mount_point]),
                )
            })
            .context("counting a device's writes needs root, `mkfs.ext4` and loop devices")?;
        Ok(Volume {
            mount_point,
            _dir: dir,
        })
    }

    pub fn path(&self) -> &Path {
        &self.mount_point
    }

    /// Syncs the file system, and returns the bytes that the device has written.
    pub fn bytes_written(&self) -> Result<f64> {
        device_bytes_written(&self.mount_point)
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        // Unmounting also releases the loop device.
        if let Err(error) = workspace::run(workspace::command("umount").arg(&self.mount_point)) {
            eprintln!("{error:#}");
        }
    }
}
