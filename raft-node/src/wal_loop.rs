//! The WAL loop: writes all queued tasks with one fsync (group commit).
//!
//! Invariant: messages and events that promise durability are sent only after the fsync. A failed write or fsync is
//! fatal and is never retried. If the disk is full, writes wait for space and proposers receive an error.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use transport_core::{failpoint, raftpb::Message};

use crate::{
    DurableLogError, ProposeError,
    append_responses::retain_newest,
    durable_log::LogStore,
    mailbox::Mailbox,
    messages::{Event, WalTask},
    shared::Shared,
    transport::SendMessages,
};

/// Interval between write attempts while the disk is full.
const FULL_DISK_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Number of attempts between log messages about a full disk, which works out to one message per minute.
const ATTEMPTS_PER_LOG_MESSAGE: u32 = 60;

/// Interval between checks that no segment has been deleted, moved or replaced.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The result of a batch.
#[derive(Default)]
pub(crate) struct PersistedBatch {
    /// Sequence number of the last durable Ready.
    pub number: Option<u64>,
    /// Messages to send now.
    pub messages: Vec<Message>,
    /// Indexes of the local snapshots that this batch recorded in the WAL.
    pub snapshots: Vec<u64>,
}

/// Writes the log and reports to the raft loop.
pub(crate) struct WalLoop<R> {
    pub shared: Arc<Shared<R>>,
    pub mailbox: Arc<Mailbox<WalTask>>,
    pub store: LogStore,
    pub send: SendMessages,
    /// A buffer for the current tasks. It is empty between iterations, and is kept only to reuse its allocation.
    pub tasks: Vec<WalTask>,
    /// Number of consecutive writes that failed because the disk was full.
    pub full_disk_attempts: u32,
}

impl<R> WalLoop<R> {
    /// Waits for tasks. Returns false once the mailbox is closed and empty.
    ///
    /// Also checks the segment files whenever `check_at` has passed. Only this thread renames and releases segments, so
    /// the check cannot mistake those operations for a lost file.
    pub(crate) fn wait(&self, check_at: &mut Instant) -> Result<bool, DurableLogError> {
        loop {
            if Instant::now() >= *check_at {
                self.store.wal.check_files()?;
                *check_at = Instant::now() + FILE_CHECK_INTERVAL;
            }
            if self.full_disk_attempts > 0 {
                // Tasks left at shutdown are dropped. This is safe because they were never reported as durable.
                return Ok(self.mailbox.sleep(FULL_DISK_RETRY_INTERVAL));
            } else if let Some(has_tasks) = self.mailbox.wait_until(*check_at) {
                return Ok(has_tasks);
            }
        }
    }

    /// Returns the number of entries waiting to be written.
    pub(crate) fn unwritten(&self) -> usize {
        self.mailbox.sum(|task| match task {
            WalTask::Ready(job) => job.entries.len(),
            WalTask::Snapshot(_) | WalTask::Retain(_) | WalTask::ReclaimSpace => 0,
        })
    }

    /// Returns whether the queue is empty.
    #[cfg(test)]
    pub(crate) fn is_idle(&self) -> bool {
        self.mailbox.is_empty()
    }

    /// Writes all queued tasks with a single fsync, and reports the results.
    pub(crate) fn run_once(&mut self) -> Result<(), DurableLogError> {
        self.mailbox.take(&mut self.tasks);
        failpoint!("raftBeforeSave");
        let persisted = persist(&mut self.store, &mut self.tasks).or_else(|error| {
            // Creating a segment fails if the directory was deleted. Report the deletion as the root cause.
            self.store.wal.check_files()?;
            Err(error)
        })?;
        failpoint!("raftAfterSave");
        *self.shared.log_end.lock() = self.store.wal.end();
        if !self.tasks.is_empty() || self.full_disk_attempts > 0 {
            self.report_full_disk();
            self.mailbox.put_back(&mut self.tasks);
        }
        if !persisted.messages.is_empty() {
            failpoint!("raftBeforeFollowerSend");
            (self.send)(persisted.messages);
        }
        for index in persisted.snapshots {
            self.shared.inbox.push_event(Event::SnapshotSaved { index });
        }
        if let Some(number) = persisted.number {
            self.shared.inbox.push_event(Event::Persisted { number });
        }
        Ok(())
    }

