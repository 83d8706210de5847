//! The free space of a file system, as far as this process can use it.
//!
//! `statvfs` reports both the total number of free blocks and the number available to ordinary users. On ext2, ext3 and
//! ext4, the remaining blocks are reserved for the real root user; root in a user namespace cannot use them. On btrfs,
//! no one can allocate them. Invariant: blocks beyond `f_bavail` count as free only if the kernel is known to grant
//! them to this process.
//!
//! btrfs updates its free space figures only when it commits a transaction, by default every 30 s, and `fsync` does not
//! force a commit. A busy member can fill the disk in less time, so this module forces a commit whenever stale figures
//! could matter.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use procfs_core::{FromRead, process::Io};
use rustix::{fs::statvfs, io::retry_on_intr, process::geteuid};

/// ext4 keeps 2 % of its blocks for metadata, up to this many, and withholds them even from root.
const MAX_EXT4_METADATA_BLOCKS: u64 = 4096;
/// Minimum number of bytes written between two forced commits. A commit also flushes the data of other processes.
const MIN_COMMIT_BYTES: u64 = 4 << 20;
/// Interval between forced commits while space is short, so that freed space is noticed without further writes.
const COMMIT_INTERVAL: Duration = Duration::from_secs(5);

/// The capacity and free space of a file system, in bytes. Both are 0 if the file system does not report them.
#[derive(Clone, Copy, Debug, Default)]
pub struct Space {
    /// The capacity.
    pub total: u64,
    /// The number of bytes that this process can still write.
    pub free: u64,
}

/// The file system that holds a directory. All methods block.
#[derive(Debug)]
pub struct Volume {
    dir: PathBuf,
    uses_root_blocks: bool,
    /// On btrfs, when a commit was last forced, and the value of [`bytes_written`] at that time.
    committed_at: Option<(Instant, u64)>,
}

impl Volume {
    /// Detects the type of the file system that holds `dir`, and whether this process may use the blocks reserved for
    /// root.
    pub fn new(dir: PathBuf) -> Volume {
        let is_real_root =
            is_initial_namespace(&read_proc_file("/proc/self/uid_map")) && geteuid().is_root();
        let reserves_for_root = |dir: rustix::fs::Stat| {
            let major = rustix::fs::major(dir.st_dev);
            let minor = rustix::fs::minor(dir.st_dev);
            reserves_for_root(
                &read_proc_file("/proc/self/mountinfo"),
                &format!("{major}:{minor}"),
            )
        };
        Volume {
            uses_root_blocks: is_real_root && rustix::fs::stat(&dir).is_ok_and(reserves_for_root),
            committed_at: is_btrfs(&dir).then(|| (Instant::now(), 0)),
            dir,
        }
    }

    /// Measures the capacity and free space. On btrfs the result can be stale, but once `margin` bytes or less are
    /// free, it is off by only a few MiB.
    ///
    /// # Errors
    /// Returns any error from `statvfs`.
    pub fn space(&mut self, margin: u64) -> io::Result<Space> {
        let space = self.reported_space()?;
        let Some((committed_at, written_before)) = self.committed_at else {
            return Ok(space);
        };
        let written = bytes_written();
        let headroom = space.free.saturating_sub(margin);
        if !needs_commit(
            headroom,
            written.saturating_sub(written_before),
            committed_at.elapsed(),
        ) {
            return Ok(space);
        }
        self.committed_at = Some((Instant::now(), written));
        // On failure the numbers just stay stale. The member's own fsyncs will report a broken disk.
        let _ = File::open(&self.dir).and_then(commit);
        self.reported_space()
    }

    fn reported_space(&self) -> io::Result<Space> {
        let sizes = retry_on_intr(|| statvfs(&self.dir))?;
        let mut blocks = sizes.f_bavail;
        if self.uses_root_blocks {
            let metadata_blocks = (sizes.f_blocks / 50).min(MAX_EXT4_METADATA_BLOCKS);
            blocks = blocks.max(sizes.f_bfree.saturating_sub(metadata_blocks));
        }
        Ok(Space {
            total: sizes.f_blocks.saturating_mul(sizes.f_frsize),
            free: blocks.saturating_mul(sizes.f_frsize),
        })
    }
}

