//! Saving the state (for restarts, other members and backups) and replacing it with a snapshot.
//!
//! Invariants: a snapshot is passed to raft only once the state is durable at its index. Only one file is written at a
//! time.

use std::{
    io::{self, Write},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use raft_node::{Corruption, Snapshot, SnapshotError};

use super::{Machine, background::BackgroundWrite, change_state, fail_fatally};
use crate::{
    bookmark::Bookmark,
    shared::{Backup, BackupRequest, HashAgreement},
    snapshots::{self, OpenedSnapshot, SnapshotFile, Snapshots},
    state::{Application, View},
};

/// Minimum delay before retrying a failed snapshot. Each attempt may block commands, so slower attempts get a longer
/// delay.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Number of consecutive snapshot failures to tolerate for causes other than a full disk. If exceeded, the member shuts
/// down, because its log would grow indefinitely without snapshots.
const MAX_FAILURES: u32 = 30;
/// Maximum number of command bytes to apply while raft is waiting for a snapshot. If exceeded, commands are blocked
/// until the snapshot is complete.
const MAX_OVERDUE_BYTES: usize = 256 << 20;
/// How long to block commands while a snapshot for another member is written in the background. A small state is
/// written within this time, so it can be sent on raft's first attempt.
const SEND_WAIT: Duration = Duration::from_millis(50);
/// How long to defer log compaction after a snapshot for another member has been written in the background. This gives
/// raft time to request the snapshot again, so that it can be sent.
const UNSENT_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);

/// Tracks how much of the state is saved, and the snapshots that hold it.
pub(crate) struct SnapshotState {
    snapshots: Snapshots,
    /// The last snapshot written or read, unless the log may have been compacted past it.
    newest: Option<(Snapshot, Arc<SnapshotFile>)>,
    background_write: Option<BackgroundWrite>,
    /// A durable snapshot that has not been passed to raft yet.
    ready: Option<Snapshot>,
    /// The time at which `newest` was completed, if it was written for another member and has not been sent yet.
    unsent_since: Option<Instant>,
    /// Number of bytes applied since raft requested a snapshot. Cleared once raft receives the snapshot.
    pub(super) overdue_bytes: Option<usize>,
    /// Index of the last commit of an `OnDisk` state.
    committed_index: u64,
    /// Whether an attempt to write `diverged.backup` has failed since startup.
    diverged_backup_failed: bool,
    failures: u32,
    retry_at: Option<Instant>,
    /// The corruption that prevented a received snapshot file from being opened.
    pub(super) corruption: Option<Corruption>,
}

impl SnapshotState {
    pub(crate) fn new(snapshots: Snapshots, committed_index: u64) -> SnapshotState {
        SnapshotState {
            snapshots,
            newest: None,
            background_write: None,
            ready: None,
            unsent_since: None,
            overdue_bytes: None,
            committed_index,
            diverged_backup_failed: false,
            failures: 0,
            retry_at: None,
            corruption: None,
        }
    }

    /// Restores the application's state from a snapshot. An `OnDisk` state then commits it.
    pub(crate) fn restore<S: Application>(
        &mut self,
        old: Box<S>,
        mut opened: OpenedSnapshot,
    ) -> io::Result<(Box<S>, Bookmark)> {
        let mut state = old.load_from(&mut opened.state)?;
        if S::HAS_DISK {
            state.commit_with(&opened.bookmark.to_bytes())?;
        }
        self.committed_index = opened.bookmark.index;
        self.newest = Some((opened.bookmark.snapshot(), opened.file));
        Ok((state, opened.bookmark))
    }

    /// Returns the size of the newest snapshot file.
    pub(super) fn file_bytes(&self) -> Option<u64> {
        self.newest.as_ref().map(|(_, file)| file.bytes)
    }

    /// Cancels any snapshot in progress, which drops the view and whatever it shares with the state.
    pub(super) fn cancel(&mut self) {
        self.background_write = None;
        self.ready = None;
        self.overdue_bytes = None;
    }
}

