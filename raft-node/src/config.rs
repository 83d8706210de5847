//! The configuration of a node.
//!
//! Invariant: a field of [`NodeConfig`] bounds each queue of this crate.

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
    /// This member's id.
    pub id: MemberId,
    /// The cluster's id. A start fails if the log belongs to another cluster.
    pub cluster_id: ClusterId,
    /// Length of a tick; etcd's heartbeat interval.
    pub tick: Duration,
    /// Ticks without a leader after which a member may start an election.
    pub election_ticks: usize,
    /// Ticks between two heartbeats of a leader.
    pub heartbeat_ticks: usize,
    /// Whether a candidate asks for pre-votes before it increases its term.
    pub pre_vote: bool,
    /// Largest size of the entries in one append, in bytes. A larger entry is sent alone.
    pub append_bytes_max: u64,
    /// Appends that may be in flight to one follower.
    pub appends_in_flight_max: usize,
    /// Largest batch of committed entries for the state machine, in bytes.
    pub committed_bytes_max: u64,
    /// Bytes of uncommitted entries in a leader's log. Above this, proposals are refused.
    pub uncommitted_bytes_max: u64,
    /// Bytes of received messages that wait for the raft task. Above this, [`step`](crate::Node::step) waits.
    ///
    /// A leader has at most half as many bytes of entries in flight to one follower. Give the transport a queue of this size.
    pub inbox_bytes_max: usize,
    /// Bytes of local proposals that wait for raft. Above this, proposals are refused.
    pub proposal_bytes_max: usize,
    /// Local proposals that wait for their result. Above this, proposals are refused.
    pub proposals_max: usize,
    /// Bytes of committed entries that are not applied yet. Above this, received appends are dropped.
    pub apply_backlog_bytes_max: usize,
    /// Bytes of received entries that are not durable yet, and of the answers that wait for them. Above this, received appends are dropped.
    pub wal_backlog_bytes_max: usize,
    /// Linearizable reads that wait for their index. Above this, reads are refused.
    pub reads_max: usize,
    /// Committed entries that are not applied yet. Above this, proposals are refused. etcd:
    /// server/etcdserver/v3_server.go, `maxGapBetweenApplyAndCommitIndex`.
    pub commit_gap_max: u64,
    /// Applied entries after which the node takes a snapshot.
    pub snapshot_count: u64,
    /// Bytes of log after which the node takes a snapshot.
    pub snapshot_bytes: u64,
    /// Entries before a snapshot that stay in memory for slow followers.
    pub catch_up_entries: u64,
    /// Bytes of such entries. For a follower that is catching up, the log in memory may grow to eight times as much.
    pub catch_up_bytes: u64,
    /// A write of the log that takes longer is a [trouble](crate::Trouble) if the other members commit faster. Otherwise it
    /// may take `request_timeout`. A member with a trouble is [behind](crate::Health::Behind) once it has lacked a committed
    /// entry for this time.
    pub disk_stall_max: Duration,
    /// How long a proposal waits for a leader, and a read for its index.
    pub request_timeout: Duration,
    /// After this time, an unanswered read index request is repeated.
    pub read_retry: Duration,
    /// How long a new commit index may wait for an append that takes it to the followers.
    pub commit_delay: Duration,
    /// Seed of election timeouts and read contexts; `None` uses the system's randomness.
    pub seed: Option<u64>,
    /// Where metrics are registered. By default this is the global recorder of the `metrics` crate, if there is one.
    pub recorder: SharedRecorder,
}

const MIB: usize = 1 << 20;

impl NodeConfig {
    /// etcd's defaults: ticks of 100 ms, elections after 10 ticks, pre-vote on.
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

    /// Largest log in memory that is kept for followers that catch up: 512 MiB by default.
    pub(crate) fn kept_bytes_max(&self) -> u64 {
        self.catch_up_bytes.saturating_mul(8)
    }

    /// The shortest time without a leader after which an election may start.
    pub fn election_timeout(&self) -> Duration {
        self.tick * u32::try_from(self.election_ticks).unwrap_or(u32::MAX)
    }
}
