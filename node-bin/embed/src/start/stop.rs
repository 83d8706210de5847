//! Graceful shutdown of a member.

use std::{pin::pin, sync::Arc, time::Duration};

use futures_util::FutureExt;
use go_fmt::quoted_list;
use node_go::url;
use node_member_core::{backend::ServerBackend, error::ServerError};
use node_upkeep::tasks::ShutdownReason;
use tokio::time::{Instant, timeout, timeout_at};
use transport_core::MemberId;

use super::{EmbedError, Running};

/// Timeout for transferring leadership before shutdown.
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

impl Running {
    /// Stops the member and all its tasks. A leader first transfers its leadership, and in-flight requests are allowed
    /// to finish. Afterwards, a new member can be started on the same data directory.
    ///
    /// # Errors
    /// [`EmbedError::Failed`] if the member failed before or during the stop.
    pub async fn stop(self) -> Result<(), EmbedError> {
        let config = Arc::clone(&self.member.config);
        let log = |message: &str| {
            tracing::info!(
                name = config.name,
                data_dir = %config.data_dir.display(),
                advertise_peer_urls = %quoted_list(url::strings(&config.advertise_peer_urls)),
                advertise_client_urls = %quoted_list(url::strings(&config.advertise_client_urls)),
                "{message}"
            );
        };
        log("closing etcd server");
        let result = self.stop_all().await;
        log("closed etcd server");
        result
    }

    async fn stop_all(self) -> Result<(), EmbedError> {
        tokio::select! {
            biased;
            () = self.transfer_leadership() => {}
            // Stop waiting if this member has been removed. Peers reject a removed member, so it would never learn
            // about the new leader.
            _ = self.member.transport.critical_error() => {}
        }
        self.clients.stop.cancel();
        self.clients.tasks.close();
        self.clients.tasks.wait().await;
        self.member.node.stop().await;
        self.member.transport.stop().await;
        self.stop_peers.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        for url in &self.member.config.listen_peer_urls {
            tracing::info!(address = url.address(), "stopped serving peer traffic");
        }
        if let Some(ShutdownReason::Fatal(reason)) = &*self.shutdown_reason.borrow() {
            return Err(EmbedError::Failed(reason.clone()));
        }
        // The task that monitored the Raft node has exited, so check for a failure directly.
        match self.member.node.fatal().now_or_never() {
            Some(reason) => Err(EmbedError::Failed(reason.to_string())),
            None => Ok(()),
        }
    }

    async fn transfer_leadership(&self) {
        let member = &self.member;
        if !member.is_leader() {
            return;
        }
        if member.voters().iter().all(|voter| voter.id == member.id()) {
            tracing::info!(local_member_id = %member.id(), current_leader_member_id = %member.id(), "skipped leadership transfer for single voting member cluster");
            return;
        }
        let deadline = Instant::now() + LEADERSHIP_TRANSFER_TIMEOUT;
        let result = timeout_at(deadline, self.transfer_to_successor()).await;
        match result.unwrap_or(Err(ServerError::TimeoutLeaderTransfer)) {
            Ok(None) => {
                tracing::warn!(local_member_id = %member.id(), "no connected voter to transfer leadership to")
            }
            Ok(Some(transferee)) => {
                // A new leader only learns the full commit index once it has committed an entry in its own term. In a
                // two-member cluster, that commit needs this member's acknowledgement, so wait for it with a
                // linearizable read.
                if !matches!(
                    timeout_at(deadline, member.wait_linearizable()).await,
                    Ok(Ok(()))
                ) {
                    tracing::warn!(local_member_id = %member.id(), new_leader_member_id = %transferee, "the new leader has not committed an entry yet");
                }
            }
            Err(error) => tracing::warn!(%error, "leadership transfer failed"),
        }
    }

    /// Tries to transfer leadership to each voter in turn, best candidate first. Returns the new leader, or `None` if
    /// no voter is connected.
    async fn transfer_to_successor(&self) -> Result<Option<MemberId>, ServerError> {
        let member = &self.member;
        let mut failed_transferees = Vec::new();
        while let Some(transferee) = member.node.successor(&failed_transferees).await {
            let mut transfer = pin!(async {
                // If the target fails during the election, another member wins it.
                let mut leadership = member.node.leadership();
                let other_leader_elected = leadership.wait_for(|state| {
                    !state.is_self && state.leader.is_some_and(|id| id != transferee)
                });
                tokio::select! {
                    biased;
                    result = member.move_leader(transferee) => result.map(|()| Some(transferee)),
                    Ok(state) = other_leader_elected => Ok(state.leader),
                }
            });
            // Raft abandons a transfer after one election timeout, unless the election has already started. The
            // announcement before it can take half as long again.
            match timeout(member.config.election_timeout() * 3 / 2, &mut transfer).await {
                Err(_) if member.is_leader() => failed_transferees.push(transferee),
                Err(_) => return transfer.await,
                Ok(result) => return result,
            }
        }
        if failed_transferees.is_empty() {
            Ok(None)
        } else {
            Err(ServerError::TimeoutLeaderTransfer)
        }
    }
}
