//! Self-fencing: a marker file keeps a member down once it is known that its data is not the cluster's.
//!
//! A wiped member would found a second cluster (split brain) at each start, and the real one may not reach it in time.
//! All functions block. Invariant: a marker names a member id, so it does not hinder a member that was added anew.

use std::{
    io,
    path::{Path, PathBuf},
};

use raft_node::{
    MemberId,
    disk::{Access, Disk},
};

/// The extension of the marker of lost data.
pub const LOST: &str = "lost";
/// Longest text of a marker that is read, in bytes.
const TEXT_BYTES_MAX: usize = 4096;

/// The marker of a member in its directory.
pub fn path(dir: &Path, id: MemberId, extension: &str) -> PathBuf {
    dir.join(format!("{id}.{extension}"))
}

/// Writes a marker durably. Its text is only for the operator.
pub fn write(disk: &dyn Disk, path: &Path, text: &str) -> io::Result<()> {
    let file = disk.create(path)?;
    // The name counts, and needs less space than the text.
    let written = file
        .write_at(text.as_bytes(), 0)
        .and_then(|()| file.sync_data());
    disk.sync_dir(path.parent().unwrap_or(path)).and(written)
}

/// The text of a marker, if there is one. A text that cannot be read is empty.
pub fn read(disk: &dyn Disk, path: &Path) -> io::Result<Option<String>> {
    let file = match disk.open(path, Access::Read) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let mut text = [0; TEXT_BYTES_MAX];
    let length = file.read_at(&mut text, 0).unwrap_or(0);
    Ok(Some(String::from_utf8_lossy(&text[..length]).into()))
}
