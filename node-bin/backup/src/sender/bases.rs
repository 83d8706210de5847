//! Creates and uploads bases, which are full snapshots of the database.
//!
//! The database snapshot is first copied to a local file. An open [`Image`] prevents the database from reusing pages,
//! so it must not be held while waiting for a slow bucket.
//!
//! Invariant: the copy for a history's first base does not wait for the bucket to come back, but at most for one upload
//! attempt to fail. The entries that are queued during an outage therefore follow a base, and can be exported later.

use std::{
    io::{self, ErrorKind},
    path::Path,
    pin::pin,
    sync::atomic::Ordering::Relaxed,
    time::Duration,
};

use kvstore::{Image, ImageError, Reader, Store, pb::etcdserverpb::AlarmType};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{
    Sender, UPLOAD_INTERVAL, coverage::UploadProgress, failures::Reason, is_lost,
    local_base::LocalBase, queue::Run,
};
use crate::name::{BaseName, Name};

/// Interval after which a new base is due, which keeps replays short and lets `prune` delete old objects.
const MAX_BASE_AGE: Duration = Duration::from_secs(6 * 3600);
/// Minimum interval between database copies, and maximum backoff between attempts to upload one.
const MIN_COPY_INTERVAL: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const COMMIT_POLL_INTERVAL: Duration = Duration::from_millis(10);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Describes the last copy of the database.
#[derive(Clone, Copy)]
struct LastCopy {
    time: Instant,
    /// The total size of the history's segments at that time.
    bytes: u64,
    /// The earliest time for the next copy.
    next_copy_at: Instant,
    /// Whether the copy was discarded because its run ended before the bucket had a history for it. Such a copy must
    /// not delay the backup once the bucket is back.
    is_discarded: bool,
}

/// A database snapshot that is to be stored as a base.
struct DueBase {
    image: Image,
    run: Run,
    /// Whether the history of `run` has no base yet.
    is_first: bool,
    /// Whether the snapshot was taken at startup.
    is_startup_snapshot: bool,
    /// The number of confirmations that had failed before the snapshot was taken.
    failed_confirmations: u64,
}

/// The state left by this process's earlier bases, which determines when the next one is due.
#[derive(Default)]
struct Schedule {
    last_copy: Option<LastCopy>,
    /// The number of confirmations that had failed when the last stored base was taken. Those failures may have hidden
    /// a loss of objects, but that base makes up for any such loss.
    resolved_failures: u64,
    deferred: Option<DeferredBase>,
}

/// A first base that was postponed in favour of the first base of a later history. It is retried on its own schedule,
/// because its local copy may occupy the disk space that the later base needs.
struct DeferredBase {
    progress: UploadProgress,
    base: LocalBase,
    retry_at: Instant,
    /// The backoff after the next failure.
    backoff: Duration,
}

enum UploadOutcome {
    Stored,
    /// The history was lost, or the local copy is corrupt.
    Unrecoverable,
    /// The upload keeps failing, and a later history needs its first base.
    Deferred(LocalBase),
}

/// Returns a snapshot of the database before `store` applies any further entries, if it is usable as a base. A new
/// member has no such snapshot, so its first base is taken as soon as it has applied an entry or a Raft snapshot.
pub(super) fn snapshot_at_start(store: &Store) -> Option<Image> {
    let image = store.image().ok()?;
    (image.index() == store.applied().0 && !is_corrupt(&store.reader())).then_some(image)
}

impl Sender {
    /// Uploads bases until the member stops. `start` is the snapshot of the database at startup, which precedes the
    /// entries that the member missed while it was down.
    pub(super) async fn send_bases(&self, start: Option<Image>) {
        let mut schedule = Schedule::default();
        if let Some(image) = start {
            let due_base = DueBase {
                image,
                run: self.start.0,
                is_first: true,
                is_startup_snapshot: true,
                failed_confirmations: 0,
            };
            self.send_base(due_base, &mut schedule).await;
        }
        while let Some(due_base) = (self
            .draining
            .run_until_cancelled(self.next_due(&mut schedule)))
        .await
        {
            // At shutdown, only a base without which the segments are useless is worth waiting for.
            if due_base.is_first {
                self.send_base(due_base, &mut schedule).await;
            } else {
                let send = self.send_base(due_base, &mut schedule);
                self.draining.run_until_cancelled(send).await;
            }
        }
        self.retry_deferred(&mut schedule).await;
    }

