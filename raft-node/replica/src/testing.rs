//! Test utilities for applications: an in-process cluster and a snapshot checker. Requires the `test-util` feature.

mod check;
mod network;

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use futures_util::FutureExt;
use raft_node::{MemberId, disk::fault::FaultDisk};
use tokio::time::{Instant, sleep};

pub use self::check::check_snapshots;
use self::network::Network;
use crate::{
    bootstrap,
    builder::Builder,
    error::{Error, ErrorKind},
    replica::Replica,
    settings::Origin,
    state::Application,
};

/// How long the cluster waits for a leader or a membership change.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// An in-process cluster of real members with an in-memory network and in-memory disks. Member IDs start at 1.
///
/// The election timeout is 200 ms and a snapshot is taken every 20 commands, so that even short tests exercise
/// elections and snapshots. A member that is more than 5 commands behind a snapshot receives that snapshot. Members use
/// threads and real time, so do not pause tokio's clock.
///
/// The methods panic if a member does not exist, fails to start, or is not ready within a minute.
///
/// ```
/// # use std::io::{self, Read, Write};
/// # use raft_node_replica::{Codec, Replicated};
/// # #[derive(Default)]
/// # struct Counter(u64);
/// # impl Replicated for Counter {
/// #     type Command = u64;
/// #     type Output = u64;
/// #     fn apply(&mut self, amount: u64) -> u64 { self.0 += amount; self.0 }
/// #     fn snapshot(&self, writer: &mut dyn Write) -> io::Result<()> { self.0.encode(writer) }
/// #     fn restore(reader: &mut dyn Read) -> io::Result<Self> { u64::decode(reader).map(Counter) }
/// # }
/// use raft_node_replica::testing::Cluster;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), raft_node_replica::Error> {
/// let mut cluster = Cluster::start(3, |_| Counter::default()).await;
/// cluster.cut(1);
/// let two = cluster.replica(2);
/// assert_eq!(two.propose_once(two.token(), 5).await?, 5);
///
/// cluster.power_loss(2).await;
/// cluster.heal();
/// assert_eq!(cluster.replica(1).read(|counter| counter.0).await?, 5);
/// cluster.restart(2).await;
/// cluster.stop().await;
/// # Ok(())
/// # }
/// ```
pub struct Cluster<S: Application> {
    new_state: Box<dyn Fn(MemberId) -> S + Send + Sync>,
    configure: Box<dyn Fn(Builder<S>) -> Builder<S> + Send + Sync>,
    network: Network,
    machines: BTreeMap<MemberId, Machine<S>>,
}

struct Machine<S: Application> {
    disk: FaultDisk,
    origin: Origin,
    /// `None` while the member is down.
    replica: Option<Replica<S>>,
}

impl<S: Application> Cluster<S> {
    /// Starts `voters` members and waits for a leader. `new_state` is called to create the state each time a member
    /// starts.
    pub async fn start(
        voters: u64,
        new_state: impl Fn(MemberId) -> S + Send + Sync + 'static,
    ) -> Self {
        Cluster::start_with(voters, new_state, |builder| builder).await
    }

    /// Like [`start`](Cluster::start), but `configure` can override settings such as the timeout.
    pub async fn start_with(
        voters: u64,
        new_state: impl Fn(MemberId) -> S + Send + Sync + 'static,
        configure: impl Fn(Builder<S>) -> Builder<S> + Send + Sync + 'static,
    ) -> Self {
        let mut cluster = Cluster {
            new_state: Box::new(new_state),
            configure: Box::new(configure),
            network: Network::default(),
            machines: BTreeMap::new(),
        };
        let initial_members: Vec<_> = (1..=voters)
            .map(MemberId)
            .map(|id| (id, network::url(id)))
            .collect();
        for (id, _) in &initial_members {
            cluster
                .add_machine(*id, Origin::Bootstrap(initial_members.clone()))
                .await;
        }
        cluster.leader().await;
        cluster
    }

    /// Returns a handle to a running member. Get a new handle after the member restarts.
    pub fn replica(&self, id: impl Into<MemberId>) -> Replica<S> {
        let id = id.into();
        let replica = self
            .machines
            .get(&id)
            .and_then(|machine| machine.replica.clone());
        replica.unwrap_or_else(|| panic!("member {} is down or does not exist", id.0))
    }

    /// Waits for a leader that a majority confirms, and returns it.
    pub async fn leader(&self) -> Replica<S> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            for replica in self
                .machines
                .values()
                .filter_map(|machine| machine.replica.as_ref())
            {
                let is_leader = || replica.status().leader == Some(replica.id());
                let confirming_read =
                    tokio::time::timeout(POLL_INTERVAL * 20, replica.read(|_| ()));
                if is_leader() && confirming_read.await == Ok(Ok(())) && is_leader() {
                    return replica.clone();
                }
            }
            assert!(Instant::now() < deadline, "no leader within {TIMEOUT:?}");
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Partitions a member from all the others. You can still call its methods.
    pub fn cut(&self, id: impl Into<MemberId>) {
        let id = id.into();
        assert!(
            self.machines.contains_key(&id),
            "member {} does not exist",
            id.0
        );
        self.network.isolate(id);
    }

    /// Heals all partitions.
    pub fn heal(&self) {
        self.network.heal();
    }

    /// Simulates a power loss. The member loses an arbitrary part of its unsynced data, and stays down until
    /// [`restart`](Cluster::restart). The storage of an `OnDisk` state is not affected.
    pub async fn power_loss(&mut self, id: impl Into<MemberId>) {
        let id = id.into();
        let was_isolated = self.network.isolate(id);
        let machine = self.machine(id);
        machine.disk = machine.disk.crash();
        self.shut_down(id).await;
        if !was_isolated {
            self.network.reconnect(id);
        }
    }

