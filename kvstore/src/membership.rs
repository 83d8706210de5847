//! The cluster's membership as replicated state: members, removed members, cluster version, downgrade.
//!
//! Every member validates a configuration change when applying it. Raft treats a rejected change as a no-op. [`json`]
//! implements the format in which members are exchanged and stored.
//!
//! Invariant: a removed member's ID is never reused within its cluster, no two members share a peer URL, and all
//! members reach the same decision on an entry (etcd: server/etcdserver/api/membership/cluster.go).

pub mod json;
mod member;

use std::collections::{BTreeMap, BTreeSet};

use transport_core::{
    MemberId,
    raftpb::{ConfChange, ConfChangeType, ConfState},
};

use self::json::Context;
pub use self::member::Member;
use crate::{
    backend::{ALL_ROWS, BackendError, Batch, Bucket, View},
    error::ApplyError,
    version::{BACKEND_MEMBERSHIP_SINCE, Version},
};

const CLUSTER_VERSION: &[u8] = b"clusterVersion";
const DOWNGRADE: &[u8] = b"downgrade";
/// The value of all rows in bucket `members_removed`.
const REMOVED: &[u8] = b"removed";

/// The cluster's current and removed members, its version, and any downgrade in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    members: BTreeMap<MemberId, Member>,
    removed: BTreeSet<MemberId>,
    cluster_version: Option<Version>,
    /// The target version of a downgrade in progress.
    downgrade: Option<String>,
}

/// The reason that a configuration change was rejected. The messages match those that etcd returns to clients.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// The ID belongs to a removed member.
    #[error("etcdserver: member not found")]
    IdRemoved,
    /// No member has this ID.
    #[error("etcdserver: member not found")]
    IdNotFound,
    /// A member with this ID already exists.
    #[error("etcdserver: member ID already exist")]
    IdExists,
    /// Another member has one of the peer URLs.
    #[error("etcdserver: Peer URLs already exists")]
    PeerUrlExists,
    /// The member to promote is not a learner.
    #[error("etcdserver: can only promote a learner member")]
    NotLearner,
    /// The cluster already has the maximum number of learners.
    #[error("etcdserver: too many learner members in cluster")]
    TooManyLearners,
    /// The member to remove is the only voter. etcd crashes on such a change, but a raft log may still contain one.
    #[error("etcdserver: re-configuration failed due to not enough started members")]
    LastVoter,
    /// The change is malformed. No member proposes such a change, and etcd crashes on one.
    #[error("malformed configuration change: {0}")]
    Malformed(String),
}

impl MembershipError {
    /// Returns the equivalent [`ApplyError`] for the proposer, or `None` if this error should be reported as it is.
    pub fn to_apply_error(&self) -> Option<ApplyError> {
        Some(match self {
            MembershipError::IdRemoved | MembershipError::IdNotFound => ApplyError::MemberNotFound,
            MembershipError::IdExists => ApplyError::MemberExists,
            MembershipError::PeerUrlExists => ApplyError::PeerUrlExists,
            MembershipError::NotLearner => ApplyError::MemberNotLearner,
            MembershipError::TooManyLearners => ApplyError::TooManyLearners,
            MembershipError::LastVoter | MembershipError::Malformed(_) => return None,
        })
    }
}

/// The result of a configuration change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipEvent {
    /// A member was added.
    Added {
        /// The member's ID.
        id: MemberId,
        /// The member's peer URLs.
        urls: Vec<String>,
        /// Whether the member is a learner.
        learner: bool,
    },
    /// A learner became a voter.
    Promoted {
        /// The member's ID.
        id: MemberId,
    },
    /// The peer URLs of a member were changed.
    Updated {
        /// The member's ID.
        id: MemberId,
        /// The new URLs.
        urls: Vec<String>,
    },
    /// A member was removed.
    Removed {
        /// The member's ID.
        id: MemberId,
    },
}

/// A member that was never added has published its attributes, which means that the local state has diverged from the
/// rest of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("member {0} has published its attributes, but was never added")]
pub struct UnknownMember(pub MemberId);

