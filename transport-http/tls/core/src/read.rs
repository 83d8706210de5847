//! Reads files with a size limit, using blocking I/O.

use std::{
    fs::{File, Metadata},
    io::{self, Read},
    path::Path,
};

use super::error::TlsError;

/// Opens a file, unless it is larger than `limit` bytes.
pub(super) fn open(path: &Path, limit: u64) -> Result<(File, Metadata), TlsError> {
    let file = File::open(path).map_err(|source| read_error(path, source))?;
    let metadata = file.metadata().map_err(|source| read_error(path, source))?;
    check_size(path, metadata.len(), limit)?;
    Ok((file, metadata))
}

/// Reads an open file. The limit is checked again, because the file may have grown, or may be a pipe.
pub(super) fn contents(path: &Path, file: File, limit: u64) -> Result<Vec<u8>, TlsError> {
    let mut bytes = Vec::new();
    let result = file.take(limit + 1).read_to_end(&mut bytes);
    result.map_err(|source| read_error(path, source))?;
    check_size(path, bytes.len() as u64, limit)?;
    Ok(bytes)
}

fn check_size(path: &Path, size: u64, limit: u64) -> Result<(), TlsError> {
    if size > limit {
        let path = path.display().to_string();
        return Err(TlsError::TooLarge { path, limit });
    }
    Ok(())
}

fn read_error(path: &Path, source: io::Error) -> TlsError {
    let path = path.display().to_string();
    TlsError::Read { path, source }
}
