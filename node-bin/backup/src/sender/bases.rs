//! Creates and uploads bases, which are full snapshots of the database.
//!
//! The database image is first copied to a local file. An open image prevents the database from reusing pages, so it
//! must not be held while waiting for a slow bucket.

use std::{
    io::{self, ErrorKind, Read},
    path::Path,
    sync::atomic::Ordering::Relaxed,
    time::Duration,
};

use kvstore::{
    Image, Reader, Store, bolt::disk::Disk, pb::etcdserverpb::AlarmType, salvage::check_copy,
};
use ring::digest::{Context, SHA256};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{INTERVAL, Sender, coverage::Sent, failures::Reason, is_lost};
use crate::{
    name::{BaseName, Name},
    scratch::{Checksum, Scratch},
};

/// Interval after which a new base is due, which keeps replays short and lets `prune` delete old objects.
const AGE_MAX: Duration = Duration::from_secs(6 * 3600);
/// Minimum interval between database copies, and maximum backoff between attempts to upload one.
const PAUSE: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_secs(1);
const COMMIT_POLL: Duration = Duration::from_millis(10);
const COMMIT_DEADLINE: Duration = Duration::from_secs(60);
const COPY_BYTES: usize = 1 << 20;
/// The local copy is synced each time this many bytes have been written. That limits the number of dirty pages, because
/// a large writeback would delay WAL fsyncs on the same disk.
const SYNC_BYTES: u64 = 16 << 20;

/// A verified copy of the database.
#[derive(Clone)]
struct LocalBase {
    name: BaseName,
    file: Scratch,
    checksum: Checksum,
}

/// Records when the database was last copied, and the total size of the history's segments at that time.
#[derive(Clone, Copy)]
struct Copied {
    time: Instant,
    bytes: u64,
    /// Minimum time until the next copy.
    pause: Duration,
}

/// Returns an image of the database before `store` applies any further entries, if that image is usable as a base. A
/// new member has no such image.
pub(super) fn image_at_start(store: &Store) -> Option<Image> {
    let image = store.image().ok()?;
    (image.index() == store.applied().0 && !is_corrupt(&store.reader())).then_some(image)
}

impl Sender {
    /// Uploads bases until the member stops. `first` is the image of the database at startup.
    pub(super) async fn send_bases(&self, first: Option<Image>) {
        let last = match first {
            Some(image) => self.send_first_base(image).await,
            None => None,
        };
        let later = self.send_later_bases(last);
        self.draining.run_until_cancelled(later).await;
    }

    /// Copies the image taken at startup without waiting for a quorum or for the bucket, and uploads it. This ensures
    /// that a base precedes the entries that the member missed while it was down.
    async fn send_first_base(&self, image: Image) -> Option<Copied> {
        // The next attempt will report the error.
        self.check_room().await.ok()?;
        let time = Instant::now();
        let base = self.copy(image).await?;
        let sent = (*self.first_history.wait().await)?;
        self.upload(sent, base).await.then_some(Copied {
            time,
            bytes: 0,
            // A snapshot from the leader often follows startup, and the resulting history needs a base immediately.
            pause: Duration::ZERO,
        })
    }

    /// Uploads a new base whenever one is due. Never returns.
    async fn send_later_bases(&self, mut last: Option<Copied>) {
        // The number of confirmations that had failed when the last stored base was taken. Those failures may have
        // hidden a loss of objects, but that base makes up for any such loss.
        let mut settled = 0;
        loop {
            sleep(self.scaled(POLL)).await;
            let Some(sent) = self.coverage.lock().current() else {
                continue;
            };
            let is_due = last.is_none_or(|Copied { time, bytes, pause }| {
                let has_outgrown = sent.bytes.saturating_sub(bytes) > self.reader.size();
                let is_old = time.elapsed() >= self.scaled(AGE_MAX);
                let is_in_doubt = sent.doubts > settled;
                let is_needed = !sent.has_base || is_in_doubt || has_outgrown || is_old;
                is_needed && time.elapsed() >= self.scaled(pause)
            });
            if !is_due || sent.run != self.queue.run() {
                continue;
            }
            let doubts = self.destination.doubts.load(Relaxed);
            let image = match self.image().await {
                // There must be no gap between the base and the history's first entries.
                Ok(image) if image.index() < sent.run.after => continue,
                Ok(image) => image,
                Err((reason, error)) => {
                    self.failures
                        .report(reason, &format!("the next base waits: {error}"));
                    sleep(self.scaled(INTERVAL)).await;
                    continue;
                }
            };
            last = Some(Copied {
                time: Instant::now(),
                bytes: sent.bytes,
                pause: PAUSE,
            });
            if let Some(base) = self.copy(image).await
                && self.upload(sent, base).await
            {
                settled = doubts;
            }
        }
    }

