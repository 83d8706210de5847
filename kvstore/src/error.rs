//! The crate's error types. [`ApplyError`] is returned to the client that sent a request, [`FatalError`] requires the
//! process to exit, and [`OpenError`] means that a store could not be opened.
//!
//! [`ApplyError`] messages match etcd's byte for byte, because clients compare them (etcd:
//! api/v3rpc/rpctypes/error.go).

use std::path::PathBuf;

use crate::backend::{BackendError, Bucket};

/// The gRPC status code for an [`ApplyError`]. The discriminants are the standard numeric codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum Code {
    /// The client canceled the request.
    Cancelled = 1,
    /// Any other error.
    Unknown = 2,
    /// The request is invalid regardless of the current state.
    InvalidArgument = 3,
    /// The request refers to something that does not exist.
    NotFound = 5,
    /// The user does not have the required permission.
    PermissionDenied = 7,
    /// A limit was reached.
    ResourceExhausted = 8,
    /// The request cannot be executed in the current state.
    FailedPrecondition = 9,
    /// A number is out of range.
    OutOfRange = 11,
    /// The member cannot serve the request now.
    Unavailable = 14,
    /// Data is corrupt.
    DataLoss = 15,
    /// The client is not authenticated.
    Unauthenticated = 16,
}

/// The reason that a request failed. A failed request has no effect unless the variant says otherwise, but its raft
/// entry still counts as applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// A range, put or delete has no key.
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    /// `ignore_value` or `ignore_lease` was set for a key that does not exist.
    #[error("etcdserver: key not found")]
    KeyNotFound,
    /// A value was provided although `ignore_value` is set.
    #[error("etcdserver: value is provided")]
    ValueProvided,
    /// A lease was provided although `ignore_lease` is set.
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    /// A transaction has too many operations.
    #[error("etcdserver: too many operations in txn request")]
    TooManyOps,
    /// A transaction writes the same key twice.
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
    /// The sort order or sort target is invalid.
    #[error("etcdserver: invalid sort option")]
    InvalidSortOption,
    /// The URLs of a member are invalid.
    #[error("etcdserver: given member URLs are invalid")]
    MemberBadUrls,
    /// The user name is missing, or the client is not authenticated.
    #[error("etcdserver: user name is empty")]
    UserEmpty,
    /// The role name is missing.
    #[error("etcdserver: role name is empty")]
    RoleEmpty,
    /// The user name or password is incorrect.
    #[error("etcdserver: authentication failed, invalid user ID or password")]
    AuthFailed,
    /// A password was given for a user without one.
    #[error("auth: authentication failed, password was given for no password user")]
    NoPasswordUser,
    /// The request does not specify a permission.
    #[error("etcdserver: permission not given")]
    PermissionNotGiven,
    /// The request would leave auth without an administrator.
    #[error("etcdserver: invalid auth management")]
    InvalidAuthManagement,
    /// The client authenticated at an older auth revision.
    #[error("etcdserver: revision of auth store is old")]
    AuthOldRevision,
    /// The downgrade target is not a valid version string.
    #[error("etcdserver: wrong downgrade target version format")]
    WrongDowngradeVersionFormat,
    /// The cluster cannot be downgraded to the target.
    #[error("etcdserver: invalid downgrade target version")]
    InvalidDowngradeTargetVersion,
    /// The lease does not exist.
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    /// The member does not exist.
    #[error("etcdserver: member not found")]
    MemberNotFound,
    /// The requested revision has been compacted.
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    /// The revision does not exist yet.
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    /// The TTL exceeds 9,000,000,000 seconds.
    #[error("etcdserver: too large lease TTL")]
    LeaseTtlTooLarge,
    /// The caller canceled the read. The message matches grpc-go's.
    #[error("context canceled")]
    Interrupted,
    /// The space quota is exceeded.
    #[error("etcdserver: mvcc: database space exceeded")]
    NoSpace,
    /// A lease with this ID already exists.
    #[error("etcdserver: lease already exists")]
    LeaseExists,
    /// A member with this ID already exists or has been removed.
    #[error("etcdserver: member ID already exist")]
    MemberExists,
    /// Another member has one of the peer URLs.
    #[error("etcdserver: Peer URLs already exists")]
    PeerUrlExists,
    /// The member to promote is not a learner.
    #[error("etcdserver: can only promote a learner member")]
    MemberNotLearner,
    /// The cluster already has the maximum number of learners.
    #[error("etcdserver: too many learner members in cluster")]
    TooManyLearners,
    /// Auth cannot be enabled without the user `root`.
    #[error("etcdserver: root user does not exist")]
    RootUserNotExist,
    /// Auth cannot be enabled unless the `root` user has the `root` role.
    #[error("etcdserver: root user does not have root role")]
    RootRoleNotExist,
    /// A user with this name exists.
    #[error("etcdserver: user name already exists")]
    UserExists,
    /// The user does not exist.
    #[error("etcdserver: user name not found")]
    UserNotFound,
    /// A role with this name exists.
    #[error("etcdserver: role name already exists")]
    RoleExists,
    /// The role does not exist.
    #[error("etcdserver: role name not found")]
    RoleNotFound,
    /// The user does not have the role.
    #[error("etcdserver: role is not granted to the user")]
    RoleNotGranted,
    /// The role does not have the permission.
    #[error("etcdserver: permission is not granted to the role")]
    PermissionNotGranted,
    /// Auth is not enabled.
    #[error("etcdserver: authentication is not enabled")]
    AuthNotEnabled,
    /// A downgrade is in progress.
    #[error("etcdserver: cluster has a downgrade job in progress")]
    DowngradeInProcess,
    /// No downgrade is in progress.
    #[error("etcdserver: no inflight downgrade job")]
    NoInflightDowngrade,
    /// The user does not have the required permission.
    #[error("etcdserver: permission denied")]
    PermissionDenied,
    /// The token is unknown or has expired.
    #[error("etcdserver: invalid auth token")]
    InvalidAuthToken,
    /// A corruption alarm is active.
    #[error("etcdserver: corrupt cluster")]
    Corrupt,
    /// The transaction's writes were applied, but its range requests failed with the enclosed error.
    #[error("etcdserver: the transaction was applied, but its reads failed: {0}")]
    AppliedUnread(Box<ApplyError>),
    /// The store could not be read. The member is about to stop.
    #[error("etcdserver: reading the store failed: {0}")]
    Backend(String),
}

