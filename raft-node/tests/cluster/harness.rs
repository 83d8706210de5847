//! Clusters of real nodes in one process, with threads and log files. Messages are passed in memory.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use raft_node::{
    DurableLog, DurableLogOptions, Node, NodeConfig, ProposeError, Role, StartError, Transport,
    disk::{Disk, fault::FaultDisk},
    wal::{Metadata, Prepare},
};
pub(crate) use testkit::wait::until;
use transport_core::{
    ClusterId, MemberId,
    raftpb::{ConfChange, Message},
};

use super::machine::{Machine, MachineDisk, State};

pub(crate) const CLUSTER: ClusterId = ClusterId(0xc1);
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The network: delivers messages between members.
#[derive(Default)]
pub(crate) struct Network {
    nodes: Mutex<HashMap<u64, (Node<u64>, MachineDisk)>>,
    cut_links: Mutex<BTreeSet<(u64, u64)>>,
    removed: Mutex<BTreeSet<u64>>,
}

impl Network {
    fn target(&self, message: &Message) -> Option<(Node<u64>, MachineDisk)> {
        let a = message.from.min(message.to);
        let b = message.from.max(message.to);
        if lock(&self.cut_links).contains(&(a, b)) {
            return None;
        }
        lock(&self.nodes).get(&message.to).cloned()
    }

    /// Cuts all links of a member, or restores them.
    pub(crate) fn isolate(&self, id: u64, is_isolated: bool) {
        let mut cut_links = lock(&self.cut_links);
        for other in (1..=9).filter(|other| *other != id) {
            let pair = (id.min(other), id.max(other));
            if is_isolated {
                cut_links.insert(pair);
            } else {
                cut_links.remove(&pair);
            }
        }
    }
}

/// The transport of one member.
pub(crate) struct TestTransport {
    network: Arc<Network>,
    local_node: OnceLock<Node<u64>>,
}

impl Transport<State> for TestTransport {
    fn send(&self, messages: Vec<Message>) {
        for message in messages {
            if let Some((node, _)) = self.network.target(&message) {
                // The message is lost if the member's inbox is full or the member has stopped.
                let _ = node.try_step(message);
            }
        }
    }

    fn send_snapshot(&self, message: Message, image: State) {
        let to = MemberId(message.to);
        let is_delivered = self.network.target(&message).is_some_and(|(node, disk)| {
            lock(&disk.bodies).insert(image.applied.0, image);
            node.try_step(message).is_ok()
        });
        if let Some(local_node) = self.local_node.get() {
            local_node.report_snapshot(to, is_delivered);
        }
    }

    fn is_removed(&self, id: MemberId) -> bool {
        lock(&self.network.removed).contains(&id.0)
    }
}

/// A member, running or stopped.
pub(crate) struct Member {
    pub id: u64,
    pub node: Node<u64>,
    pub machine: MachineDisk,
    pub published: Arc<Mutex<State>>,
    dir: PathBuf,
}

pub(crate) struct Cluster {
    pub network: Arc<Network>,
    pub members: BTreeMap<u64, Member>,
    pub snapshot_count: u64,
    dir: tempfile::TempDir,
    next_id: AtomicU64,
}

impl Cluster {
    /// Creates a cluster of `members` members that use real files.
    pub(crate) fn new(members: u64) -> Self {
        Cluster::with_disks(members, 1_000_000, &|_| Arc::new(raft_node::disk::RealDisk))
    }

    pub(crate) fn with_disks(
        members: u64,
        snapshot_count: u64,
        disk: &dyn Fn(u64) -> Arc<dyn Disk>,
    ) -> Self {
        let mut cluster = Cluster {
            network: Arc::default(),
            members: BTreeMap::new(),
            snapshot_count,
            dir: tempfile::tempdir().expect("a directory"),
            next_id: AtomicU64::new(1),
        };
        let ids: Vec<u64> = (1..=members).collect();
        let initial_members = ids
            .iter()
            .map(|id| (MemberId(*id), Bytes::from_static(b"{}")));
        let initial_members: Vec<_> = initial_members.collect();
        for id in ids {
            let disk = disk(id);
            let dir = cluster.dir(id, &*disk);
            let mut storage = DurableLog::create(&options(disk.clone(), &dir), metadata(id));
            if let Ok(storage) = &mut storage {
                storage.bootstrap(&initial_members).expect("an empty log");
            }
            let machine = MachineDisk::default();
            let result = cluster.start_node(id, storage.expect("a new log"), machine);
            result.expect("it starts");
        }
        cluster
    }

    /// Starts a member with an empty log, which joins the cluster.
    pub(crate) fn join(&mut self, id: u64) {
        let disk: Arc<dyn Disk> = Arc::new(raft_node::disk::RealDisk);
        let dir = self.dir(id, &*disk);
        let storage = DurableLog::create(&options(disk.clone(), &dir), metadata(id));
        let storage = storage.expect("a new log");
        self.start_node(id, storage, MachineDisk::default())
            .expect("it starts");
    }

    fn dir(&self, id: u64, disk: &dyn Disk) -> PathBuf {
        let dir = self.dir.path().join(id.to_string());
        disk.create_dir(&dir.join("snap")).expect("a directory");
        dir
    }