impl<S: Application> Machine<S> {
    /// Makes the state durable. If this returns `None`, raft asks again on its next tick.
    pub(super) fn save(&mut self) -> Result<Option<Snapshot>, SnapshotError> {
        let is_urgent = *self.snapshot_state.overdue_bytes.get_or_insert(0) > MAX_OVERDUE_BYTES;
        self.finish_writing(if is_urgent {
            Duration::MAX
        } else {
            Duration::ZERO
        })?;
        if self.snapshot_state.ready.is_some() || self.snapshot_state.background_write.is_some() {
            // A snapshot is already finished or in progress.
        } else if S::HAS_DISK {
            if is_urgent
                || self
                    .snapshot_state
                    .unsent_since
                    .is_none_or(|since| since.elapsed() > UNSENT_SNAPSHOT_TIMEOUT)
            {
                self.commit_or_fail();
                self.snapshot_state.newest = None;
                self.snapshot_state.ready = Some(self.bookmark.snapshot());
            }
        } else if !self.is_backing_off() {
            match self.view() {
                Some(view) => self.start_writing(true, view)?,
                None if is_urgent || self.shared.snapshot_slot.may_write() => {
                    let started = Instant::now();
                    let write_result = self.write_file(true);
                    self.shared.snapshot_slot.record_write(started.elapsed());
                    write_result?;
                }
                None => {}
            }
        }
        let ready = self.snapshot_state.ready.take();
        self.snapshot_state
            .overdue_bytes
            .take_if(|_| ready.is_some());
        Ok(ready)
    }

    /// Returns the newest snapshot file if it has the current membership, and otherwise writes a new one.
    pub(super) fn file_to_send(&mut self) -> Result<(Snapshot, Arc<SnapshotFile>), SnapshotError> {
        let unavailable = |reason| SnapshotError::new("writing a snapshot", reason);
        // A leader whose state hash differs from the majority's is about to transfer leadership, so it sends no
        // snapshot. In a tie, the leader still sends one, because no other state is more likely to be correct and the
        // cluster may need the recipient.
        if *self.shared.hash_agreement.borrow() == HashAgreement::Outvoted {
            return Err(unavailable(
                "this member's state differs from the majority's",
            ));
        }
        self.finish_writing(Duration::ZERO)?;
        if self.sendable_snapshot().is_none() && self.snapshot_state.background_write.is_none() {
            if self.is_backing_off() {
                return Err(unavailable(
                    "the previous attempt to write a snapshot failed; waiting before retrying",
                ));
            } else if self.is_ahead() {
                return Err(unavailable("the log is still being replayed"));
            }
            // If the snapshot file is corrupt, also force a new local snapshot, because a restart may depend on that
            // file.
            let unsendable = self.snapshot_state.newest.take();
            if unsendable.is_some_and(|(_, file)| file.is_corrupt())
                && let Some(node) = self.shared.node()
            {
                node.force_snapshot(self.bookmark.index);
            }
            self.commit_or_fail();
            match self.view() {
                Some(view) => self.start_writing(false, view)?,
                None => self.write_file(false)?,
            }
            self.finish_writing(SEND_WAIT)?;
        }
        let file = self
            .sendable_snapshot()
            .ok_or_else(|| unavailable("the snapshot is still being written"))?;
        self.snapshot_state.unsent_since = None;
        Ok(file)
    }

    fn sendable_snapshot(&self) -> Option<(Snapshot, Arc<SnapshotFile>)> {
        let conf_state = |snapshot: &Snapshot| snapshot.metadata.clone()?.conf_state;
        let current = conf_state(&self.bookmark.snapshot());
        let newest = self.snapshot_state.newest.clone();
        newest.filter(|(snapshot, file)| conf_state(snapshot) == current && !file.is_corrupt())
    }