/// Whether the reported space may be wrong by enough to matter, given the writes and the time since the last commit.
fn needs_commit(headroom: u64, written: u64, elapsed: Duration) -> bool {
    // Use half of the headroom as the threshold, because a write takes up more space on disk than its own size.
    written >= (headroom / 2).max(MIN_COMMIT_BYTES) || (headroom == 0 && elapsed >= COMMIT_INTERVAL)
}

/// Reads a file in `/proc`. Returns an empty string on failure.
fn read_proc_file(path: &str) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

/// Returns an upper bound on the bytes that this process has written to files since it started. The count also includes
/// writes to sockets and pipes.
fn bytes_written() -> u64 {
    Io::from_file("/proc/self/io").map_or(0, |counters| counters.wchar)
}

#[cfg(target_os = "linux")]
fn is_btrfs(dir: &Path) -> bool {
    const BTRFS_SUPER_MAGIC: u32 = 0x9123_683e;
    rustix::fs::statfs(dir).is_ok_and(|stat| stat.f_type as u32 == BTRFS_SUPER_MAGIC)
}

#[cfg(target_os = "linux")]
fn commit(dir: File) -> io::Result<()> {
    Ok(rustix::fs::syncfs(dir)?)
}

#[cfg(not(target_os = "linux"))]
fn is_btrfs(_dir: &Path) -> bool {
    false
}

#[cfg(not(target_os = "linux"))]
fn commit(_dir: File) -> io::Result<()> {
    Ok(())
}

/// The initial user namespace maps every user ID to itself.
fn is_initial_namespace(uid_map: &str) -> bool {
    uid_map.split_whitespace().eq(["0", "0", "4294967295"])
}

/// Whether the device holds an ext file system whose reserved blocks belong to root. The `resuid` mount option can
/// assign them to another user.
fn reserves_for_root(mountinfo: &str, device: &str) -> bool {
    let is_device = |line: &&str| line.split(' ').nth(2) == Some(device);
    let mount = mountinfo.lines().find(is_device);
    let Some((_, file_system)) = mount.and_then(|line| line.split_once(" - ")) else {
        return false;
    };
    let fields: Vec<_> = file_system.split(' ').collect();
    let is_other_user = |option: &str| option.starts_with("resuid=") && option != "resuid=0";
    matches!(fields[..], ["ext2" | "ext3" | "ext4", _source, options] if !options.split(',').any(is_other_user))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_of_a_user_namespace_is_an_ordinary_user() {
        assert!(is_initial_namespace("         0          0 4294967295\n"));
        for uid_map in [
            "0 1000 1\n",
            "0 100000 65536\n",
            "0 0 1\n1 100000 65535\n",
            "",
        ] {
            assert!(!is_initial_namespace(uid_map), "{uid_map}");
        }
    }

    #[test]
    fn a_commit_is_forced_only_when_uncommitted_writes_could_use_up_the_headroom() {
        for (headroom_mib, written_mib, seconds, expected) in [
            (1000, 499, 3600, false),
            (1000, 500, 0, true),
            (0, 1, 1, false),
            (0, 4, 0, true),
            (0, 0, 5, true),
        ] {
            let elapsed = Duration::from_secs(seconds);
            let is_forced = needs_commit(headroom_mib << 20, written_mib << 20, elapsed);
            assert_eq!(
                is_forced, expected,
                "{headroom_mib} {written_mib} {seconds}"
            );
        }
    }

    #[test]
    fn only_ext_file_systems_reserve_blocks_for_root() {
        let mountinfo = "\
            20 1 8:1 / / rw shared:1 - ext4 /dev/sda1 rw,errors=remount-ro\n\
            21 20 8:2 / /a rw - ext4 /dev/sda2 rw,resuid=1000\n\
            22 20 8:3 / /b rw - xfs /dev/sda3 rw\n\
            23 20 0:40 / /c rw - btrfs /dev/sda4 rw\n";
        assert!(reserves_for_root(mountinfo, "8:1"));
        for device in ["8:2", "8:3", "0:40", "8:10"] {
            assert!(!reserves_for_root(mountinfo, device), "{device}");
        }
    }
}
