//! Reads backups from a bucket. All operations block.
//!
//! A *base* is a full snapshot of the database, and a *segment* is a batch of applied Raft entries. A *history* is a
//! gap-free sequence of segments from one process, together with its bases.

mod compare;
mod delta;
mod download;
mod export;
mod history;
mod join;
mod log;
mod output;
mod prune;
mod replay;
mod requests;
mod verify;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{Arc, atomic::AtomicBool},
    thread,
    time::Duration,
};

use tokio_util::sync::CancellationToken;
use transport_http::net::Connector;

pub use self::{
    compare::{Comparison, ComparisonResult},
    delta::decode_delta,
    export::ExportedSnapshot,
    history::{History, Target},
    prune::Removal,
    verify::{Verdict, VerifiedHistory},
};
use crate::{
    bucket::{self, Bucket, Environment, MAX_OBJECTS},
    envelope::Identities,
    error::BackupError,
    info::Info,
    name::{HistoryId, Name},
};

const MAX_INFO_BYTES: usize = 1 << 20;
/// Maximum number of times that a command restarts because listed objects have disappeared.
const MAX_RESTARTS: usize = 30;

/// A progress report from a long-running operation.
pub enum Progress<'a> {
    /// A step is starting. Holds its name and its approximate size in bytes.
    Step(&'a str, u64),
    /// This many additional bytes have been processed.
    Advanced(u64),
    /// A problem that does not stop the operation.
    Warning(&'a str),
}

/// A bucket that contains backup histories.
pub struct Archive {
    bucket: Arc<dyn Bucket>,
    url: String,
    /// The request types that have succeeded at least once, which shows that their settings and permissions are
    /// correct.
    succeeded: RefCell<BTreeSet<&'static str>>,
    /// The keys for decrypting objects.
    pub identities: Identities,
    /// The directory for a temporary copy of the database.
    pub scratch_dir: PathBuf,
    /// How long a failing request is retried. The backoff delays are derived from this value.
    pub retry_deadline: Duration,
    /// Set just before an export creates `FILE.part`, which it does only if it cannot create a file without a name.
    pub uses_part_file: Arc<AtomicBool>,
    /// Callback for progress reports.
    pub progress: Box<dyn Fn(Progress<'_>)>,
}

impl Archive {
    /// Validates the settings without opening a connection.
    pub fn open(
        url: &str,
        environment: Environment<'_>,
        network: Arc<dyn Connector>,
    ) -> Result<Archive, BackupError> {
        Ok(Archive {
            bucket: bucket::open(url, environment, network, CancellationToken::new())?,
            url: url.trim_end_matches('/').into(),
            succeeded: RefCell::default(),
            identities: Identities::default(),
            scratch_dir: std::env::temp_dir(),
            retry_deadline: requests::RETRY_DEADLINE,
            uses_part_file: Arc::default(),
            progress: Box::new(|_| {}),
        })
    }

    /// Lists all histories, ordered by start time, using only the object names.
    pub fn histories(&self) -> Result<Vec<History>, BackupError> {
        let mut histories = self.list(None)?;
        histories.sort_by_key(History::first_time_ms);
        Ok(histories)
    }

    /// Like [`histories`](Self::histories), but fails if there are none. S3 returns an empty listing for a mistyped
    /// path, so a scheduled job would otherwise never notice the mistake.
    pub fn non_empty_histories(&self) -> Result<Vec<History>, BackupError> {
        let histories = Some(self.histories()?).filter(|all| !all.is_empty());
        histories.ok_or_else(|| BackupError::Empty(self.url.clone()))
    }

    /// Lists a single history.
    pub fn history(&self, id: HistoryId) -> Result<History, BackupError> {
        let history = self.list(Some(id))?.pop();
        history.ok_or_else(|| BackupError::NoHistory(id.to_string()))
    }

    fn list(&self, only_history: Option<HistoryId>) -> Result<Vec<History>, BackupError> {
        (self.progress)(Progress::Step(&format!("listing {}", self.url), 0));
        let listing = self.send("list", self.url.clone(), move |bucket| {
            let mut histories = BTreeMap::new();
            let mut objects = 0;
            bucket.list(only_history, &mut |name, bytes| {
                let id = name.history();
                let history = histories.entry(id).or_insert_with(|| History::new(id));
                history.add(name, bytes);
                objects += 1;
                objects <= MAX_OBJECTS
            })?;
            Ok((objects <= MAX_OBJECTS).then_some(histories))
        });
        let histories = (self.wait(listing)?).ok_or(BackupError::TooManyObjects(MAX_OBJECTS))?;
        Ok(histories.into_values().map(History::sorted).collect())
    }

    /// Reads a history's metadata from its `info` object.
    pub fn info(&self, history: &History) -> Result<Info, BackupError> {
        let name = Name::Info(history.id);
        let bytes = history.info_bytes;
        let bytes = bytes.ok_or_else(|| {
            BackupError::corrupt(
                history.id,
                "its `info` object is missing, so it cannot be replayed; you can still open its full snapshots with \
                 `age` and `gunzip`",
            )
        })?;
        let mut downloads = self.downloads([(name, bytes)]);
        Info::parse(name, &downloads.read_content(name, bytes, MAX_INFO_BYTES)?)
    }

    /// Runs `work`, and retries if a listed object has disappeared. `work` receives `true` on a retry, which tells it
    /// to list the objects again.
    fn retry_if_pruned<T>(
        &self,
        mut work: impl FnMut(bool) -> Result<T, BackupError>,
    ) -> Result<T, BackupError> {
        let mut outcome = work(false);
        for _ in 0..MAX_RESTARTS {
            match &outcome {
                Err(error) if error.is_not_found() => {
                    self.warn("an object has disappeared, possibly because `prune` is running; listing the backup again")
                }
                _ => break,
            }
            thread::sleep(self.initial_backoff());
            outcome = work(true);
        }
        outcome
    }

    /// Runs `work` on a history, [tolerating a concurrent `prune`](Self::retry_if_pruned).
    fn with_current_history<T>(
        &self,
        history: &History,
        work: impl Fn(&History) -> Result<T, BackupError>,
    ) -> Result<T, BackupError> {
        self.retry_if_pruned(|is_stale| {
            if is_stale {
                work(&self.history(history.id)?)
            } else {
                work(history)
            }
        })
    }

    fn object_url(&self, name: Name) -> String {
        format!("{}/{name}", self.url)
    }

    fn warn(&self, text: &str) {
        (self.progress)(Progress::Warning(text));
    }
}