impl Membership {
    /// Loads the membership from the `members`, `members_removed` and `cluster` buckets.
    pub fn load(view: &dyn View) -> Result<Membership, BackendError> {
        let mut membership = Membership::default();
        for_each_member_row(view, Bucket::Members, |id, row| {
            let member = Member {
                id,
                ..json::parse_member(row)?
            };
            membership.members.insert(id, member);
            Ok(())
        })?;
        for_each_member_row(view, Bucket::MembersRemoved, |id, _| {
            membership.removed.insert(id);
            Ok(())
        })?;
        if let Some(row) = view.get(Bucket::Cluster, CLUSTER_VERSION)? {
            let version = String::from_utf8_lossy(&row).parse();
            membership.cluster_version =
                Some(version.map_err(|error| corrupt_row_error(CLUSTER_VERSION, error))?);
        }
        if let Some(row) = view.get(Bucket::Cluster, DOWNGRADE)? {
            membership.downgrade =
                json::parse_downgrade(&row).map_err(|error| corrupt_row_error(DOWNGRADE, error))?;
        }
        Ok(membership)
    }

    /// Merges the membership from a database with the membership from a v2store document at the same entry.
    ///
    /// Before cluster version 3.6, the document is authoritative. From 3.6, the database is authoritative, except that
    /// learner promotions may be missing from it and are taken from the document (etcd:
    /// server/etcdserver/api/membership/cluster.go, `SyncLearnerPromotionIfNeeded`).
    pub fn merge(database: Membership, document: Option<Membership>) -> Membership {
        let Some(document) = document else {
            return database;
        };
        let is_document_authoritative = database
            .cluster_version
            .is_none_or(|version| version < BACKEND_MEMBERSHIP_SINCE);
        if !is_document_authoritative {
            let mut merged = database;
            for (id, member) in &mut merged.members {
                member.is_learner &= document.member(*id).is_none_or(|member| member.is_learner);
            }
            return merged;
        }
        let mut merged = Membership {
            cluster_version: document.cluster_version.or(database.cluster_version),
            // The v2store document does not record downgrades.
            downgrade: database.downgrade,
            ..document
        };
        for (id, member) in &mut merged.members {
            // The database may already hold the name that a member was added with. The document only has a name once
            // the member has published it.
            let stored = database.members.get(id);
            if let Some(stored) = stored.filter(|_| !member.has_published()) {
                member.name.clone_from(&stored.name);
                member.client_urls.clone_from(&stored.client_urls);
            }
        }
        merged
    }

    /// Derives the raft configuration from the members. This is needed because etcd 3.4 does not store it.
    pub(crate) fn conf_state(&self) -> ConfState {
        let member_ids = |is_learner| {
            let members = self.members.values();
            let matching = members.filter(|member| member.is_learner == is_learner);
            matching.map(|member| member.id.0).collect()
        };
        ConfState {
            voters: member_ids(false),
            learners: member_ids(true),
            ..ConfState::default()
        }
    }

    /// Promotes every member that the raft configuration lists as a voter.
    pub(crate) fn promote(&mut self, conf_state: &ConfState) {
        for voter in &conf_state.voters {
            if let Some(member) = self.members.get_mut(&MemberId(*voter)) {
                member.is_learner = false;
            }
        }
    }

    pub(crate) fn new(
        members: impl IntoIterator<Item = Member>,
        removed: impl IntoIterator<Item = MemberId>,
        cluster_version: Option<Version>,
    ) -> Membership {
        Membership {
            members: members
                .into_iter()
                .map(|member| (member.id, member))
                .collect(),
            removed: removed.into_iter().collect(),
            cluster_version,
            downgrade: None,
        }
    }

    /// Adds to `batch` the changes that turn the backend rows of `self` into those of `target`.
    pub(crate) fn write_diff(&self, target: &Membership, batch: &mut Batch) {
        for id in self
            .members
            .keys()
            .filter(|id| !target.members.contains_key(id))
        {
            batch.delete(Bucket::Members, row_key(*id));
        }
        for id in self.removed.difference(&target.removed) {
            batch.delete(Bucket::MembersRemoved, row_key(*id));
        }
        for (id, member) in &target.members {
            if self.members.get(id) != Some(member) {
                write_member(member, batch);
            }
        }
        for id in target.removed.difference(&self.removed) {
            batch.put(Bucket::MembersRemoved, row_key(*id), REMOVED);
        }
        match target.cluster_version {
            Some(version) if self.cluster_version != Some(version) => write_version(version, batch),
            None if self.cluster_version.is_some() => {
                batch.delete(Bucket::Cluster, CLUSTER_VERSION)
            }
            _ => {}
        }
    }