    /// Writes a backup. If the state provides a view, returns the view to the requester instead, which then writes the
    /// backup itself.
    pub(super) fn back_up(&mut self, BackupRequest { path, reply }: BackupRequest) {
        self.commit_or_fail();
        let header = self.bookmark.header();
        let _ = reply.send(match self.view() {
            Some(view) => Backup::View(header, view),
            None => Backup::Written(snapshots::write_backup(&path, &header, |writer| {
                self.write_state(writer)
            })),
        });
    }

    /// Saves the state as `diverged.backup` once it is known to differ from another member's. This member may hold the
    /// last correct copy, and a snapshot from the leader could overwrite it. A failed attempt is not retried until the
    /// next restart, because each attempt blocks commands.
    pub(super) fn back_up_if_diverged(&mut self) {
        if self.shared.differing_members.lock().is_empty()
            || self.is_ahead()
            || self.snapshot_state.diverged_backup_failed
        {
            return;
        }
        let snapshots = self.snapshot_state.snapshots.clone();
        if snapshots.has_diverged() {
            return;
        }
        self.commit_or_fail();
        let id = self.shared.id;
        let path = snapshots.diverged_path();
        let write_result =
            snapshots.write_diverged(&self.bookmark.header(), |writer| self.write_state(writer));
        self.snapshot_state.diverged_backup_failed = write_result.is_err();
        match write_result {
            Ok(()) => {
                tracing::warn!(local_member_id = %id, path = %path.display(), "saved a copy of the state, because it differs from another member's")
            }
            Err(error) => {
                tracing::error!(local_member_id = %id, path = %path.display(), %error, "failed to save a copy of the state, which differs from another member's")
            }
        }
    }

    pub(super) fn replace_state(&mut self, snapshot: &Snapshot) -> Result<(), SnapshotError> {
        self.back_up_if_diverged();
        // These hashes belong to the state that is being replaced.
        self.shared.hashes.lock().clear();
        self.snapshot_state.cancel();
        self.shared.snapshot_slot.reset();
        let path = self.snapshot_state.snapshots.path(snapshot.index());
        let restore_error =
            |error| SnapshotError::new(format!("restoring {}", path.display()), error);
        let opened = self.snapshot_state.snapshots.open(snapshot);
        self.snapshot_state.corruption =
            opened.as_ref().err().and_then(Corruption::from_read_error);
        let mut opened = opened.map_err(restore_error)?;
        // A sender running an earlier release omits how the cluster was bootstrapped, so keep the local record.
        let local = &self.bookmark.membership.bootstrap_record;
        let received = &mut opened.bookmark.membership.bootstrap_record;
        if local.has_inherited_state && !received.has_inherited_state {
            received.clone_from(local);
        }
        // Restore without holding the lock, so that readers can wait without blocking their threads.
        let old = self.shared.state.write().take();
        let old = old
            .ok_or(io::ErrorKind::NotFound.into())
            .map_err(restore_error)?;
        let (state, bookmark) = self
            .snapshot_state
            .restore(old, opened)
            .map_err(restore_error)?;
        self.shared.subscribers.interrupt();
        *self.shared.state.write() = Some(state);
        self.bookmark = bookmark;
        self.app_applied_index = 0;
        self.report_full_disk(false);
        Ok(())
    }

    /// Commits at shutdown so that the next start replays fewer commands. Skipped after a failure, because the state
    /// may not match the bookmark.
    pub(super) fn commit_on_shutdown(&mut self) {
        let is_intact = !thread::panicking() && self.shared.state.read().is_some();
        if is_intact
            && self.bookmark.index > self.snapshot_state.committed_index
            && let Err(error) = self.commit()
        {
            tracing::warn!(local_member_id = %self.shared.id, %error, "failed to commit the state machine during shutdown");
        }
    }

    fn commit(&mut self) -> io::Result<()> {
        if S::HAS_DISK {
            let bookmark = self.bookmark.to_bytes();
            change_state(&self.shared, |state| state.commit_with(&bookmark))?;
            self.snapshot_state.committed_index = self.bookmark.index;
        }
        Ok(())
    }

