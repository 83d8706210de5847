//! The state that all of the driver's components share: the raft-rs node, the settings and the pending effects.

use std::sync::Arc;

use raft::{Config, RaftLog, RawNode, StateRole};
use transport_core::{
    MemberId,
    raftpb::{Message, UnsupportedField},
};

use super::logger::logger;
use crate::{
    Health, Leadership, NodeConfig, ProposeError, ReadError,
    log::Log,
    messages::{ApplyTask, FileTask, Requester, WalTask},
    metrics::Metrics,
    transport::IsRemoved,
};

/// Work for the other loops.
///
/// The order within each list matters, the order between lists does not: committed entries are returned only when
/// they are durable.
#[derive(Default)]
pub(crate) struct Effects {
    pub send: Vec<Message>,
    pub wal: Vec<WalTask>,
    pub apply: Vec<ApplyTask>,
    pub files: Vec<FileTask>,
    pub failed_proposals: Vec<(Requester, ProposeError)>,
    /// Tickets of reads, with their index.
    pub confirmed_reads: Vec<(u64, u64)>,
    pub failed_reads: Vec<(u64, ReadError)>,
    pub leadership: Option<Leadership>,
    pub health: Option<Health>,
    /// Why the node cannot continue.
    pub fatal: Option<String>,
}

/// The context through which a component queries and modifies raft, and emits effects.
pub(super) struct Context {
    pub raw_node: RawNode<Log>,
    pub config: NodeConfig,
    pub is_removed: IsRemoved,
    pub metrics: Arc<Metrics>,
    pub effects: Effects,
}

impl Context {
    pub(super) fn new(
        config: NodeConfig,
        log: Log,
        applied: u64,
        is_removed: IsRemoved,
        metrics: Arc<Metrics>,
    ) -> raft::Result<Self> {
        Ok(Context {
            raw_node: RawNode::new(&raft_config(&config, applied), log, &logger(config.id))?,
            config,
            is_removed,
            metrics,
            effects: Effects::default(),
        })
    }

    pub(super) fn id(&self) -> MemberId {
        self.config.id
    }

    pub(super) fn term(&self) -> u64 {
        self.raw_node.raft.term
    }

    pub(super) fn log(&self) -> &RaftLog<Log> {
        &self.raw_node.raft.raft_log
    }

    pub(super) fn is_leader(&self) -> bool {
        self.raw_node.raft.state == StateRole::Leader
    }

    pub(super) fn leader(&self) -> Option<MemberId> {
        let leader = self.raw_node.raft.leader_id;
        (leader != raft::INVALID_ID).then_some(MemberId(leader))
    }

    /// Returns whether another member is known to be the leader.
    pub(super) fn is_following(&self) -> bool {
        self.leader().is_some_and(|leader| leader != self.id())
    }

    /// Returns whether raft would append or forward a proposal. It drops them without a leader and during a transfer.
    pub(super) fn accepts_proposals(&self) -> bool {
        self.leader().is_some() && self.raw_node.raft.lead_transferee.is_none()
    }

    /// Returns each member's match index, or nothing if this member is not the leader.
    pub(super) fn progress(&self) -> Vec<(MemberId, u64)> {
        if !self.is_leader() {
            return Vec::new();
        }
        let prs = self.raw_node.raft.prs();
        let is_member =
            |id| prs.conf().voters().contains(id) || prs.conf().learners().contains(&id);
        let members = prs.iter().filter(|(id, _)| is_member(**id));
        members.map(|(id, p)| (MemberId(*id), p.matched)).collect()
    }

    /// Drops the messages that are addressed to removed members.
    pub(super) fn without_removed(&self, mut messages: Vec<Message>) -> Vec<Message> {
        messages.retain(|message| message.to != 0 && !(self.is_removed)(MemberId(message.to)));
        messages
    }

    /// Converts messages or entries to etcd's types. An unsupported field is fatal, because dropping it would make
    /// members diverge. This crate never sets such a field.
    pub(super) fn convert<T, U: TryFrom<T, Error = UnsupportedField>>(
        &mut self,
        items: Vec<T>,
    ) -> Vec<U> {
        let converted: Result<_, _> = items.into_iter().map(U::try_from).collect();
        converted.unwrap_or_else(|error| {
            self.fatal(error);
            Vec::new()
        })
    }

    /// Shuts the node down. Only the first reason is kept.
    pub(super) fn fatal(&mut self, reason: impl ToString) {
        self.effects.fatal.get_or_insert_with(|| reason.to_string());
    }
}

fn raft_config(config: &NodeConfig, applied: u64) -> Config {
    Config {
        id: config.id.0,
        election_tick: config.election_ticks,
        heartbeat_tick: config.heartbeat_ticks,
        applied,
        // raft-rs only probes, and `flow` adds the entries.
        max_size_per_msg: 0,
        max_inflight_msgs: config.appends_in_flight_max,
        max_committed_size_per_ready: config.committed_bytes_max,
        max_uncommitted_size: config.uncommitted_bytes_max,
        check_quorum: true,
        pre_vote: config.pre_vote,
        // The `commits` module decides when followers learn the commit index.
        skip_bcast_commit: true,
        ..Config::default()
    }
}