    /// Validates a configuration change. `max_learners` must be the same on all members.
    pub fn validate(
        &self,
        change: &ConfChange,
        max_learners: usize,
    ) -> Result<(), MembershipError> {
        self.evaluate(change, max_learners).map(drop)
    }

    /// Applies a change that [`Self::validate`] has accepted.
    pub fn apply(
        &mut self,
        change: &ConfChange,
        batch: &mut Batch,
    ) -> Result<MembershipEvent, MembershipError> {
        // `validate` has checked the number of learners.
        let (event, context) = self.evaluate(change, usize::MAX)?;
        match &event {
            MembershipEvent::Added { id, .. } => {
                write_member(&context, batch);
                self.members.insert(*id, context);
            }
            MembershipEvent::Promoted { id } => {
                self.update_member(*id, batch, |member| member.is_learner = false);
            }
            MembershipEvent::Updated { id, urls } => {
                self.update_member(*id, batch, |member| member.peer_urls.clone_from(urls));
            }
            MembershipEvent::Removed { id } => {
                self.members.remove(id);
                self.removed.insert(*id);
                batch.delete(Bucket::Members, row_key(*id));
                batch.put(Bucket::MembersRemoved, row_key(*id), REMOVED);
            }
        }
        Ok(event)
    }

    /// Validates a change, checking the rules in the same order as etcd. Returns the resulting event and the member
    /// described by the change's context.
    fn evaluate(
        &self,
        change: &ConfChange,
        max_learners: usize,
    ) -> Result<(MembershipEvent, Member), MembershipError> {
        let id = MemberId(change.node_id);
        if self.is_removed(id) {
            return Err(MembershipError::IdRemoved);
        }
        let kind = ConfChangeType::try_from(change.change_type).map_err(|_| {
            malformed(format!(
                "the configuration change has the unexpected type {}",
                change.change_type
            ))
        })?;
        if kind == ConfChangeType::RemoveNode {
            let is_voter = !self.require_member(id)?.is_learner;
            let mut other_members = self.members.values().filter(|member| member.id != id);
            if is_voter && other_members.all(|member| member.is_learner) {
                return Err(MembershipError::LastVoter);
            }
            return Ok((MembershipEvent::Removed { id }, Member::default()));
        }
        let is_update = kind == ConfChangeType::UpdateNode;
        if is_update {
            self.require_member(id)?;
        }
        let Context { member, is_promote } =
            json::parse_context(&change.context).map_err(|error| malformed(error.to_string()))?;
        let urls = member.peer_urls.clone();
        let learner = member.is_learner;
        let event = if is_update {
            self.check_urls_unused(id, &urls)?;
            MembershipEvent::Updated { id, urls }
        } else if is_promote {
            if !self.require_member(id)?.is_learner {
                return Err(MembershipError::NotLearner);
            }
            MembershipEvent::Promoted { id }
        } else {
            if self.members.contains_key(&id) {
                return Err(MembershipError::IdExists);
            }
            self.check_urls_unused(id, &urls)?;
            let learners = self.members.values().filter(|member| member.is_learner);
            let adds_learner = kind == ConfChangeType::AddLearnerNode && learner;
            if adds_learner && learners.count() >= max_learners {
                return Err(MembershipError::TooManyLearners);
            }
            MembershipEvent::Added { id, urls, learner }
        };
        if member.id != id {
            return Err(malformed(format!(
                "the configuration change is for member {id}, but its context describes member {}",
                member.id
            )));
        }
        Ok((event, member))
    }

    fn require_member(&self, id: MemberId) -> Result<&Member, MembershipError> {
        self.member(id).ok_or(MembershipError::IdNotFound)
    }

