//! Error types of the public API.

use std::{fmt, io, path::PathBuf};

use raft_node::{Fault, MemberId};

use crate::membership::Rejection;

/// Recovery advice for a member whose directory is unusable.
pub(crate) const REPLACE_MEMBER_ADVICE: &str = "If the data is gone and the other members have a quorum, remove this member and add \
    a learner with a new ID and an empty directory";

/// An error from a [`Replica`](crate::Replica) request, which also tells whether the request may still take effect.
///
/// ```
/// use raft_node_replica::Error;
///
/// fn advice(error: &Error) -> &'static str {
///     if error.may_still_apply() {
///         "repeat it only with the same token"
///     } else {
///         "this call has changed nothing"
///     }
/// }
/// ```
#[derive(Clone)]
pub struct Error {
    pub(crate) kind: ErrorKind,
    pub(crate) may_still_apply: bool,
    /// The last connection error for each unreachable member. Only used for display.
    pub(crate) causes: Vec<String>,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, may_still_apply: bool) -> Error {
        Error {
            kind,
            may_still_apply,
            causes: Vec::new(),
        }
    }

    /// Returns the cause of the error.
    pub fn kind(&self) -> &ErrorKind {
        &self.kind
    }

    /// Returns whether the command or membership change may have been applied, or may be applied later. If false, this
    /// request will never take effect, although an earlier request with the same token might.
    pub fn may_still_apply(&self) -> bool {
        self.may_still_apply
    }

    /// Returns whether a retry on this member may succeed soon, for example after an election or a slow snapshot. This
    /// does not mean that retrying a command is safe; see [`may_still_apply`](Error::may_still_apply).
    pub fn is_transient(&self) -> bool {
        use ErrorKind::*;
        matches!(
            self.kind,
            NoLeader
                | LeaderLost
                | Timeout
                | Busy
                | Unwell(Fault::Stuck | Fault::DiskStalled | Fault::NoCommits)
                | Refused(Rejection::LearnerBehind(_))
        )
    }
}

impl From<ErrorKind> for Error {
    /// Creates the error for a request that had no effect.
    fn from(kind: ErrorKind) -> Self {
        Error::new(kind, false)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.kind)?;
        if self.may_still_apply && self.kind == ErrorKind::LeaderLost {
            f.write_str(" (the request may already have been applied)")?;
        } else if self.may_still_apply {
            f.write_str(" (the request may still be applied)")?;
        }
        self.causes
            .iter()
            .try_for_each(|cause| write!(f, "; {cause}"))
    }
}

impl PartialEq for Error {
    fn eq(&self, other: &Error) -> bool {
        (&self.kind, self.may_still_apply) == (&other.kind, other.may_still_apply)
    }
}

impl Eq for Error {}

/// Implements `Debug` as `Display`, because `main` and `unwrap` print errors with `Debug`, and only the message
/// includes the recovery advice.
macro_rules! debug_as_display {
    ($($error:ty),*) => {$(
        impl fmt::Debug for $error {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    )*};
}

debug_as_display!(Error, ShutdownReason, StartError, Rejection);

impl std::error::Error for Error {}

/// The cause of an [`Error`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ErrorKind {
    /// This member does not know of a leader.
    #[error("no leader; a majority of the voters must run and reach each other")]
    NoLeader,
    /// The leader changed while it was handling the request. The command may have been committed already, but it is
    /// never committed after this error.
    #[error("the leader changed")]
    LeaderLost,
    /// There was no response within the [timeout](crate::Builder::timeout).
    #[error("the request timed out")]
    Timeout,
    /// The member had too many requests in progress for the entire timeout.
    #[error("too many requests are in progress")]
    Busy,
    /// This member is unhealthy: its disk is full or stalled, or the application is slow, for example because of a
    /// large snapshot. The member recovers once the cause is resolved. A full disk and a diverged state are not
    /// [transient](Error::is_transient).
    #[error("{0}; try again later, or use another member")]
    Unwell(Fault),
    /// This member has shut down.
    #[error(transparent)]
    Ended(ShutdownReason),
    /// The command is too large, or its [`Codec`](crate::Codec) failed.
    #[error("invalid command: {0}")]
    InvalidCommand(String),
    /// The token is older than any that the cluster still remembers. Commands with this token will no longer be
    /// applied.
    #[error(
        "the idempotency token has expired; read the state to find out whether its command was applied"
    )]
    TokenExpired,
    /// The command with this token was applied exactly once, but its output was not retained or cannot be decoded.
    #[error(
        "the command with this idempotency token was applied, but its output is no longer available"
    )]
    OutputLost,
    /// The membership change is invalid or unsafe.
    #[error(transparent)]
    Refused(#[from] Rejection),
    /// The backup file cannot be written.
    #[error("cannot save the backup {0}")]
    Backup(String),
    /// Only the leader can transfer leadership.
    #[error("this member is not the leader; send the request to the leader")]
    NotLeader,
}

/// The reason why a member has shut down.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ShutdownReason {
    /// It was [stopped](crate::Replica::stop).
    #[error("this member is stopped")]
    Stopped,
    /// It was removed from the cluster. Its directory can be deleted, unless the members' states had diverged.
    #[error("this member was removed from the cluster")]
    Removed,
    /// It cannot continue, for example after a failed write or a panic in the application.
    #[error("this member has failed: {0}")]
    Failed(String),
}

/// The reason why a member failed to start.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The settings are incomplete or contradictory.
    #[error("{0}")]
    Settings(String),
    /// The certificate, private key or CA certificate is unusable.
    #[error("TLS: {0}")]
    Tls(String),
    /// An operating system call failed for a directory, an address or a thread.
    #[error("cannot {action}: {source}")]
    Io {
        /// The operation that failed, and what it was operating on.
        action: String,
        /// The operating system's error.
        source: io::Error,
    },
    /// Another replica is using the directory.
    #[error("{} is in use by another replica", .0.display())]
    InUse(PathBuf),
    /// The directory belongs to another member, or to a different cluster than the one that the responding peers belong
    /// to.
    #[error("{0}")]
    Mismatch(String),
    /// The member's cluster was replaced by a [recovery](crate::Builder::recover_from).
    #[error("{0}")]
    Replaced(String),
    /// The directory is empty, or older than the cluster expects. The member has lost votes and commands that it had
    /// stored, so starting it could make the cluster lose data.
    #[error("{0}. Check that the correct volume is mounted. {REPLACE_MEMBER_ADVICE}")]
    LostData(String),
    /// A file is corrupt or missing, or the application's storage is inconsistent with the log.
    #[error(
        "{0}. Check that the member's files were not moved or replaced. {REPLACE_MEMBER_ADVICE}"
    )]
    Damaged(String),
    /// No member of the cluster being joined responded in time.
    #[error("cannot reach the cluster to join: {0}")]
    Unreachable(String),
    /// This member has not been added to the cluster that it is trying to join.
    #[error("the cluster has no member {}; call `add_learner` on one of its members first", .0.0)]
    NotAdded(MemberId),
    /// This member was removed from the cluster.
    #[error(
        "this member was removed from the cluster; to rejoin, add a learner with a new ID and an empty directory"
    )]
    Removed,
    /// The log cannot be read or written, or the application cannot read its snapshot or a command.
    #[error("{0}")]
    Failed(String),
}

impl StartError {
    pub(crate) fn io(action: impl Into<String>) -> impl FnOnce(io::Error) -> StartError {
        let action = action.into();
        |source| StartError::Io { action, source }
    }

    pub(crate) fn failed(error: impl ToString) -> StartError {
        StartError::Failed(error.to_string())
    }
}
