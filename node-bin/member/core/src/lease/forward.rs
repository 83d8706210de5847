//! Forwards lease requests to the leader (etcd: server/lease/leasehttp/http.go, `RenewHTTP`, `TimeToLiveHTTP`).
//!
//! Renewals do not go through the log, so only the leader can handle them. Invariant: only "lease not found" is final;
//! after any other error another URL or another leader is tried.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use kvstore::pb::etcdserverpb::{LeaseTimeToLiveRequest, LeaseTimeToLiveResponse};
use tokio::time::{Instant, sleep, timeout_at};

use crate::{
    backend::LeaseBackend,
    error::{Result, ServerError},
    peers::lease::{self, LeaderLeases},
    server::RunningMember,
};

/// Delay before retrying a request to the leader.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Maximum response size. A lease may have many keys (etcd: rafthttp, `ReadAll` with 100 MiB).
const MAX_RESPONSE: usize = 100 << 20;

impl LeaseBackend for RunningMember {
    async fn renew_lease(&self, id: i64) -> Result<i64> {
        self.on_leader(
            || self.renew_here(id),
            |url, timeout| async move {
                let url = url + lease::RENEW_PATH;
                let body = lease::renewal_request(id);
                let response = self.post_to_leader(url, body, timeout).await?;
                lease::parse_renewal_response(id, &response)
            },
        )
        .await
    }

    async fn lease_time_to_live(
        &self,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse> {
        self.on_leader(
            || self.time_to_live_here(request),
            |url, timeout| async move {
                let url = url + lease::TIME_TO_LIVE_PATH;
                let body = lease::time_to_live_request(request);
                let response = self.post_to_leader(url, body, timeout).await?;
                lease::parse_time_to_live_response(request.id, &response)
            },
        )
        .await
    }

    fn lease_ids(&self) -> Vec<i64> {
        let stored_ids = || {
            self.reader
                .leases()
                .read()
                .iter()
                .map(|(id, _)| id)
                .collect()
        };
        self.leases.by_expiry().unwrap_or_else(stored_ids)
    }

    fn next_lease_id(&self) -> i64 {
        self.request_ids.next_lease()
    }
}

impl RunningMember {
    async fn post_to_leader(
        &self,
        url: String,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Response<Bytes>> {
        let response = self
            .peers
            .send(Request::post(url), body, timeout, MAX_RESPONSE);
        response.await.map_err(ServerError::NoResponse)
    }

    /// Asks the leader, which may be this member, until it responds or the request times out. When the leader changes,
    /// the pending request is abandoned, because the old leader may never respond.
    async fn on_leader<T, H, R>(
        &self,
        serve_locally: impl Fn() -> H,
        forward: impl Fn(String, Duration) -> R,
    ) -> Result<T>
    where
        H: Future<Output = Result<T>>,
        R: Future<Output = Result<T>>,
    {
        let deadline = Instant::now() + self.config.request_timeout();
        let mut leadership = self.node.leadership();
        let attempts = async {
            loop {
                let leader_state = leadership.wait_for(|state| state.leader.is_some()).await;
                let leader = leader_state.map_err(|_| ServerError::Stopped)?.leader;
                let outcome = async {
                    match leader.and_then(|leader| self.reader.member(leader)) {
                        Some(remote) if remote.id != self.id() => {
                            let urls = self.peers.by_preference(&remote.peer_urls);
                            try_each(urls, deadline, &forward).await
                        }
                        _ => serve_locally().await,
                    }
                };
                let outcome = tokio::select! {
                    outcome = outcome => outcome,
                    _ = leadership.wait_for(|state| state.leader != leader) => continue,
                };
                match outcome {
                    Err(ServerError::NotLeader | ServerError::TimeoutWaitAppliedIndex) => {
                        sleep(RETRY_DELAY).await
                    }
                    outcome => return outcome,
                }
            }
        };
        match timeout_at(deadline, attempts).await {
            Ok(outcome) => outcome,
            Err(_) if self.node.status().leader.is_none() => Err(ServerError::NoLeader),
            Err(_) => Err(ServerError::Timeout),
        }
    }
}

/// Tries the URLs in order until one returns the lease or reports that it does not exist.
async fn try_each<T, R>(
    urls: Vec<&String>,
    deadline: Instant,
    send: impl Fn(String, Duration) -> R,
) -> Result<T>
where
    R: Future<Output = Result<T>>,
{
    for url in urls {
        let remaining = deadline.saturating_duration_since(Instant::now());
        match send(url.clone(), remaining).await {
            Err(ServerError::TimeoutWaitAppliedIndex) => {}
            Err(ServerError::NoResponse(error)) => {
                tracing::debug!(url, error, "the leader did not respond to a lease request");
            }
            outcome => return outcome,
        }
    }
    Err(ServerError::NotLeader)
}
