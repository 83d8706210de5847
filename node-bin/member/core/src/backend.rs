//! The interface between the gRPC services and the running member.
//!
//! The services validate requests and build responses. [`ServerBackend`] executes the requests: Raft proposals,
//! linearizable reads and membership changes.
//!
//! Each service checks the client's permissions before it calls the backend.

use std::{
    sync::Arc,
    time::{Instant, SystemTime},
};

use bytes::Bytes;
use kvstore::{
    ApplyError, Reader, Request, Response,
    auth::Identity,
    membership::Member,
    pb::etcdserverpb::{
        AlarmRequest, AlarmType, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, ResponseHeader,
        alarm_request::AlarmAction,
    },
    version::{Version, reported_storage_version},
    watch::WatchHub,
};
use node_admission::offload::Offload;
use node_auth::{
    Authentication, Tokens,
    jwt::{Claims, JwtTokens},
    simple::{SimpleTokens, index_of},
};
use node_config::Url;
use raft_node::Fault;
use transport_core::MemberId;

use super::{deadlines::Deadlines, error::Result};

/// The running member as seen by the gRPC services (etcd: server/etcdserver/v3_server.go).
///
/// Every wait has a deadline. Member lists are sorted by ID.
pub trait ServerBackend: LeaseBackend + MembershipBackend + Sized + Send + Sync + 'static {
    /// Returns a response header with the member ID, cluster ID and term, but no revision.
    fn header(&self) -> ResponseHeader;

    /// Fills in a response header. A revision already set by the state machine is kept, because it identifies the
    /// change that the response describes.
    fn fill(&self, header: &mut Option<ResponseHeader>) {
        let existing_revision = header.map_or(0, |header| header.revision);
        *header = Some(ResponseHeader {
            revision: if existing_revision == 0 {
                self.reader().revision()
            } else {
                existing_revision
            },
            ..self.header()
        });
    }

    /// Returns the Raft status. This is called for every response, so it must be lock-free.
    fn status(&self) -> raft_node::Status;

    /// Returns whether this member knows a leader, or a leadership transfer is about to elect one.
    fn has_or_expects_leader(&self) -> bool {
        self.status().leader.is_some()
    }

    /// Returns the fault affecting this member, or `None` if it is healthy.
    fn fault(&self) -> Option<Fault> {
        None
    }

    /// Whether new proposals are currently queued instead of being passed to Raft. Dropping the future of a queued
    /// proposal withdraws it.
    fn is_queuing_proposals(&self) -> bool {
        self.status().leader.is_none()
    }

    /// Whether requests that grow the store are being rejected. This is called for each such request, so it must be
    /// lock-free.
    fn disk_is_full(&self) -> bool {
        false
    }

    /// Whether this member is a learner. Checked for every request, so it must be cheap.
    fn is_learner(&self) -> bool;

    /// Read access to the store.
    fn reader(&self) -> &Reader;

    /// Returns the storage version, or `None` while the cluster version is undecided. During a downgrade, the storage
    /// version is lowered later than the cluster version: only once a server of the lower version can start on this
    /// member's data.
    fn storage_version(&self) -> Option<Version> {
        reported_storage_version(self.reader().cluster_version())
    }

    /// The thread pool for long computations.
    fn offload(&self) -> &Offload;

    /// The tracker for request deadlines.
    fn deadlines(&self) -> &Deadlines;

    /// The hub that manages the store's watchers.
    fn watch_hub(&self) -> &WatchHub;

    /// The token provider and password hasher used to authenticate clients.
    fn authentication(&self) -> &Authentication;

    /// Proposes a request on behalf of `user` and waits until it is applied locally. Does not check the user's
    /// permissions. The member's internal requests have an empty user.
    ///
    /// # Errors
    /// Returns `RequestTooLarge` or `TooManyRequests` before anything is proposed, `Apply` if the state machine
    /// rejected the request, and `Stopped` during shutdown. A request that timed out may still be applied.
    fn propose_as(
        &self,
        user: Identity,
        proposal: Request,
    ) -> impl Future<Output = Result<Response>> + Send;

    /// Raises an alarm for a member.
    fn raise(
        &self,
        alarm: AlarmType,
        member: MemberId,
    ) -> impl Future<Output = Result<Response>> + Send {
        let request = AlarmRequest {
            action: AlarmAction::Activate as i32,
            member_id: member.0,
            alarm: alarm as i32,
        };
        self.propose_as(Identity::default(), Request::Alarm(request))
    }

    /// Waits until every entry committed before this call has been applied locally.
    fn wait_linearizable(&self) -> impl Future<Output = Result<()>> + Send;

    /// Transfers leadership from this member to another voter and waits for the result.
    ///
    /// # Errors
    /// Returns `BadLeaderTransferee` if `to` is not a voter, and `TimeoutLeaderTransfer` if the transfer times out.
    fn move_leader(&self, to: MemberId) -> impl Future<Output = Result<()>> + Send;
}

