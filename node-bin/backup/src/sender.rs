//! The backup sender, which ships a member's log to the bucket.
//!
//! Four loops run concurrently. The first requests a ReadIndex, the second uploads segments of entries, and the third
//! creates bases (full snapshots). The fourth *confirms* that the bucket still holds the current history. `coverage`
//! combines their results into the latest time that can be restored. Compression, disk I/O and network I/O run on
//! blocking threads.
//!
//! Invariant: if the bucket loses a history, the next confirmation either detects the loss or fails. A failed
//! confirmation causes a new base to be uploaded.
//!
//! The upload schedule is as follows:
//!
//! - A new history starts at every startup, and after a snapshot from the leader, a queue overflow or the loss of a
//!   history. A bucket outage only delays the current history.
//! - A segment is uploaded every 5 s, when it reaches 4 MiB, and on graceful shutdown. Killing the member loses the
//!   last few seconds, and stopping it during an outage loses the queue. `log` and `verify` warn about such gaps.
//! - The database is copied for a history's first base as soon as that history starts, even if the bucket is down. A
//!   member with existing data does so at startup, so that the entries it missed while it was stopped follow a base. A
//!   new member does so once it has applied its first entries or a snapshot.
//! - Further bases are uploaded after 6 hours, after an outage, and when the segments since the last base are larger
//!   than the database.
//! - Once the member has caught up, the database is copied at most once every 10 minutes. After a snapshot from the
//!   leader or a queue overflow, no point between that event and the next base can be exported.

mod bases;
mod coverage;
mod failures;
mod local_base;
mod queue;
#[cfg(test)]
mod tests;

