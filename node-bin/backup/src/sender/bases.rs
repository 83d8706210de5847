//! Creates and uploads bases, which are full snapshots of the database.
//!
//! The database image is first copied to a local file. An open image prevents the database from reusing pages, so it
//! must not be held while waiting for a slow bucket.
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
    INTERVAL, Sender, coverage::Sent, failures::Reason, is_lost, local_base::LocalBase, queue::Run,
};
use crate::name::{BaseName, Name};

/// Interval after which a new base is due, which keeps replays short and lets `prune` delete old objects.
const AGE_MAX: Duration = Duration::from_secs(6 * 3600);
/// Minimum interval between database copies, and maximum backoff between attempts to upload one.
const PAUSE: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_secs(1);
const COMMIT_POLL: Duration = Duration::from_millis(10);
const COMMIT_DEADLINE: Duration = Duration::from_secs(60);

/// Describes the last copy of the database.
#[derive(Clone, Copy)]
struct Copied {
    time: Instant,
    /// The total size of the history's segments at that time.
    bytes: u64,
    /// The earliest time for the next copy.
    next: Instant,
    /// Whether the copy was discarded because its run ended before the bucket had a history for it. Such a copy must
    /// not delay the backup once the bucket is back.
    is_discarded: bool,
}

/// An image that is to be stored as a base.
struct Due {
    image: Image,
    run: Run,
    /// Whether the history of `run` has no base yet.
    is_first: bool,
    /// Whether the image was taken at startup.
    is_start: bool,
    /// The number of confirmations that had failed before the image was taken.
    doubts: u64,
}

/// What the earlier bases of this process mean for the next one.
#[derive(Default)]
struct Schedule {
    last: Option<Copied>,
    /// The number of confirmations that had failed when the last stored base was taken. Those failures may have hidden
    /// a loss of objects, but that base makes up for any such loss.
    settled: u64,
    displaced: Option<Displaced>,
}

/// A first base that gave way to that of a later history. It is retried on its own schedule, because its local copy may
/// occupy the disk space that the later base needs.
struct Displaced {
    sent: Sent,
    base: LocalBase,
    retry_at: Instant,
    /// The backoff after the next failure.
    pause: Duration,
}

enum Upload {
    Stored,
    /// The history was lost, or the local copy is corrupt.
    Hopeless,
    /// The upload keeps failing, and a later history needs its first base.
    Displaced(LocalBase),
}

/// Returns an image of the database before `store` applies any further entries, if that image is usable as a base. A
/// new member has no such image, so its first base is taken as soon as it has applied an entry or a snapshot.
pub(super) fn image_at_start(store: &Store) -> Option<Image> {
    let image = store.image().ok()?;
    (image.index() == store.applied().0 && !is_corrupt(&store.reader())).then_some(image)
}

impl Sender {
    /// Uploads bases until the member stops. `start` is the image of the database at startup, which precedes the entries
    /// that the member missed while it was down.
    pub(super) async fn send_bases(&self, start: Option<Image>) {
        let mut schedule = Schedule::default();
        if let Some(image) = start {
            let due = Due {
                image,
                run: self.start.0,
                is_first: true,
                is_start: true,
                doubts: 0,
            };
            self.send_base(due, &mut schedule).await;
        }
        while let Some(due) = (self
            .draining
            .run_until_cancelled(self.next_due(&mut schedule)))
        .await
        {
            // At shutdown, only a base without which the segments are useless is worth waiting for.
            if due.is_first {
                self.send_base(due, &mut schedule).await;
            } else {
                let send = self.send_base(due, &mut schedule);
                self.draining.run_until_cancelled(send).await;
            }
        }
        self.retry_displaced(&mut schedule).await;
    }

    /// Makes one attempt to upload the displaced base, if its backoff has elapsed or the member is stopping.
    async fn retry_displaced(&self, schedule: &mut Schedule) {
        let now = Instant::now();
        let is_due = |it: &&mut Displaced| now >= it.retry_at || self.draining.is_cancelled();
        let Some(displaced) = schedule.displaced.as_mut().filter(is_due) else {
            return;
        };
        match self
            .upload(displaced.sent, displaced.base.clone(), now)
            .await
        {
            Upload::Displaced(base) => {
                displaced.base = base;
                displaced.retry_at = Instant::now() + self.scaled(displaced.pause);
                displaced.pause = PAUSE.min(2 * displaced.pause);
            }
            Upload::Stored | Upload::Hopeless => schedule.displaced = None,
        }
    }