    /// Tells the node that the disk is full, or that it has space again.
    fn report_full_disk(&mut self) {
        let is_full = !self.tasks.is_empty();
        let log_is_full = &self.shared.published.log_is_full;
        log_is_full.store(is_full, Ordering::Relaxed);
        if !is_full {
            tracing::info!("the disk has free space again; resuming WAL writes");
            self.full_disk_attempts = 0;
            return;
        }
        // This member cannot apply an entry before storing it, so no pending proposal can complete.
        self.shared.waiters.fail_all(&ProposeError::DiskFull);
        self.shared.inbox.push_event(Event::ReclaimSpace);
        if self
            .full_disk_attempts
            .is_multiple_of(ATTEMPTS_PER_LOG_MESSAGE)
        {
            tracing::error!(
                "no space left on the disk for the WAL; this member rejects writes until there is free space"
            );
        }
        self.full_disk_attempts += 1;
    }

    /// Syncs the records that were written without a sync.
    pub(crate) fn stop(&mut self) -> Result<(), DurableLogError> {
        Ok(self.store.wal.sync()?)
    }
}

/// Writes tasks with a single fsync and removes them from `tasks`. If the disk is full, the unwritten `WalTask::Ready`
/// tasks stay queued in order. Other kinds of tasks may overtake them, because those tasks free space.
fn persist(
    store: &mut LogStore,
    tasks: &mut Vec<WalTask>,
) -> Result<PersistedBatch, DurableLogError> {
    let mut persisted = PersistedBatch::default();
    let mut sync = false;
    let mut newest_snapshot = None;
    let mut deferred = Vec::new();
    for task in tasks.drain(..) {
        let must_wait = !deferred.is_empty() && matches!(task, WalTask::Ready(_));
        if must_wait || !write(store, &task)? {
            deferred.push(task);
            continue;
        }
        match task {
            WalTask::Ready(job) => {
                sync |= job.sync;
                let received = job.snapshot.as_ref().and_then(|s| s.metadata.as_ref());
                newest_snapshot = newest_snapshot.max(received.map(|m| m.index));
                persisted.number = Some(job.number);
                persisted.messages.extend(job.messages);
            }
            WalTask::Snapshot(record) => {
                sync = true;
                persisted.snapshots.push(record.index);
            }
            WalTask::Retain(_) | WalTask::ReclaimSpace => {}
        }
    }
    tasks.append(&mut deferred);
    if sync {
        store.wal.sync()?;
    }
    failpoint!("raftBeforeApplySnap", if newest_snapshot.is_some());
    failpoint!("raftAfterApplySnap", if newest_snapshot.is_some());
    if let Some(index) = newest_snapshot.max(persisted.snapshots.iter().copied().max()) {
        store.wal.release_to(index)?;
        failpoint!("raftAfterWALRelease", if newest_snapshot.is_some());
    }
    retain_newest(&mut persisted.messages);
    Ok(persisted)
}

/// Returns false if the disk is full.
fn write(store: &mut LogStore, task: &WalTask) -> Result<bool, DurableLogError> {
    match try_write(store, task) {
        Err(error) if error.is_full() => Ok(false),
        result => result.map(|()| true),
    }
}