    /// Starts a member from its disk. If it is running, it is stopped cleanly first.
    pub async fn restart(&mut self, id: impl Into<MemberId>) -> Replica<S> {
        let id = id.into();
        self.shut_down(id).await;
        let (connector, listener) = self.network.join(id);
        let mut builder = Replica::builder(id, "/replica")
            .listen(network::url(id))
            .network(Arc::new(connector), listener)
            .disk(self.machine(id).disk.clone())
            .segment_bytes(64 << 10)
            .election_timeout(Duration::from_millis(200))
            .timeout(Duration::from_secs(30))
            .snapshot_after(20, u64::MAX)
            .catch_up_commands(5);
        builder.settings.origin = self.machine(id).origin.clone();
        // These disks never stall, but a thread may be delayed for a long time on a busy machine.
        builder.settings.disk_stall_max = TIMEOUT;
        let start_result = (self.configure)(builder).start((self.new_state)(id)).await;
        let replica =
            start_result.unwrap_or_else(|error| panic!("member {} does not start: {error}", id.0));
        self.machine(id).replica.insert(replica).clone()
    }

    /// Adds a learner with the next free ID and starts it.
    pub async fn add_learner(&mut self) -> Replica<S> {
        let id = MemberId(self.machines.len() as u64 + 1);
        let deadline = Instant::now() + TIMEOUT;
        while let Err(error) = self.leader().await.add_learner(id, network::url(id)).await {
            let is_rejected = matches!(
                error,
                Error {
                    kind: ErrorKind::Refused(_),
                    ..
                }
            );
            assert!(
                !is_rejected && Instant::now() < deadline,
                "member {} is not added: {error}",
                id.0
            );
        }
        let peer_urls = self.machines.keys().copied().map(network::url).collect();
        self.add_machine(id, Origin::Join(peer_urls)).await
    }

    /// Checks that all running members have the same state, which detects a nondeterministic `apply`. This waits until
    /// they have applied the same entries, so heal all partitions and stop proposing first.
    ///
    /// States are compared by their [hashes](crate::Replicated::state_hash). If the state provides no hash, this
    /// compares how often each byte value occurs in the members' snapshots, which does not detect values that have only
    /// swapped places.
    pub async fn compare_states(&self) -> Result<(), String> {
        let deadline = Instant::now() + TIMEOUT;
        self.leader().await;
        loop {
            let checksums = self
                .checksums(|state| Some(bootstrap::fingerprint(state, 0).ok()?.0))
                .await;
            if checksums.len() == self.running_replicas().count()
                && checksums.is_sorted_by(|a, b| a.1 == b.1)
            {
                return check_equal(&checksums);
            } else if Instant::now() > deadline {
                return Err("the members do not get to the same index, or `snapshot` fails".into());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn running_replicas(&self) -> impl Iterator<Item = Replica<S>> {
        let replicas = self
            .machines
            .values()
            .filter_map(|machine| machine.replica.clone());
        replicas.filter(|replica| replica.wait_for_shutdown().now_or_never().is_none())
    }

    /// Returns the ID, applied index and state checksum of each member that has applied its entire log.
    async fn checksums(&self, checksum: impl Fn(&S) -> Option<u64>) -> Vec<(u64, u64, u64)> {
        let mut checksums = Vec::new();
        for replica in self.running_replicas() {
            let applied = replica.status().applied;
            if let Ok(Some(checksum)) = replica.read_local(&checksum).await
                && (replica.status().applied, replica.status().last_index) == (applied, applied)
            {
                checksums.push((replica.id().0, applied, checksum));
            }
        }
        checksums
    }

    /// Stops all members. Panics if a member has failed, for example because the application panicked, or if two
    /// members have different [hashes](crate::Replicated::state_hash) at the same index.
    pub async fn stop(self) {
        let hashes = self.checksums(|state| state.hash_to_compare().ok()?).await;
        check_equal(&hashes).unwrap_or_else(|difference| panic!("{difference}"));
        for (id, machine) in self.machines {
            if let Some(replica) = machine.replica
                && let Err(error) = replica.close().await
            {
                panic!("member {}: {error}", id.0);
            }
        }
    }

    async fn add_machine(&mut self, id: MemberId, origin: Origin) -> Replica<S> {
        let disk = FaultDisk::new(rand::random());
        self.machines.insert(
            id,
            Machine {
                disk,
                origin,
                replica: None,
            },
        );
        self.restart(id).await
    }

    async fn shut_down(&mut self, id: MemberId) {
        if let Some(replica) = self.machine(id).replica.take() {
            // After a power loss, the member's last write fails.
            let _ = replica.close().await;
        }
    }

    fn machine(&mut self, id: MemberId) -> &mut Machine<S> {
        let machine = self.machines.get_mut(&id);
        machine.unwrap_or_else(|| panic!("member {} does not exist", id.0))
    }
}

fn check_equal(checksums: &[(u64, u64, u64)]) -> Result<(), String> {
    for (id, index, checksum) in checksums {
        if let Some((other, ..)) = checksums
            .iter()
            .find(|other| other.1 == *index && other.2 != *checksum)
        {
            return Err(format!(
                "the states of members {id} and {other} differ at index {index}: `apply` is not deterministic, or `restore` loses data"
            ));
        }
    }
    Ok(())
}

impl<S: Application> fmt::Debug for Cluster<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map()
            .entries(
                self.machines
                    .iter()
                    .map(|(id, machine)| (id, &machine.replica)),
            )
            .finish()
    }
}