    /// Waits until a base is due and its image is available.
    async fn next_due(&self, schedule: &mut Schedule) -> Due {
        loop {
            let run = self.queue.run();
            let sent = self.coverage.lock().history_of(run);
            let is_first = sent.is_none_or(|sent| !sent.has_base);
            let is_due = schedule.last.is_none_or(|last| {
                let is_stale = sent.is_some_and(|sent| self.is_stale(sent, last, schedule.settled));
                let may_copy = Instant::now() >= last.next || (last.is_discarded && sent.is_some());
                (is_first || is_stale) && may_copy
            });
            if !is_due || !self.queue.has_applied() {
                self.retry_displaced(schedule).await;
                self.next_event().await;
                continue;
            }
            let doubts = self.destination.doubts.load(Relaxed);
            match self.image(run, is_first).await {
                _ if self.queue.run() != run => {}
                Ok(image) => {
                    return Due {
                        image,
                        run,
                        is_first,
                        is_start: false,
                        doubts,
                    };
                }
                Err((reason, error)) => {
                    self.failures.report(
                        reason,
                        &format!("cannot take a snapshot for the backup: {error}"),
                    );
                    self.retry_displaced(schedule).await;
                    sleep(self.scaled(INTERVAL)).await;
                }
            }
        }
    }

    /// Whether a history that already has a base needs another one.
    fn is_stale(&self, sent: Sent, last: Copied, settled: u64) -> bool {
        let has_outgrown = sent.bytes.saturating_sub(last.bytes) > self.reader.size();
        let is_old = last.time.elapsed() >= self.scaled(AGE_MAX);
        let is_in_doubt = sent.doubts > settled;
        self.coverage.lock().has_caught_up() && (is_in_doubt || has_outgrown || is_old)
    }

    /// Waits until a run or a history starts, or until it is time to check the other conditions again.
    async fn next_event(&self) {
        tokio::select! {
            () = self.queue.started() => {}
            () = self.history_began.notified() => {}
            () = sleep(self.scaled(POLL)) => {}
        }
    }

    /// Copies an image, and uploads it once the bucket has a history for it.
    async fn send_base(&self, due: Due, schedule: &mut Schedule) {
        let Due {
            image,
            run,
            is_start,
            doubts,
            ..
        } = due;
        let time = Instant::now();
        // Other images are only taken if there is room. The next attempt will report the error.
        if is_start && self.check_room().await.is_err() {
            return;
        }
        let (bytes, has_caught_up) = {
            let coverage = self.coverage.lock();
            let bytes = coverage.history_of(run).map_or(0, |sent| sent.bytes);
            (bytes, coverage.has_caught_up())
        };
        // Watch for the history during the copy, because the next one may have replaced it by the end.
        let mut copy = pin!(self.copy(image));
        let mut history = pin!(self.history_for(run, is_start));
        let (base, sent) = tokio::select! {
            sent = &mut history => (copy.await, sent),
            base = &mut copy => match base {
                Some(base) => (Some(base), history.await),
                None => (None, None),
            },
        };
        // A starting member often receives a snapshot from the leader, and the resulting history needs a base
        // immediately.
        let is_starting = is_start || (!has_caught_up && base.is_some());
        let next = if is_starting {
            time
        } else {
            time + self.scaled(PAUSE)
        };
        schedule.last = Some(Copied {
            time,
            bytes,
            next,
            is_discarded: base.is_some() && sent.is_none(),
        });
        let Some((base, sent)) = base.zip(sent) else {
            return;
        };
        match self.upload(sent, base, next).await {
            Upload::Stored => {
                schedule.settled = doubts;
                if let Some(displaced) = &mut schedule.displaced {
                    displaced.retry_at = Instant::now();
                }
            }
            // Only a first base is worth the disk space, because its history's segments are useless without it.
            Upload::Displaced(base) if !sent.has_base => {
                let displaced = Displaced {
                    sent,
                    base,
                    retry_at: Instant::now() + self.scaled(INTERVAL),
                    pause: INTERVAL,
                };
                if let Some(Displaced { sent, .. }) = schedule.displaced.replace(displaced) {
                    tracing::warn!(history = %sent.history, "gave up uploading the first snapshot of a backup history; that history cannot be exported");
                }
            }
            Upload::Displaced(_) | Upload::Hopeless => {}
        }
    }

    /// Waits until a base may be uploaded to the history of `run`. Returns `None` if `run` ends first.
    ///
    /// Except for the image taken at startup, this also waits until the member has caught up with the cluster. Before
    /// that, one snapshot from the leader may follow another, and each would cause an upload.
    async fn history_for(&self, run: Run, is_start: bool) -> Option<Sent> {
        loop {
            let (sent, has_caught_up) = {
                let coverage = self.coverage.lock();
                (coverage.history_of(run), coverage.has_caught_up())
            };
            let is_ready = is_start || has_caught_up || self.draining.is_cancelled();
            if (is_ready && sent.is_some()) || self.queue.run() != run {
                return sent.filter(|_| is_ready);
            }
            self.next_event().await;
        }
    }

