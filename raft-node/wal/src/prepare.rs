//! Preallocates the next WAL segment, and truncates and removes old ones.
//!
//! The writer decides how much of the next segment to fill with zeros. The zeros are written in small steps with pauses
//! in between, so that they rarely delay writes to the log.
//!
//! Invariant: at most one preallocated segment exists, named `%016x.tmp` after its sequence number. etcd:
//! server/storage/wal/file_pipeline.go.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
        mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::{Prepare, WalError, zero_fill::ZeroStep};
use crate::disk::{Disk, DiskContext, DiskError, DiskFile, ZERO_STEP_BYTES, is_full, zero_fill};

/// Minimum pause between two zero-fill steps. At this pace, filling 64 MB takes at least 0.7 s.
const MIN_STEP_DELAY: Duration = Duration::from_millis(10);
/// After each zero-fill step, the thread pauses for this multiple of the time that the step took.
const STEP_DELAY_FACTOR: u32 = 4;

/// Minimum segment size when segments are shrunk because the disk is nearly full.
const MIN_SEGMENT_BYTES: u64 = 1 << 20;

/// Capacity of the background thread's job queue. The caller blocks when the queue is full. One job is queued whenever
/// a segment is started or released segments are removed.
const MAX_JOBS: usize = 64;

/// A preallocated segment file that does not have its final name yet. It reads as all zeros.
#[derive(Debug)]
pub(super) struct Spare {
    pub path: PathBuf,
    pub file: Arc<dyn DiskFile>,
    pub size: u64,
    /// End of the zero-filled part. The rest is only preallocated, which makes it slower to sync.
    pub filled: u64,
}

impl Spare {
    /// Creates the file for segment `seq` with `size` bytes, or fewer if the disk is nearly full.
    pub(crate) fn create(
        disk: &dyn Disk,
        dir: &Path,
        seq: u64,
        size: u64,
    ) -> Result<Spare, DiskError> {
        let path = dir.join(format!("{seq:016x}.tmp"));
        let create = || {
            let file: Arc<dyn DiskFile> = disk.create(&path).context("create", &path)?.into();
            let size = reserve(&*file, size).context("reserve space for", &path)?;
            Ok(Spare {
                path: path.clone(),
                file,
                size,
                filled: 0,
            })
        };
        create().inspect_err(|_| {
            // Ignore errors: the file may not exist, and the next attempt truncates any leftover.
            let _ = disk.remove(&path);
        })
    }

    /// Writes more zeros and syncs them.
    fn fill(&mut self, step: &mut ZeroStep) -> Result<(), DiskError> {
        let to = self.size.min(self.filled + step.bytes());
        zero_fill(&*self.file, self.filled, to).context("zero", &self.path)?;
        let start = Instant::now();
        self.file.sync_data().context("sync", &self.path)?;
        step.record_sync(start.elapsed());
        self.filled = to;
        Ok(())
    }
}

/// Preallocates `size` bytes for a file, or fewer if the disk is nearly full. Returns the resulting size.
fn reserve(file: &dyn DiskFile, size: u64) -> io::Result<u64> {
    let mut reserved = size;
    while let Err(error) = file.allocate(reserved) {
        reserved /= 2;
        if !is_full(&error) || reserved < 2 * MIN_SEGMENT_BYTES {
            return Err(error);
        }
        // Free any space that was allocated before the error.
        file.truncate(0)?;
    }
    if reserved < size {
        // Leave half of the space for the database, which grows along with the log.
        reserved /= 2;
        file.truncate(reserved)?;
    }
    Ok(reserved)
}

enum Job {
    /// Create the next segment, or zero-fill more of it.
    Fill,
    Cleanup(Vec<Cleanup>),
}

/// A cleanup operation on a full or released segment.
pub(super) enum Cleanup {
    /// Truncates the segment to this length.
    Truncate(PathBuf, Arc<dyn DiskFile>, u64),
    Remove(PathBuf),
}

impl Cleanup {
    /// Runs the operation. A failure only wastes disk space, because readers treat trailing zeros as the end of the
    /// segment.
    pub(crate) fn run(self, disk: &dyn Disk) {
        let (path, result) = match &self {
            Cleanup::Truncate(path, file, length) => (path, file.truncate(*length)),
            Cleanup::Remove(path) => (path, disk.remove(path)),
        };
        if let Err(error) = result {
            tracing::warn!(path = %path.display(), %error, "failed to clean up a WAL segment");
        }
    }
}

/// Runs preallocation and cleanup jobs, on the caller's thread or a background thread (see [`Prepare`]).
#[derive(Debug)]
pub(super) struct Preparer {
    shared: Arc<Shared>,
    thread: Option<(SyncSender<Job>, JoinHandle<()>)>,
}

/// State shared between the writer and the background thread.
#[derive(Debug)]
struct Shared {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    segment_bytes: u64,
    /// Whether the next segment should exist yet.
    is_wanted: AtomicBool,
    /// Number of bytes of the next segment to zero-fill.
    zero_fill_target: AtomicU64,
    /// The next segment. The lock is held for the duration of each zero-fill step.
    next: Mutex<NextSegment>,
}

/// The next segment.
#[derive(Debug)]
struct NextSegment {
    seq: u64,
    spare: Option<Spare>,
    /// Whether the background thread has given up after an error. The writer retries when it needs the segment.
    has_failed: bool,
}

