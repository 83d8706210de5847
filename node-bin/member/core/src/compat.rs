//! Shims that keep the API of earlier releases working. The server does not call them.
//!
//! Each one wraps a `try_…` function and converts its `RequestError` to a `MemberError`, which carries some causes
//! only as text.

use bytes::Bytes;
use http::{Response, StatusCode};
use kvstore::{
    Operation, auth::Identity, membership::Member, pb::etcdserverpb::LeaseTimeToLiveResponse,
};
use transport_core::MemberId;

use crate::{
    backend::{ServerBackend, try_identify},
    error::Result,
    peers::{
        endpoints::try_parse_promotion_response,
        lease::{try_parse_renewal_response, try_parse_time_to_live_response},
        received_databases::ReceivedDatabases,
    },
    prefix_limits::PrefixLimits,
    server::RunningMember,
};

#[doc(hidden)]
pub use crate::{
    bootstrap::{
        history::mismatch_error as unrelated,
        join::{BOOTSTRAP_TIMEOUT as BOOTSTRAP_TIME, MEMBERS_TIMEOUT as MEMBERS_TIME},
        lost_data::has_bootstrapped_alone as has_founded_alone,
        publish::{Encoding as Form, encoding_for_cluster as form_by_cluster},
    },
    lease::expiry::expire_leases as end_leases,
    peers::lease::{RENEW_PATH as RENEWALS, TIME_TO_LIVE_PATH as TIMES_TO_LIVE},
};

/// Identifies the user from the token or, if there is none, from the certificate. The identity is empty while
/// authentication is disabled. An invalid token is rejected even if the certificate names a user (etcd:
/// etcdserver/v3_server.go, `AuthInfoFromCtx`).
///
/// # Errors
/// Returns `InvalidAuthToken` for an invalid token. Returns a timeout error if this member does not apply the log entry
/// that issued the token in time.
pub async fn identify(
    backend: &impl ServerBackend,
    token: Option<&[u8]>,
    common_name: Option<&str>,
) -> Result<Identity> {
    Ok(try_identify(backend, token, common_name).await?)
}

/// Parses the leader's response to a forwarded promotion.
pub fn read_promotion(status: StatusCode, body: &[u8]) -> Result<Vec<Member>> {
    Ok(try_parse_promotion_response(status, body)?)
}

/// Parses the response to [`renewal_request`](crate::peers::lease::renewal_request): the time to live in seconds.
pub fn read_renewal(id: i64, response: &Response<Bytes>) -> Result<i64> {
    Ok(try_parse_renewal_response(id, response)?)
}

/// Parses the response to [`time_to_live_request`](crate::peers::lease::time_to_live_request).
pub fn read_time_to_live(id: i64, response: &Response<Bytes>) -> Result<LeaseTimeToLiveResponse> {
    Ok(try_parse_time_to_live_response(id, response)?)
}

impl RunningMember {
    /// Promotes a learner to a voter. Only the leader can do this.
    ///
    /// # Errors
    /// Returns `NotLeader` if this member is not the leader or has only just been elected. The caller should retry.
    pub async fn promote_here(&self, id: MemberId) -> Result<Vec<Member>> {
        Ok(self.try_promote_locally(id).await?)
    }
}

impl PrefixLimits {
    /// Checks the puts in a request, including both branches of a transaction, and accounts for their growth.
    ///
    /// # Errors
    /// Returns `NoSpace` if a put would create a key under a full prefix, or any error from a linearizable read.
    pub async fn admit(
        &self,
        backend: &impl ServerBackend,
        operation: Operation<'_>,
    ) -> Result<()> {
        Ok(self.try_admit(backend, operation).await?)
    }
}

impl ReceivedDatabases {
    #[doc(hidden)]
    pub fn tidy(&self, needed: Option<u64>) {
        self.remove_stale(needed)
    }
}