    /// Returns an image for the history of `run`, if a base can be taken now. A first base is as early as possible, so
    /// that the most entries follow it. A later one includes all published entries.
    async fn image(&self, run: Run, is_first: bool) -> Result<Image, (Reason, String)> {
        if is_corrupt(&self.reader) {
            return Err((Reason::Database, "the CORRUPT alarm is active".into()));
        }
        let room = self.check_room().await;
        room.map_err(|error| (Reason::Disk, error.to_string()))?;
        let committed = timeout(COMMIT_DEADLINE, async {
            let mut needs_commit = !is_first;
            loop {
                if needs_commit {
                    let commit = self.reader.begin_flush();
                    sleep(COMMIT_POLL).await;
                    while !commit.is_done().map_err(|error| error.to_string())? {
                        sleep(COMMIT_POLL).await;
                    }
                }
                match self.reader.image() {
                    // There must be no gap between the base and the history's first entries.
                    Ok(image) if image.index() < run.after => {}
                    Err(ImageError::Empty) => {}
                    image => return image.map_err(|error| error.to_string()),
                }
                needs_commit = true;
            }
        });
        let image = committed.await;
        let image = image.unwrap_or_else(|_| Err("timed out waiting for a database commit".into()));
        image.map_err(|error| (Reason::Database, error))
    }

    async fn check_room(&self) -> io::Result<()> {
        let dir = self.options.scratch.clone();
        let bytes = self.reader.size();
        self.blocking(move || check_room(&dir, 2 * bytes)).await
    }

    /// Copies the image to a local file. On failure, reports the error and returns `None`.
    async fn copy(&self, image: Image) -> Option<LocalBase> {
        let dir = self.options.scratch.clone();
        let abort = self.destination.abort.clone();
        let time_ms = self.now_ms();
        let copied = self.blocking(move || LocalBase::copy(image, time_ms, &dir, abort));
        let report = |error: &io::Error| {
            let reason = match error.kind() {
                ErrorKind::InvalidData => Reason::Database,
                _ => Reason::Disk,
            };
            (self.failures).report(reason, &format!("cannot copy the database: {error}"));
        };
        copied.await.inspect_err(report).ok()
    }

    /// Uploads a base. Keeps trying after the history has ended, because a base is a usable backup by itself, but only
    /// until the next history's first base may be copied at `next_copy`.
    async fn upload(&self, sent: Sent, mut base: LocalBase, next_copy: Instant) -> Upload {
        let mut pause = INTERVAL;
        loop {
            let name = Name::Base(sent.history, base.name);
            let to = self.destination.clone();
            let local = base.clone();
            let info = self.info(sent.began_ms);
            let uploaded = self.blocking(move || {
                to.confirm(sent.history, &info)?;
                to.sink.create_large(name, local.bytes, &mut |object| {
                    to.recipients.seal(name, &mut local.content(), object)
                })
            });
            let Err(error) = uploaded.await else {
                let BaseName {
                    index, revision, ..
                } = base.name;
                self.coverage.lock().stored_base(sent.history, index);
                tracing::info!(history = %sent.history, index, revision, "stored a backup base");
                return Upload::Stored;
            };
            let is_hopeless = is_lost(&error) || error.kind() == ErrorKind::InvalidData;
            self.upload_failed(sent.run, name, error);
            if is_hopeless {
                return Upload::Hopeless;
            }
            // Use a new name, because the failed attempt may have been stored and a multipart upload would overwrite
            // it.
            base.name.time_ms += 1;
            let retry = Instant::now() + self.scaled(pause);
            while Instant::now() < retry {
                if self.queue.run() != sent.run && Instant::now() >= next_copy {
                    return Upload::Displaced(base);
                }
                let _ = timeout_at(retry, self.next_event()).await;
            }
            pause = PAUSE.min(2 * pause);
        }
    }
}

fn is_corrupt(reader: &Reader) -> bool {
    let corrupt = AlarmType::Corrupt as i32;
    reader.alarms().iter().any(|alarm| alarm.alarm == corrupt)
}

fn check_room(dir: &Path, needed: u64) -> io::Result<()> {
    let sizes = rustix::io::retry_on_intr(|| rustix::fs::statvfs(dir))?;
    let free = sizes.f_bavail.saturating_mul(sizes.f_frsize);
    // Some file systems do not report their size.
    if free < needed && sizes.f_blocks > 0 {
        let dir = dir.display();
        let error = format!(
            "{dir} has {free} bytes free, but needs {needed}, twice the size of the database"
        );
        return Err(io::Error::other(error));
    }
    Ok(())
}