use std::{
    fmt::Display,
    io::{self, ErrorKind},
    path::PathBuf,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use kvstore::{Image, Reader, SharedRecorder, Store, offline::Epoch};
use node_telemetry::metrics::declared::{BACKUP_COVERED, BACKUP_QUEUE};
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{MissedTickBehavior, interval, sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use transport_http::net::Connector;

pub use self::queue::Queue;
use self::{
    coverage::{Coverage, UploadProgress},
    failures::{Failures, Reason},
    queue::{Next, Run},
};
use crate::{
    bucket::{self, Environment, Sink},
    envelope::Recipients,
    error::BackupError,
    info::Info,
    name::{HistoryId, Name, unix_ms},
};

/// Interval between segments, and between attempts to upload one.
const UPLOAD_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between checks that the bucket still holds the history.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(60);
/// Retry interval during shutdown.
const SHUTDOWN_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// A segment upload that takes this long is counted as a failure. It keeps running, because file system calls cannot be
/// canceled.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeouts at shutdown: first for the final uploads, and then for the threads to exit.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(4);
const JOIN_TIMEOUT: Duration = Duration::from_secs(2);

/// A bucket, and the public keys that its objects are encrypted to.
pub struct Destination {
    url: String,
    sink: Arc<dyn Sink>,
    recipients: Recipients,
    abort: CancellationToken,
    /// Whether the bucket overwrites an existing object and reports it as new. Some S3-compatible services ignore
    /// `If-None-Match`.
    overwrites: AtomicBool,
    /// Number of failed [confirmations](Self::confirm). A failed request may still have recreated a deleted `info`
    /// object, which would hide the deletion from later confirmations.
    failed_confirmations: AtomicU64,
}

impl Destination {
    /// Validates the settings without opening any connection or file. If `recipients` is empty, objects are not
    /// encrypted.
    pub fn open(
        url: &str,
        recipients: &[String],
        environment: Environment<'_>,
        network: Arc<dyn Connector>,
    ) -> Result<Destination, BackupError> {
        let abort = CancellationToken::new();
        Ok(Destination {
            url: url.trim_end_matches('/').into(),
            recipients: Recipients::parse(recipients)?,
            sink: bucket::open(url, environment, network, abort.clone())?,
            abort,
            overwrites: AtomicBool::new(false),
            failed_confirmations: AtomicU64::new(0),
        })
    }

    /// Stores `info` and returns whether it is new. It is not encrypted, so that `list` needs no key.
    fn create_info(&self, history: HistoryId, info: &Info) -> io::Result<bool> {
        let name = Name::Info(history);
        let json = serde_json::to_vec(info)?;
        let plain = Recipients::default();
        (self.sink).create(name, &mut |writer| plain.seal(name, &mut &json[..], writer))
    }

    /// Stores a history's `info` object twice. The second attempt reveals whether the bucket recognises an existing
    /// object, which [confirmation](Self::confirm) depends on.
    fn create_history(&self, history: HistoryId, info: &Info) -> io::Result<()> {
        self.create_info(history, info)?;
        self.overwrites
            .store(self.create_info(history, info)?, Relaxed);
        Ok(())
    }

    /// Fails with [`HistoryLost`] if the bucket no longer holds the history. The sender has no read access, so it checks by
    /// trying to create `info` again. If the object is reported as new, the history was lost, unless the bucket
    /// overwrites existing objects. A failed request never proves a loss, because a proxy may return 404 while the
    /// storage service restarts.
    fn confirm(&self, history: HistoryId, info: &Info) -> io::Result<()> {
        let is_new = self.create_info(history, info);
        self.failed_confirmations
            .fetch_add(is_new.is_err().into(), Relaxed);
        if is_new? && !self.overwrites.load(Relaxed) {
            Err(io::Error::other(HistoryLost))
        } else {
            Ok(())
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error(
    "earlier uploads have disappeared from the bucket; restarting the backup from a new snapshot"
)]
struct HistoryLost;

fn is_lost(error: &io::Error) -> bool {
    error
        .get_ref()
        .is_some_and(|error| error.is::<HistoryLost>())
}

/// The settings of a [`Sender`].
pub struct SenderOptions {
    /// The metadata stored with each history.
    pub info: Info,
    /// The directory for a temporary copy of the database.
    pub scratch_dir: PathBuf,
    /// A factor by which all intervals are shortened. Always 1 except in tests.
    pub speedup: u32,
    /// The wall clock.
    pub clock: fn() -> SystemTime,
    /// Where the metrics are registered.
    pub recorder: SharedRecorder,
}

/// Uploads snapshots of a store, and the entries that it applies, to a bucket.
pub struct Sender {
    destination: Arc<Destination>,
    options: SenderOptions,
    reader: Reader,
    queue: Arc<Queue>,
    /// The first contiguous run of entries after startup, and a snapshot of the database before those entries.
    start: (Run, Option<Image>),
    /// Notified when a history has been created in the bucket.
    history_started: Notify,
    coverage: Mutex<Coverage>,
    failures: Arc<Failures>,
    threads: TaskTracker,
    draining: CancellationToken,
    term: Box<dyn Fn() -> u64 + Send + Sync>,
}

impl Sender {
    /// Creates a sender. From this point on, every entry that `store` applies must be pushed to the
    /// [`queue`](Self::queue).
    pub fn new(destination: Destination, store: &Store, options: SenderOptions) -> Sender {
        let recorder = &options.recorder;
        let failures = Arc::new(Failures::new(recorder));
        let applied_index = store.applied().0;
        let bytes = BACKUP_QUEUE.gauge(recorder, &[]);
        let queue = Queue::new(applied_index, options.clock, bytes, failures.clone());
        Sender {
            destination: Arc::new(destination),
            reader: store.reader(),
            start: (queue.run(), bases::snapshot_at_start(store)),
            history_started: Notify::new(),
            queue: Arc::new(queue),
            coverage: Mutex::new(Coverage::new(BACKUP_COVERED.gauge(recorder, &[]))),
            failures,
            threads: TaskTracker::new(),
            draining: CancellationToken::new(),
            term: Box::new(|| 0),
            options,
        }
    }

    /// Sets the source of the current Raft term, from which each history learns whether the cluster was recovered.
    pub fn with_term(mut self, term: impl Fn() -> u64 + Send + Sync + 'static) -> Sender {
        self.term = Box::new(term);
        self
    }

    /// Returns the queue to which the apply thread pushes entries.
    pub fn queue(&self) -> Arc<Queue> {
        self.queue.clone()
    }

    /// Uploads until `stop` is canceled, and then drains the queue. `read_index` must return an index that covers all
    /// acknowledged writes, once that index has been applied locally.
    pub async fn run<F, E>(mut self, read_index: impl Fn() -> F, stop: CancellationToken)
    where
        F: Future<Output = Result<u64, E>>,
        E: Display,
    {
        {
            let image = self.start.1.take();
            let mut segments = pin!(self.send_histories());
            let mut bases = pin!(self.send_bases(image));
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                () = self.poll_read_index(read_index) => {}
                () = self.confirm_histories() => {}
                () = &mut segments => {}
                () = &mut bases => {}
            }
            self.queue.close();
            self.draining.cancel();
            let (segments, _) = tokio::join!(
                timeout(DRAIN_TIMEOUT, segments),
                timeout(DRAIN_TIMEOUT, bases)
            );
            if segments.is_err() {
                tracing::warn!(
                    "the most recent writes are missing from the backup, because their upload did not finish before shutdown"
                );
            }
        }
        self.destination.abort.cancel();
        self.threads.close();
        if timeout(JOIN_TIMEOUT, self.threads.wait()).await.is_err() {
            tracing::warn!("a backup thread is still blocked on disk I/O at shutdown");
        }
    }

    /// Periodically obtains a read index that covers all writes so far, and marks the queued entries as due for upload.
    async fn poll_read_index<F, E>(&self, read_index: impl Fn() -> F)
    where
        F: Future<Output = Result<u64, E>>,
        E: Display,
    {
        let mut ticks = interval(self.scaled(UPLOAD_INTERVAL));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let time_ms = self.now_ms();
            match timeout(READ_INDEX_TIMEOUT, read_index()).await {
                Ok(Ok(index)) => self.coverage.lock().record_read_index(index, time_ms),
                Ok(Err(error)) => self.failures.report(Reason::Quorum, &error),
                Err(_) => (self.failures).report(
                    Reason::Quorum,
                    &"timed out waiting for the leader to confirm that this member is up to date",
                ),
            }
            self.queue.mark_due();
        }
    }

    /// Periodically confirms that the bucket still holds the current history. Never returns.
    async fn confirm_histories(&self) {
        loop {
            sleep(self.scaled(CONFIRM_INTERVAL)).await;
            let Some(progress) = self.coverage.lock().current() else {
                continue;
            };
            let name = Name::Info(progress.history);
            let info = self.info(progress.started_ms);
            let confirm =
                move |destination: &Destination| destination.confirm(progress.history, &info);
            if self
                .store_with_retry(progress.run, name, confirm)
                .await
                .is_some()
            {
                let failed_confirmations = self.destination.failed_confirmations.load(Relaxed);
                self.coverage
                    .lock()
                    .record_confirmation(self.now_ms(), failed_confirmations);
            }
        }
    }

    /// Uploads one history after another, until the queue is closed and empty.
    async fn send_histories(&self) {
        let mut progress = self.start_history(self.start.0).await;
        loop {
            if let Some(progress) = progress
                && self.send_segments(progress).await.is_some()
            {
                return;
            }
            progress = self.start_history(self.queue.run()).await;
        }
    }

    /// Creates a new history in the bucket for the entries of `run`. Returns `None` if `run` ends before that succeeds.
    async fn start_history(&self, run: Run) -> Option<UploadProgress> {
        let history = HistoryId(rand::random());
        let started_ms = self.now_ms();
        let info = self.info(started_ms);
        let create = move |destination: &Destination| destination.create_history(history, &info);
        self.store_with_retry(run, Name::Info(history), create)
            .await?;
        tracing::info!(%history, url = self.destination.url, "began a backup history");
        let progress =
            (self.coverage.lock()).record_history_start(history, started_ms, run, self.now_ms());
        self.history_started.notify_one();
        Some(progress)
    }

    /// Uploads the segments of `run`. Returns `None` when `run` ends, and `Some` when the queue is closed and empty.
    async fn send_segments(
        &self,
        UploadProgress { history, run, .. }: UploadProgress,
    ) -> Option<()> {
        loop {
            match self.queue.next(run).await {
                Next::Segment(segment, content) => {
                    let name = Name::Segment(history, segment);
                    let bytes = content.len() as u64;
                    // A retry sends the same bytes.
                    let mut sealed = Vec::new();
                    let create = move |destination: &Destination| {
                        if sealed.is_empty() {
                            let mut object = Vec::new();
                            destination
                                .recipients
                                .seal(name, &mut &content[..], &mut object)?;
                            sealed = object;
                        }
                        destination
                            .sink
                            .create(name, &mut |writer| writer.write_all(&sealed))
                            .map(drop)
                    };
                    self.store_with_retry(run, name, create).await?;
                    self.coverage.lock().record_segment(segment.last, bytes);
                }
                Next::Gap => return None,
                Next::Closed => return Some(()),
            }
        }
    }

    /// Retries `create` until it succeeds. Returns `None` if the queue starts a new run of entries first.
    async fn store_with_retry(
        &self,
        run: Run,
        name: Name,
        create: impl FnMut(&Destination) -> io::Result<()> + Send + 'static,
    ) -> Option<()> {
        let create = Arc::new(Mutex::new(create));
        while self.queue.run() == run {
            let destination = self.destination.clone();
            let create = create.clone();
            let mut attempt = pin!(self.run_blocking(move || create.lock()(&destination)));
            let outcome = loop {
                match timeout(STALL_TIMEOUT, &mut attempt).await {
                    Ok(outcome) => break outcome,
                    Err(_) => self.on_upload_failure(
                        run,
                        name,
                        io::Error::new(ErrorKind::TimedOut, "the request timed out"),
                    ),
                }
            };
            let Err(error) = outcome else {
                return Some(());
            };
            self.on_upload_failure(run, name, error);
            let backoff = self
                .draining
                .run_until_cancelled(sleep(self.scaled(UPLOAD_INTERVAL)));
            if backoff.await.is_none() {
                sleep(self.scaled(SHUTDOWN_RETRY_INTERVAL)).await;
            }
        }
        None
    }

    fn on_upload_failure(&self, run: Run, name: Name, error: io::Error) {
        let reason = match error.kind() {
            ErrorKind::PermissionDenied => Reason::Denied,
            ErrorKind::InvalidData => Reason::Disk,
            _ => Reason::Bucket,
        };
        // The bucket may be empty when it comes back, so do not advance the recovery point until the history has been
        // confirmed again.
        self.coverage.lock().invalidate_confirmation();
        if is_lost(&error) {
            // Log this separately, because the report below is rate-limited and would be suppressed just after an
            // outage.
            tracing::warn!(history = %name.history(), "the bucket has lost a backup history");
            self.coverage.lock().record_loss(name.history());
            self.queue.end_run(run);
        }
        let object = format!("{}/{name}", self.destination.url);
        let error = BackupError::bucket("create", object, error);
        self.failures.report(reason, &error);
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.threads.spawn_blocking(work).await?
    }

    fn info(&self, started_ms: u64) -> Info {
        let mut info = self.options.info.clone();
        info.began_ms = started_ms;
        info.epoch = Epoch::of_term((self.term)()).0;
        info
    }

    fn scaled(&self, time: Duration) -> Duration {
        (time / self.options.speedup.max(1)).max(Duration::from_millis(1))
    }

    fn now_ms(&self) -> u64 {
        unix_ms((self.options.clock)())
    }
}