    /// Returns an image that includes all published entries, if a base can be taken now.
    async fn image(&self) -> Result<Image, (Reason, String)> {
        if is_corrupt(&self.reader) {
            return Err((Reason::Database, "the alarm CORRUPT is on".into()));
        }
        let room = self.check_room().await;
        room.map_err(|error| (Reason::Disk, error.to_string()))?;
        let commit = self.reader.begin_flush();
        let committed = timeout(COMMIT_DEADLINE, async {
            while !commit.is_done().map_err(|error| error.to_string())? {
                sleep(COMMIT_POLL).await;
            }
            self.reader.image().map_err(|error| error.to_string())
        });
        let image = committed.await;
        let image = image.unwrap_or_else(|_| Err("the database does not commit".into()));
        image.map_err(|error| (Reason::Database, error))
    }

    async fn check_room(&self) -> io::Result<()> {
        let (dir, bytes) = (self.options.scratch.clone(), self.reader.size());
        self.blocking(move || check_room(&dir, 2 * bytes)).await
    }

    /// Copies the image to a local file. On failure, reports the error and returns `None`.
    async fn copy(&self, image: Image) -> Option<LocalBase> {
        let (dir, abort) = (self.options.scratch.clone(), self.destination.abort.clone());
        let time_ms = self.now_ms();
        let copied = self.blocking(move || copy(image, time_ms, &dir, abort));
        let report = |error: &io::Error| {
            let reason = match error.kind() {
                ErrorKind::InvalidData => Reason::Database,
                _ => Reason::Disk,
            };
            (self.failures).report(reason, &format!("cannot copy the database: {error}"));
        };
        copied.await.inspect_err(report).ok()
    }

    /// Uploads a base and returns whether it was stored. Keeps trying after the history has ended, because a base is a
    /// usable backup by itself.
    async fn upload(&self, sent: Sent, mut base: LocalBase) -> bool {
        let mut pause = INTERVAL;
        loop {
            let name = Name::Base(sent.history, base.name);
            let (to, local) = (self.destination.clone(), base.clone());
            let info = self.info(sent.began_ms);
            let uploaded = self.blocking(move || {
                to.confirm(sent.history, &info)?;
                to.sink.create(name, &mut |object| {
                    let mut snapshot = local
                        .file
                        .checked(local.checksum)
                        .chain(&local.checksum[..]);
                    to.recipients.seal(name, &mut snapshot, object)
                })
            });
            let Err(error) = uploaded.await else {
                let BaseName {
                    index, revision, ..
                } = base.name;
                self.coverage.lock().stored_base(sent.history, index);
                tracing::info!(history = %sent.history, index, revision, "stored a backup base");
                return true;
            };
            let is_hopeless = is_lost(&error) || error.kind() == ErrorKind::InvalidData;
            self.upload_failed(sent.run, name, error);
            if is_hopeless {
                return false;
            }
            sleep(self.scaled(pause)).await;
            pause = PAUSE.min(2 * pause);
            // Use a new name, because the failed attempt may have been stored and a multipart upload would overwrite
            // it.
            base.name.time_ms += 1;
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

fn copy(image: Image, time_ms: u64, dir: &Path, abort: CancellationToken) -> io::Result<LocalBase> {
    let file = Scratch::create(dir, abort)?;
    let (mut buffer, mut sum) = (vec![0; COPY_BYTES], Context::new(&SHA256));
    for at in (0..image.bytes()).step_by(COPY_BYTES) {
        let bytes = image.read(at, &mut buffer)?;
        sum.update(&buffer[..bytes]);
        file.write(at, &buffer[..bytes])?;
        if at > 0 && at.is_multiple_of(SYNC_BYTES) {
            file.write_back()?;
        }
    }
    let index = image.index();
    drop(image);
    let revision = check_copy(file.clone());
    let revision = revision.map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
    let mut checksum = Checksum::default();
    checksum.copy_from_slice(sum.finish().as_ref());
    let name = BaseName {
        index,
        revision,
        time_ms,
    };
    Ok(LocalBase {
        name,
        file,
        checksum,
    })
}