    /// Makes one attempt to upload the deferred base, if its backoff has elapsed or the member is stopping.
    async fn retry_deferred(&self, schedule: &mut Schedule) {
        let now = Instant::now();
        let is_due =
            |base: &&mut DeferredBase| now >= base.retry_at || self.draining.is_cancelled();
        let Some(deferred) = schedule.deferred.as_mut().filter(is_due) else {
            return;
        };
        match self
            .upload(deferred.progress, deferred.base.clone(), now)
            .await
        {
            UploadOutcome::Deferred(base) => {
                deferred.base = base;
                deferred.retry_at = Instant::now() + self.scaled(deferred.backoff);
                deferred.backoff = MIN_COPY_INTERVAL.min(2 * deferred.backoff);
            }
            UploadOutcome::Stored | UploadOutcome::Unrecoverable => schedule.deferred = None,
        }
    }

    /// Waits until a base is due and its database snapshot is available.
    async fn next_due(&self, schedule: &mut Schedule) -> DueBase {
        loop {
            let run = self.queue.run();
            let progress = self.coverage.lock().history_for_run(run);
            let is_first = progress.is_none_or(|progress| !progress.has_base);
            let is_due = schedule.last_copy.is_none_or(|last_copy| {
                let is_stale = progress.is_some_and(|progress| {
                    self.is_stale(progress, last_copy, schedule.resolved_failures)
                });
                let may_copy = Instant::now() >= last_copy.next_copy_at
                    || (last_copy.is_discarded && progress.is_some());
                (is_first || is_stale) && may_copy
            });
            if !is_due || !self.queue.has_applied() {
                self.retry_deferred(schedule).await;
                self.next_event().await;
                continue;
            }
            let failed_confirmations = self.destination.failed_confirmations.load(Relaxed);
            match self.take_snapshot(run, is_first).await {
                _ if self.queue.run() != run => {}
                Ok(image) => {
                    return DueBase {
                        image,
                        run,
                        is_first,
                        is_startup_snapshot: false,
                        failed_confirmations,
                    };
                }
                Err((reason, error)) => {
                    self.failures.report(
                        reason,
                        &format!("cannot take a snapshot for the backup: {error}"),
                    );
                    self.retry_deferred(schedule).await;
                    sleep(self.scaled(UPLOAD_INTERVAL)).await;
                }
            }
        }
    }

    /// Whether a history that already has a base needs another one.
    fn is_stale(
        &self,
        progress: UploadProgress,
        last_copy: LastCopy,
        resolved_failures: u64,
    ) -> bool {
        let has_outgrown = progress.bytes.saturating_sub(last_copy.bytes) > self.reader.size();
        let is_old = last_copy.time.elapsed() >= self.scaled(MAX_BASE_AGE);
        let may_have_lost_objects = progress.failed_confirmations > resolved_failures;
        self.coverage.lock().has_caught_up() && (may_have_lost_objects || has_outgrown || is_old)
    }

    /// Waits until a run or a history starts, or until it is time to check the other conditions again.
    async fn next_event(&self) {
        tokio::select! {
            () = self.queue.wait_for_start() => {}
            () = self.history_started.notified() => {}
            () = sleep(self.scaled(POLL_INTERVAL)) => {}
        }
    }

