//! Shims that keep the API of earlier releases working. The server does not call them.
//!
//! Most of them wrap a `try_…` function and convert its [`CallError`] to a [`MemberError`], which carries some causes
//! only as text.

use bytes::Bytes;
use http::{Response, StatusCode};
use kvstore::{
    ApplyError, Operation, Reader, auth::Identity, membership::Member,
    pb::etcdserverpb::LeaseTimeToLiveResponse,
};
use raft_node::Trouble;
use transport_core::MemberId;

use crate::{
    backend::{ServerBackend, try_identify},
    error::{CallError, MemberError, Result},
    in_flight::Stall,
    offload::{DiskThreads, Offload},
    peers::{
        endpoints::try_read_promotion,
        lease::{try_read_renewal, try_read_time_to_live},
    },
    prefix_limits::PrefixLimits,
    server::RunningMember,
};

impl MemberError {
    /// Whether the error was caused by a local fault (a [`Trouble`]), in which case another member may be able to serve
    /// the request.
    #[expect(clippy::disallowed_methods, reason = "both are shims")]
    pub fn is_trouble(&self) -> bool {
        matches!(self.clone().into_typed(), CallError::Unwell(_))
    }

    /// Converts an error from the stable API back into a `CallError`, recovering the type of a fault that was carried
    /// as text.
    #[doc(hidden)]
    pub fn into_typed(self) -> CallError {
        if !matches!(self, MemberError::DiskFull | MemberError::Other(_)) {
            return CallError::Member(self);
        }
        let is_it = |trouble: &&Trouble| MemberError::from(**trouble) == self;
        match Trouble::ALL.iter().find(is_it) {
            Some(trouble) => CallError::Unwell(*trouble),
            None => CallError::Member(self),
        }
    }
}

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
    Ok(try_read_promotion(status, body)?)
}

/// Parses the response to [`renewal_request`](crate::peers::lease::renewal_request): the time to live in seconds.
pub fn read_renewal(id: i64, response: &Response<Bytes>) -> Result<i64> {
    Ok(try_read_renewal(id, response)?)
}

/// Parses the response to [`time_to_live_request`](crate::peers::lease::time_to_live_request).
pub fn read_time_to_live(id: i64, response: &Response<Bytes>) -> Result<LeaseTimeToLiveResponse> {
    Ok(try_read_time_to_live(id, response)?)
}

impl Offload {
    /// Like [`read`](Self::read), but a long read first awaits `turn`, and holds the resulting permit until it
    /// finishes.
    ///
    /// # Errors
    /// Returns any error from `turn` or [`read`](Self::read).
    pub async fn read_in_turn<T: Send + 'static, Turn: Send>(
        &self,
        reader: &Reader,
        turn: impl Future<Output = Result<Turn>> + Send + 'static,
        read: impl Fn(&Reader) -> Result<T, ApplyError> + Send + Sync + 'static,
    ) -> Result<T> {
        Ok(self.try_read_in_turn(reader, turn, read).await?)
    }
}

impl DiskThreads {
    /// Runs work that reads the database. If all threads are busy, the future waits without occupying a thread.
    /// Dropping a waiting future leaves no work queued.
    ///
    /// # Errors
    /// Returns any error from [`Offload::serve`], or a stalled-disk error if no thread becomes available within a
    /// minute.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        Ok(self.try_run(work).await?)
    }
}

impl RunningMember {
    /// Promotes a learner to a voter. Only the leader can do this.
    ///
    /// # Errors
    /// Returns `NotLeader` if this member is not the leader or has only just been elected. The caller should retry.
    pub async fn promote_here(&self, id: MemberId) -> Result<Vec<Member>> {
        Ok(self.try_promote_here(id).await?)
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

impl Stall {
    /// Equivalent to `Stall::default`.
    #[deprecated = "requests and answers stall after the same time; use `Stall::default`"]
    pub fn of_request() -> Stall {
        Stall::default()
    }
}
