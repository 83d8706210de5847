//! Categories of corruption of a member's files. The `classify` module maps this crate's errors to them.

use std::io;

/// The way in which a member's files are unusable: missing, corrupt or inconsistent.
///
/// ```
/// use raft_node::{Corruption, StartError};
///
/// fn advice(error: &StartError) -> &'static str {
///     match error.corruption() {
///         Some(corruption) if corruption.is_proved_locally() => "replace this member",
///         Some(_) => "decide which data is right",
///         None => "correct the cause, and start again",
///     }
/// }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Corruption {
    /// A file is missing.
    Missing,
    /// A file has a checksum mismatch or an invalid structure.
    Corrupt,
    /// Each file may be intact, but the files are inconsistent with each other or with the cluster. These files may
    /// still hold the only remaining copy of a write.
    Mismatch,
}

impl Corruption {
    /// Returns whether the files can be proven unusable without consulting other members.
    pub fn is_proved_locally(self) -> bool {
        matches!(self, Corruption::Missing | Corruption::Corrupt)
    }

    /// Classifies an I/O error from reading a file, and returns the corruption that it proves, if any. Use this only if
    /// the file is required to exist, and if its reader reports invalid contents as `InvalidData`.
    pub fn from_read_error(error: &io::Error) -> Option<Corruption> {
        match error.kind() {
            io::ErrorKind::NotFound => Some(Corruption::Missing),
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => Some(Corruption::Corrupt),
            _ => None,
        }
    }
}
