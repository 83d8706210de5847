//! Saves the state, for a start or for another member, and replaces it with a snapshot.
//!
//! Invariant: a snapshot is given to raft only when the state is durable at its index.

use std::{
    io,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use raft_node::{Damage, Snapshot, SnapshotError};

use super::{Machine, give_up};
use crate::{
    bookmark::Bookmark,
    snapshots::{Opened, SnapshotFile, Snapshots},
    state::Application,
};

/// Least pause after a snapshot has failed. Commands wait during each try, so a long one gets a longer pause.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Snapshots in a row that may fail for another reason than a full disk. Beyond it, the member ends: without snapshots
/// its log grows for ever.
const FAILURES_MAX: u32 = 30;

/// The saved form of a state, and the snapshots that hold it.
pub(crate) struct Saved {
    snapshots: Snapshots,
    /// The last snapshot that was written or read, unless the log may no longer reach back to it.
    newest: Option<(Snapshot, Arc<SnapshotFile>)>,
    /// The index of the last commit of a state with its own disk.
    committed: u64,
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
            committed,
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
}

impl<S: Application> Machine<S> {
    /// Makes the state durable. Returns `None` during the pause after a failure.
    pub(super) fn save(&mut self) -> Result<Option<Snapshot>, SnapshotError> {
        if S::HAS_DISK {
            self.commit_or_give_up();
            self.saved.newest = None;
        } else if self.is_pausing() {
            return Ok(None);
        } else {
            self.write_file(true)?;
        }
        Ok(Some(self.bookmark.snapshot()))
    }

    /// The newest file if it has the present members, or else a new one.
    pub(super) fn file_to_send(&mut self) -> Result<(Snapshot, Arc<SnapshotFile>), SnapshotError> {
        let now = self
            .bookmark
            .snapshot()
            .metadata
            .and_then(|now| now.conf_state);
        if let Some((snapshot, file)) = &self.saved.newest
            && snapshot
                .metadata
                .as_ref()
                .is_some_and(|then| then.conf_state == now)
            && !file.is_damaged()
        {
            return Ok((snapshot.clone(), file.clone()));
        } else if self.is_pausing() {
            return Err(SnapshotError::new(
                "writing a snapshot",
                "the last try has just failed",
            ));
        }
        // A damaged file that a start needs is replaced, too.
        if self
            .saved
            .newest
            .take()
            .is_some_and(|(_, file)| file.is_damaged())
            && let Some(node) = self.shared.node()
        {
            node.force_snapshot(self.bookmark.index);
        }
        self.commit_or_give_up();
        Ok((self.bookmark.snapshot(), self.write_file(false)?))
    }

    pub(super) fn replace_state(&mut self, snapshot: &Snapshot) -> Result<(), SnapshotError> {
        let path = self.saved.snapshots.path(snapshot.index());
        let failed = |error| SnapshotError::new(format!("restoring {}", path.display()), error);
        let opened = self.saved.snapshots.open(snapshot);
        self.saved.damage = opened.as_ref().err().and_then(Damage::of_read);
        let opened = opened.map_err(failed)?;
        // Without the lock, so that readers wait without blocking their threads.
        let old = self.shared.state.write().take();
        let old = old.ok_or(io::ErrorKind::NotFound.into()).map_err(failed)?;
        let (state, bookmark) = self.saved.restore(old, opened).map_err(failed)?;
        *self.shared.state.write() = Some(state);
        self.bookmark = bookmark;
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
            self.change_state(|state| state.commit_with(&bookmark))?;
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

    fn write_file(&mut self, is_kept: bool) -> Result<Arc<SnapshotFile>, SnapshotError> {
        let begun = Instant::now();
        let written = self.saved.snapshots.write(&self.bookmark, is_kept, |to| {
            let state = self.shared.state.read();
            state.as_ref().ok_or(io::ErrorKind::NotFound)?.save_to(to)
        });
        let error = match written {
            Ok(file) => {
                self.saved.newest = Some((self.bookmark.snapshot(), file.clone()));
                (self.saved.failures, self.saved.retry_at) = (0, None);
                if is_kept {
                    self.report_full_disk(false);
                }
                return Ok(file);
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
