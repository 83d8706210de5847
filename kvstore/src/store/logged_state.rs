//! Reconstructs the membership and raft configuration from the raft log, using its snapshot and the entries after it.
//!
//! etcd before 3.6 validates configuration changes against the membership in the log, which it calls the v2 store. The
//! database may disagree with that membership. For example, etcd 3.5.1 to 3.5.19 writes a member's row when the member
//! is added and never updates it, so a promoted learner is still recorded as a learner, with its original URLs.
//! Likewise, a backup restored by etcd 3.4 still contains rows for the old cluster's members.

use transport_core::raftpb::{
    ConfChange, ConfChangeType, ConfState, Entry, EntryType, Snapshot, decode_conf_change,
};

use crate::{
    apply::{Effect, decode, may_affect_cluster},
    backend::Batch,
    membership::{Membership, MembershipEvent},
    v2store::{self, V2StoreError},
};

/// The membership and raft configuration after a given entry.
pub(crate) struct LoggedState {
    pub membership: Membership,
    pub conf_state: ConfState,
}

impl LoggedState {
    /// Replays `entries` on top of `snapshot`. Returns `None` if the snapshot has neither a v2store document nor a
    /// configuration.
    ///
    /// `stored_membership` is the database's membership after the last entry, and shows which member additions were
    /// accepted. The log alone cannot show this, because the decision depended on `--max-learners`, which may have
    /// changed since.
    pub(super) fn replay(
        snapshot: Option<&Snapshot>,
        entries: &[Entry],
        stored_membership: &Membership,
    ) -> Result<Option<LoggedState>, V2StoreError> {
        let mut state = LoggedState {
            membership: Membership::default(),
            conf_state: ConfState::default(),
        };
        if let Some(snapshot) = snapshot {
            if snapshot.data.is_empty() {
                return Ok(LoggedState::without_document(
                    snapshot,
                    entries,
                    stored_membership,
                ));
            }
            let metadata = snapshot.metadata.clone().unwrap_or_default();
            state.conf_state = metadata.conf_state.unwrap_or_default();
            state.membership = v2store::parse(&snapshot.data)?;
            state.membership.promote(&state.conf_state);
            let is_voter = |id| {
                state
                    .membership
                    .member(id)
                    .is_some_and(|member| !member.is_learner)
            };
            for member in stored_membership
                .members()
                .filter(|member| member.is_learner && is_voter(member.id))
            {
                tracing::warn!(member = %member.id, "Syncing member in v3store");
            }
        }
        for entry in entries {
            if entry.kind() == Some(EntryType::ConfChange) {
                // The entry has been applied before, so it is well-formed.
                if let Ok(change) = decode_conf_change(entry.data.clone()) {
                    state.apply_conf_change(&change, stored_membership);
                }
            } else if may_affect_cluster(&entry.data) {
                state.apply_cluster_update(entry);
            }
        }
        Ok(Some(state))
    }

    /// Handles a snapshot that has no v2store document, either because etcd 3.8 wrote it or because its file is
    /// missing. The members are then taken from the database. The raft configuration is still taken from the log,
    /// because after `etcdutl snapshot restore` the database holds the old cluster's configuration.
    fn without_document(
        snapshot: &Snapshot,
        entries: &[Entry],
        stored_membership: &Membership,
    ) -> Option<LoggedState> {
        let mut conf_state = snapshot.metadata.as_ref()?.conf_state.clone()?;
        let changes = entries
            .iter()
            .filter(|entry| entry.kind() == Some(EntryType::ConfChange))
            .filter_map(|entry| decode_conf_change(entry.data.clone()).ok());
        for change in changes {
            let is_member = stored_membership.member(change.node_id.into()).is_some();
            let was_accepted = match change.kind() {
                Some(ConfChangeType::RemoveNode) => !is_member,
                Some(ConfChangeType::AddLearnerNode) => {
                    is_member && !conf_state.voters.contains(&change.node_id)
                }
                _ => is_member,
            };
            if was_accepted {
                conf_state = conf_state.after(&change);
            }
        }
        Some(LoggedState {
            membership: stored_membership.clone(),
            conf_state,
        })
    }

    fn apply_conf_change(&mut self, change: &ConfChange, stored_membership: &Membership) {
        let id = change.node_id.into();
        let was_rejected = self.membership.member(id).is_none()
            && stored_membership.member(id).is_none()
            && !stored_membership.is_removed(id);
        if was_rejected {
            return;
        }
        if stored_membership.member(id).is_some() {
            // The database contains this member, so if the log removed it earlier, `--force-new-cluster` has added it
            // back.
            self.membership.clear_removal(id, &mut Batch::default());
        }
        let Ok(event) = self.membership.apply(change, &mut Batch::default()) else {
            return;
        };
        self.conf_state = self.conf_state.after(change);
        if let MembershipEvent::Promoted { id } = event {
            // These messages match etcd 3.6, because operators search for them after upgrading from 3.5.
            if stored_membership
                .member(id)
                .is_some_and(|member| member.is_learner)
            {
                tracing::info!(
                    promoted_member_id = %id,
                    "Forcibly apply member promotion request in v3store"
                )
            } else {
                tracing::info!(
                    promoted_member_id = %id,
                    "ignore already promoted member in v3store"
                )
            }
        }
    }

    /// Applies an entry that sets the cluster version or the attributes of a member.
    fn apply_cluster_update(&mut self, entry: &Entry) {
        let membership = &mut self.membership;
        // The entry has been applied before, so it is well-formed. The member may have been removed since.
        match decode(&entry.data).and_then(|decoded| decoded.effect()) {
            Ok(Effect::ClusterVersion(version)) => {
                if let Ok(version) = version.parse() {
                    membership.set_cluster_version(version, &mut Batch::default());
                }
            }
            Ok(Effect::Attributes {
                member,
                name,
                client_urls,
            }) => {
                let batch = &mut Batch::default();
                let _ = membership.set_attributes(member.into(), name, client_urls, batch);
            }
            _ => {}
        }
    }
}
