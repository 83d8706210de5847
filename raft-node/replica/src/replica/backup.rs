//! On-demand snapshots and backups.

use std::{io, path::PathBuf};

use raft_node::Fault;
use tokio::{sync::oneshot, task::spawn_blocking, time::sleep};

use super::{RETRY_DELAY, Replica};
use crate::{
    entry::{self, Mark},
    error::{Error, ErrorKind},
    shared::{Backup, BackupRequest},
    snapshots,
    state::Application,
};

impl<S: Application> Replica<S> {
    /// Takes a snapshot of everything that this member has applied, which shortens its log and speeds up its next
    /// restart. Returns the snapshot's index. This waits for the disk and the application, with no timeout.
    pub async fn snapshot(&self) -> Result<u64, Error> {
        let target_index = self.status().applied;
        self.supervisor.node.force_snapshot(target_index);
        while self.status().snapshot_index < target_index {
            self.check_running()?;
            if self.health().borrow().fault() == Some(Fault::DiskFull) {
                return Err(ErrorKind::Unwell(Fault::DiskFull).into());
            }
            sleep(RETRY_DELAY).await;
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
        let shared = &self.supervisor.shared;
        let path = path.into();
        let deadline = self.deadline();
        let backup_path = path.clone();
        let snapshots = self.supervisor.snapshots.clone();
        let has_differing_members = !shared.differing_members.lock().is_empty();
        let is_protected =
            move || backup_path.exists() && (has_differing_members || snapshots.has_diverged());
        if spawn_blocking(is_protected).await.unwrap_or(true) {
            return Err(ErrorKind::Backup(format!(
                "{} may hold the last good state from before the members diverged; choose a new file, or delete {} \
                 once the divergence is repaired",
                path.display(),
                self.supervisor.snapshots.diverged_path().display()
            ))
            .into());
        }
        let request_id = shared.request_id();
        let (reply, response) = oneshot::channel();
        let data = entry::encode_mark(request_id, shared.id, Mark::Backup);
        {
            let mut pending = shared.backups.lock();
            pending.retain(|_, backup| !backup.reply.is_closed());
            pending.insert(
                request_id,
                BackupRequest {
                    path: path.clone(),
                    reply,
                },
            );
        }
        // The apply thread removes the request from `backups` when it applies the proposed entry.
        while shared.backups.lock().contains_key(&request_id) {
            let attempt = async {
                self.await_leader(deadline).await?;
                let proposal = self.supervisor.node.propose(request_id, data.clone());
                self.await_outcome(self.attempt_deadline(deadline), proposal)
                    .await
            };
            if let Err(error) = attempt.await.map(drop)
                && let Err(error) = self.wait_before_retry(error, deadline).await
                && shared.backups.lock().remove(&request_id).is_some()
            {
                return Err(Error {
                    may_still_apply: false,
                    ..error
                });
            }
        }
        let backup_error = |error| ErrorKind::Backup(format!("{}: {error}", path.display()));
        let write_result = match response.await {
            Ok(Backup::Written(write_result)) => write_result,
            Ok(Backup::View(header, view)) => {
                let path = path.clone();
                let write_result =
                    spawn_blocking(move || snapshots::write_backup(&path, &header, view));
                write_result
                    .await
                    .unwrap_or_else(|panic| Err(io::Error::other(panic)))
            }
            Err(_) => return Err(ErrorKind::Ended(self.wait_for_shutdown().await).into()),
        };
        Ok(write_result.map_err(backup_error)?)
    }
}