impl Preparer {
    /// `seq` is the sequence number of the next segment.
    pub(crate) fn start(
        disk: Arc<dyn Disk>,
        dir: &Path,
        segment_bytes: u64,
        seq: u64,
        prepare: Prepare,
    ) -> Result<Self, DiskError> {
        let shared = Arc::new(Shared {
            disk,
            dir: dir.to_path_buf(),
            segment_bytes,
            is_wanted: AtomicBool::new(false),
            zero_fill_target: AtomicU64::new(0),
            next: Mutex::new(NextSegment {
                seq,
                spare: None,
                has_failed: false,
            }),
        });
        let mut thread = None;
        if prepare == Prepare::Background {
            let (jobs, queue) = sync_channel(MAX_JOBS);
            let thread_shared = shared.clone();
            let handle = thread::Builder::new()
                .name("wal-prepare".into())
                .spawn(move || thread_shared.run(&queue))
                .context("start a thread for", dir)?;
            thread = Some((jobs, handle));
        }
        Ok(Preparer { shared, thread })
    }

    /// Requests that the next segment be prepared with at least `bytes` of zeros. Never blocks.
    pub(crate) fn prepare(&self, bytes: u64) {
        if let Some((jobs, _)) = &self.thread
            && (!self.shared.is_wanted.swap(true, Relaxed)
                || bytes > self.shared.zero_fill_target.load(Relaxed))
        {
            let zero_fill_target = bytes.next_multiple_of(ZERO_STEP_BYTES as u64);
            self.shared
                .zero_fill_target
                .store(zero_fill_target, Relaxed);
            // If the queue is full, the queued jobs will wake the thread anyway.
            let _ = jobs.try_send(Job::Fill);
        }
    }

    /// Returns the preallocated next segment, even if it is only partly zero-filled. If there is none, creates one of
    /// `size` bytes. Waits for at most one background step. It is safe to retry after an error.
    pub(crate) fn take(&self, size: u64) -> Result<Spare, DiskError> {
        let Shared { disk, dir, .. } = &*self.shared;
        self.shared.cancel();
        let mut next = self.shared.next.lock();
        let spare = match next.spare.take() {
            Some(spare) => spare,
            None => Spare::create(&**disk, dir, next.seq, size)?,
        };
        next.seq += 1;
        next.has_failed = false;
        Ok(spare)
    }

    /// Removes the preallocated segment, if there is one. Waits for at most one background step.
    pub(crate) fn discard(&self) {
        self.shared.cancel();
        self.shared.remove_spare(&mut self.shared.next.lock());
    }

    /// Truncates or removes segments, possibly in the background.
    pub(crate) fn clean_up(&self, operations: Vec<Cleanup>) -> Result<(), WalError> {
        match &self.thread {
            None => self.shared.clean_up(operations),
            Some(_) if operations.is_empty() => {}
            Some((jobs, _)) => jobs
                .send(Job::Cleanup(operations))
                .map_err(|_| WalError::Failed)?,
        }
        Ok(())
    }
}

impl Drop for Preparer {
    fn drop(&mut self) {
        // The preallocated segment holds only zeros, and a new one is created after a restart.
        self.discard();
        if let Some((jobs, handle)) = self.thread.take() {
            drop(jobs);
            // The log is closing, so a panic in the thread can be ignored.
            let _ = handle.join();
        }
    }
}

impl Shared {
    /// Withdraws the request for the next segment.
    fn cancel(&self) {
        self.is_wanted.store(false, Relaxed);
        self.zero_fill_target.store(0, Relaxed);
    }

    /// Runs jobs until the sender is dropped and the queue is empty.
    fn run(&self, queue: &Receiver<Job>) {
        let mut step = ZeroStep::with_max(ZERO_STEP_BYTES as u64);
        // The time at which the next zero-fill step may start.
        let mut next_step_at: Option<Instant> = None;
        loop {
            let job = match next_step_at {
                Some(deadline) => {
                    queue.recv_timeout(deadline.saturating_duration_since(Instant::now()))
                }
                None => queue.recv().map_err(RecvTimeoutError::from),
            };
            match job {
                Ok(Job::Cleanup(operations)) => self.clean_up(operations),
                Ok(Job::Fill) => {}
                Err(RecvTimeoutError::Timeout) => next_step_at = None,
                Err(RecvTimeoutError::Disconnected) => return,
            }
            let start = Instant::now();
            if next_step_at.is_none() && self.step(&mut step) {
                let delay = MIN_STEP_DELAY.max(start.elapsed() * STEP_DELAY_FACTOR);
                next_step_at = Some(Instant::now() + delay);
            }
        }
    }

    /// Creates the next segment or zero-fills part of it. Returns false if there is nothing left to do.
    fn step(&self, step: &mut ZeroStep) -> bool {
        let next = &mut *self.next.lock();
        let zero_fill_target = self.zero_fill_target.load(Relaxed);
        let result = match &mut next.spare {
            Some(spare) if spare.filled < zero_fill_target.min(spare.size) => spare.fill(step),
            None if self.is_wanted.load(Relaxed) && !next.has_failed => {
                Spare::create(&*self.disk, &self.dir, next.seq, self.segment_bytes)
                    .map(|spare| next.spare = Some(spare))
            }
            _ => return false,
        };
        if let Err(DiskError { path, source, .. }) = result {
            tracing::warn!(
                path = %path.display(), error = %source,
                "failed to prepare a WAL segment; trying again when it is needed"
            );
            next.has_failed = true;
            self.remove_spare(next);
        }
        true
    }

    fn clean_up(&self, operations: Vec<Cleanup>) {
        for operation in operations {
            operation.run(&*self.disk);
        }
    }

    fn remove_spare(&self, next: &mut NextSegment) {
        if let Some(spare) = next.spare.take() {
            Cleanup::Remove(spare.path).run(&*self.disk);
        }
    }
}
