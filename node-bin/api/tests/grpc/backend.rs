//! A member without Raft: proposals are applied to a real store immediately, and tests can inject failures.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use kvstore::{
    ApplyError, LeaseChange, Reader, Request, Response, SharedRecorder, Store, StoreConfig,
    auth::{Identity, password::COST_MIN},
    backend::bolt::BoltBackend,
    lease::{Lessor, Renewal},
    membership::{Member, json},
    pb::{
        etcdserverpb::{
            InternalRaftRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, RequestHeader,
            ResponseHeader,
        },
        membershippb::ClusterVersionSetRequest,
    },
    watch::WatchHub,
};
use node_admission::offload::Offload;
use node_auth::{Authentication, Tokens, passwords::Passwords};
use node_config::{AuthToken, Url};
use node_member_core::{
    backend::{LeaseBackend, MembershipBackend, ServerBackend},
    deadlines::Deadlines,
    error::ServerError,
};
use node_upkeep::watchers;
use parking_lot::Mutex;
use prost::Message;
use raft_node::{Role, Status};
use testkit::{internal, raftpb};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use transport_core::{
    ClusterId, MemberId,
    raftpb::{ConfChangeType, ConfState},
};

use super::disk::TestDisk;

pub(crate) const CLUSTER: ClusterId = ClusterId(0xc1);
pub(crate) const MEMBER: MemberId = MemberId(0xa1);
pub(crate) const TERM: u64 = 4;

/// Largest entry in bytes; larger ones fail with `RequestTooLarge`.
pub(crate) const MAX_REQUEST_BYTES: usize = 100_000;

pub(crate) struct TestMember {
    store: Mutex<(Store, u64)>,
    reader: Reader,
    pub disk: TestDisk,
    offload: Offload,
    deadlines: Deadlines,
    watch_hub: WatchHub,
    lessor: Mutex<Lessor>,
    pub leader: AtomicU64,
    pub learner: AtomicBool,
    /// Errors for the next proposals, reads and leadership transfers.
    pub failures: Mutex<VecDeque<ServerError>>,
    /// Each proposal needs a permit.
    pub gate: Semaphore,
    waiting: AtomicUsize,
    pub max_waiting: AtomicUsize,
    pub reads: AtomicUsize,
    pub authentication: Authentication,
    last_entry: Mutex<Bytes>,
}

impl TestMember {
    pub(crate) fn new() -> Arc<TestMember> {
        TestMember::with_recorder(SharedRecorder::default(), "simple")
    }

    /// `recorder` receives the store's metrics; `tokens` is the value of `--auth-token`.
    pub(crate) fn with_recorder(recorder: SharedRecorder, tokens: &str) -> Arc<TestMember> {
        TestMember::with_offload(Offload::start().unwrap(), recorder, tokens)
    }

    pub(crate) fn with_offload(
        offload: Offload,
        recorder: SharedRecorder,
        tokens: &str,
    ) -> Arc<TestMember> {
        let tokens = AuthToken::parse(tokens).unwrap();
        let tokens = Tokens::new(&tokens, Duration::from_secs(300)).unwrap();
        let config = StoreConfig {
            member_id: MEMBER,
            recorder,
            ..StoreConfig::new("unused")
        };
        let disk = TestDisk::default();
        let backend = BoltBackend::with_disk(disk.clone(), 1 << 20).unwrap();
        let mut store = Store::open_on(config, Arc::new(backend)).unwrap();
        store.defer_reads(|_| true);
        let initial_member = Member {
            id: MEMBER,
            name: "first".into(),
            peer_urls: vec!["http://127.0.0.1:2380".into()],
            client_urls: vec![],
            is_learner: false,
        };
        add_member(&mut store, 1, &initial_member).unwrap();
        let reader = store.reader();
        let watch_hub = store.watch_hub();
        let mut lessor = Lessor::new(Duration::ZERO, false);
        lessor.promote(Instant::now(), TERM, []);
        let member = Arc::new(TestMember {
            lessor: Mutex::new(lessor),
            store: Mutex::new((store, 2)),
            reader,
            disk,
            offload,
            deadlines: Deadlines::default(),
            watch_hub,
            leader: AtomicU64::new(MEMBER.0),
            learner: AtomicBool::new(false),
            failures: Mutex::default(),
            gate: Semaphore::new(Semaphore::MAX_PERMITS),
            waiting: AtomicUsize::new(0),
            max_waiting: AtomicUsize::new(0),
            reads: AtomicUsize::new(0),
            authentication: Authentication {
                tokens: Arc::new(tokens),
                passwords: Passwords::new(COST_MIN, Duration::from_secs(20)),
            },
            last_entry: Mutex::default(),
        });
        tokio::spawn(watchers::drive(member.clone(), CancellationToken::new()));
        member
    }

