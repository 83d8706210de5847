//! Decides how a process starts. [`decide`] is a pure function of the configuration, the data directory and what the
//! peers report. `self_healing` and `members_file` hold the safety rules of the two modes, and `admission` those that
//! apply between starting Raft and serving clients.
//!
//! Invariant: a missing response never justifies a bootstrap, a new member ID or setting files aside.

pub(super) mod admission;
pub(super) mod members_file;
pub(super) mod self_healing;

use std::{path::PathBuf, time::Duration};

use kvstore::membership::Member;
use node_config::Config;
use raft_node::wal::Metadata;
use transport_core::{ClusterId, MemberId};

use super::{
    data::{DataState, Finding},
    data_dir::HealingRecord,
    error::HealError,
    list::MemberList,
    report::{JoinRequest, State},
    view::ClusterView,
};

/// What is on disk, and what this process remembers about it.
#[derive(Default)]
pub(super) struct LocalState {
    pub data: DataState,
    /// The IDs in the WAL, if any part of it is readable.
    pub wal_ids: Option<Metadata>,
    /// The IDs of the member that last ran in this process.
    pub last_run_ids: Option<Metadata>,
    /// The record of an unfinished healing or join.
    pub record: Option<HealingRecord>,
    /// Whether a healing is under way, and has already passed the limit of one a day.
    pub is_healing: bool,
    /// How long ago the last healing started, and the file that records it.
    pub last_healing: Option<(Duration, PathBuf)>,
    /// The snapshot that a member saved when its files were deleted while it ran.
    pub rescue_snapshot: Option<PathBuf>,
}

/// What the other members report, in the form that the mode collects it.
pub(super) enum Peers<'a> {
    SelfHealing(&'a self_healing::Observation),
    MembersFile(&'a members_file::Observation),
}

/// What the process does next.
#[derive(Debug)]
pub(super) enum NextStep {
    /// Open the existing files, and start on them if they are usable.
    Restart,
    /// Create an empty cluster with the members of this list, or else with those of the flags.
    Bootstrap(Option<MemberList>),
    /// Create a cluster with the members of this list from a snapshot.
    Restore(PathBuf, MemberList),
    /// Start with an empty log under IDs that the cluster already has. The members are the peers to connect to.
    Join(Metadata, Vec<Member>),
    /// Take one step towards a new member ID.
    Heal(HealStep),
    /// Ask again later. Holds the state to report to the listed members, and the reason.
    Wait(State, String),
    Exit(HealError),
}

/// A step of [`NextStep::Heal`].
#[derive(Debug)]
pub(super) enum HealStep {
    /// Ask the leader for a new ID, as every new member of a list does. The number is the size of its database.
    RequestNewId(JoinRequest, u64),
    /// Set aside the files of this member, which is about to be replaced.
    SetAside(ClusterId, MemberId, ClusterView),
    RemoveOld(MemberId, ClusterView),
    AddLearner(HealingRecord, ClusterView),
    /// The replacement has run before and has lost its data too, so it must be replaced in turn.
    StartOver,
}

pub(super) fn decide(config: &Config, local: &LocalState, peers: &Peers<'_>) -> NextStep {
    let step = match peers {
        _ if matches!(local.data, DataState::Unopened) => Ok(NextStep::Restart),
        Peers::SelfHealing(observation) => self_healing::decide(config, local, observation),
        Peers::MembersFile(observation) => members_file::decide(config, local, observation),
    };
    step.unwrap_or_else(NextStep::Exit)
}

fn wait(reason: impl Into<String>) -> NextStep {
    NextStep::Wait(State::Waiting, reason.into())
}

fn pinned_cluster(config: &Config) -> Option<ClusterId> {
    config.healing.as_ref()?.cluster_id
}

impl LocalState {
    pub(super) fn finding(&self) -> Option<&Finding> {
        match &self.data {
            DataState::Corrupt(finding) => Some(finding),
            _ => None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        matches!(self.data, DataState::Empty)
    }

    /// Returns the cluster that `--self-heal-cluster-id` or the files name. It takes precedence over any response.
    pub(super) fn cluster(&self, config: &Config) -> Result<Option<ClusterId>, HealError> {
        // An interrupted bootstrap leaves an empty WAL. With a members file, its random cluster ID is never used again.
        let owner = self
            .wal_ids
            .filter(|_| !(self.is_empty() && config.has_members_file()));
        let recorded = self
            .record
            .as_ref()
            .map(|record| ClusterId(record.cluster_id));
        let stored = owner
            .or(self.last_run_ids)
            .map(|ids| ids.cluster_id)
            .or(recorded);
        match (pinned_cluster(config), stored) {
            (Some(configured), Some(stored)) if configured != stored => {
                Err(HealError::OtherCluster { configured, stored })
            }
            (configured, stored) => Ok(configured.or(stored)),
        }
    }

    /// Refuses to heal twice in a short time, since a faulty disk or a server bug would keep corrupting the data.
    fn check_interval(&self, config: &Config) -> Result<(), HealError> {
        match (self.last_healing.clone(), &config.healing) {
            (Some((elapsed, path)), Some(settings))
                if elapsed < settings.interval && !self.is_healing =>
            {
                Err(HealError::Again { ago: elapsed, path })
            }
            _ => Ok(()),
        }
    }
}
