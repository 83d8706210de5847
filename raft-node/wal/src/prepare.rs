//! Preallocates the next WAL segment, and truncates and removes old ones.
//!
//! The next segment is filled with zeros as far as the writer asks for, in steps that leave most of the disk's time to
//! the log. Invariant: at most one prepared segment exists, named `%016x.tmp` after its sequence number. etcd:
//! server/storage/wal/file_pipeline.go.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
        mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::{Prepare, WalError, zeros::ZeroStep};
use crate::disk::{Disk, DiskError, DiskFile, During, ZERO_STEP_BYTES, is_full, zero_fill};

/// Shortest pause between two steps: 64 MB take at least 0.7 s.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// A pause is this many times as long as the step before it.
const PAUSE_PER_STEP: u32 = 4;

/// On a disk that is almost full, segments become smaller, but not smaller than this.
const SEGMENT_BYTES_MIN: u64 = 1 << 20;

/// Longest queue of jobs; a further job blocks the caller. A new segment makes one job, a release one per segment.
const JOBS_MAX: usize = 64;

/// The file of a segment that has no name yet. All of it reads as zeros.
#[derive(Debug)]
pub(super) struct Spare {
    pub path: PathBuf,
    pub file: Arc<dyn DiskFile>,
    pub size: u64,
    /// The zeros are written up to here. The rest is only reserved, and slower to sync.
    pub filled: u64,
}

impl Spare {
    /// Creates the file of segment `seq`, with `size` bytes or fewer if the disk is almost full.
    pub(crate) fn create(
        disk: &dyn Disk,
        dir: &Path,
        seq: u64,
        size: u64,
    ) -> Result<Spare, DiskError> {
        let path = dir.join(format!("{seq:016x}.tmp"));
        let create = || {
            let file: Arc<dyn DiskFile> = disk.create(&path).during("create", &path)?.into();
            let size = reserve(&*file, size).during("reserve space for", &path)?;
            Ok(Spare {
                path: path.clone(),
                file,
                size,
                filled: 0,
            })
        };
        create().inspect_err(|_| {
            // The file may not exist. If it stays, the next attempt truncates it.
            let _ = disk.remove(&path);
        })
    }

    /// Writes more zeros and syncs them.
    fn fill(&mut self, step: &mut ZeroStep) -> Result<(), DiskError> {
        let to = self.size.min(self.filled + step.bytes());
        zero_fill(&*self.file, self.filled, to).during("zero", &self.path)?;
        let start = Instant::now();
        self.file.sync_data().during("sync", &self.path)?;
        step.synced(start.elapsed());
        self.filled = to;
        Ok(())
    }
}

/// Reserves `size` bytes for a file, or fewer if the disk is almost full. Returns the size of the file.
fn reserve(file: &dyn DiskFile, size: u64) -> io::Result<u64> {
    let mut reserved = size;
    while let Err(error) = file.allocate(reserved) {
        reserved /= 2;
        if !is_full(&error) || reserved < 2 * SEGMENT_BYTES_MIN {
            return Err(error);
        }
        // Frees what was reserved before the error.
        file.truncate(0)?;
    }
    if reserved < size {
        // The other half is for the database, which grows with the log.
        reserved /= 2;
        file.truncate(reserved)?;
    }
    Ok(reserved)
}

enum Job {
    /// More of the next segment is wanted.
    Fill,
    Tidy(Tidy),
}

/// What happens to a segment that is full or released.
pub(super) enum Tidy {
    /// Truncates it to this length.
    Trim(PathBuf, Arc<dyn DiskFile>, u64),
    Remove(PathBuf),
}

impl Tidy {
    /// A failure costs only disk space: zeros after the records count as the end.
    pub(crate) fn run(self, disk: &dyn Disk) {
        let (path, result) = match &self {
            Tidy::Trim(path, file, used) => (path, file.truncate(*used)),
            Tidy::Remove(path) => (path, disk.remove(path)),
        };
        if let Err(error) = result {
            tracing::warn!(path = %path.display(), %error, "failed to tidy a WAL segment");
        }
    }
}

/// Runs the jobs, in the caller's thread or in one of its own (see [`Prepare`]).
#[derive(Debug)]
pub(super) struct Preparer {
    shared: Arc<Shared>,
    thread: Option<(SyncSender<Job>, JoinHandle<()>)>,
}

/// What the writer shares with the thread.
#[derive(Debug)]
struct Shared {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    segment_bytes: u64,
    /// Bytes of the next segment that should be filled; 0 while it should not exist.
    wanted: AtomicU64,
    /// Locked during a step.
    next: Mutex<Next>,
}

