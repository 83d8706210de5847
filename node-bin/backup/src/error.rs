//! Backup errors.

use std::{io, path::PathBuf};

use kvstore::{FatalError, offline::OfflineError};

/// An error from writing or reading a backup.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it")]
pub enum BackupError {
    #[error(
        "the backup URL must be s3://bucket/path or file:///path, without a password or a query"
    )]
    Url,
    #[error(
        "no S3 endpoint is configured; set AWS_ENDPOINT_URL, for example to https://s3.eu-west-1.amazonaws.com"
    )]
    NoEndpoint,
    #[error("{0} {1}")]
    Variable(&'static str, &'static str),
    #[error(
        "no S3 credentials are configured; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY (an EC2 instance role is used \
         only with AWS_EC2_METADATA_DISABLED=false)"
    )]
    NoCredentials,
    #[error("{0} contains characters that are not allowed in an HTTP header")]
    InvalidHeaderValue(&'static str),
    #[error("cannot read keys from {}: {source}", path.display())]
    KeyFile { path: PathBuf, source: io::Error },
    #[error("cannot set up the S3 client: {0}")]
    Client(io::Error),
    /// The value is omitted from the message, because it may be a private key.
    #[error(
        "invalid --backup-recipient (value {0}): expected an age public key, which starts with `age1`"
    )]
    Recipient(usize),
    #[error(
        "invalid --backup-recipient: post-quantum keys (age1pq) cannot be combined with other keys"
    )]
    MixedRecipients,
    #[error("cannot {operation} {object}: {source}{}", hint(.source))]
    Bucket {
        operation: &'static str,
        object: String,
        source: io::Error,
    },
    #[error(
        "cannot list the backup, because it has more than {0} objects; see \"Remove a history manually\" in the manual \
         (backup.md)"
    )]
    TooManyObjects(usize),
    #[error("{0} is encrypted; pass the private key with --identity FILE")]
    NoIdentity(String),
    #[error(
        "cannot decrypt {0} with the keys in --identity; pass the private key that matches the member's --backup-recipient"
    )]
    WrongIdentity(String),
    #[error("{object} is damaged: {reason}")]
    Corrupt { object: String, reason: String },
    #[error(
        "this backup history was written by node-bin {0}; read it with that version or a newer one"
    )]
    NewerVersion(String),
    #[error("the backup has no history {0}; run `etcdutl backup list` to see its histories")]
    NoHistory(String),
    #[error("no backup found at {0}; check the URL")]
    Empty(String),
    #[error(
        "backup history {0} has no base snapshot to restore from; choose another history from `etcdutl backup list`"
    )]
    NoBase(String),
    #[error(
        "backup history {0} starts after the requested time; find the change that you want to undo with `etcdutl \
         backup log`, and export its history with --before INDEX"
    )]
    TooEarly(String),
    #[error("backup history {history} ends before the requested time; use history {later}")]
    TooLate { history: String, later: String },
    #[error(
        "the requested state is older than the first base snapshot of history {history}, and cannot be rebuilt from an \
         earlier history: {source}"
    )]
    UnverifiedJoin {
        history: String,
        source: Box<BackupError>,
    },
    #[error(
        "the requested restore point is not in history {history}, which can be exported from {first} to {last}"
    )]
    OutOfRange {
        history: String,
        first: String,
        last: String,
    },
    #[error("the backup object that contains Raft entry {0} is missing")]
    Gap(u64),
    #[error(
        "replaying Raft entry {index} from the backup gives a different result than it did in the cluster: {difference}"
    )]
    Diverged { index: u64, difference: String },
    #[error(
        "the snapshot {base} does not match the log entries before it (difference: {part}), so the member's data may be \
         corrupt; check the cluster with `etcdctl doctor --hash`"
    )]
    BaseMismatch { base: String, part: &'static str },
    #[error("{source}; history {history} is usable up to entry {reached_index}, which you can export with --before {}", .reached_index + 1)]
    ReplayStopped {
        history: String,
        reached_index: u64,
        source: Box<BackupError>,
    },
    #[error(
        "cannot write a temporary copy of the database in {}: {source}; choose a writable directory with enough space \
         (verify and prune use TMPDIR, and export uses the directory of its output file)",
        dir.display()
    )]
    Scratch { dir: PathBuf, source: io::Error },
    #[error("cannot replay the backup: {0}")]
    Replay(#[from] FatalError),
    #[error("{} already exists; choose another file name", .0.display())]
    Exists(PathBuf),
    #[error(transparent)]
    Save(#[from] OfflineError),
    #[error(
        "histories {earlier} and {later} disagree at entry {index}: {difference}. The older one, {older_url}/, may be \
         the only good copy, so keep both and follow \"Resolve a mismatch\" in the manual (backup.md)"
    )]
    Mismatch {
        /// The location of whichever of the two histories was started first.
        older_url: String,
        earlier: String,
        later: String,
        index: u64,
        difference: String,
    },
}

impl BackupError {
    /// Whether the backup's objects are corrupt or missing. If not, the same command may succeed later or with
    /// different settings.
    pub(crate) fn is_corruption(&self) -> bool {
        use BackupError::{BaseMismatch, Corrupt, Diverged, Gap};
        matches!(
            self,
            Corrupt { .. } | BaseMismatch { .. } | Diverged { .. } | Gap(_)
        )
    }

    /// Whether an object disappeared after it was listed.
    pub fn is_not_found(&self) -> bool {
        matches!(self, BackupError::Bucket { operation: "read", source, .. } if source.kind() == io::ErrorKind::NotFound)
    }

    /// Whether the error affects only one history, so that a command can continue with the others.
    pub fn affects_one_history(&self) -> bool {
        !matches!(
            self,
            BackupError::Bucket { .. } | BackupError::Scratch { .. }
        )
    }

    pub(crate) fn corrupt(object: impl ToString, reason: impl ToString) -> BackupError {
        BackupError::Corrupt {
            object: object.to_string(),
            reason: reason.to_string(),
        }
    }

    pub(crate) fn bucket(
        operation: &'static str,
        object: impl ToString,
        source: io::Error,
    ) -> Self {
        BackupError::Bucket {
            operation,
            object: object.to_string(),
            source,
        }
    }
}

fn hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::PermissionDenied => {
            "; check the credentials, their permissions and the region, or this user's access to a directory"
        }
        io::ErrorKind::ReadOnlyFilesystem => {
            "; check that the volume is mounted for writing, and that a systemd unit lists it in ReadWritePaths="
        }
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => {
            "; check that the bucket or directory exists and its volume is mounted"
        }
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            "; free up space with `etcdutl backup prune`"
        }
        _ => "",
    }
}