    pub(crate) fn applied_index(&self) -> u64 {
        self.store.lock().1 - 1
    }

    pub(crate) fn waiting(&self) -> usize {
        self.waiting.load(SeqCst)
    }

    /// Applies a request that no gRPC service proposes.
    pub(crate) fn apply(&self, request: InternalRaftRequest) -> Result<Response, ApplyError> {
        let header = RequestHeader {
            id: 1,
            ..request.header.clone().unwrap_or_default()
        };
        let request = InternalRaftRequest {
            header: Some(header),
            ..request
        };
        self.apply_data(request.encode_to_vec().into())
    }

    pub(crate) fn set_cluster_version(&self, version: &str) {
        let set = ClusterVersionSetRequest {
            ver: version.into(),
        };
        let request = internal!(cluster_version_set = set);
        self.apply(request).unwrap();
    }

    /// The data of the last applied entry.
    pub(crate) fn last_entry(&self) -> Bytes {
        self.last_entry.lock().clone()
    }

    fn apply_data(&self, data: Bytes) -> Result<Response, ApplyError> {
        *self.last_entry.lock() = data.clone();
        let (store, index) = &mut *self.store.lock();
        let applied = store.apply(*index, TERM, &data).unwrap();
        *index += 1;
        if let Some(side_effect) = &applied.side_effect {
            self.authentication.tokens.apply(side_effect);
        }
        store.publish().unwrap();
        let mut lessor = self.lessor.lock();
        match applied.leases {
            Some(LeaseChange::Granted { id, ttl_s }) => lessor.granted(Instant::now(), id, ttl_s),
            Some(LeaseChange::Revoked(id)) => lessor.revoked(id),
            _ => {}
        }
        applied.outcome
    }

    pub(crate) fn flush(&self) {
        self.store.lock().0.flush().unwrap();
    }

    fn take_injected_failure(&self) -> Result<(), ServerError> {
        self.failures.lock().pop_front().map_or(Ok(()), Err)
    }

    fn change_membership(
        &self,
        kind: ConfChangeType,
        id: MemberId,
        context: Vec<u8>,
    ) -> Result<Vec<Member>, ServerError> {
        self.take_injected_failure()?;
        let (store, index) = &mut *self.store.lock();
        let outcome = apply_conf_change(store, *index, kind, id, context);
        *index += 1;
        outcome.map_err(ServerError::Apply)?;
        Ok(store.reader().members())
    }
}

fn add_member(store: &mut Store, index: u64, member: &Member) -> Result<(), ApplyError> {
    let kind = if member.is_learner {
        ConfChangeType::AddLearnerNode
    } else {
        ConfChangeType::AddNode
    };
    apply_conf_change(store, index, kind, member.id, json::member(member))
}

fn apply_conf_change(
    store: &mut Store,
    index: u64,
    kind: ConfChangeType,
    id: MemberId,
    context: Vec<u8>,
) -> Result<(), ApplyError> {
    let change = raftpb::conf_change(0, kind, id.0, context);
    let outcome = store.conf_change(index, &change);
    store
        .set_conf_state(index, TERM, &ConfState::default())
        .unwrap();
    store.publish().unwrap();
    outcome
        .map(drop)
        .map_err(|error| error.to_apply_error().unwrap())
}

/// Counts a proposal as waiting until this is dropped.
struct WaitingGuard<'a>(&'a TestMember);

impl<'a> WaitingGuard<'a> {
    fn new(member: &'a TestMember) -> Self {
        let count = member.waiting.fetch_add(1, SeqCst) + 1;
        member.max_waiting.fetch_max(count, SeqCst);
        WaitingGuard(member)
    }
}

impl Drop for WaitingGuard<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, SeqCst);
    }
}

impl ServerBackend for TestMember {
    fn header(&self) -> ResponseHeader {
        ResponseHeader {
            cluster_id: CLUSTER.0,
            member_id: MEMBER.0,
            revision: 0,
            raft_term: TERM,
        }
    }

    fn status(&self) -> Status {
        let leader = self.leader.load(SeqCst);
        let applied_index = self.store.lock().1 - 1;
        Status {
            id: MEMBER,
            leader: (leader != 0).then_some(MemberId(leader)),
            term: TERM,
            role: Role::Leader,
            committed: applied_index,
            applied: applied_index,
            last_index: applied_index,
            snapshot_index: 0,
            log_lost: false,
        }
    }

