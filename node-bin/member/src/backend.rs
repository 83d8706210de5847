//! The interface between the gRPC services and the running member.
//!
//! The services validate requests and shape responses. [`ServerBackend`] carries out the requests: proposals through
//! raft, linearizable reads, membership changes.
//!
//! Each service checks the permissions of its callers before it comes here.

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
use node_config::Url;
use raft_node::Trouble;
use transport_core::MemberId;

use super::{
    auth::{
        Authentication, Tokens,
        simple::{SimpleTokens, index_of},
    },
    deadlines::Deadlines,
    error::{CallError, MemberError, Result},
    offload::Offload,
};

/// The running member, as the services use it (etcd: server/etcdserver/v3_server.go).
///
/// Every wait has a deadline. Lists of members are sorted by id.
pub trait ServerBackend: LeaseBackend + MembershipBackend + Sized + Send + Sync + 'static {
    /// The header of responses, with the ids of member and cluster and the term, but without a revision.
    fn header(&self) -> ResponseHeader;

    /// Completes the header of a response. Keeps a revision that the state machine has set, because it belongs to the
    /// change in the response.
    fn fill(&self, header: &mut Option<ResponseHeader>) {
        let set = header.map_or(0, |header| header.revision);
        *header = Some(ResponseHeader {
            revision: if set == 0 {
                self.reader().revision()
            } else {
                set
            },
            ..self.header()
        });
    }

    /// The status of raft. Read for every response, so it must be lock-free.
    fn status(&self) -> raft_node::Status;

    /// Returns the trouble of this member, or `None` if the member is well.
    fn trouble(&self) -> Option<Trouble> {
        None
    }

    /// Whether new proposals wait before raft. Dropping one then withdraws it.
    #[doc(hidden)]
    fn holds_proposals(&self) -> bool {
        self.status().leader.is_none()
    }

    /// Whether requests that make the store larger are refused. Checked for each of them, so it must be lock-free.
    fn disk_is_full(&self) -> bool {
        false
    }

    /// Whether this member is a learner. Checked for every request, so it must be cheap.
    fn is_learner(&self) -> bool;

    /// The store, for reading.
    fn reader(&self) -> &Reader;

    /// The storage version; `None` while the cluster version is undecided. A running member lowers it later than the
    /// cluster version, when servers of the lower version can start on its data.
    fn storage_version(&self) -> Option<Version> {
        reported_storage_version(self.reader().cluster_version())
    }

    /// The threads for long computations.
    fn offload(&self) -> &Offload;

    /// The deadlines of calls.
    fn deadlines(&self) -> &Deadlines;

    /// The watchers of the store.
    fn watch_hub(&self) -> &WatchHub;

    /// Tokens and passwords, to authenticate callers.
    fn authentication(&self) -> &Authentication;

    /// Proposes a request for a user and waits until it is applied here. Does not check the user's permissions.
    /// Requests of the member itself have no user.
    ///
    /// # Errors
    /// `RequestTooLarge` and `TooManyRequests` before anything is proposed; `Apply` when the state machine refused the
    /// request; `Stopped`. After a timeout, the request may still be applied.
    fn propose_as(
        &self,
        user: Identity,
        proposal: Request,
    ) -> impl Future<Output = Result<Response>> + Send;

    /// As [`propose_as`](Self::propose_as), with the true type of each cause.
    #[doc(hidden)]
    fn try_propose_as(
        &self,
        user: Identity,
        proposal: Request,
    ) -> impl Future<Output = Result<Response, CallError>> + Send {
        typed(self.propose_as(user, proposal))
    }

    /// Raises an alarm about a member.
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

    /// Waits until every entry that was committed before this call is applied here.
    fn linearizable(&self) -> impl Future<Output = Result<()>> + Send;

    /// As [`linearizable`](Self::linearizable), with the true type of each cause.
    #[doc(hidden)]
    fn try_linearizable(&self) -> impl Future<Output = Result<(), CallError>> + Send {
        typed(self.linearizable())
    }

    /// Transfers leadership from this member to another voter and waits for the result.
    ///
    /// # Errors
    /// `BadLeaderTransferee`, `TimeoutLeaderTransfer`.
    fn move_leader(&self, to: MemberId) -> impl Future<Output = Result<()>> + Send;
}

/// What the services ask about leases.
pub trait LeaseBackend {
    /// Renews a lease through the leader. Returns its time to live in seconds.
    ///
    /// # Errors
    /// `LeaseNotFound`, also for an expired lease; `NoLeader` and `Timeout` when the leader does not respond.
    fn renew_lease(&self, id: i64) -> impl Future<Output = Result<i64>> + Send;