impl ApplyError {
    /// Returns the status code that etcd returns with this error.
    pub fn code(&self) -> Code {
        use ApplyError::*;
        match self {
            EmptyKey
            | KeyNotFound
            | ValueProvided
            | LeaseProvided
            | TooManyOps
            | DuplicateKey
            | InvalidSortOption
            | MemberBadUrls
            | UserEmpty
            | RoleEmpty
            | AuthFailed
            | PermissionNotGiven
            | InvalidAuthManagement
            | AuthOldRevision
            | WrongDowngradeVersionFormat
            | InvalidDowngradeTargetVersion => Code::InvalidArgument,
            LeaseNotFound | MemberNotFound => Code::NotFound,
            Compacted | FutureRevision | LeaseTtlTooLarge => Code::OutOfRange,
            Interrupted => Code::Cancelled,
            NoSpace => Code::ResourceExhausted,
            LeaseExists | MemberExists | PeerUrlExists | MemberNotLearner | TooManyLearners
            | RootUserNotExist | RootRoleNotExist | UserExists | UserNotFound | RoleExists
            | RoleNotFound | RoleNotGranted | PermissionNotGranted | AuthNotEnabled
            | DowngradeInProcess | NoInflightDowngrade => Code::FailedPrecondition,
            PermissionDenied => Code::PermissionDenied,
            InvalidAuthToken => Code::Unauthenticated,
            Corrupt => Code::DataLoss,
            NoPasswordUser | AppliedUnread(_) | Backend(_) => Code::Unknown,
        }
    }
}

impl From<BackendError> for ApplyError {
    fn from(error: BackendError) -> Self {
        ApplyError::Backend(error.to_string())
    }
}

