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

use raft_node::{Damage, Snapshot, SnapshotError};

use super::{Machine, background::Writing, change_state, give_up};
use crate::{
    bookmark::Bookmark,
    shared::{Backup, BackupWish, HashAgreement},
    snapshots::{self, Opened, SnapshotFile, Snapshots},
    state::{Application, View},
};

/// Minimum delay before retrying a failed snapshot. Each attempt may block commands, so slower attempts get a longer
/// delay.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Number of consecutive snapshot failures to tolerate for causes other than a full disk. If exceeded, the member shuts
/// down, because its log would grow indefinitely without snapshots.
const FAILURES_MAX: u32 = 30;
/// Maximum number of command bytes to apply while raft is waiting for a snapshot. If exceeded, commands are blocked
/// until the snapshot is complete.
const OVERDUE_BYTES_MAX: usize = 256 << 20;
/// How long to block commands while a snapshot for another member is written in the background. A small state is
/// written within this time, so it can be sent on raft's first attempt.
const SEND_WAIT: Duration = Duration::from_millis(50);
/// How long to defer log compaction after a snapshot for another member has been written in the background. This gives
/// raft time to request the snapshot again, so that it can be sent.
const UNSENT_MAX: Duration = Duration::from_secs(10);

/// Tracks how much of the state is saved, and the snapshots that hold it.
pub(crate) struct Saved {
    snapshots: Snapshots,
    /// The last snapshot written or read, unless the log may have been compacted past it.
    newest: Option<(Snapshot, Arc<SnapshotFile>)>,
    writing: Option<Writing>,
    /// A durable snapshot that has not been passed to raft yet.
    ready: Option<Snapshot>,
    /// The time at which `newest` was completed, if it was written for another member and has not been sent yet.
    unsent: Option<Instant>,
    /// Number of bytes applied since raft requested a snapshot. Cleared once raft receives the snapshot.
    pub(super) overdue: Option<usize>,
    /// Index of the last commit of an `OnDisk` state.
    committed: u64,
    /// Whether an attempt to write `diverged.backup` has failed since startup.
    cannot_keep: bool,
    failures: u32,
    retry_at: Option<Instant>,
    /// The damage that prevented a received snapshot file from being opened.
    pub(super) damage: Option<Damage>,
}

impl Saved {
    pub(crate) fn new(snapshots: Snapshots, committed: u64) -> Saved {
        Saved {
            snapshots,
            newest: None,
            writing: None,
            ready: None,
            unsent: None,
            overdue: None,
            committed,
            cannot_keep: false,
            failures: 0,
            retry_at: None,
            damage: None,
        }
    }

    /// Restores the application's state from a snapshot. An `OnDisk` state then commits it.
    pub(crate) fn restore<S: Application>(
        &mut self,
        old: Box<S>,
        mut opened: Opened,
    ) -> io::Result<(Box<S>, Bookmark)> {
        let mut state = old.load_from(&mut opened.state)?;
        if S::HAS_DISK {
            state.commit_with(&opened.bookmark.to_bytes())?;
        }
        self.committed = opened.bookmark.index;
        self.newest = Some((opened.bookmark.snapshot(), opened.file));
        Ok((state, opened.bookmark))
    }

    /// Returns the size of the newest snapshot file.
    pub(super) fn file_bytes(&self) -> Option<u64> {
        self.newest.as_ref().map(|(_, file)| file.bytes)
    }

    /// Cancels any snapshot in progress, which drops the view and whatever it shares with the state.
    pub(super) fn cancel(&mut self) {
        self.writing = None;
        self.ready = None;
        self.overdue = None;
    }
}

impl<S: Application> Machine<S> {
    /// Makes the state durable. If this returns `None`, raft asks again on its next tick.
    pub(super) fn save(&mut self) -> Result<Option<Snapshot>, SnapshotError> {
        let is_urgent = *self.saved.overdue.get_or_insert(0) > OVERDUE_BYTES_MAX;
        self.finish_writing(if is_urgent {
            Duration::MAX
        } else {
            Duration::ZERO
        })?;
        if self.saved.ready.is_some() || self.saved.writing.is_some() {
            // A snapshot is already finished or in progress.
        } else if S::HAS_DISK {
            if is_urgent || self.saved.unsent.is_none_or(|at| at.elapsed() > UNSENT_MAX) {
                self.commit_or_give_up();
                self.saved.newest = None;
                self.saved.ready = Some(self.bookmark.snapshot());
            }
        } else if !self.is_pausing() {
            match self.view() {
                Some(view) => self.begin_writing(true, view)?,
                None if is_urgent || self.shared.turn.may_write() => {
                    let begun = Instant::now();
                    let written = self.write_file(true);
                    self.shared.turn.has_written(begun.elapsed());
                    written?;
                }
                None => {}
            }
        }
        let ready = self.saved.ready.take();
        self.saved.overdue.take_if(|_| ready.is_some());
        Ok(ready)
    }