    /// Copies a database snapshot, and uploads it once the bucket has a history for it.
    async fn send_base(&self, due_base: DueBase, schedule: &mut Schedule) {
        let DueBase {
            image,
            run,
            is_startup_snapshot,
            failed_confirmations,
            ..
        } = due_base;
        let time = Instant::now();
        // Other snapshots are taken only if there is enough free space. The next attempt will report the error.
        if is_startup_snapshot && self.check_free_space().await.is_err() {
            return;
        }
        let (bytes, has_caught_up) = {
            let coverage = self.coverage.lock();
            let bytes = coverage
                .history_for_run(run)
                .map_or(0, |progress| progress.bytes);
            (bytes, coverage.has_caught_up())
        };
        // Watch for the history during the copy, because the next one may have replaced it by the end.
        let mut copy = pin!(self.copy(image));
        let mut history = pin!(self.history_for(run, is_startup_snapshot));
        let (base, progress) = tokio::select! {
            progress = &mut history => (copy.await, progress),
            base = &mut copy => match base {
                Some(base) => (Some(base), history.await),
                None => (None, None),
            },
        };
        // A starting member often receives a snapshot from the leader, and the resulting history needs a base
        // immediately.
        let is_starting = is_startup_snapshot || (!has_caught_up && base.is_some());
        let next_copy_at = if is_starting {
            time
        } else {
            time + self.scaled(MIN_COPY_INTERVAL)
        };
        schedule.last_copy = Some(LastCopy {
            time,
            bytes,
            next_copy_at,
            is_discarded: base.is_some() && progress.is_none(),
        });
        let Some((base, progress)) = base.zip(progress) else {
            return;
        };
        match self.upload(progress, base, next_copy_at).await {
            UploadOutcome::Stored => {
                schedule.resolved_failures = failed_confirmations;
                if let Some(deferred) = &mut schedule.deferred {
                    deferred.retry_at = Instant::now();
                }
            }
            // Only a first base is worth the disk space, because its history's segments are useless without it.
            UploadOutcome::Deferred(base) if !progress.has_base => {
                let deferred = DeferredBase {
                    progress,
                    base,
                    retry_at: Instant::now() + self.scaled(UPLOAD_INTERVAL),
                    backoff: UPLOAD_INTERVAL,
                };
                if let Some(DeferredBase { progress, .. }) = schedule.deferred.replace(deferred) {
                    tracing::warn!(history = %progress.history, "gave up uploading the first snapshot of a backup history; that history cannot be exported");
                }
            }
            UploadOutcome::Deferred(_) | UploadOutcome::Unrecoverable => {}
        }
    }

    /// Waits until a base may be uploaded to the history of `run`. Returns `None` if `run` ends first.
    ///
    /// Except for the database snapshot taken at startup, this also waits until the member has caught up with the
    /// cluster. Before that, one Raft snapshot from the leader may follow another, and each would cause an upload.
    async fn history_for(&self, run: Run, is_startup_snapshot: bool) -> Option<UploadProgress> {
        loop {
            let (progress, has_caught_up) = {
                let coverage = self.coverage.lock();
                (coverage.history_for_run(run), coverage.has_caught_up())
            };
            let is_ready = is_startup_snapshot || has_caught_up || self.draining.is_cancelled();
            if (is_ready && progress.is_some()) || self.queue.run() != run {
                return progress.filter(|_| is_ready);
            }
            self.next_event().await;
        }
    }

    /// Returns a database snapshot for the history of `run`, if a base can be taken now. A first base is as early as
    /// possible, so that the most entries follow it. A later one includes all published entries.
    async fn take_snapshot(&self, run: Run, is_first: bool) -> Result<Image, (Reason, String)> {
        if is_corrupt(&self.reader) {
            return Err((Reason::Database, "the CORRUPT alarm is active".into()));
        }
        let space_check = self.check_free_space().await;
        space_check.map_err(|error| (Reason::Disk, error.to_string()))?;
        let committed_image = timeout(COMMIT_TIMEOUT, async {
            let mut needs_commit = !is_first;
            loop {
                if needs_commit {
                    let commit = self.reader.start_flush();
                    sleep(COMMIT_POLL_INTERVAL).await;
                    while !commit.is_done().map_err(|error| error.to_string())? {
                        sleep(COMMIT_POLL_INTERVAL).await;
                    }
                }
                match self.reader.image() {
                    // There must be no gap between the base and the history's first entries.
                    Ok(image) if image.index() < run.prev_index => {}
                    Err(ImageError::Empty) => {}
                    image => return image.map_err(|error| error.to_string()),
                }
                needs_commit = true;
            }
        });
        let image = committed_image.await;
        let image = image.unwrap_or_else(|_| Err("timed out waiting for a database commit".into()));
        image.map_err(|error| (Reason::Database, error))
    }

