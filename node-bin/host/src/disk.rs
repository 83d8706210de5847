//! The free space of a file system, as far as this process can use it.
//!
//! `statvfs` reports all free blocks and those available to ordinary users. The difference is usable only by the real
//! root user on ext2, ext3 and ext4. Root in a user namespace cannot use it, and on btrfs it is space that no one can
//! allocate. Invariant: blocks beyond `f_bavail` count only if the kernel is known to grant them.

use std::{fs, io, path::Path};

use rustix::{fs::statvfs, io::retry_on_intr, process::geteuid};

/// ext4 keeps 2 % of its blocks for metadata, up to this many, and withholds them even from root.
const EXT4_METADATA_BLOCKS_MAX: u64 = 4096;

/// The size of a file system in bytes. Both are 0 if it does not report them.
#[derive(Clone, Copy, Debug, Default)]
pub struct Space {
    /// The capacity.
    pub total: u64,
    /// What this process can still write.
    pub free: u64,
}

/// Measures the file system of a directory. Blocks.
///
/// # Errors
/// Those of `statvfs`.
pub fn space(dir: &Path, uses_root_blocks: bool) -> io::Result<Space> {
    let sizes = retry_on_intr(|| statvfs(dir))?;
    let mut blocks = sizes.f_bavail;
    if uses_root_blocks {
        let for_metadata = (sizes.f_blocks / 50).min(EXT4_METADATA_BLOCKS_MAX);
        blocks = blocks.max(sizes.f_bfree.saturating_sub(for_metadata));
    }
    Ok(Space {
        total: sizes.f_blocks.saturating_mul(sizes.f_frsize),
        free: blocks.saturating_mul(sizes.f_frsize),
    })
}

/// Whether this process may use the blocks that the directory's file system reserves for root. Blocks.
pub fn uses_root_blocks(dir: &Path) -> bool {
    let read = |path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
    geteuid().is_root()
        && is_initial_namespace(&read("/proc/self/uid_map"))
        && rustix::fs::stat(dir).is_ok_and(|dir| {
            let (major, minor) = (rustix::fs::major(dir.st_dev), rustix::fs::minor(dir.st_dev));
            reserves_for_root(&read("/proc/self/mountinfo"), &format!("{major}:{minor}"))
        })
}

/// The initial user namespace maps every user ID to itself.
fn is_initial_namespace(uid_map: &str) -> bool {
    uid_map.split_whitespace().eq(["0", "0", "4294967295"])
}

/// Whether the device has an ext file system whose reserve has not been given to another user with `resuid`.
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
