//! Lease requests that only the leader can serve: renewals and TTL queries (etcd: server/etcdserver/v3_server.go,
//! `LeaseRenew`, `LeaseTimeToLive`).
//!
//! Invariants:
//!
//! * A renewal succeeds only within three heartbeat intervals of a quorum's confirmation of this member's leadership.
//!   If another leader has been elected early in the meantime, its extension of all leases covers the renewal.
//! * A TTL or "not found" is returned only if a quorum has confirmed the leadership after the request arrived.

use std::time::{Duration, Instant};

use kvstore::{
    ApplyError, Request,
    auth::Identity,
    lease::Renewal,
    pb::etcdserverpb::{
        LeaseCheckpoint, LeaseCheckpointRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
        LeaseTimeToLiveResponse,
    },
};
use tokio::time::timeout;

use crate::{
    error::{Result, ServerError},
    peers::lease::LeaderLeases,
    server::RunningMember,
};

/// Number of heartbeat intervals for which confirmed leadership is trusted. This is shorter than the election timeout,
/// which is the minimum by which a new leader extends leases.
const CONFIRMED_HEARTBEATS: u32 = 3;

/// User that revokes expired leases when auth is enabled.
const ROOT: &str = "root";

impl LeaderLeases for RunningMember {
    async fn renew_here(&self, id: i64) -> Result<i64> {
        let mut is_caught_up = false;
        let mut is_freshly_confirmed = false;
        loop {
            let term = self.confirm_leadership().await?;
            let status = self.node.status();
            is_caught_up |= status.applied >= status.committed;
            #[cfg(feature = "failpoints")]
            node_failpoints::reached("beforeCheckpointInLeaseRenew").await;
            // Check for pending changes before renewing. The apply thread updates the timer first, and only then
            // removes the change from `sent_changes`.
            let has_pending_change = !is_caught_up && self.leases.sent_changes.contains(id);
            match self.leases.renew(id) {
                Renewal::Renewed { ttl_s } if !has_pending_change => {
                    self.metrics.leases_renewed.increment(1);
                    return Ok(ttl_s);
                }
                Renewal::NotPrimary => return Err(ServerError::NotLeader),
                // A new leader may have granted the lease.
                Renewal::Unknown if !is_freshly_confirmed => {
                    self.confirm_leadership_within(Duration::ZERO).await?;
                    is_freshly_confirmed = true;
                    is_caught_up = false;
                }
                Renewal::Unknown if !has_pending_change => {
                    return Err(ApplyError::LeaseNotFound.into());
                }
                // A revocation, grant or checkpoint of this lease may be committed but not yet applied. The renewal
                // above keeps the lease alive while we catch up. Renew it again afterwards, because the client measures
                // the TTL from when it receives the response.
                Renewal::Renewed { .. } | Renewal::Unknown => {
                    self.catch_up().await?;
                    is_caught_up = true;
                }
                // The client takes "not found" to mean that the lease has expired, so delete the lease's keys before
                // responding.
                Renewal::Ended => self.revoke_expired(id, term).await.map_err(retry_later)?,
                Renewal::Checkpointed => {
                    let full_ttl = LeaseCheckpoint {
                        id,
                        remaining_ttl: 0,
                    };
                    self.checkpoint(vec![full_ttl], term)
                        .await
                        .map_err(retry_later)?;
                }
            }
        }
    }

    async fn time_to_live_here(
        &self,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse> {
        let LeaseTimeToLiveRequest { id, keys } = request;
        self.confirm_leadership_within(Duration::ZERO).await?;
        self.catch_up().await?;
        let table = self.reader.leases();
        let table = table.read();
        let times = table.get(id).ok_or(ApplyError::LeaseNotFound)?;
        let keys = if keys { table.keys(id) } else { Vec::new() };
        drop(table);
        // The timers are gone when this member has lost leadership.
        let remaining = self.leases.remaining(id).ok_or(ServerError::NotLeader)?;
        Ok(LeaseTimeToLiveResponse {
            header: None,
            id,
            ttl: i64::try_from(remaining.as_secs()).unwrap_or(i64::MAX),
            granted_ttl: times.granted_s,
            keys,
        })
    }
}

impl RunningMember {
    /// Confirms that this member is the leader and knows about every lease. Returns its term.
    pub(super) async fn confirm_leadership(&self) -> Result<u64> {
        self.confirm_leadership_within(CONFIRMED_HEARTBEATS * self.config.tick())
            .await
    }