/// The next segment.
#[derive(Debug)]
struct Next {
    seq: u64,
    spare: Option<Spare>,
    /// Whether the thread has given up. The writer tries again when it needs the segment.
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
            wanted: AtomicU64::new(0),
            next: Mutex::new(Next {
                seq,
                spare: None,
                has_failed: false,
            }),
        });
        let mut thread = None;
        if prepare == Prepare::Background {
            let (jobs, queue) = sync_channel(JOBS_MAX);
            let theirs = shared.clone();
            let handle = thread::Builder::new()
                .name("wal-prepare".into())
                .spawn(move || theirs.run(&queue))
                .during("start a thread for", dir)?;
            thread = Some((jobs, handle));
        }
        Ok(Preparer { shared, thread })
    }

    /// Asks for the next segment, with at least `bytes` of zeros. Never waits.
    pub(crate) fn prepare(&self, bytes: u64) {
        if let Some((jobs, _)) = &self.thread
            && bytes > self.shared.wanted.load(Relaxed)
        {
            let wanted = bytes.next_multiple_of(ZERO_STEP_BYTES as u64);
            self.shared.wanted.store(wanted, Relaxed);
            // If the queue is full, its jobs wake the thread.
            let _ = jobs.try_send(Job::Fill);
        }
    }

    /// Returns the next segment as far as it is prepared, or a new one of `size` bytes. Waits for at most one step of
    /// the thread. After an error, the call can be repeated.
    pub(crate) fn take(&self, size: u64) -> Result<Spare, DiskError> {
        let Shared { disk, dir, .. } = &*self.shared;
        self.shared.wanted.store(0, Relaxed);
        let mut next = self.shared.next.lock();
        let spare = match next.spare.take() {
            Some(spare) => spare,
            None => Spare::create(&**disk, dir, next.seq, size)?,
        };
        next.seq += 1;
        next.has_failed = false;
        Ok(spare)
    }

    /// Removes the next segment, if there is one. Waits for at most one step of the thread.
    pub(crate) fn discard(&self) {
        self.shared.wanted.store(0, Relaxed);
        self.shared.remove_spare(&mut self.shared.next.lock());
    }

    /// Truncates or removes a segment, possibly later.
    pub(crate) fn tidy(&self, work: Tidy) -> Result<(), WalError> {
        match &self.thread {
            None => work.run(&*self.shared.disk),
            Some((jobs, _)) => jobs.send(Job::Tidy(work)).map_err(|_| WalError::Failed)?,
        }
        Ok(())
    }
}

impl Drop for Preparer {
    fn drop(&mut self) {
        // It contains only zeros, and the next start makes a new one.
        self.discard();
        if let Some((jobs, handle)) = self.thread.take() {
            drop(jobs);
            // The log is being closed, so a panic there needs no handling.
            let _ = handle.join();
        }
    }
}

impl Shared {
    /// Returns when the sender is dropped and all jobs are done.
    fn run(&self, queue: &Receiver<Job>) {
        let mut step = ZeroStep::up_to(ZERO_STEP_BYTES as u64);
        // The end of the pause after a step.
        let mut due: Option<Instant> = None;
        loop {
            let job = match due {
                Some(at) => queue.recv_timeout(at.saturating_duration_since(Instant::now())),
                None => queue.recv().map_err(RecvTimeoutError::from),
            };
            match job {
                Ok(Job::Tidy(work)) => work.run(&*self.disk),
                Ok(Job::Fill) => {}
                Err(RecvTimeoutError::Timeout) => due = None,
                Err(RecvTimeoutError::Disconnected) => return,
            }
            let start = Instant::now();
            if due.is_none() && self.step(&mut step) {
                let pause = PAUSE_MIN.max(start.elapsed() * PAUSE_PER_STEP);
                due = Some(Instant::now() + pause);
            }
        }
    }

    /// Creates the next segment or fills a part of it. Returns false if no more is wanted.
    fn step(&self, step: &mut ZeroStep) -> bool {
        let next = &mut *self.next.lock();
        let wanted = self.wanted.load(Relaxed);
        let done = match &mut next.spare {
            Some(spare) if spare.filled < wanted.min(spare.size) => spare.fill(step),
            None if wanted > 0 && !next.has_failed => {
                Spare::create(&*self.disk, &self.dir, next.seq, self.segment_bytes)
                    .map(|spare| next.spare = Some(spare))
            }
            _ => return false,
        };
        if let Err(DiskError { path, source, .. }) = done {
            tracing::warn!(
                path = %path.display(), error = %source,
                "failed to prepare a WAL segment; trying again when it is needed"
            );
            next.has_failed = true;
            self.remove_spare(next);
        }
        true
    }

    fn remove_spare(&self, next: &mut Next) {
        if let Some(spare) = next.spare.take() {
            Tidy::Remove(spare.path).run(&*self.disk);
        }
    }
}
