//! On-demand snapshots and backups.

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
    /// Takes a snapshot of everything that this member has applied, which shortens its log and speeds up its next
    /// restart. Returns the snapshot's index. This waits for the disk and the application, with no timeout.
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

    /// Saves the state to a file that can be passed to [`restore_from`](crate::Builder::restore_from). The backup
    /// includes every command acknowledged before this call, as well as the used tokens. Returns the index of its last
    /// entry.
    ///
    /// This requires a quorum. The timeout no longer applies once the state is being written. The file is durable on
    /// return. An existing file is replaced only when the new one is complete. The backup may still complete and
    /// replace the file if this future is dropped.
    ///
    /// Unless the state provides a [view](crate::Replicated::snapshot_view), commands on this member are blocked during
    /// the backup, so run it on a follower. If members have [diverged](crate::Builder::compare_states_every), this
    /// method refuses to overwrite an existing file.
    pub async fn backup(&self, path: impl Into<PathBuf>) -> Result<u64, Error> {
        let shared = &self.running.shared;
        let path = path.into();
        let deadline = self.deadline();
        let known = path.clone();
        let snapshots = self.running.snapshots.clone();
        let differs = !shared.different.lock().is_empty();
        let is_protected = move || known.exists() && (differs || snapshots.has_diverged());
        if spawn_blocking(is_protected).await.unwrap_or(true) {
            return Err(ErrorKind::Backup(format!(
                "{} may hold the last good state from before the members diverged; choose a new file, or delete {} \
                 once the divergence is repaired",
                path.display(),
                self.running.snapshots.diverged_path().display()
            ))
            .into());
        }
        let request = shared.request_id();
        let (reply, answer) = oneshot::channel();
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
        // The apply thread removes the request from `backups` when it applies the proposed entry.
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