    /// Returns the newest snapshot file if it has the current membership, and otherwise writes a new one.
    pub(super) fn file_to_send(&mut self) -> Result<(Snapshot, Arc<SnapshotFile>), SnapshotError> {
        let not_yet = |reason| SnapshotError::new("writing a snapshot", reason);
        // A leader whose state hash differs from the majority's is about to transfer leadership, so it sends no
        // snapshot. In a tie, the leader still sends one, because no other state is more likely to be correct and the
        // cluster may need the recipient.
        if *self.shared.standing.borrow() == HashAgreement::Outvoted {
            return Err(not_yet("this member's state differs from the majority's"));
        }
        self.finish_writing(Duration::ZERO)?;
        if self.sendable().is_none() && self.saved.writing.is_none() {
            if self.is_pausing() {
                return Err(not_yet(
                    "the previous attempt to write a snapshot failed; waiting before retrying",
                ));
            } else if self.is_ahead() {
                return Err(not_yet("the log is still being replayed"));
            }
            // If the snapshot file is corrupt, also force a new local snapshot, because a restart may depend on that
            // file.
            let unfit = self.saved.newest.take();
            if unfit.is_some_and(|(_, file)| file.is_damaged())
                && let Some(node) = self.shared.node()
            {
                node.force_snapshot(self.bookmark.index);
            }
            self.commit_or_give_up();
            match self.view() {
                Some(view) => self.begin_writing(false, view)?,
                None => self.write_file(false)?,
            }
            self.finish_writing(SEND_WAIT)?;
        }
        let file = self
            .sendable()
            .ok_or_else(|| not_yet("the snapshot is still being written"))?;
        self.saved.unsent = None;
        Ok(file)
    }

    fn sendable(&self) -> Option<(Snapshot, Arc<SnapshotFile>)> {
        let members = |snapshot: &Snapshot| snapshot.metadata.clone()?.conf_state;
        let now = members(&self.bookmark.snapshot());
        let newest = self.saved.newest.clone();
        newest.filter(|(snapshot, file)| members(snapshot) == now && !file.is_damaged())
    }

    /// Writes a backup. If the state provides a view, returns the view to the requester instead, which then writes the
    /// backup itself.
    pub(super) fn back_up(&mut self, BackupWish { path, reply }: BackupWish) {
        self.commit_or_give_up();
        let head = self.bookmark.head();
        let _ = reply.send(match self.view() {
            Some(view) => Backup::View(head, view),
            None => Backup::Written(snapshots::write_backup(&path, &head, |to| {
                self.write_state(to)
            })),
        });
    }

    /// Saves the state as `diverged.backup` once it is known to differ from another member's. This member may hold the
    /// last correct copy, and a snapshot from the leader could overwrite it. A failed attempt is not retried until the
    /// next restart, because each attempt blocks commands.
    pub(super) fn keep_if_different(&mut self) {
        if self.shared.different.lock().is_empty() || self.is_ahead() || self.saved.cannot_keep {
            return;
        }
        let snapshots = self.saved.snapshots.clone();
        if snapshots.has_diverged() {
            return;
        }
        self.commit_or_give_up();
        let id = self.shared.id;
        let path = snapshots.diverged_path();
        let written = snapshots.write_diverged(&self.bookmark.head(), |to| self.write_state(to));
        self.saved.cannot_keep = written.is_err();
        match written {
            Ok(()) => {
                tracing::warn!(local_member_id = %id, path = %path.display(), "saved a copy of the state, because it differs from another member's")
            }
            Err(error) => {
                tracing::error!(local_member_id = %id, path = %path.display(), %error, "failed to save a copy of the state, which differs from another member's")
            }
        }
    }

    pub(super) fn replace_state(&mut self, snapshot: &Snapshot) -> Result<(), SnapshotError> {
        self.keep_if_different();
        // These hashes belong to the state that is being replaced.
        self.shared.hashes.lock().clear();
        self.saved.cancel();
        self.shared.turn.reset();
        let path = self.saved.snapshots.path(snapshot.index());
        let failed = |error| SnapshotError::new(format!("restoring {}", path.display()), error);
        let opened = self.saved.snapshots.open(snapshot);
        self.saved.damage = opened.as_ref().err().and_then(Damage::of_read);
        let mut opened = opened.map_err(failed)?;
        // A sender running an earlier release omits how the cluster was bootstrapped, so keep the local record.
        let own = &self.bookmark.membership.beginning;
        let sent = &mut opened.bookmark.membership.beginning;
        if own.is_continued && !sent.is_continued {
            sent.clone_from(own);
        }
        // Restore without holding the lock, so that readers can wait without blocking their threads.
        let old = self.shared.state.write().take();
        let old = old.ok_or(io::ErrorKind::NotFound.into()).map_err(failed)?;
        let (state, bookmark) = self.saved.restore(old, opened).map_err(failed)?;
        self.shared.subscribers.interrupt();
        *self.shared.state.write() = Some(state);
        self.bookmark = bookmark;
        self.ahead = 0;
        self.report_full_disk(false);
        Ok(())
    }