/// The lease operations used by the gRPC services.
pub trait LeaseBackend {
    /// Renews a lease through the leader. Returns its time to live in seconds.
    ///
    /// # Errors
    /// Returns `LeaseNotFound` if the lease is unknown or expired, and `NoLeader` or `Timeout` if no leader responds.
    fn renew_lease(&self, id: i64) -> impl Future<Output = Result<i64>> + Send;

    /// Asks the leader for a lease's remaining TTL and, if requested, its keys. The response header is not filled in.
    ///
    /// # Errors
    /// The same as for [`renew_lease`](LeaseBackend::renew_lease).
    fn lease_time_to_live(
        &self,
        request: LeaseTimeToLiveRequest,
    ) -> impl Future<Output = Result<LeaseTimeToLiveResponse>> + Send;

    /// Returns the IDs of all leases. The leader orders them by expiry time; on other members the order is unspecified.
    fn lease_ids(&self) -> Vec<i64>;

    /// Generates an ID for a new lease.
    fn next_lease_id(&self) -> i64;
}

/// The membership operations used by the gRPC services.
pub trait MembershipBackend {
    /// Adds a member with these peer URLs, which must be sorted and not empty. Returns the new member and all members.
    fn member_add(
        &self,
        peer_urls: Vec<Url>,
        is_learner: bool,
    ) -> impl Future<Output = Result<(Member, Vec<Member>)>> + Send;

    /// Removes a member. Returns the remaining members.
    fn member_remove(&self, id: MemberId) -> impl Future<Output = Result<Vec<Member>>> + Send;

    /// Changes the peer URLs of a member. Returns all members.
    fn member_update(
        &self,
        id: MemberId,
        peer_urls: Vec<Url>,
    ) -> impl Future<Output = Result<Vec<Member>>> + Send;

    /// Promotes a learner to a voter and returns all members. A follower forwards the request to the leader, along with
    /// the client's token.
    fn member_promote(
        &self,
        id: MemberId,
        token: Option<&[u8]>,
    ) -> impl Future<Output = Result<Vec<Member>>> + Send;
}

/// Strips the optional `Bearer` prefix from a token.
pub fn bare_token(value: &[u8]) -> &[u8] {
    value.trim_prefix(b"Bearer ")
}

/// Marks an HTTP request that arrived over TLS. If client certificates are required, the client presented a valid one.
#[derive(Clone, Debug)]
pub struct SecureClient {
    /// The user named by the certificate's common name.
    pub common_name: Option<Arc<str>>,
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
    if !backend.reader().auth_enabled() {
        return Ok(Identity::default());
    }
    let username = match (token, &*backend.authentication().tokens) {
        (Some(token), Tokens::Simple(tokens)) => simple_token_user(backend, tokens, token).await?,
        (Some(token), Tokens::Jwt(tokens)) => {
            let claims = jwt_claims(backend, tokens, token).await?;
            return Ok(Identity {
                username: claims.username.into(),
                auth_revision: claims.revision,
            });
        }
        (Some(_), Tokens::None) => return Err(ApplyError::InvalidAuthToken.into()),
        (None, _) => match common_name {
            Some(name) => Bytes::copy_from_slice(name.as_bytes()),
            None => return Ok(Identity::default()),
        },
    };
    Ok(Identity {
        username,
        auth_revision: backend.reader().auth().revision(),
    })
}

/// Verifies a JWT. If it names a password that this member does not know, the member may have to catch up first.
async fn jwt_claims(
    backend: &impl ServerBackend,
    tokens: &JwtTokens,
    token: &[u8],
) -> Result<Claims> {
    let claims = || tokens.verify_unrevoked(token, SystemTime::now(), &backend.reader().auth());
    if let Some(claims) = claims() {
        return Ok(claims);
    }
    let is_ahead = |claims: Claims| claims.revision > backend.reader().auth().revision();
    if (tokens.verify(token, SystemTime::now())).is_some_and(is_ahead) {
        Box::pin(backend.wait_linearizable()).await?;
    }
    Ok(claims().ok_or(ApplyError::InvalidAuthToken)?)
}

/// Looks up the user of a simple token. If another member has just issued it, this member may have to catch up first.
async fn simple_token_user(
    backend: &impl ServerBackend,
    tokens: &SimpleTokens,
    token: &[u8],
) -> Result<Bytes> {
    let user = || tokens.user_of(token, Instant::now());
    if let Some(user) = user() {
        return Ok(user);
    }
    let index = index_of(token).ok_or(ApplyError::InvalidAuthToken)?;
    if index >= backend.status().applied {
        // The client received the token after the login entry was committed, so a linearizable read waits for that
        // entry. The read also bounds the wait if the index in the token is forged. Upstream etcd, by contrast, waits
        // until the client gives up.
        Box::pin(backend.wait_linearizable()).await?;
    }
    Ok(user().ok_or(ApplyError::InvalidAuthToken)?)
}
