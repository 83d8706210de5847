//! Writes an exported snapshot file.
//!
//! Invariant: if the file system supports `O_TMPFILE`, the file has no name until it is complete and synced. A killed
//! process therefore leaves no decrypted data behind.

use std::{
    fs::File,
    io::{self, Write},
    path::Path,
    sync::atomic::{AtomicBool, Ordering::SeqCst},
};

use aws_lc_rs::digest::{Context, SHA256};
use kvstore::{bolt::files::sync_parent, offline::OfflineError, salvage::Rebuilt};

use self::unnamed::{create, link};
use crate::error::BackupError;

const COPY_BYTES: usize = 1 << 20;

/// Writes a snapshot file and returns its length. `progress` is called with the length of each chunk.
pub(super) fn save(
    store: &mut Rebuilt,
    path: &Path,
    uses_part_file: &AtomicBool,
    progress: &mut dyn FnMut(u64),
) -> Result<u64, BackupError> {
    let io_error = |operation| {
        let path = path.into();
        move |source| OfflineError::Io {
            doing: operation,
            path,
            source,
        }
    };
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    if let Ok(mut file) = create(dir.unwrap_or(Path::new("."))) {
        let bytes = write(store, &mut file, progress).map_err(io_error("write"))?;
        match link(&file, path) {
            Ok(()) => {
                sync_parent(path).map_err(io_error("sync the directory of"))?;
                return Ok(bytes);
            }
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                return Err(BackupError::Exists(path.into()));
            }
            Err(_) => {}
        }
    }
    // This writes to `FILE.part`, and reports the error if the directory itself is the problem.
    uses_part_file.store(true, SeqCst);
    Ok(store.save(path, progress)?)
}

fn write(store: &Rebuilt, file: &mut File, progress: &mut dyn FnMut(u64)) -> io::Result<u64> {
    let image = store.reader().flushed_image().map_err(io::Error::other)?;
    let mut buffer = vec![0; COPY_BYTES];
    let mut hasher = Context::new(&SHA256);
    for offset in (0..image.bytes()).step_by(COPY_BYTES) {
        let bytes = image.read(offset, &mut buffer)?;
        hasher.update(&buffer[..bytes]);
        file.write_all(&buffer[..bytes])?;
        progress(bytes as u64);
    }
    let checksum = hasher.finish();
    file.write_all(checksum.as_ref())?;
    file.sync_all()?;
    Ok(image.bytes() + checksum.as_ref().len() as u64)
}

#[cfg(target_os = "linux")]
mod unnamed {
    use std::{
        fs::{self, File},
        io,
        os::{fd::AsRawFd, unix::fs::OpenOptionsExt},
        path::Path,
    };

    use rustix::fs::{AtFlags, CWD, OFlags, linkat};

    pub(super) fn create(dir: &Path) -> io::Result<File> {
        let flags = OFlags::TMPFILE.bits() as i32;
        let file = File::options()
            .write(true)
            .mode(0o600)
            .custom_flags(flags)
            .open(dir)?;
        // Without `/proc`, the file could not be linked afterwards.
        fs::metadata(proc_path(&file))?;
        Ok(file)
    }

    pub(super) fn link(file: &File, path: &Path) -> io::Result<()> {
        Ok(linkat(
            CWD,
            proc_path(file),
            CWD,
            path,
            AtFlags::SYMLINK_FOLLOW,
        )?)
    }

    fn proc_path(file: &File) -> String {
        format!("/proc/self/fd/{}", file.as_raw_fd())
    }
}

#[cfg(not(target_os = "linux"))]
mod unnamed {
    use std::{fs::File, io, path::Path};

    pub(super) fn create(_: &Path) -> io::Result<File> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(super) fn link(_: &File, _: &Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
