//! The running member: proposals, linearizable reads (ReadIndex), leadership transfer.
//!
//! Invariant: every wait is bounded by the request timeout, and its error indicates whether the request may still be
//! applied.

use std::{
    pin::{Pin, pin},
    sync::Arc,
    time::Instant,
};

use bytes::Bytes;
use kvstore::{
    Reader, Request, Response, auth::Identity, pb::etcdserverpb::ResponseHeader,
    version::reported_storage_version, watch::WatchHub,
};
use node_admission::offload::Offload;
use node_auth::Authentication;
use node_config::{Config, version::Version};
use node_go::duration;
use node_telemetry::{
    log::{Sampler, TRACED_AFTER, trace},
    metrics::ServerMetrics,
};
use parking_lot::Mutex;
use raft_node::{Fault, Node, ProposeError, ReadError, Status, TransferError, wal::Metadata};
use tokio::{sync::Notify, time::timeout};
use transport_core::MemberId;

use super::{
    backend::ServerBackend,
    deadlines::Deadlines,
    error::{ProposalResult, Result, ServerError},
    lease_timers::LeaseTimers,
    peers::{inbound::PeerTransport, peer_client::PeerClient, versions::Versions},
    request::{id::RequestIds, limits, timeout as timeouts},
};

/// A running member.
pub struct RunningMember {
    /// The member ID and cluster ID.
    pub ids: Metadata,
    /// The member's configuration.
    pub config: Arc<Config>,
    /// The raft node.
    pub node: Arc<Node<ProposalResult>>,
    /// Read access to the store.
    pub reader: Reader,
    /// Threads for long computations.
    pub offload: Offload,
    /// The tracker for request deadlines.
    pub deadlines: Deadlines,
    /// Distributes events to watchers.
    pub watch_hub: WatchHub,
    /// Connections to the other members.
    pub transport: PeerTransport,
    /// HTTP client for the other members.
    pub peers: PeerClient,
    /// Timers of all leases.
    pub leases: Arc<LeaseTimers>,
    /// Identifies clients by token, password or certificate.
    pub authentication: Authentication,
    /// Generates request ids.
    pub request_ids: RequestIds,
    /// The server metrics.
    pub metrics: Arc<ServerMetrics>,
    /// When the current leader became known.
    pub leader_elected: Mutex<Option<Instant>>,
    /// Notified when an entry sets the cluster version.
    pub cluster_version_changed: Notify,
    /// The server version that can start on this member's data. It is updated after the cluster version changes, so it
    /// can lag behind.
    pub data_version: Mutex<Option<Version>>,
}

impl RunningMember {
    /// This member's id.
    pub fn id(&self) -> MemberId {
        self.ids.node_id
    }

    /// Proposes an entry with request ID `id` and waits until it is applied. On a full disk, the proposal is accepted
    /// as long as the WAL has space; it is up to the services to reject requests that grow the store.
    pub async fn submit(&self, id: u64, data: Bytes) -> ProposalResult {
        self.submit_with_urgency(id, data, false).await
    }

    /// Like [`submit`](RunningMember::submit), but an urgent proposal is accepted even when others are rejected.
    async fn submit_with_urgency(&self, id: u64, data: Bytes, is_urgent: bool) -> Result<Response> {
        self.check_proposal(data.len(), is_urgent)?;
        self.await_proposal(|| self.node.propose_on_full_disk(id, data))
            .await
    }

    /// Like [`submit`](RunningMember::submit), for decisions that only the leader of `term` may make: in a later term
    /// the entry is not applied.
    pub async fn submit_in_term(&self, id: u64, data: Bytes, term: u64) -> ProposalResult {
        self.check_proposal(data.len(), true)?;
        let propose = || self.node.propose_in_term(id, data, term);
        self.await_proposal(propose).await
    }

