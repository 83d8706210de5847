//! Saves the state, for a start, another member or a backup, and replaces it with a snapshot.
//!
//! Invariants: a snapshot is given to raft only when the state is durable at its index. One file is written at a time.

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

/// Least pause after a snapshot has failed. Commands may wait during each try, so a long one gets a longer pause.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Snapshots in a row that may fail for another reason than a full disk. Beyond it, the member ends: without snapshots
/// its log grows for ever.
const FAILURES_MAX: u32 = 30;
/// Bytes of commands that may be applied while a snapshot is due. Beyond it, commands wait for the snapshot.
const OVERDUE_BYTES_MAX: usize = 256 << 20;
/// How long commands wait for a view that another member needs. That saves a small state a second try.
const SEND_WAIT: Duration = Duration::from_millis(50);
/// How long the log is kept for a file that was written in the background, until raft asks for it again.
const UNSENT_MAX: Duration = Duration::from_secs(10);

/// The saved form of a state, and the snapshots that hold it.
pub(crate) struct Saved {
    snapshots: Snapshots,
    /// The last snapshot that was written or read, unless the log may no longer reach back to it.
    newest: Option<(Snapshot, Arc<SnapshotFile>)>,
    writing: Option<Writing>,
    /// A durable snapshot that raft does not have yet.
    ready: Option<Snapshot>,
    /// When `newest` was finished for another member, until it is sent.
    unsent: Option<Instant>,
    /// The bytes that were applied since raft has asked for a snapshot, until it gets one.
    pub(super) overdue: Option<usize>,
    /// The index of the last commit of a state with its own disk.
    committed: u64,
    /// Whether this run has failed to save a state that differs.
    cannot_keep: bool,
    failures: u32,
    retry_at: Option<Instant>,
    /// Why the file of a received snapshot could not be opened.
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

    /// Gives a snapshot to the application. A state with its own disk commits it.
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

    /// Drops the view, and with it what it shares with the state.
    pub(super) fn cancel(&mut self) {
        (self.writing, self.ready, self.overdue) = (None, None, None);
    }
}