    async fn check_free_space(&self) -> io::Result<()> {
        let dir = self.options.scratch_dir.clone();
        let bytes = self.reader.size();
        self.run_blocking(move || check_free_space(&dir, 2 * bytes))
            .await
    }

    /// Copies the database snapshot to a local file. On failure, reports the error and returns `None`.
    async fn copy(&self, image: Image) -> Option<LocalBase> {
        let dir = self.options.scratch_dir.clone();
        let abort = self.destination.abort.clone();
        let time_ms = self.now_ms();
        let copy_task = self.run_blocking(move || LocalBase::copy(image, time_ms, &dir, abort));
        let report = |error: &io::Error| {
            let reason = match error.kind() {
                ErrorKind::InvalidData => Reason::Database,
                _ => Reason::Disk,
            };
            (self.failures).report(reason, &format!("cannot copy the database: {error}"));
        };
        copy_task.await.inspect_err(report).ok()
    }

    /// Uploads a base. Keeps trying after the history has ended, because a base is a usable backup by itself, but only
    /// until the next history's first base may be copied at `next_copy_at`.
    async fn upload(
        &self,
        progress: UploadProgress,
        mut base: LocalBase,
        next_copy_at: Instant,
    ) -> UploadOutcome {
        let mut backoff = UPLOAD_INTERVAL;
        loop {
            let name = Name::Base(progress.history, base.name);
            let destination = self.destination.clone();
            let local = base.clone();
            let info = self.info(progress.started_ms);
            let upload_task = self.run_blocking(move || {
                destination.confirm(progress.history, &info)?;
                destination
                    .sink
                    .create_large(name, local.bytes, &mut |object| {
                        destination
                            .recipients
                            .seal(name, &mut local.content(), object)
                    })
            });
            let Err(error) = upload_task.await else {
                let BaseName {
                    index, revision, ..
                } = base.name;
                self.coverage.lock().record_base(progress.history, index);
                tracing::info!(history = %progress.history, index, revision, "stored a backup base");
                return UploadOutcome::Stored;
            };
            let is_unrecoverable = is_lost(&error) || error.kind() == ErrorKind::InvalidData;
            self.on_upload_failure(progress.run, name, error);
            if is_unrecoverable {
                return UploadOutcome::Unrecoverable;
            }
            // Use a new name, because the failed attempt may have been stored and a multipart upload would overwrite
            // it.
            base.name.time_ms += 1;
            let retry_at = Instant::now() + self.scaled(backoff);
            while Instant::now() < retry_at {
                if self.queue.run() != progress.run && Instant::now() >= next_copy_at {
                    return UploadOutcome::Deferred(base);
                }
                let _ = timeout_at(retry_at, self.next_event()).await;
            }
            backoff = MIN_COPY_INTERVAL.min(2 * backoff);
        }
    }
}

fn is_corrupt(reader: &Reader) -> bool {
    let corrupt = AlarmType::Corrupt as i32;
    reader.alarms().iter().any(|alarm| alarm.alarm == corrupt)
}

fn check_free_space(dir: &Path, required_bytes: u64) -> io::Result<()> {
    let stats = rustix::io::retry_on_intr(|| rustix::fs::statvfs(dir))?;
    let free = stats.f_bavail.saturating_mul(stats.f_frsize);
    // Some file systems do not report their size.
    if free < required_bytes && stats.f_blocks > 0 {
        let dir = dir.display();
        let error = format!(
            "{dir} has {free} bytes free, but needs {required_bytes}, twice the size of the database"
        );
        return Err(io::Error::other(error));
    }
    Ok(())
}