    /// Commits the state. A failure is fatal, because it is then unknown which commands the state contains.
    fn commit_or_fail(&mut self) {
        if let Err(error) = self.commit() {
            fail_fatally(format!("cannot commit the state: {error}"));
        }
    }

    fn is_backing_off(&self) -> bool {
        self.snapshot_state
            .retry_at
            .is_some_and(|retry_at| Instant::now() < retry_at)
    }

    fn view(&self) -> Option<View> {
        self.shared.state.read().as_ref()?.view_to_save()
    }

    fn write_state(&self, writer: &mut dyn Write) -> io::Result<()> {
        let state = self.shared.state.read();
        state
            .as_ref()
            .ok_or(io::ErrorKind::NotFound)?
            .save_to(writer)
    }

    fn write_file(&mut self, is_durable: bool) -> Result<(), SnapshotError> {
        let started = Instant::now();
        let header = self.bookmark.header();
        let write_result = self
            .snapshot_state
            .snapshots
            .write(&header, is_durable, |writer| self.write_state(writer));
        self.record_write_result(self.bookmark.snapshot(), is_durable, started, write_result)
    }

    fn start_writing(&mut self, is_durable: bool, view: View) -> Result<(), SnapshotError> {
        // An earlier attempt may have had no view and requested a slot for a blocking snapshot. Release that slot.
        self.shared.snapshot_slot.reset();
        match BackgroundWrite::start(
            &self.snapshot_state.snapshots,
            &self.bookmark,
            is_durable,
            view,
        ) {
            Ok(background_write) => self.snapshot_state.background_write = Some(background_write),
            Err(error) => self.record_write_result(
                self.bookmark.snapshot(),
                is_durable,
                Instant::now(),
                Err(error),
            )?,
        }
        Ok(())
    }

    fn finish_writing(&mut self, timeout: Duration) -> Result<(), SnapshotError> {
        let write_result = self
            .snapshot_state
            .background_write
            .as_ref()
            .and_then(|background_write| background_write.result(timeout));
        let Some((background_write, write_result)) = write_result
            .and_then(|result| Some((self.snapshot_state.background_write.take()?, result)))
        else {
            return Ok(());
        };
        self.record_write_result(
            background_write.snapshot.clone(),
            background_write.is_durable,
            background_write.started_at,
            write_result,
        )
    }

    /// Records the outcome of an attempt to write a snapshot file.
    fn record_write_result(
        &mut self,
        snapshot: Snapshot,
        is_durable: bool,
        started: Instant,
        write_result: io::Result<Arc<SnapshotFile>>,
    ) -> Result<(), SnapshotError> {
        let error = match write_result {
            Ok(file) => {
                self.snapshot_state.newest = Some((snapshot.clone(), file));
                self.snapshot_state.failures = 0;
                self.snapshot_state.retry_at = None;
                self.snapshot_state.unsent_since = (!is_durable).then(Instant::now);
                if is_durable {
                    self.snapshot_state.ready = Some(snapshot);
                    self.report_full_disk(false);
                }
                return Ok(());
            }
            Err(error) => error,
        };
        let is_full = matches!(
            error.kind(),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
        );
        // Report a full disk only for local snapshots (`is_durable`). Only a successful retry clears the fault, and a
        // snapshot for another member may never be retried.
        if is_durable {
            self.report_full_disk(is_full);
        }
        self.snapshot_state.retry_at =
            Some(Instant::now() + MIN_RETRY_DELAY.max(started.elapsed() * 4));
        self.snapshot_state.failures += u32::from(!is_full);
        let action = format!(
            "writing a snapshot in {}",
            self.snapshot_state.snapshots.dir.display()
        );
        let error = SnapshotError::new(action, error);
        if self.snapshot_state.failures > MAX_FAILURES {
            fail_fatally(error);
        }
        Err(error)
    }

    fn report_full_disk(&self, is_full: bool) {
        if let Some(node) = self.shared.node() {
            node.report_full_disk(is_full);
            if is_full {
                node.reclaim_space();
            }
        }
    }
}