/// An error after which the member cannot continue, because its state would diverge from the other members' or
/// acknowledged writes would be lost. The store's owner must exit the process.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FatalError {
    /// The entry contains a request that this version does not recognize.
    #[error("entry {index} cannot be applied: {reason}; a newer member may have written it")]
    UnknownRequest {
        /// Index of the entry.
        index: u64,
        /// A description of the problem.
        reason: String,
    },
    /// The entry's request contradicts the replicated state.
    #[error("Raft entry {index} is inconsistent with the replicated state: {reason}")]
    Impossible {
        /// Index of the entry.
        index: u64,
        /// A description of the problem.
        reason: String,
    },
    /// A write to the backend failed. It is not retried, because the on-disk state is unknown.
    #[error("writing the backend failed: {0}")]
    Commit(String),
    /// A backend read failed or returned corrupt data.
    #[error("reading the backend failed: {0}")]
    Read(String),
    /// A background thread of the store panicked.
    #[error("thread {thread} panicked: {message}")]
    Panicked {
        /// The name of the thread.
        thread: &'static str,
        /// The panic message.
        message: String,
    },
    /// The store was closed.
    #[error("the store is closed")]
    Closed,
}

/// The reason that an entry's payload is not a valid request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EntryError {
    #[error("the entry is not a valid protobuf message")]
    NotProtobuf,
    #[error(transparent)]
    Decode(#[from] prost::DecodeError),
    /// Neither prost nor the decoder for deeply nested transactions could decode the payload.
    #[error("{0} ({1})")]
    Nested(prost::DecodeError, Box<EntryError>),
    #[error("the request nests more than {0} levels of transactions")]
    TooDeep(usize),
    #[error("the entry's transaction is malformed")]
    MalformedTxn,
    #[error("the entry's v2 request is malformed")]
    MalformedV2,
    #[error("the request has neither an ID nor a header")]
    NoId,
    #[error("the request type is unknown to this version")]
    UnknownRequest,
    #[error("attributes of member {0:x}: {1}")]
    Attributes(u64, serde_json::Error),
}

/// An error from opening a store or installing a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The backend cannot be opened or read.
    #[error("cannot open the database {path}: {source}")]
    Backend {
        /// The database file.
        path: PathBuf,
        /// The underlying error.
        source: BackendError,
    },
    /// A row is malformed.
    #[error("the database has a corrupt record in bucket {bucket}: {reason}")]
    Damaged {
        /// Name of the bucket.
        bucket: &'static str,
        /// What is wrong with the row.
        reason: String,
    },
    /// The database's consistent index does not match the snapshot that it came with.
    #[error("the database is at index {found}, but its Raft snapshot is at index {expected}")]
    IndexMismatch {
        /// The index in the snapshot's metadata.
        expected: u64,
        /// Consistent index of the database.
        found: u64,
    },
    /// An I/O error.
    #[error("{doing}: {source}")]
    Io {
        /// The operation that failed, and the file involved.
        doing: String,
        /// The underlying operating system error.
        source: std::io::Error,
    },
    /// The store failed right after it was opened.
    #[error(transparent)]
    Fatal(#[from] FatalError),
    /// A background thread could not be started.
    #[error("cannot start the {0} thread: {1}")]
    Thread(&'static str, std::io::Error),
}

/// An error from taking a snapshot of the backend.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// No entry has been committed to the backend yet.
    #[error("the backend holds no entry yet")]
    Empty,
    /// The backend could not be read.
    #[error(transparent)]
    Backend(#[from] BackendError),
    /// A row is malformed.
    #[error("the backend holds a damaged row: {0}")]
    Damaged(String),
}

/// An error from restoring the state from a backend.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RestoreError {
    #[error(transparent)]
    Backend(#[from] BackendError),
    #[error("{}/{reason}", bucket.name())]
    Corrupt { bucket: Bucket, reason: String },
}

impl RestoreError {
    /// Creates the error for a row whose value is malformed.
    pub(crate) fn malformed_row(bucket: Bucket, name: &str, row: &[u8]) -> RestoreError {
        let reason = format!("{name} is {row:02x?}");
        RestoreError::Corrupt { bucket, reason }
    }
}

impl From<RestoreError> for ImageError {
    fn from(error: RestoreError) -> Self {
        match error {
            RestoreError::Backend(error) => error.into(),
            corrupt => ImageError::Damaged(corrupt.to_string()),
        }
    }
}