    fn start_node(
        &mut self,
        id: u64,
        storage: DurableLog,
        machine: MachineDisk,
    ) -> Result<(), StartError> {
        let config = NodeConfig {
            tick: Duration::from_millis(20),
            snapshot_count: self.snapshot_count,
            catch_up_entries: 10,
            request_timeout: Duration::from_secs(5),
            ..NodeConfig::new(MemberId(id), CLUSTER)
        };
        let published = Arc::new(Mutex::new(State::default()));
        let transport = Arc::new(TestTransport {
            network: self.network.clone(),
            local_node: OnceLock::new(),
        });
        let state_machine = Machine::open(machine.clone(), published.clone());
        let node = Node::start(config, storage, state_machine, transport.clone())?;
        assert!(transport.local_node.set(node.clone()).is_ok());
        lock(&self.network.nodes).insert(id, (node.clone(), machine.clone()));
        let dir = self.dir.path().join(id.to_string());
        let member = Member {
            id,
            node,
            machine,
            published,
            dir,
        };
        self.members.insert(id, member);
        Ok(())
    }

    /// Stops a member and removes it from the network.
    pub(crate) async fn stop(&mut self, id: u64) -> Member {
        lock(&self.network.nodes).remove(&id);
        let member = self.members.remove(&id).expect("it runs");
        member.node.stop().await;
        member
    }

    /// Restarts a stopped member from its log on `disk`.
    pub(crate) fn restart(
        &mut self,
        member: Member,
        disk: Arc<dyn Disk>,
    ) -> Result<(), StartError> {
        let storage = DurableLog::open(&options(disk, &member.dir))?;
        self.start_node(member.id, storage, member.machine)
    }

    /// Restarts a stopped member as the only member of its cluster.
    pub(crate) fn force_new_cluster(&mut self, member: Member) -> Result<(), StartError> {
        let disk: Arc<dyn Disk> = Arc::new(raft_node::disk::RealDisk);
        let mut storage = DurableLog::open(&options(disk, &member.dir))?;
        let applied = lock(&member.machine.state).applied.0;
        storage.force_new_cluster(applied, &Bytes::from_static(b"{}"))?;
        self.start_node(member.id, storage, member.machine)
    }

    pub(crate) async fn stop_all(&mut self) {
        for id in self.members.keys().copied().collect::<Vec<_>>() {
            self.stop(id).await;
        }
    }

    pub(crate) fn node(&self, id: u64) -> Node<u64> {
        self.members[&id].node.clone()
    }

    pub(crate) fn next_request_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Proposes an entry through member `id`. Returns its index.
    pub(crate) async fn put(&self, id: u64) -> Result<u64, ProposeError> {
        put(&self.node(id), self.next_request_id()).await
    }

    /// Retries a proposal until it succeeds, because one that was forwarded to a lost leader gets no result.
    pub(crate) async fn put_with_retry(&self, id: u64) -> u64 {
        let node = self.node(id);
        let start = Instant::now();
        loop {
            assert!(start.elapsed() < TIMEOUT, "no result in time");
            let attempt = put(&node, self.next_request_id());
            let result = tokio::time::timeout(Duration::from_millis(500), attempt).await;
            if let Ok(Ok(index)) = result {
                return index;
            }
        }
    }

    /// Proposes a configuration change at the leader, the only member that reports a pending change.
    pub(crate) async fn propose_conf_change(
        &self,
        kind: i32,
        node_id: u64,
        context: &'static [u8],
    ) -> u64 {
        loop {
            let leader = self.leader().await;
            let change = ConfChange {
                id: self.next_request_id(),
                change_type: kind,
                node_id,
                context: Bytes::from_static(context),
            };
            match self.node(leader).propose_conf_change(change).await {
                Ok(index) => return index,
                Err(ProposeError::ConfChangePending) => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                Err(error) => panic!("changing the configuration: {error}"),
            }
        }
    }

    pub(crate) fn remove_from_transport(&self, id: u64) {
        lock(&self.network.removed).insert(id);
    }

    /// Waits until all running members agree on the leader, and returns it.
    pub(crate) async fn leader(&self) -> u64 {
        until("a leader", || {
            let leaders: BTreeSet<_> = self
                .members
                .values()
                .map(|m| m.node.status().leader.map_or(0, |id| id.0))
                .collect();
            let agreed_leader = leaders.first().copied().filter(|_| leaders.len() == 1);
            let role = self.members.get(&agreed_leader?)?.node.status().role;
            agreed_leader.filter(|_| role == Role::Leader)
        })
        .await
    }

    /// Waits until all running members have the same state, and returns it.
    pub(crate) async fn converged_state(&self) -> State {
        until("agreement", || {
            let mut states = self.members.values().map(|m| lock(&m.published).clone());
            let state = states.next().unwrap_or_default();
            states.all(|other| other == state).then_some(state)
        })
        .await
    }
}

pub(crate) async fn put(node: &Node<u64>, request_id: u64) -> Result<u64, ProposeError> {
    let mut data = request_id.to_be_bytes().to_vec();
    data.resize(256, 7);
    node.propose(request_id, data.into()).await
}

pub(crate) fn metadata(id: u64) -> Metadata {
    Metadata {
        node_id: MemberId(id),
        cluster_id: CLUSTER,
    }
}

pub(crate) fn options(disk: Arc<dyn Disk>, dir: &Path) -> DurableLogOptions {
    DurableLogOptions {
        segment_bytes: 1 << 20,
        prepare: Prepare::Inline,
        ..DurableLogOptions::new(disk, dir.join("wal"), dir.join("snap"))
    }
}

pub(crate) fn fault_disks(count: u64) -> BTreeMap<u64, FaultDisk> {
    (1..=count).map(|id| (id, FaultDisk::new(id))).collect()
}

/// A transport that drops all messages.
pub(crate) struct NullTransport;

impl raft_node::Transport<State> for NullTransport {
    fn send(&self, _messages: Vec<Message>) {}
    fn send_snapshot(&self, _message: Message, _image: State) {}
}