    /// Checks that no member other than `id` uses any of the URLs.
    fn check_urls_unused(&self, id: MemberId, urls: &[String]) -> Result<(), MembershipError> {
        let mut other_members = self.members.values().filter(|member| member.id != id);
        if other_members.any(|member| member.peer_urls.iter().any(|url| urls.contains(url))) {
            return Err(MembershipError::PeerUrlExists);
        }
        Ok(())
    }

    fn update_member(&mut self, id: MemberId, batch: &mut Batch, update: impl FnOnce(&mut Member)) {
        if let Some(member) = self.members.get_mut(&id) {
            update(member);
            write_member(member, batch);
        }
    }

    /// Sets the attributes that a member has published. Does nothing if the member has since been removed.
    ///
    /// # Errors
    /// Returns an error if the member was never added, which means that the local state is inconsistent.
    pub fn set_attributes(
        &mut self,
        id: MemberId,
        name: String,
        client_urls: Vec<String>,
        batch: &mut Batch,
    ) -> Result<(), UnknownMember> {
        if !self.members.contains_key(&id) && !self.is_removed(id) {
            return Err(UnknownMember(id));
        }
        self.update_member(id, batch, |member| {
            member.name = name;
            member.client_urls = client_urls;
        });
        Ok(())
    }

    /// Allows a removed member to be added again. Returns whether the member had been removed.
    pub(crate) fn clear_removal(&mut self, id: MemberId, batch: &mut Batch) -> bool {
        let was_removed = self.removed.remove(&id);
        if was_removed {
            batch.delete(Bucket::MembersRemoved, row_key(id));
        }
        was_removed
    }

    /// Sets the cluster version.
    pub fn set_cluster_version(&mut self, version: Version, batch: &mut Batch) {
        self.cluster_version = Some(version);
        write_version(version, batch);
    }

    /// Sets the target version of a downgrade; `None` ends the downgrade.
    pub fn set_downgrade(&mut self, target: Option<String>, batch: &mut Batch) {
        batch.put(
            Bucket::Cluster,
            DOWNGRADE,
            json::encode_downgrade(target.as_deref()),
        );
        self.downgrade = target;
    }

    /// Returns the members in ascending ID order.
    pub fn members(&self) -> impl ExactSizeIterator<Item = &Member> {
        self.members.values()
    }

    /// Looks up a member by ID.
    pub fn member(&self, id: MemberId) -> Option<&Member> {
        self.members.get(&id)
    }

    /// Returns whether the member has been removed, in which case its ID cannot be reused.
    pub fn is_removed(&self, id: MemberId) -> bool {
        self.removed.contains(&id)
    }

    /// Returns the IDs of removed members in ascending order.
    pub fn removed(&self) -> impl ExactSizeIterator<Item = MemberId> {
        self.removed.iter().copied()
    }

    /// Returns the cluster version, or `None` until it is set.
    pub fn cluster_version(&self) -> Option<Version> {
        self.cluster_version
    }

    /// Returns the target version of a downgrade in progress.
    pub fn downgrade(&self) -> Option<&str> {
        self.downgrade.as_deref()
    }
}

fn malformed(reason: String) -> MembershipError {
    MembershipError::Malformed(reason)
}

fn corrupt_row_error(row: &[u8], error: impl std::fmt::Display) -> BackendError {
    BackendError::Damaged(format!("row {}: {error}", String::from_utf8_lossy(row)))
}

fn row_key(id: MemberId) -> String {
    id.to_string()
}

fn write_member(member: &Member, batch: &mut Batch) {
    batch.put(Bucket::Members, row_key(member.id), json::member(member));
}

fn write_version(version: Version, batch: &mut Batch) {
    batch.put(Bucket::Cluster, CLUSTER_VERSION, version.to_string());
}

/// Visits the rows of a bucket whose keys are member IDs.
fn for_each_member_row(
    view: &dyn View,
    bucket: Bucket,
    mut visit: impl FnMut(MemberId, &[u8]) -> Result<(), serde_json::Error>,
) -> Result<(), BackendError> {
    view.try_for_each_row(bucket, ALL_ROWS, |key, row| {
        let id = String::from_utf8_lossy(key).parse();
        visit(id.map_err(|error| corrupt_row_error(key, error))?, row)
            .map_err(|error| corrupt_row_error(key, error))
    })
}

#[cfg(test)]
mod tests;
