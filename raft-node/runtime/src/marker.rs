//! Self-fencing: a marker file prevents a member from restarting once its data is known to be inconsistent with the
//! cluster.
//!
//! Without the marker, a wiped member would bootstrap a second cluster (split brain) on every start, and the real
//! cluster might not reach it in time to stop it. All functions in this module block.
//!
//! Invariant: a marker applies to one member ID, so it does not block a member that was re-added under a new ID.

use std::{
    io,
    path::{Path, PathBuf},
};

use raft_node::{
    MemberId,
    disk::{Access, Disk},
};

/// File extension of the marker for lost data.
pub const LOST: &str = "lost";
/// Maximum number of bytes read from a marker.
const TEXT_BYTES_MAX: usize = 4096;

/// Returns the path of a member's marker in its directory.
pub fn path(dir: &Path, id: MemberId, extension: &str) -> PathBuf {
    dir.join(format!("{id}.{extension}"))
}

/// Writes a marker durably. The text is only informational, for the operator.
pub fn write(disk: &dyn Disk, path: &Path, text: &str) -> io::Result<()> {
    let file = disk.create(path)?;
    // Sync the directory even if the write fails. Only the file's existence matters, and an empty file may still fit on
    // a full disk.
    let written = file
        .write_at(text.as_bytes(), 0)
        .and_then(|()| file.sync_data());
    disk.sync_dir(path.parent().unwrap_or(path)).and(written)
}

/// Returns the marker's text if the marker exists. Unreadable text is returned as an empty string.
pub fn read(disk: &dyn Disk, path: &Path) -> io::Result<Option<String>> {
    let file = match disk.open(path, Access::Read) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let mut text = [0; TEXT_BYTES_MAX];
    let length = file.read_at(&mut text, 0).unwrap_or(0);
    Ok(Some(String::from_utf8_lossy(&text[..length]).into()))
}
