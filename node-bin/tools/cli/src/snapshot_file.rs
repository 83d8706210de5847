//! Explains why a snapshot file was rejected.
//!
//! The checksum is at the end of the file, so a truncated or compressed snapshot first fails as one without a checksum.

use std::path::Path;

use kvstore::{
    backend::BackendError,
    offline::{self, OfflineError},
};

/// The length of a database file is a multiple of this size.
const SECTOR_BYTES: u64 = 512;

/// Returns the message for an error from reading the file at `path`.
pub fn explain(error: &OfflineError, path: &Path) -> String {
    cause(error, path).unwrap_or_else(|| error.to_string())
}

/// Returns what is wrong with the file, if that is more specific than `error`.
pub fn cause(error: &OfflineError, path: &Path) -> Option<String> {
    let name = path.display();
    let detail = match error {
        // A pipe has no length, and cannot be read again.
        _ if !path.is_file() => return None,
        OfflineError::Checksum { .. } => format!("the file is corrupt or truncated ({error})"),
        OfflineError::Unsigned(0) => "the file is empty".into(),
        OfflineError::Unsigned(length) => match offline::status(path) {
            Ok(_) if length.is_multiple_of(SECTOR_BYTES) => return None,
            Ok(_) => "the file is truncated, or has extra bytes at its end".into(),
            Err(other) => return Some(explain(&other, path)),
        },
        OfflineError::Backend {
            source: BackendError::Damaged(reason),
            ..
        } => reason.clone(),
        _ => return None,
    };
    Some(format!(
        "{name} is not a valid snapshot: {detail}; decompress it if it is compressed, copy it again from its source, \
         or use another snapshot"
    ))
}