    /// Like [`confirm_leadership`](Self::confirm_leadership), but accepts a confirmation that is up to `max_age` old. This
    /// needs no disk I/O, so leases can still be renewed while a disk is hung.
    pub(super) async fn confirm_leadership_within(&self, max_age: Duration) -> Result<u64> {
        let is_leader_in = |term| {
            let status = self.node.status();
            status.leader == Some(self.id()) && status.term == term
        };
        let term = self.leases.term().filter(|term| is_leader_in(*term));
        let term = term.ok_or(ServerError::NotLeader)?;
        if !self.leases.is_confirmed(max_age) {
            let started = Instant::now();
            if self.node.confirm_leader().await.is_err() || !is_leader_in(term) {
                return Err(ServerError::NotLeader);
            }
            self.leases.confirm(term, started);
        }
        Ok(term)
    }

    /// Waits until all currently committed entries are applied, or this member loses leadership.
    ///
    /// A leader applies an entry only after its own fsync, so on a slow disk this can take as long as two fsyncs. The
    /// wait therefore uses the full request timeout. Under load, a shorter deadline would never be met, because each
    /// retry would wait for newer entries.
    async fn catch_up(&self) -> Result<()> {
        let status = self.node.status();
        if status.applied >= status.committed {
            return Ok(());
        }
        let applied = self.node.wait_applied(status.committed);
        let mut leadership = self.node.leadership();
        tokio::select! {
            applied = timeout(self.config.request_timeout(), applied) => match applied {
                Ok(Ok(())) => Ok(()),
                _ => Err(ServerError::TimeoutWaitAppliedIndex),
            },
            _ = leadership.wait_for(|state| state.leader != Some(self.id())) => Err(ServerError::NotLeader),
        }
    }

    /// Revokes an expired lease, unless `term` has ended. Succeeds if the lease is already gone.
    pub(super) async fn revoke_expired(&self, id: i64, term: u64) -> Result<()> {
        let revocation = Request::LeaseRevoke(LeaseRevokeRequest { id });
        match self.propose_as_leader(revocation, term).await {
            Ok(()) => self.metrics.leases_expired.increment(1),
            Err(ServerError::Apply(ApplyError::LeaseNotFound)) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Writes the remaining TTLs of leases to the Raft log, unless `term` has ended.
    pub(super) async fn checkpoint(
        &self,
        checkpoints: Vec<LeaseCheckpoint>,
        term: u64,
    ) -> Result<()> {
        let request = LeaseCheckpointRequest { checkpoints };
        self.propose_as_leader(Request::LeaseCheckpoint(request), term)
            .await
    }

    /// Proposes a lease operation on the leader's own initiative. The entry is not applied if `term` has ended, because
    /// the next leader may have renewed the leases.
    async fn propose_as_leader(&self, proposal: Request, term: u64) -> Result<()> {
        let auth = self.reader.auth();
        let id = self.request_ids.next();
        let user = if auth.enabled() {
            Identity {
                username: ROOT.into(),
                auth_revision: auth.revision(),
            }
        } else {
            Identity::default()
        };
        let data = proposal.encode(&user.header(id));
        self.submit_in_term(id, data, term).await.map(drop)
    }
}

/// Maps a failed proposal to an error that makes the caller retry with the current leader.
fn retry_later(error: ServerError) -> ServerError {
    tracing::debug!(%error, "lease proposal failed; the client's request is retried");
    ServerError::NotLeader
}