    /// Commits at shutdown so that the next start replays fewer commands. Skipped after a failure, because the state
    /// may not match the bookmark.
    pub(super) fn commit_at_stop(&mut self) {
        let is_whole = !thread::panicking() && self.shared.state.read().is_some();
        if is_whole
            && self.bookmark.index > self.saved.committed
            && let Err(error) = self.commit()
        {
            tracing::warn!(local_member_id = %self.shared.id, %error, "failed to commit the state machine during shutdown");
        }
    }

    fn commit(&mut self) -> io::Result<()> {
        if S::HAS_DISK {
            let bookmark = self.bookmark.to_bytes();
            change_state(&self.shared, |state| state.commit_with(&bookmark))?;
            self.saved.committed = self.bookmark.index;
        }
        Ok(())
    }

    /// Commits the state. A failure is fatal, because it is then unknown which commands the state contains.
    fn commit_or_give_up(&mut self) {
        if let Err(error) = self.commit() {
            give_up(format!("cannot commit the state: {error}"));
        }
    }

    fn is_pausing(&self) -> bool {
        self.saved.retry_at.is_some_and(|at| Instant::now() < at)
    }

    fn view(&self) -> Option<View> {
        self.shared.state.read().as_ref()?.view_to_save()
    }

    fn write_state(&self, to: &mut dyn Write) -> io::Result<()> {
        let state = self.shared.state.read();
        state.as_ref().ok_or(io::ErrorKind::NotFound)?.save_to(to)
    }

    fn write_file(&mut self, is_kept: bool) -> Result<(), SnapshotError> {
        let begun = Instant::now();
        let head = self.bookmark.head();
        let written = self
            .saved
            .snapshots
            .write(&head, is_kept, |to| self.write_state(to));
        self.note(self.bookmark.snapshot(), is_kept, begun, written)
    }

    fn begin_writing(&mut self, is_kept: bool, view: View) -> Result<(), SnapshotError> {
        // An earlier attempt may have had no view and requested a slot for a blocking snapshot. Release that slot.
        self.shared.turn.reset();
        match Writing::start(&self.saved.snapshots, &self.bookmark, is_kept, view) {
            Ok(writing) => self.saved.writing = Some(writing),
            Err(error) => self.note(
                self.bookmark.snapshot(),
                is_kept,
                Instant::now(),
                Err(error),
            )?,
        }
        Ok(())
    }

    fn finish_writing(&mut self, within: Duration) -> Result<(), SnapshotError> {
        let written = self
            .saved
            .writing
            .as_ref()
            .and_then(|writing| writing.result(within));
        let Some((writing, written)) =
            written.and_then(|it| Some((self.saved.writing.take()?, it)))
        else {
            return Ok(());
        };
        self.note(
            writing.snapshot.clone(),
            writing.is_kept,
            writing.begun,
            written,
        )
    }

    /// Records the outcome of an attempt to write a snapshot file.
    fn note(
        &mut self,
        snapshot: Snapshot,
        is_kept: bool,
        begun: Instant,
        written: io::Result<Arc<SnapshotFile>>,
    ) -> Result<(), SnapshotError> {
        let error = match written {
            Ok(file) => {
                self.saved.newest = Some((snapshot.clone(), file));
                self.saved.failures = 0;
                self.saved.retry_at = None;
                self.saved.unsent = (!is_kept).then(Instant::now);
                if is_kept {
                    self.saved.ready = Some(snapshot);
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
        // Report a full disk only for local snapshots (`is_kept`). Only a successful retry clears the fault, and a
        // snapshot for another member may never be retried.
        if is_kept {
            self.report_full_disk(is_full);
        }
        self.saved.retry_at = Some(Instant::now() + RETRY_PAUSE.max(begun.elapsed() * 4));
        self.saved.failures += u32::from(!is_full);
        let action = format!(
            "writing a snapshot in {}",
            self.saved.snapshots.dir.display()
        );
        let error = SnapshotError::new(action, error);
        if self.saved.failures > FAILURES_MAX {
            give_up(error);
        }
        Err(error)
    }

    fn report_full_disk(&self, is_full: bool) {
        if let Some(node) = self.shared.node() {
            node.report_full_disk(is_full);
            if is_full {
                node.give_back_space();
            }
        }
    }
}
