//! Node configuration.
//!
//! Invariant: every queue in this crate is bounded by a field of [`NodeConfig`].

use std::time::Duration;

use transport_core::{ClusterId, MemberId, metrics::SharedRecorder};

/// Configuration of a [`Node`](crate::Node). [`NodeConfig::new`] sets etcd's defaults (etcd:
/// server/etcdserver/raft.go, `raftConfig`; server/embed/config.go).
///
/// ```
/// # use std::time::Duration;
/// # use raft_node::{ClusterId, MemberId, NodeConfig};
/// let mut config = NodeConfig::new(MemberId(1), ClusterId(7));
/// config.tick = Duration::from_millis(50);
/// assert_eq!(config.election_timeout(), Duration::from_millis(500));
/// ```
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// This member's ID.
    pub id: MemberId,
    /// The cluster ID. Startup fails if the log belongs to another cluster.
    pub cluster_id: ClusterId,
    /// Duration of one raft tick. It corresponds to etcd's heartbeat interval.
    pub tick: Duration,
    /// Number of ticks without hearing from a leader before a member may start an election.
    pub election_ticks: usize,
    /// Number of ticks between a leader's heartbeats.
    pub heartbeat_ticks: usize,
    /// Whether a candidate runs a pre-vote round before it increments its term.
    pub pre_vote: bool,
    /// Maximum size of the entries in one append message, in bytes. A larger entry is sent on its own.
    pub append_bytes_max: u64,
    /// Maximum number of append messages in flight to one follower.
    pub appends_in_flight_max: usize,
    /// Maximum size of a batch of committed entries passed to the state machine, in bytes.
    pub committed_bytes_max: u64,
    /// Maximum size of the uncommitted entries in a leader's log, in bytes. If exceeded, proposals are rejected.
    pub uncommitted_bytes_max: u64,
    /// Maximum size of the incoming messages queued for the raft task, in bytes. If exceeded,
    /// [`step`](crate::Node::step) waits.
    ///
    /// A leader keeps at most half this many bytes of entries in flight to each follower. Configure the transport's
    /// queue with the same size.
    pub inbox_bytes_max: usize,
    /// Maximum size of the local proposals queued for raft, in bytes. If exceeded, proposals are rejected.
    pub proposal_bytes_max: usize,
    /// Maximum number of local proposals awaiting a result. If exceeded, proposals are rejected.
    pub proposals_max: usize,
    /// Maximum size of the committed but unapplied entries, in bytes. If exceeded, incoming appends are dropped.
    pub apply_backlog_bytes_max: usize,
    /// Maximum size of the received entries that are not yet durable, plus the responses waiting on them, in bytes. If
    /// exceeded, incoming appends are dropped.
    pub wal_backlog_bytes_max: usize,
    /// Maximum total size of a follower's entries that wait for the WAL, the state machine or a snapshot, in bytes. If
    /// exceeded, incoming appends are dropped. At least twice `snapshot_bytes` is used. By default, there is no limit.
    pub follower_bytes_max: u64,
    /// Maximum number of linearizable reads awaiting their read index. If exceeded, reads are rejected.
    pub reads_max: usize,
    /// Maximum number of committed but unapplied entries. If exceeded, proposals are rejected. etcd:
    /// server/etcdserver/v3_server.go, `maxGapBetweenApplyAndCommitIndex`.
    pub commit_gap_max: u64,
    /// Number of applied entries that triggers a snapshot.
    pub snapshot_count: u64,
    /// Log size, in bytes, that triggers a snapshot.
    pub snapshot_bytes: u64,
    /// Number of entries preceding a snapshot that are kept for slow followers. A follower that returns with a
    /// shorter log gets a snapshot.
    pub catch_up_entries: u64,
    /// Maximum size of the entries that are kept in memory for slow followers, in bytes. Older ones are read from the
    /// WAL.
    pub catch_up_bytes: u64,
    /// How long a WAL write may take before the disk is reported as [stalled](crate::Fault). This limit applies only
    /// while the other members are committing faster; otherwise, the limit is `request_timeout`.
    ///
    /// This is also how long an unhealthy member may be missing a committed entry before it is reported as
    /// [behind](crate::Health::Behind).
    pub disk_stall_max: Duration,
    /// How long a proposal waits for a leader, or for a former leader to pass it on, and how long a read waits for its
    /// read index.
    pub request_timeout: Duration,
    /// How long to wait for a response before retrying a ReadIndex request.
    pub read_retry: Duration,
    /// How long the leader may delay a new commit index in order to piggyback it on the next append.
    pub commit_delay: Duration,
    /// Random seed for election timeouts, and for the number that identifies this process in its reads and forwarded
    /// proposals. It must differ at every start. `None` uses the system's random source.
    pub seed: Option<u64>,
    /// The recorder that metrics are registered with. Defaults to the global recorder of the `metrics` crate, if any.
    pub recorder: SharedRecorder,
}

const MIB: usize = 1 << 20;

impl NodeConfig {
    /// Creates a configuration with etcd's defaults: 100 ms ticks, an election timeout of 10 ticks, and pre-vote
    /// enabled.
    pub fn new(id: MemberId, cluster_id: ClusterId) -> Self {
        NodeConfig {
            id,
            cluster_id,
            tick: Duration::from_millis(100),
            election_ticks: 10,
            heartbeat_ticks: 1,
            pre_vote: true,
            append_bytes_max: MIB as u64,
            appends_in_flight_max: 512,
            committed_bytes_max: 4 * MIB as u64,
            uncommitted_bytes_max: 256 * MIB as u64,
            inbox_bytes_max: 64 * MIB,
            proposal_bytes_max: 256 * MIB,
            proposals_max: 100_000,
            apply_backlog_bytes_max: 128 * MIB,
            wal_backlog_bytes_max: 128 * MIB,
            follower_bytes_max: u64::MAX,
            reads_max: 100_000,
            commit_gap_max: 5_000,
            snapshot_count: 10_000,
            snapshot_bytes: 128 * MIB as u64,
            catch_up_entries: 5_000,
            catch_up_bytes: 64 * MIB as u64,
            disk_stall_max: Duration::from_secs(1),
            request_timeout: Duration::from_secs(7),
            read_retry: Duration::from_millis(500),
            commit_delay: Duration::from_millis(2),
            seed: None,
            recorder: SharedRecorder::default(),
        }
    }

    /// Returns the minimum time without a leader before an election may start.
    pub fn election_timeout(&self) -> Duration {
        self.tick * u32::try_from(self.election_ticks).unwrap_or(u32::MAX)
    }
}