impl<S: Application> Machine<S> {
    /// Makes the state durable. After `None`, raft asks again at its next tick.
    pub(super) fn save(&mut self) -> Result<Option<Snapshot>, SnapshotError> {
        let is_urgent = *self.saved.overdue.get_or_insert(0) > OVERDUE_BYTES_MAX;
        self.finish_writing(if is_urgent {
            Duration::MAX
        } else {
            Duration::ZERO
        })?;
        if self.saved.ready.is_some() || self.saved.writing.is_some() {
            // Nothing to begin.
        } else if S::HAS_DISK {
            if is_urgent || self.saved.unsent.is_none_or(|at| at.elapsed() > UNSENT_MAX) {
                self.commit_or_give_up();
                (self.saved.newest, self.saved.ready) = (None, Some(self.bookmark.snapshot()));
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

    /// The newest file if it has the present members, or else a new one.
    pub(super) fn file_to_send(&mut self) -> Result<(Snapshot, Arc<SnapshotFile>), SnapshotError> {
        let not_yet = |reason| SnapshotError::new("writing a snapshot", reason);
        // It is about to hand the leadership over. In a tie nobody has a better claim, and the receiver may be needed.
        if *self.shared.standing.borrow() == HashAgreement::Outvoted {
            return Err(not_yet(
                "the state of this member differs from that of most others",
            ));
        }
        self.finish_writing(Duration::ZERO)?;
        if self.sendable().is_none() && self.saved.writing.is_none() {
            if self.is_pausing() {
                return Err(not_yet("the last try has just failed"));
            } else if self.is_ahead() {
                return Err(not_yet("the log is still being replayed"));
            }
            // A damaged file that a start needs is replaced, too.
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
            .ok_or_else(|| not_yet("it is not complete yet"))?;
        self.saved.unsent = None;
        Ok(file)
    }

    fn sendable(&self) -> Option<(Snapshot, Arc<SnapshotFile>)> {
        let members = |snapshot: &Snapshot| snapshot.metadata.clone()?.conf_state;
        let now = members(&self.bookmark.snapshot());
        let newest = self.saved.newest.clone();
        newest.filter(|(snapshot, file)| members(snapshot) == now && !file.is_damaged())
    }

    /// Writes a backup, or gives its caller a view to write.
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

    /// Saves the state once it is known to differ from another. It may be the last right one, and a snapshot may replace it.
    /// A failure is not repeated in this run, because commands wait meanwhile.
    pub(super) fn keep_if_different(&mut self) {
        if self.shared.different.lock().is_empty() || self.is_ahead() || self.saved.cannot_keep {
            return;
        }
        let snapshots = self.saved.snapshots.clone();
        if snapshots.has_diverged() {
            return;
        }
        self.commit_or_give_up();
        let (id, path) = (self.shared.id, snapshots.diverged_path());
        let written = snapshots.write_diverged(&self.bookmark.head(), |to| self.write_state(to));
        self.saved.cannot_keep = written.is_err();
        match written {
            Ok(()) => {
                tracing::warn!(local_member_id = %id, path = %path.display(), "saved the state, because it differs from another")
            }
            Err(error) => {
                tracing::error!(local_member_id = %id, path = %path.display(), %error, "failed to save a state that differs from another")
            }
        }
    }

    pub(super) fn replace_state(&mut self, snapshot: &Snapshot) -> Result<(), SnapshotError> {
        self.keep_if_different();
        // They are of the state that goes.
        self.shared.hashes.lock().clear();
        self.saved.cancel();
        self.shared.turn.reset();
        let path = self.saved.snapshots.path(snapshot.index());
        let failed = |error| SnapshotError::new(format!("restoring {}", path.display()), error);
        let opened = self.saved.snapshots.open(snapshot);
        self.saved.damage = opened.as_ref().err().and_then(Damage::of_read);
        let mut opened = opened.map_err(failed)?;
        // A sender of an earlier release has dropped how the cluster began.
        let (own, sent) = (
            &self.bookmark.membership.beginning,
            &mut opened.bookmark.membership.beginning,
        );
        if own.is_continued && !sent.is_continued {
            sent.clone_from(own);
        }
        // Without the lock, so that readers wait without blocking their threads.
        let old = self.shared.state.write().take();
        let old = old.ok_or(io::ErrorKind::NotFound.into()).map_err(failed)?;
        let (state, bookmark) = self.saved.restore(old, opened).map_err(failed)?;
        self.shared.subscribers.interrupt();
        *self.shared.state.write() = Some(state);
        (self.bookmark, self.ahead) = (bookmark, 0);
        self.report_full_disk(false);
        Ok(())
    }

    /// Spares the next start some commands. After a failure, the state may not be as the bookmark says.
    pub(super) fn commit_at_stop(&mut self) {
        let is_whole = !thread::panicking() && self.shared.state.read().is_some();
        if is_whole
            && self.bookmark.index > self.saved.committed
            && let Err(error) = self.commit()
        {
            tracing::warn!(local_member_id = %self.shared.id, %error, "failed to commit the state at the stop");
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

    /// After a failed commit, nobody knows which commands the state has.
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
        let (begun, head) = (Instant::now(), self.bookmark.head());
        let written = self
            .saved
            .snapshots
            .write(&head, is_kept, |to| self.write_state(to));
        self.note(self.bookmark.snapshot(), is_kept, begun, written)
    }

    fn begin_writing(&mut self, is_kept: bool, view: View) -> Result<(), SnapshotError> {
        // A state need not have a view each time.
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

    /// Takes note of how a try to write a file has ended.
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
                (self.saved.failures, self.saved.retry_at) = (0, None);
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
        // Only these are sure to be tried again, which ends the trouble.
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