    fn is_learner(&self) -> bool {
        self.learner.load(SeqCst)
    }

    fn reader(&self) -> &Reader {
        &self.reader
    }

    fn deadlines(&self) -> &Deadlines {
        &self.deadlines
    }

    fn offload(&self) -> &Offload {
        &self.offload
    }

    fn watch_hub(&self) -> &WatchHub {
        &self.watch_hub
    }

    fn authentication(&self) -> &Authentication {
        &self.authentication
    }

    async fn propose_as(&self, user: Identity, proposal: Request) -> Result<Response, ServerError> {
        self.take_injected_failure()?;
        let _waiting = WaitingGuard::new(self);
        drop(self.gate.acquire().await.unwrap());
        let data = proposal.encode(&user.header(7));
        if data.len() > MAX_REQUEST_BYTES {
            return Err(ServerError::RequestTooLarge);
        }
        Ok(self.apply_data(data)?)
    }

    async fn wait_linearizable(&self) -> Result<(), ServerError> {
        self.reads.fetch_add(1, SeqCst);
        self.take_injected_failure()
    }

    async fn move_leader(&self, transferee: MemberId) -> Result<(), ServerError> {
        self.take_injected_failure()?;
        if self
            .reader
            .member(transferee)
            .is_none_or(|member| member.is_learner)
        {
            return Err(ServerError::BadLeaderTransferee);
        }
        self.leader.store(transferee.0, SeqCst);
        Ok(())
    }
}

impl LeaseBackend for TestMember {
    async fn renew_lease(&self, id: i64) -> Result<i64, ServerError> {
        self.take_injected_failure()?;
        match self.lessor.lock().renew(Instant::now(), id) {
            Renewal::Renewed { ttl_s } => Ok(ttl_s),
            _ => Err(ApplyError::LeaseNotFound.into()),
        }
    }

    async fn lease_time_to_live(
        &self,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, ServerError> {
        let LeaseTimeToLiveRequest { id, keys } = request;
        self.take_injected_failure()?;
        let table = self.reader.leases();
        let table = table.read();
        let remaining = self.lessor.lock().remaining(Instant::now(), id);
        Ok(LeaseTimeToLiveResponse {
            header: None,
            id,
            ttl: remaining.ok_or(ApplyError::LeaseNotFound)?.as_secs() as i64,
            granted_ttl: table.get(id).unwrap().granted_s,
            keys: if keys { table.keys(id) } else { Vec::new() },
        })
    }

    fn lease_ids(&self) -> Vec<i64> {
        let mut expiries = self.lessor.lock().expiries();
        expiries.sort_unstable();
        expiries.into_iter().map(|(_, id)| id).collect()
    }

    fn next_lease_id(&self) -> i64 {
        77
    }
}

impl MembershipBackend for TestMember {
    async fn member_add(
        &self,
        peer_urls: Vec<Url>,
        is_learner: bool,
    ) -> Result<(Member, Vec<Member>), ServerError> {
        let member = Member {
            id: MemberId(0xb0 + peer_urls.len() as u64),
            peer_urls: peer_urls.iter().map(Url::to_string).collect(),
            is_learner,
            name: String::new(),
            client_urls: vec![],
        };
        let kind = if is_learner {
            ConfChangeType::AddLearnerNode
        } else {
            ConfChangeType::AddNode
        };
        let members = self.change_membership(kind, member.id, json::member(&member))?;
        Ok((member, members))
    }

    async fn member_remove(&self, id: MemberId) -> Result<Vec<Member>, ServerError> {
        self.change_membership(ConfChangeType::RemoveNode, id, vec![])
    }

    async fn member_update(
        &self,
        id: MemberId,
        peer_urls: Vec<Url>,
    ) -> Result<Vec<Member>, ServerError> {
        let member = Member {
            id,
            peer_urls: peer_urls.iter().map(Url::to_string).collect(),
            is_learner: false,
            name: String::new(),
            client_urls: vec![],
        };
        self.change_membership(ConfChangeType::UpdateNode, id, json::member(&member))
    }

    async fn member_promote(
        &self,
        id: MemberId,
        _: Option<&[u8]>,
    ) -> Result<Vec<Member>, ServerError> {
        self.change_membership(ConfChangeType::AddNode, id, json::promotion(id))
    }
}