fn try_write(store: &mut LogStore, task: &WalTask) -> Result<(), DurableLogError> {
    match task {
        WalTask::Ready(job) => {
            if let Some(snapshot) = &job.snapshot {
                failpoint!("raftBeforeSaveSnap");
                store.save_snapshot(snapshot)?;
                failpoint!("raftAfterSaveSnap");
            }
            store.wal.append(job.hard_state.as_ref(), &job.entries)?;
        }
        WalTask::Snapshot(record) => store.wal.save_snapshot(record)?,
        WalTask::Retain(retention) => store.wal.retain(*retention)?,
        WalTask::ReclaimSpace => store.wal.release_space()?,
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{io::ErrorKind, path::Path};

    use transport_core::{
        ClusterId, MemberId,
        raftpb::{ConfState, Entry, HardState, MessageType, Snapshot, SnapshotMetadata},
    };

    use super::*;
    use crate::{
        DurableLog, DurableLogOptions,
        disk::{
            Disk,
            fault::{FaultDisk, Plan},
        },
        messages::Job,
        wal::{Metadata, Prepare},
    };

    fn options(disk: &FaultDisk) -> DurableLogOptions {
        DurableLogOptions {
            segment_bytes: 16 << 10,
            segments_max: 1,
            prepare: Prepare::Inline,
            ..DurableLogOptions::new(Arc::new(disk.clone()), "wal", "snap")
        }
    }

    /// Returns an empty log and the new disk that it is on.
    fn empty_log() -> (FaultDisk, LogStore) {
        let metadata = Metadata {
            node_id: MemberId(1),
            cluster_id: ClusterId(1),
        };
        let disk = FaultDisk::new(1);
        disk.create_dir(Path::new("snap")).expect("a directory");
        let log = DurableLog::create(&options(&disk), metadata).expect("an empty disk");
        (disk, log.store)
    }

    /// Returns the indexes of the snapshot and the entries that survive a crash.
    fn recover_after_crash(disk: &FaultDisk) -> (Option<u64>, Vec<u64>) {
        let log = DurableLog::open(&options(&disk.crash())).expect("a log");
        let entries = log.entries().iter().map(|entry| entry.index);
        (log.snapshot().map(Snapshot::index), entries.collect())
    }

    fn job(number: u64, sync: bool) -> Job {
        Job {
            number,
            sync,
            ..Job::default()
        }
    }

    /// Returns the job for Ready `number`, which writes one entry with that index.
    fn entry_job(number: u64, bytes: usize) -> Job {
        let entry = Entry {
            term: 1,
            index: number,
            data: vec![1; bytes].into(),
            ..Entry::default()
        };
        Job {
            entries: vec![entry],
            ..job(number, true)
        }
    }

    fn acknowledgement(index: u64) -> Vec<Message> {
        vec![Message {
            msg_type: MessageType::AppendResponse as i32,
            to: 2,
            index,
            ..Message::default()
        }]
    }

    /// Persists these tasks. Also returns the number of writes and syncs.
    fn run(tasks: Vec<Job>) -> (u64, PersistedBatch) {
        let (disk, mut store) = empty_log();
        let before = disk.operations();
        let mut tasks = tasks.into_iter().map(WalTask::Ready).collect();
        let persisted = persist(&mut store, &mut tasks).expect("nothing fails");
        assert!(tasks.is_empty());
        (disk.operations() - before, persisted)
    }

    #[test]
    fn jobs_share_one_sync_and_one_append_response() {
        let job_with_ack = |number| Job {
            messages: acknowledgement(number),
            ..entry_job(number, 1)
        };
        let (operations, persisted) = run(vec![job_with_ack(1), job_with_ack(2)]);
        assert_eq!(operations, 3, "two writes and a sync");
        assert_eq!(persisted.number, Some(2));
        assert_eq!(persisted.messages, acknowledgement(2));
    }

    #[test]
    fn a_commit_index_is_written_and_not_synced() {
        let state = Some(HardState {
            commit: 7,
            ..HardState::default()
        });
        let commit = Job {
            hard_state: state,
            ..job(3, false)
        };
        let (operations, persisted) = run(vec![commit]);
        assert_eq!((operations, persisted.number), (1, Some(3)));
        let messages = Job {
            messages: acknowledgement(1),
            ..job(4, false)
        };
        let (operations, persisted) = run(vec![messages]);
        assert_eq!((operations, persisted.messages.len()), (0, 1));
    }

    #[test]
    fn snapshots_are_saved_before_later_entries() {
        let (disk, mut store) = empty_log();
        let metadata = SnapshotMetadata {
            conf_state: Some(ConfState::default()),
            index: 50,
            term: 1,
        };
        let local = SnapshotMetadata {
            index: 51,
            ..metadata.clone()
        };
        let received = Job {
            snapshot: Some(Snapshot {
                metadata: Some(metadata),
                ..Snapshot::default()
            }),
            ..entry_job(51, 1)
        };
        let mut tasks: Vec<_> = (1..4)
            .map(|i| WalTask::Ready(entry_job(i, 10 << 10)))
            .collect();
        tasks.push(WalTask::Ready(received));
        tasks.push(WalTask::Snapshot(local.into()));
        let persisted = persist(&mut store, &mut tasks).expect("nothing fails");
        assert_eq!(
            (persisted.number, persisted.snapshots),
            (Some(51), vec![51])
        );
        let segments = disk.list(Path::new("wal")).expect("a directory");
        assert_eq!(segments.len(), 1, "the others are released");
        assert_eq!(recover_after_crash(&disk), (Some(50), vec![51]));
    }

    #[test]
    fn nothing_is_reported_as_durable_after_a_failure() {
        for offset in 1..=3 {
            let (disk, mut store) = empty_log();
            let operation = disk.operations() + offset;
            disk.plan(Plan {
                fail_at: Some((operation, ErrorKind::Other)),
                ..Plan::default()
            });
            let mut tasks = vec![
                WalTask::Ready(entry_job(1, 1)),
                WalTask::Ready(entry_job(2, 1)),
            ];
            assert!(persist(&mut store, &mut tasks).is_err());
            assert_eq!(disk.operations(), operation, "and nothing is tried again");
        }
    }

    fn snapshot_task(index: u64) -> WalTask {
        let metadata = SnapshotMetadata {
            conf_state: Some(ConfState::default()),
            index,
            term: 1,
        };
        WalTask::Snapshot(metadata.into())
    }

    #[test]
    fn a_snapshot_record_overtakes_blocked_entries_and_frees_space_for_them() {
        let (disk, mut store) = empty_log();
        let entries = (1..=5).map(|number| WalTask::Ready(entry_job(number, 10 << 10)));
        let mut tasks: Vec<_> = entries.collect();
        disk.set_capacity(Some(49 << 10));
        tasks.extend([snapshot_task(3), snapshot_task(4)]);
        let persisted = persist(&mut store, &mut tasks).expect("no failure");
        assert_eq!(
            (persisted.number, persisted.snapshots),
            (Some(4), vec![3, 4])
        );
        let persisted = persist(&mut store, &mut tasks).expect("no failure");
        assert_eq!((persisted.number, tasks.len()), (Some(5), 0));
    }

    #[test]
    fn unused_wal_space_is_reclaimed_on_request() {
        const MIB: usize = 1 << 20;
        let disk = FaultDisk::new(1);
        let options = DurableLogOptions {
            segment_bytes: 8 << 20,
            segments_max: 5,
            ..options(&disk)
        };
        let metadata = Metadata {
            node_id: MemberId(1),
            cluster_id: ClusterId(1),
        };
        let mut store = DurableLog::create(&options, metadata)
            .expect("create")
            .store;
        let mut sizes_after = |mut tasks: Vec<WalTask>| {
            persist(&mut store, &mut tasks).expect("no failure");
            let names = disk.list(Path::new("wal")).expect("list");
            let content = |name| disk.content(&Path::new("wal").join(name)).expect("read");
            let sizes = names.iter().map(|name| content(name).len() / MIB);
            sizes.collect::<Vec<_>>()
        };
        let ready = |number, bytes| WalTask::Ready(entry_job(number, bytes));
        let tasks = vec![
            ready(1, 7 * MIB),
            ready(2, MIB),
            ready(3, 1),
            snapshot_task(3),
        ];
        assert_eq!(sizes_after(tasks), [7, 8]);
        assert_eq!(sizes_after(vec![WalTask::ReclaimSpace]), [5]);
        // The next segment is small, and a segment that a snapshot covers is not retained.
        let tasks = vec![
            ready(4, 3 * MIB),
            ready(5, 2 * MIB),
            ready(6, 1),
            snapshot_task(6),
        ];
        assert_eq!(sizes_after(tasks), [4]);
    }

    #[test]
    fn tasks_wait_in_order_on_a_full_disk() {
        let (disk, mut store) = empty_log();
        // The second entry needs another segment.
        disk.set_capacity(Some(20 << 10));
        let tasks = [1, 2, 3].map(|number| WalTask::Ready(entry_job(number, 10 << 10)));
        let mut tasks = Vec::from(tasks);
        let persisted = persist(&mut store, &mut tasks).expect("no failure");
        assert_eq!((persisted.number, tasks.len()), (Some(1), 2));
        disk.set_capacity(None);
        let persisted = persist(&mut store, &mut tasks).expect("no failure");
        assert_eq!((persisted.number, tasks.len()), (Some(3), 0));
        assert_eq!(recover_after_crash(&disk), (None, vec![1, 2, 3]));
    }
}
