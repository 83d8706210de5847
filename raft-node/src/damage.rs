//! The kinds of damage to a member's files. `classify` finds them in this crate's errors.

use std::io;

/// What is wrong with a member's files.
///
/// ```
/// use raft_node::{Damage, StartError};
///
/// fn advice(error: &StartError) -> &'static str {
///     match error.damage() {
///         Some(damage) if damage.is_proved_locally() => "replace this member",
///         Some(_) => "decide which data is right",
///         None => "correct the cause, and start again",
///     }
/// }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Damage {
    /// A file is missing.
    Missing,
    /// A file fails its own checks: a checksum, or its structure.
    Corrupt,
    /// Each file may be whole, but the files do not fit each other or the cluster. They may be the last copy of a write.
    Mismatch,
}

impl Damage {
    /// Whether this member's files alone prove that they are unusable.
    pub fn is_proved_locally(self) -> bool {
        matches!(self, Damage::Missing | Damage::Corrupt)
    }

    /// The damage that a failed read proves. The file must be needed, and its checks must fail with `InvalidData`.
    pub fn of_read(error: &io::Error) -> Option<Damage> {
        match error.kind() {
            io::ErrorKind::NotFound => Some(Damage::Missing),
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => Some(Damage::Corrupt),
            _ => None,
        }
    }
}
