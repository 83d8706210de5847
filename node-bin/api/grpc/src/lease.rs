//! The Lease service (etcd: v3rpc/lease.go, v3_server.go).
//!
//! Grants and revocations go through the Raft log, while renewals and TTL queries are answered by the leader.
//!
//! Invariant: renewing an unknown lease returns a response rather than an error, so the stream stays open for the
//! client's other leases.

use kvstore::{
    ApplyError, Request,
    auth::Access,
    pb::etcdserverpb::{
        LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
        LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse,
        LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
    },
    quota::LEASE_COST,
};
use node_member_core::backend::ServerBackend;
use prost::Message;

use super::{
    error::{Result, ServerError},
    outcome::completed,
    services::Rpc,
    stream::{Requests, Responses},
};

/// The TTL reported for an unknown lease.
const UNKNOWN_LEASE_TTL: i64 = -1;

impl<B: ServerBackend> Rpc<'_, B> {
    /// Grants a lease, generating an ID if the client did not specify one.
    pub async fn lease_grant(&self, mut request: LeaseGrantRequest) -> Result<LeaseGrantResponse> {
        self.reserve(LEASE_COST).await?;
        if request.id == 0 {
            request.id = self.backend.next_lease_id();
        }
        let _span = self.start_step_span(&request);
        let user = self.user().await?;
        let proposal = Request::LeaseGrant(request);
        let response = self.propose_as(user, proposal).await?;
        completed!(self.backend, response, LeaseGrant)
    }

    /// Revokes a lease and deletes its keys.
    pub async fn lease_revoke(&self, request: LeaseRevokeRequest) -> Result<LeaseRevokeResponse> {
        let _span = self.start_step_span(&request);
        // Require an authenticated user. Any user may revoke a lease that has no keys, but an anonymous client may not.
        self.user().await?;
        let response = self.propose(Request::LeaseRevoke(request)).await?;
        completed!(self.backend, response, LeaseRevoke)
    }

    /// Renews leases until the client closes the stream. A shutdown closes it between renewals, or after an election
    /// timeout if a renewal takes that long.
    pub async fn lease_keep_alive(
        &self,
        mut requests: Requests<LeaseKeepAliveRequest>,
        responses: Responses<LeaseKeepAliveResponse>,
    ) -> Result<()> {
        let stop = self.services.stop.child_token();
        // clientv3's `KeepAliveOnce` does not retry if its stream is closed, so a new stream gets time for one request.
        let mut has_renewed = false;
        loop {
            let next = tokio::select! {
                biased;
                () = stop.cancelled(), if has_renewed => return Err(ServerError::Stopped),
                next = requests.next() => self.count_stream_failure("receive", "lease-keepalive", next)?,
            };
            let Some(request @ LeaseKeepAliveRequest { id }) = next else {
                return Ok(());
            };
            has_renewed = true;
            let mut counted_request = self.count(responses.method(), request.encoded_len());
            self.check_renewal(id).await?;
            // Read the revision before renewing, so that a successful renewal is never reported with a revision at
            // which the lease had already expired.
            let header = self.current_header();
            let span = self.start_step_span(&request);
            let ttl = match self.backend.renew_lease(id).await {
                Err(ServerError::Apply(ApplyError::LeaseNotFound)) => 0,
                result => result?,
            };
            drop(span);
            let response = LeaseKeepAliveResponse { header, id, ttl };
            counted_request.record_success(response.encoded_len());
            responses.send(&response).await?;
        }
    }

    /// Checks that the client may renew a lease, which requires write permission on all of the lease's keys.
    async fn check_renewal(&self, id: i64) -> Result<()> {
        let user = self.user().await?;
        let reader = self.backend.reader();
        if reader.auth_enabled() {
            let keys = reader.leases().read().keys(id);
            let auth = reader.auth();
            auth.check_keys(&user, Access::Write, keys.iter())?;
        }
        Ok(())
    }

    /// Returns a lease's remaining TTL.
    pub async fn lease_time_to_live(
        &self,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse> {
        let user = self.user().await?;
        let mut response = match self.backend.lease_time_to_live(request).await {
            Err(ServerError::Apply(ApplyError::LeaseNotFound)) => LeaseTimeToLiveResponse {
                id: request.id,
                ttl: UNKNOWN_LEASE_TTL,
                ..Default::default()
            },
            result => result?,
        };
        let auth = self.backend.reader().auth();
        auth.check_keys(&user, Access::Read, response.keys.iter())?;
        self.backend.fill(&mut response.header);
        Ok(response)
    }

    /// Lists all leases. The client must have read permission on all their keys.
    pub async fn leases(&self, _: LeaseLeasesRequest) -> Result<LeaseLeasesResponse> {
        let user = self.user().await?;
        let reader = self.backend.reader();
        let auth = reader.auth();
        if auth.check_admin(&user).is_err() {
            let leases = reader.leases();
            let check = move || {
                let ids: Vec<i64> = leases.read().iter().map(|(id, _)| id).collect();
                ids.into_iter().try_for_each(|id| {
                    let keys = leases.read().keys(id);
                    auth.check_keys(&user, Access::Read, keys.iter())
                })
            };
            self.backend.offload().compute(check).await??;
        }
        let leases = self.backend.lease_ids().into_iter();
        Ok(LeaseLeasesResponse {
            header: self.current_header(),
            leases: leases.map(|id| LeaseStatus { id }).collect(),
        })
    }
}