    /// Returns the remaining time of a lease from the leader, and its keys if asked for. The header is incomplete.
    ///
    /// # Errors
    /// As [`renew_lease`](LeaseBackend::renew_lease).
    fn lease_time_to_live(
        &self,
        request: LeaseTimeToLiveRequest,
    ) -> impl Future<Output = Result<LeaseTimeToLiveResponse>> + Send;

    /// The ids of all leases. On the leader the next to expire comes first; elsewhere the order is undefined.
    fn lease_ids(&self) -> Vec<i64>;

    /// An id for a new lease.
    fn next_lease_id(&self) -> i64;
}

/// What the services ask about members.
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

    /// Promotes a learner to a voter. A follower forwards the request and the caller's token to the leader. Returns all
    /// members.
    fn member_promote(
        &self,
        id: MemberId,
        token: Option<&[u8]>,
    ) -> impl Future<Output = Result<Vec<Member>>> + Send;

    #[doc(hidden)]
    fn try_member_add(
        &self,
        peer_urls: Vec<Url>,
        is_learner: bool,
    ) -> impl Future<Output = Result<(Member, Vec<Member>), CallError>> + Send {
        typed(self.member_add(peer_urls, is_learner))
    }

    #[doc(hidden)]
    fn try_member_remove(
        &self,
        id: MemberId,
    ) -> impl Future<Output = Result<Vec<Member>, CallError>> + Send {
        typed(self.member_remove(id))
    }

    #[doc(hidden)]
    fn try_member_update(
        &self,
        id: MemberId,
        peer_urls: Vec<Url>,
    ) -> impl Future<Output = Result<Vec<Member>, CallError>> + Send {
        typed(self.member_update(id, peer_urls))
    }

    #[doc(hidden)]
    fn try_member_promote(
        &self,
        id: MemberId,
        token: Option<&[u8]>,
    ) -> impl Future<Output = Result<Vec<Member>, CallError>> + Send {
        typed(self.member_promote(id, token))
    }
}

/// For a backend that implements only the released methods.
async fn typed<T>(call: impl Future<Output = Result<T>>) -> Result<T, CallError> {
    call.await.map_err(MemberError::into_typed)
}

/// Removes the optional prefix of a token.
pub fn bare_token(value: &[u8]) -> &[u8] {
    value.strip_prefix(b"Bearer ").unwrap_or(value)
}

/// Marks an HTTP request that has come over TLS. If clients need a certificate, its connection has shown a valid one.
#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct SecureClient {
    /// The user that the certificate names.
    pub common_name: Option<Arc<str>>,
}

/// The user of this token, or else of the certificate; empty while auth is off. A caller with an invalid token is refused
/// even if its certificate names a user (etcd: etcdserver/v3_server.go, `AuthInfoFromCtx`).
///
/// # Errors
/// `InvalidAuthToken`; a timeout if this member must apply more entries first to know the token.
pub async fn identify(
    backend: &impl ServerBackend,
    token: Option<&[u8]>,
    common_name: Option<&str>,
) -> Result<Identity> {
    Ok(try_identify(backend, token, common_name).await?)
}

/// As [`identify`], with the true type of each cause.
#[doc(hidden)]
pub async fn try_identify(
    backend: &impl ServerBackend,
    token: Option<&[u8]>,
    common_name: Option<&str>,
) -> Result<Identity, CallError> {
    if !backend.reader().auth_enabled() {
        return Ok(Identity::default());
    }
    let username = match (token, &*backend.authentication().tokens) {
        (Some(token), Tokens::Simple(tokens)) => user_of(backend, tokens, token).await?,
        (Some(token), Tokens::Jwt(tokens)) => {
            let claims = tokens.verify(token, SystemTime::now());
            let claims = claims.ok_or(ApplyError::InvalidAuthToken)?;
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

/// The user of a simple token. If another member has just issued it, this member may have to apply more entries first.
async fn user_of(
    backend: &impl ServerBackend,
    tokens: &SimpleTokens,
    token: &[u8],
) -> Result<Bytes, CallError> {
    let user = || tokens.user_of(token, Instant::now());
    if let Some(user) = user() {
        return Ok(user);
    }
    let index = index_of(token).ok_or(ApplyError::InvalidAuthToken)?;
    if index >= backend.status().applied {
        // The client received the token after its entry was committed, so a linearizable read waits for that entry.
        // This also limits the wait for a forged index; etcd waits until the client gives up.
        Box::pin(backend.try_linearizable()).await?;
    }
    Ok(user().ok_or(ApplyError::InvalidAuthToken)?)
}
