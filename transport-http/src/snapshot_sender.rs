//! Sends a snapshot with its database, and reports the outcome.
//!
//! etcd: server/etcdserver/api/rafthttp/snapshot_sender.go.

mod database;
mod upload;

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::Instant};
use tokio_util::sync::CancellationToken;
use transport_core::{
    raftpb::Message,
    status::{Action, Source},
};

use self::{
    database::{Database, SnapshotSlot},
    upload::{SendError, Upload},
};
use crate::{
    environment::PeerContext,
    observe::link::LinkEvent,
    pipeline::post_error::PostError,
    raft::SnapshotStatus,
    snapshot::traits::{OutgoingSnapshot, notify_done, snapshot_index},
};

/// Sends snapshots to a peer, one at a time.
///
/// Invariant: each snapshot's outcome is reported to Raft exactly once. A transfer always terminates, because every
/// chunk has a deadline for both the disk read and the network write.
pub(crate) struct SnapshotSender {
    peer: Arc<PeerContext>,
    /// A semaphore with a single permit, which limits the peer to one snapshot at a time.
    permits: Arc<Semaphore>,
    /// The Raft term of the most recent snapshot, and the token that cancels its transfer.
    last_transfer: Mutex<(u64, CancellationToken)>,
}

impl SnapshotSender {
    pub(crate) fn new(peer: &Arc<PeerContext>) -> Arc<SnapshotSender> {
        Arc::new(SnapshotSender {
            peer: Arc::clone(peer),
            permits: Arc::new(Semaphore::new(1)),
            last_transfer: Mutex::default(),
        })
    }

    /// Sends a snapshot in a separate task. Fails immediately if another snapshot is being sent to the peer. Snapshots
    /// are sent even while the peer is paused.
    pub(crate) fn send(self: &Arc<Self>, snapshot: OutgoingSnapshot) {
        match self.acquire_slot(&snapshot.message) {
            Ok((slot, cancel)) => {
                let sending = Arc::clone(self).run(snapshot, slot, cancel);
                self.peer.env.spawn(sending);
            }
            Err(reason) => {
                tracing::warn!("remote-peer-id" = %self.peer.id, reason, "refused to send database snapshot");
                self.peer.count_failure();
                self.report_failure(reason.into());
                notify_done(snapshot.done, false);
            }
        }
    }

    /// Acquires the permits and the cancellation token for a new transfer.
    fn acquire_slot(
        &self,
        message: &Message,
    ) -> Result<(SnapshotSlot, CancellationToken), &'static str> {
        if message.is_wrapped() {
            return Err(
                "the message has a field that etcd's wire format does not support; move it into the snapshot's data, \
                 or use `send`",
            );
        }
        let term = message.term;
        let Ok(transport_permit) = Arc::clone(&self.peer.env.snapshot_sends).try_acquire_owned()
        else {
            return Err("too many snapshots are being sent");
        };
        if self.peer.cancel.is_cancelled() {
            return Err("the peer is stopped");
        }
        let mut last_transfer = self.last_transfer.lock();
        let Ok(peer_permit) = Arc::clone(&self.permits).try_acquire_owned() else {
            if term > last_transfer.0 {
                // Cancel the transfer from the earlier term, which the receiver's Raft would ignore. The new snapshot
                // fails for now, but Raft soon retries it.
                last_transfer.1.cancel();
            }
            return Err("a snapshot is already being sent to this peer");
        };
        let cancel = self.peer.cancel.child_token();
        *last_transfer = (term, cancel.clone());
        Ok(([transport_permit, peer_permit], cancel))
    }

    /// Sends the snapshot, and reports the result to Raft and to [`OutgoingSnapshot::done`].
    async fn run(
        self: Arc<Self>,
        snapshot: OutgoingSnapshot,
        slot: SnapshotSlot,
        cancel: CancellationToken,
    ) {
        let PeerContext { id, env, .. } = &*self.peer;
        let total_bytes = snapshot.total_bytes();
        let index = snapshot_index(&snapshot.message);
        let metrics = env.metrics.snapshot_send(*id);
        tracing::info!(
            "snapshot-index" = index,
            "remote-peer-id" = %id,
            bytes = total_bytes,
            "sending database snapshot"
        );
        let started = Instant::now();
        metrics.inflights.increment(1.0);
        let chunk_timeout = env.config.limits.snapshot_chunk_timeout;
        let database = Database::new(snapshot.source, slot, chunk_timeout);
        let upload = Upload::new(&self.peer, snapshot.message, &database);
        let outcome = cancel.run_until_cancelled(upload.run()).await;
        let outcome = outcome.unwrap_or(Err(SendError::Stopped));
        // Closing the database releases the send permits. Do this before reporting the outcome, because Raft may send
        // another snapshot immediately.
        database.close().await;
        metrics.inflights.decrement(1.0);
        if let Err(error) = &outcome {
            tracing::warn!(
                "snapshot-index" = index,
                "remote-peer-id" = %id,
                bytes = total_bytes,
                error = %error,
                "failed to send database snapshot"
            );
            if matches!(error, SendError::Rejected(PostError::Removed)) {
                self.peer.report_removed();
            }
            // A failure caused by an election does not mean that the link is down.
            if !matches!(error, SendError::TermChanged) {
                (self.peer.activity).deactivate(Source::SendSnapshot, Action::Post, error);
                self.peer.send_failed();
            }
            self.report_failure(error.to_string());
        } else {
            self.peer.activity.activate();
            env.callbacks.report_snapshot(*id, SnapshotStatus::Finish);
            metrics.success.increment(1);
            metrics.seconds.record(started.elapsed());
            self.peer.count_sent(total_bytes);
            tracing::info!("snapshot-index" = index, "remote-peer-id" = %id, "sent database snapshot");
        }
        notify_done(snapshot.done, outcome.is_ok());
    }

    fn report_failure(&self, cause: String) {
        let PeerContext {
            id, env, activity, ..
        } = &*self.peer;
        activity.publish(LinkEvent::SnapshotFailed { peer: *id, cause });
        env.metrics.snapshot_send(*id).failures.increment(1);
        env.callbacks.report_snapshot(*id, SnapshotStatus::Failure);
    }
}
