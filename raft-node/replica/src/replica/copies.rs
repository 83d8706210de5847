//! Snapshots on request, and backups.

use std::{io, path::PathBuf};

use raft_node::Trouble;
use tokio::{sync::oneshot, task::spawn_blocking, time::sleep};

use super::{RETRY_PAUSE, Replica};
use crate::{
    entry::{self, Mark},
    error::{Error, ErrorKind},
    shared::{Backup, BackupWish},
    snapshots,
    state::Application,
};

impl<S: Application> Replica<S> {
    /// Takes a snapshot with all that this member has applied, so that its log gets shorter and its next start faster.
    /// Returns the index of the snapshot. It waits for the disk and the application, without a timeout.
    pub async fn snapshot(&self) -> Result<u64, Error> {
        let wanted = self.status().applied;
        self.running.node.force_snapshot(wanted);
        while self.status().snapshot_index < wanted {
            self.check_running()?;
            if self.health().borrow().trouble() == Some(Trouble::DiskFull) {
                return Err(ErrorKind::Unwell(Trouble::DiskFull).into());
            }
            sleep(RETRY_PAUSE).await;
        }
        Ok(self.status().snapshot_index)
    }

    /// Saves the state to a file, for [`restore_from`](crate::Builder::restore_from). It has every command that was
    /// acknowledged before this call, and the used tokens. Returns the index of its last entry.
    ///
    /// It needs a majority. Once the state is being written, there is no timeout. The file is durable on return, and replaces
    /// an older one only when it is complete; that may also happen if this future is dropped. Unless the state has a
    /// [view](crate::Replicated::snapshot_view), this member's commands wait meanwhile, so call a follower. After members have
    /// [differed](crate::Builder::compare_states_every), it replaces no file.
    pub async fn backup(&self, path: impl Into<PathBuf>) -> Result<u64, Error> {
        let (shared, path, deadline) = (&self.running.shared, path.into(), self.deadline());
        let (known, snapshots) = (path.clone(), self.running.snapshots.clone());
        let differs = !shared.different.lock().is_empty();
        let is_protected = move || known.exists() && (differs || snapshots.has_diverged());
        if spawn_blocking(is_protected).await.unwrap_or(true) {
            return Err(ErrorKind::Backup(format!(
                "{} may have the last good state, because members have differed; choose a new file, or delete {} once that is repaired",
                path.display(),
                self.running.snapshots.diverged_path().display()
            ))
            .into());
        }
        let (request, (reply, answer)) = (shared.request_id(), oneshot::channel());
        let data = entry::mark(request, shared.id, Mark::Backup);
        {
            let mut wishes = shared.backups.lock();
            wishes.retain(|_, wish| !wish.reply.is_closed());
            wishes.insert(
                request,
                BackupWish {
                    path: path.clone(),
                    reply,
                },
            );
        }
        // The apply thread takes the wish when it gets to the mark.
        while shared.backups.lock().contains_key(&request) {
            let tried = async {
                self.await_leader(deadline).await?;
                let proposal = self.running.node.propose(request, data.clone());
                self.outcome(self.end_of_try(deadline), proposal).await
            };
            if let Err(error) = tried.await.map(drop)
                && let Err(error) = self.pause_after(error, deadline).await
                && shared.backups.lock().remove(&request).is_some()
            {
                return Err(Error {
                    may_still_apply: false,
                    ..error
                });
            }
        }
        let failed = |error| ErrorKind::Backup(format!("{}: {error}", path.display()));
        let written = match answer.await {
            Ok(Backup::Written(written)) => written,
            Ok(Backup::View(head, view)) => {
                let path = path.clone();
                let written = spawn_blocking(move || snapshots::write_backup(&path, &head, view));
                written
                    .await
                    .unwrap_or_else(|panic| Err(io::Error::other(panic)))
            }
            Err(_) => return Err(ErrorKind::Ended(self.ended().await).into()),
        };
        Ok(written.map_err(failed)?)
    }
}
