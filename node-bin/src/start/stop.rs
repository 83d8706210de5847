//! Graceful shutdown of a member.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::FutureExt;
use node_go::url;
use node_member::{
    backend::ServerBackend,
    error::MemberError,
    upkeep::{election::transferee, tasks::Ended},
};

use super::{EmbedError, Running};

/// Time for transferring leadership before a stop.
const HAND_OVER_MAX: Duration = Duration::from_secs(5);

impl Running {
    /// Stops the member and everything that it has started. If it leads, it first transfers the leadership. Calls in
    /// progress may finish. Afterwards, a new member can start on the data directory.
    ///
    /// # Errors
    /// [`EmbedError::Failed`] if the member failed before or during the stop.
    pub async fn stop(self) -> Result<(), EmbedError> {
        let config = Arc::clone(&self.member.config);
        let log = |message: &str| {
            tracing::info!(
                name = config.name,
                data_dir = %config.data_dir.display(),
                advertise_peer_urls = ?url::strings(&config.advertise_peer_urls),
                advertise_client_urls = ?url::strings(&config.advertise_client_urls),
                "{message}"
            );
        };
        log("closing etcd server");
        let stopped = self.stop_all().await;
        log("closed etcd server");
        stopped
    }

    async fn stop_all(self) -> Result<(), EmbedError> {
        tokio::select! {
            biased;
            () = self.hand_over() => {}
            // Peers refuse a removed member, so it would never hear of its successor.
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
        if let Some(Ended::Fatal(reason)) = &*self.ended.borrow() {
            return Err(EmbedError::Failed(reason.clone()));
        }
        // The task that watched the raft node has ended.
        match self.member.node.fatal().now_or_never() {
            Some(reason) => Err(EmbedError::Failed(reason.to_string())),
            None => Ok(()),
        }
    }

    async fn hand_over(&self) {
        let member = &self.member;
        if !member.is_leader() {
            return;
        }
        let voters = member.voters();
        let others: Vec<_> = voters
            .iter()
            .filter(|voter| voter.id != member.id())
            .collect();
        if others.is_empty() {
            tracing::info!(local_member_id = %member.id(), current_leader_member_id = %member.id(), "skipped leadership transfer for single voting member cluster");
            return;
        }
        let connected: Vec<_> = others
            .iter()
            .map(|voter| (voter.id, voter.connected))
            .collect();
        let Some(to) = transferee(&connected) else {
            tracing::warn!(local_member_id = %member.id(), "no connected voter to transfer leadership to");
            return;
        };
        let begun = Instant::now();
        match tokio::time::timeout(HAND_OVER_MAX, member.move_leader(to)).await {
            Ok(Ok(())) => {
                // The new leader knows everything committed before only after it has committed an entry itself. In a
                // cluster of two it needs this member for that. A linearizable read waits for it.
                let left = HAND_OVER_MAX.saturating_sub(begun.elapsed());
                if !matches!(
                    tokio::time::timeout(left, member.linearizable()).await,
                    Ok(Ok(()))
                ) {
                    tracing::warn!(local_member_id = %member.id(), new_leader_member_id = %to, "the new leader has not committed an entry yet");
                }
            }
            Ok(Err(error)) => tracing::warn!(%error, "leadership transfer failed"),
            Err(_) => {
                tracing::warn!(error = %MemberError::TimeoutLeaderTransfer, "leadership transfer failed")
            }
        }
    }
}
