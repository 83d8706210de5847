//! Backup errors.

use std::{io, path::PathBuf};

use kvstore::{FatalError, offline::OfflineError};

/// An error from writing or reading a backup.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages say it")]
pub enum BackupError {
    #[error("the URL must be s3://bucket/path or file:///path, without a password or a query")]
    Url,
    #[error(
        "S3 needs AWS_ENDPOINT_URL, such as https://s3.eu-west-1.amazonaws.com; there is no default"
    )]
    NoEndpoint,
    #[error("{0} {1}")]
    Variable(&'static str, &'static str),
    #[error(
        "S3 needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, AWS_SHARED_CREDENTIALS_FILE, or the variables of a web \
         identity or a container's role; an instance's role needs AWS_EC2_METADATA_DISABLED=false"
    )]
    NoKeys,
    #[error("{0} has characters that cannot be sent in a header")]
    Unprintable(&'static str),
    #[error("cannot read keys from {}: {source}", path.display())]
    KeyFile { path: PathBuf, source: io::Error },
    #[error("cannot set up the client for S3: {0}")]
    Client(io::Error),
    /// The value is omitted from the message, because it may be a private key.
    #[error(
        "recipient number {0} is no public key of age; age-keygen prints one that begins with age1"
    )]
    Recipient(usize),
    #[error(
        "age cannot combine these recipients; either all or none must be post-quantum keys (age1pq)"
    )]
    MixedRecipients,
    #[error("cannot {doing} {object}: {source}{}", advice(.source))]
    Bucket {
        doing: &'static str,
        object: String,
        source: io::Error,
    },
    #[error(
        "cannot list the backup, because it has more than {0} objects; see \"Remove a history manually\" in the manual \
         (backup.md)"
    )]
    TooMany(usize),
    #[error("{0} is encrypted; give the private key with --identity FILE")]
    NoIdentity(String),
    #[error("no key of --identity opens {0}; use the key of a --backup-recipient")]
    WrongIdentity(String),
    #[error("{object} is damaged: {reason}")]
    Damaged { object: String, reason: String },
    #[error("version {0} has written this history; use that version or a newer one")]
    Newer(String),
    #[error("there is no history {0}; `backup list` shows those that exist")]
    NoHistory(String),
    #[error("{0} has no history; check the URL")]
    Empty(String),
    #[error("history {0} has no base; use another history")]
    NoBase(String),
    #[error(
        "history {0} begins after that time; use an earlier one. If the member was down then, it has applied those entries \
         later; find them with `backup log`, and use --before"
    )]
    TooEarly(String),
    #[error("history {history} ends before that time; use history {later}")]
    TooLate { history: String, later: String },
    #[error(
        "that state comes before the first base of history {history}, and nothing proves that an earlier history leads \
         to it: {source}"
    )]
    Unproven {
        history: String,
        source: Box<BackupError>,
    },
    #[error("history {history} has only the states from {first} to {last}")]
    OutOfRange {
        history: String,
        first: String,
        last: String,
    },
    #[error("the segment with entry {0} is missing")]
    Gap(u64),
    #[error("the replay of entry {index} differs from what the member has recorded: {difference}")]
    Diverged { index: u64, difference: String },
    #[error(
        "the replay differs from {base} in its {part}; the member's data may have been damaged"
    )]
    Differs { base: String, part: &'static str },
    #[error("{source}; the last entry of history {history} that can be reached is {reached}, with --before {}", .reached + 1)]
    Stopped {
        history: String,
        reached: u64,
        source: Box<BackupError>,
    },
    #[error(
        "cannot keep a copy of the database in {}: {source}; verify and prune need a writable directory with enough \
         space in TMPDIR, and export uses the directory of its output file",
        dir.display()
    )]
    Scratch { dir: PathBuf, source: io::Error },
    #[error("the replay has failed: {0}")]
    Replay(#[from] FatalError),
    #[error("{} exists; name a new file", .0.display())]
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
    pub(crate) fn is_damage(&self) -> bool {
        use BackupError::{Damaged, Differs, Diverged, Gap};
        matches!(
            self,
            Damaged { .. } | Differs { .. } | Diverged { .. } | Gap(_)
        )
    }

    /// Whether an object disappeared after it was listed.
    pub fn is_gone(&self) -> bool {
        matches!(self, BackupError::Bucket { doing: "read", source, .. } if source.kind() == io::ErrorKind::NotFound)
    }

    /// Whether the error affects only one history, so that a command can continue with the others.
    pub fn concerns_one_history(&self) -> bool {
        !matches!(
            self,
            BackupError::Bucket { .. } | BackupError::Scratch { .. }
        )
    }

    pub(crate) fn damaged(object: impl ToString, reason: impl ToString) -> BackupError {
        BackupError::Damaged {
            object: object.to_string(),
            reason: reason.to_string(),
        }
    }

    pub(crate) fn bucket(doing: &'static str, object: impl ToString, source: io::Error) -> Self {
        BackupError::Bucket {
            doing,
            object: object.to_string(),
            source,
        }
    }
}

fn advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::PermissionDenied => "; check the keys, their rights and the region",
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => {
            "; check the URL, and that a folder's volume is mounted"
        }
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => "; run `backup prune`",
        _ => "",
    }
}