    /// Checks that a proposal of `bytes` may be made now.
    fn check_proposal(&self, bytes: usize, is_urgent: bool) -> Result<()> {
        let status = self.node.status();
        let max_bytes = self.config.max_request_bytes;
        let check = if is_urgent {
            limits::check_urgent_proposal
        } else {
            limits::may_propose
        };
        check(
            bytes,
            max_bytes,
            self.node.applicable_index(),
            status.applied,
        )
    }

    /// Waits for the result of a proposal, up to the request timeout.
    pub async fn await_proposal<F>(&self, propose: impl FnOnce() -> F) -> Result<Response>
    where
        F: Future<Output = Result<ProposalResult, ProposeError>>,
    {
        let started = Instant::now();
        match self.with_request_timeout(started, pin!(propose())).await {
            Some(Ok(result)) => Ok(result?),
            Some(Err(error)) => Err(self.propose_error(&error, started)),
            None => Err(self.timeout_error(started)),
        }
    }

    /// Awaits a request that has just started, up to the request timeout.
    fn with_request_timeout<F: Future>(
        &self,
        started: Instant,
        request: Pin<&mut F>,
    ) -> impl Future<Output = Option<F::Output>> {
        let deadline = started + self.config.request_timeout();
        self.deadlines
            .wait(started.into(), deadline.into(), request)
    }

    fn propose_error(&self, error: &ProposeError, started: Instant) -> ServerError {
        match error {
            // etcd also waits for a leader until the timeout and returns the same error.
            ProposeError::NoLeader | ProposeError::Timeout => self.timeout_error(started),
            ProposeError::TooManyRequests => ServerError::TooManyRequests,
            ProposeError::DiskFull => ServerError::DiskFull,
            ProposeError::Behind(fault) => (*fault).into(),
            ProposeError::LastVoter => ServerError::NotEnoughStartedMembers,
            ProposeError::Superseded | ProposeError::TermOver => ServerError::LeaderChanged,
            ProposeError::LeaderLost => ServerError::TimeoutDueToLeaderFail,
            ProposeError::Stopped | ProposeError::Removed => ServerError::Stopped,
            other => ServerError::Other(format!("etcdserver: {other}")),
        }
    }

    /// The error for a request that started at `started` and timed out.
    pub(super) fn timeout_error(&self, started: Instant) -> ServerError {
        if let Some(fault) = self.fault().filter(|fault| *fault != Fault::Damaged) {
            return ServerError::from(fault);
        }
        let elapsed = started.elapsed();
        let is_connected = |id: MemberId| {
            id == self.id()
                || self
                    .transport
                    .active_since(id)
                    .is_some_and(|active_since| active_since.elapsed() >= elapsed)
        };
        let status = self.node.status();
        let connected_since_start = match status.leader {
            None => true,
            Some(leader) if leader != self.id() => is_connected(leader),
            Some(_) => {
                let members = self.reader.members();
                let voters: Vec<_> = members.iter().filter(|member| !member.is_learner).collect();
                voters.iter().filter(|voter| is_connected(voter.id)).count() > voters.len() / 2
            }
        };
        timeouts::error(
            started,
            *self.leader_elected.lock(),
            self.config.election_timeout(),
            connected_since_start,
        )
    }

    /// The response for `/version`.
    pub fn versions(&self) -> Versions {
        let cluster = self.reader.cluster_version();
        Versions::new(self.config.server_version, cluster, self.storage_version())
    }

    /// Whether this member is the leader.
    pub fn is_leader(&self) -> bool {
        self.node.status().leader == Some(self.id())
    }
}

