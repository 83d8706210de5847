//! The errors of the public API.

use std::{fmt, io, path::PathBuf};

use raft_node::{MemberId, Trouble};

use crate::membership::Refusal;

/// What to do about a member whose directory cannot be used.
pub(crate) const REPLACE: &str = "If the other members have a quorum, remove this member there, add a learner with a new id, and let \
    it join with an empty directory";

/// Why a call of a [`Replica`](crate::Replica) has failed, and whether it may still take effect.
///
/// ```
/// use raft_node_replica::Error;
///
/// fn advice(error: &Error) -> &'static str {
///     match error.may_still_apply() {
///         true => "repeat it only with the same token",
///         false => "this call has changed nothing",
///     }
/// }
/// ```
#[derive(Clone)]
pub struct Error {
    pub(crate) kind: ErrorKind,
    pub(crate) may_still_apply: bool,
    /// The last error of each member that cannot be reached. It is only printed.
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

    /// The cause.
    pub fn kind(&self) -> &ErrorKind {
        &self.kind
    }

    /// Whether the command or change may have been applied, or may be applied later. If not, this call has no effect,
    /// now or ever. An earlier call with the same token may have one.
    pub fn may_still_apply(&self) -> bool {
        self.may_still_apply
    }

    /// Whether another try at this member may soon succeed, for example after an election or a slow snapshot. That does
    /// not make it safe to repeat a command: see [`may_still_apply`](Error::may_still_apply).
    pub fn is_transient(&self) -> bool {
        use ErrorKind::*;
        matches!(
            self.kind,
            NoLeader
                | LeaderLost
                | Timeout
                | Busy
                | Unwell(Trouble::Stuck | Trouble::DiskStalled | Trouble::NoCommits)
                | Refused(Refusal::LearnerBehind(_))
        )
    }
}

impl From<ErrorKind> for Error {
    /// The error of a call that has had no effect.
    fn from(kind: ErrorKind) -> Self {
        Error::new(kind, false)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.kind)?;
        if self.may_still_apply {
            f.write_str(" (the request may still apply)")?;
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

/// `main` and `unwrap` print an error with `Debug`, and only its text has the way out.
macro_rules! debug_as_display {
    ($($error:ty),*) => {$(
        impl fmt::Debug for $error {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    )*};
}

debug_as_display!(Error, Ended, StartError, Refusal);

impl std::error::Error for Error {}

/// The cause of an [`Error`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ErrorKind {
    /// This member knows no leader.
    #[error("no leader; a majority of the voters must run and reach each other")]
    NoLeader,
    /// The leader was replaced while it had the request.
    #[error("the leader was replaced")]
    LeaderLost,
    /// There was no answer within the [timeout](crate::Builder::timeout).
    #[error("no answer in time")]
    Timeout,
    /// Too much has been in progress for the whole timeout.
    #[error("too many requests are in progress")]
    Busy,
    /// The disk of this member is full or hangs, or its application is slow, for example with a large snapshot. The member
    /// recovers when the cause is gone. A full disk, and a state that differs, are not [transient](Error::is_transient).
    #[error("{0}; try again later, or use another member")]
    Unwell(Trouble),
    /// This member has ended.
    #[error(transparent)]
    Ended(Ended),
    /// The command is too large, or its [`Codec`](crate::Codec) fails.
    #[error("invalid command: {0}")]
    InvalidCommand(String),
    /// The token is older than all that the cluster remembers. A command with it will not be applied any more.
    #[error("the token has expired; read the state to learn whether its command was applied")]
    TokenExpired,
    /// The command with this token was applied, once. Its output was not kept, or cannot be decoded.
    #[error("the command with this token was applied, but its output is lost")]
    OutputLost,
    /// The change of members is not possible, or not safe.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The file of a backup cannot be written.
    #[error("cannot save the backup {0}")]
    Backup(String),
    /// Only the leader can hand over.
    #[error("this member does not lead; ask the leader")]
    NotLeader,
}

/// Why a member has ended.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Ended {
    /// It was [stopped](crate::Replica::stop).
    #[error("this member is stopped")]
    Stopped,
    /// It was removed from the cluster. Its directory can be deleted, unless the members' states differed.
    #[error("this member was removed from the cluster")]
    Removed,
    /// It cannot go on, for example after a failed write or a panic of the application.
    #[error("this member has failed: {0}")]
    Failed(String),
}

/// Why a member does not start.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The settings are incomplete, or contradict each other.
    #[error("{0}")]
    Settings(String),
    /// The certificate, its key or the authority cannot be used.
    #[error("TLS: {0}")]
    Tls(String),
    /// The operating system refuses a directory, an address or a thread.
    #[error("cannot {action}: {source}")]
    Io {
        /// The operation that failed, with its object.
        action: String,
        /// The system's error.
        source: io::Error,
    },
    /// Another replica runs in the directory.
    #[error("{} is in use by another replica", .0.display())]
    InUse(PathBuf),
    /// The directory belongs to another member, or to another cluster than the members that answer.
    #[error("{0}")]
    Mismatch(String),
    /// The member's cluster was [recovered](crate::Builder::recover_from) as a new one.
    #[error("{0}")]
    Replaced(String),
    /// The directory is empty or older than the cluster knows it. The member has forgotten votes and commands, so it could
    /// make the cluster lose them.
    #[error("{0}. If its volume is only not mounted, mount it. {REPLACE}")]
    LostData(String),
    /// A file is damaged or missing, or the state's own disk does not fit the log.
    #[error("{0}. Put the right files back. {REPLACE}")]
    Damaged(String),
    /// No member of the cluster to join has answered in time.
    #[error("cannot reach the cluster to join: {0}")]
    Unreachable(String),
    /// The cluster to join does not have this member.
    #[error("the cluster has no member {}; call `add_learner` at one of its members first", .0.0)]
    NotAdded(MemberId),
    /// This member was removed from the cluster.
    #[error(
        "this member was removed from the cluster; to come back, add a learner with a new id and an empty directory"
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
