//! The membership and the raft configuration as the log describes them: its snapshot, and the entries after it.
//!
//! Members before 3.6 decide about changes by this state, which etcd calls the v2 store, and the database may differ
//! from it. 3.5.1 to 3.5.19 store a member when it is added and never update its row: a promoted learner remains a
//! learner there, and has its first URLs. A backup restored by 3.4 still has rows of the old cluster's members.

use transport_core::raftpb::{
    ConfChange, ConfChangeType, ConfState, Entry, EntryType, Snapshot, decode_conf_change,
};

use crate::{
    apply::{Effect, concerns_cluster, decode},
    backend::Batch,
    membership::{Membership, MembershipEvent},
    v2store::{self, V2StoreError},
};

/// The state after some entry.
pub(crate) struct LoggedState {
    pub membership: Membership,
    pub conf_state: ConfState,
}

impl LoggedState {
    /// Applies `entries`, which follow `snapshot`. Returns `None` if the snapshot has neither document nor configuration.
    ///
    /// `stored` is the membership in the database after the last entry. It shows which additions were accepted: that
    /// depended on `--max-learners`, which may have changed since.
    pub(super) fn replay(
        snapshot: Option<&Snapshot>,
        entries: &[Entry],
        stored: &Membership,
    ) -> Result<Option<LoggedState>, V2StoreError> {
        let mut logged = LoggedState {
            membership: Membership::default(),
            conf_state: ConfState::default(),
        };
        if let Some(snapshot) = snapshot {
            if snapshot.data.is_empty() {
                return Ok(LoggedState::without_document(snapshot, entries, stored));
            }
            let metadata = snapshot.metadata.clone().unwrap_or_default();
            logged.conf_state = metadata.conf_state.unwrap_or_default();
            logged.membership = v2store::parse(&snapshot.data)?;
            logged.membership.promote(&logged.conf_state);
            let votes = |id| {
                logged
                    .membership
                    .member(id)
                    .is_some_and(|member| !member.is_learner)
            };
            for member in stored
                .members()
                .filter(|member| member.is_learner && votes(member.id))
            {
                tracing::warn!(?member, "Syncing member in v3store");
            }
        }
        for entry in entries {
            if entry.kind() == Some(EntryType::ConfChange) {
                // The entry was applied once, so it is well-formed.
                if let Ok(change) = decode_conf_change(entry.data.clone()) {
                    logged.change(&change, stored);
                }
            } else if concerns_cluster(&entry.data) {
                logged.publish(entry);
            }
        }
        Ok(Some(logged))
    }

    /// For a snapshot of 3.8, or one whose file is gone. The members are the stored ones, but the configuration still comes
    /// from the log: after `etcdutl snapshot restore`, the database has that of the old cluster.
    fn without_document(
        snapshot: &Snapshot,
        entries: &[Entry],
        stored: &Membership,
    ) -> Option<LoggedState> {
        let mut conf_state = snapshot.metadata.as_ref()?.conf_state.clone()?;
        let changes = entries
            .iter()
            .filter(|entry| entry.kind() == Some(EntryType::ConfChange))
            .filter_map(|entry| decode_conf_change(entry.data.clone()).ok());
        for change in changes {
            let is_member = stored.member(change.node_id.into()).is_some();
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
            membership: stored.clone(),
            conf_state,
        })
    }

    fn change(&mut self, change: &ConfChange, stored: &Membership) {
        let id = change.node_id.into();
        let was_refused = self.membership.member(id).is_none()
            && stored.member(id).is_none()
            && !stored.is_removed(id);
        if was_refused {
            return;
        }
        if stored.member(id).is_some() {
            // After its removal, it was forced to become a cluster of its own.
            self.membership.forget_removal(id, &mut Batch::default());
        }
        let Ok(event) = self.membership.apply(change, &mut Batch::default()) else {
            return;
        };
        self.conf_state = self.conf_state.after(change);
        if let MembershipEvent::Promoted { id } = event {
            // The words of etcd 3.6, which people look for after an upgrade from 3.5.
            match stored.member(id).is_some_and(|member| member.is_learner) {
                true => tracing::info!(
                    promoted_member_id = %id,
                    "Forcibly apply member promotion request in v3store"
                ),
                false => tracing::info!(
                    promoted_member_id = %id,
                    "ignore already promoted member in v3store"
                ),
            }
        }
    }

    /// Applies an entry that sets the cluster version or the attributes of a member.
    fn publish(&mut self, entry: &Entry) {
        let membership = &mut self.membership;
        // The entry was applied once, so it is well-formed. The member may have been removed since.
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