impl ServerBackend for RunningMember {
    fn header(&self) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.ids.cluster_id.0,
            member_id: self.ids.node_id.0,
            revision: 0,
            raft_term: self.node.status().term,
        }
    }

    fn status(&self) -> Status {
        self.node.status()
    }

    fn has_or_expects_leader(&self) -> bool {
        self.node.status().leader.is_some() || self.node.expects_leader()
    }

    fn fault(&self) -> Option<Fault> {
        self.node.health().borrow().fault()
    }

    fn is_queuing_proposals(&self) -> bool {
        self.node.holds_proposals()
    }

    fn disk_is_full(&self) -> bool {
        self.node.disk_is_full()
    }

    fn is_learner(&self) -> bool {
        let membership = self.reader.membership();
        membership
            .member(self.id())
            .is_some_and(|member| member.is_learner)
    }

    fn reader(&self) -> &Reader {
        &self.reader
    }

    fn storage_version(&self) -> Option<Version> {
        // An upgrade takes effect in the database immediately; only a downgrade has to wait for a snapshot.
        reported_storage_version((*self.data_version.lock()).max(self.reader.cluster_version()))
    }

    fn offload(&self) -> &Offload {
        &self.offload
    }

    fn deadlines(&self) -> &Deadlines {
        &self.deadlines
    }

    fn watch_hub(&self) -> &WatchHub {
        &self.watch_hub
    }

    fn authentication(&self) -> &Authentication {
        &self.authentication
    }

    // Not an `async fn`, which would keep the proposal in memory for as long as its result is awaited.
    fn propose_as(
        &self,
        user: Identity,
        proposal: Request,
    ) -> impl Future<Output = Result<Response>> + Send {
        let id = self.request_ids.next();
        let is_urgent = limits::is_urgent(&proposal);
        self.submit_with_urgency(id, proposal.encode(&user.header(id)), is_urgent)
    }

    async fn wait_linearizable(&self) -> Result<()> {
        let started = Instant::now();
        match self
            .with_request_timeout(started, pin!(self.node.read_index()))
            .await
        {
            Some(Ok(index)) => {
                let elapsed = started.elapsed();
                static TRACES: Sampler = Sampler::new();
                if elapsed > TRACED_AFTER && TRACES.takes(started + elapsed) {
                    let applied = self.node.status().applied;
                    let detail = format!("readStateIndex:{index}; appliedIndex:{applied}; ");
                    trace("linearizableReadLoop", &detail, elapsed);
                }
                Ok(())
            }
            Some(Err(ReadError::TooManyRequests)) => Err(ServerError::TooManyRequests),
            Some(Err(ReadError::Behind(fault))) => Err(ServerError::from(fault)),
            Some(Err(ReadError::Stopped)) => Err(ServerError::Stopped),
            Some(Err(_)) | None => Err(self.timeout_error(started)),
        }
    }

    async fn move_leader(&self, to: MemberId) -> Result<()> {
        let is_voter = self
            .reader
            .member(to)
            .is_some_and(|member| !member.is_learner);
        if !is_voter {
            return Err(ServerError::BadLeaderTransferee);
        }
        let started = Instant::now();
        let leader = self.node.status().leader.unwrap_or_default();
        tracing::info!(
            local_member_id = %self.id(), current_leader_member_id = %leader, transferee_member_id = %to,
            "leadership transfer starting"
        );
        let mut leadership = self.node.leadership();
        let transfer = async {
            match self.node.transfer_leadership(to).await {
                Ok(()) => {}
                Err(TransferError::NotLeader) => return Err(ServerError::NotLeader),
                Err(TransferError::NotVoter(_)) => return Err(ServerError::BadLeaderTransferee),
                Err(_) => return Err(ServerError::Stopped),
            }
            if leadership
                .wait_for(|current| current.leader == Some(to))
                .await
                .is_err()
            {
                return Err(ServerError::Stopped);
            }
            tracing::info!(
                local_member_id = %self.id(), old_leader_member_id = %leader, new_leader_member_id = %to,
                took = duration::format(started.elapsed()), "leadership transfer finished"
            );
            Ok(())
        };
        match timeout(self.config.request_timeout(), transfer).await {
            Ok(outcome) => outcome,
            Err(_) => Err(ServerError::TimeoutLeaderTransfer),
        }
    }
}
