//! Corrects the database from the raft log. Each correction runs once after the store is opened, before any entries are
//! applied.

use transport_core::raftpb::{ConfChange, ConfState, Entry, Snapshot};

use super::{Store, logged_state::LoggedState};
use crate::{
    backend::Batch,
    error::OpenError,
    membership::Membership,
    v2store::{self, V2StoreError},
};

impl Store {
    /// Prepares the store to receive entries that it has already applied. Raft delivers such entries again when it
    /// starts from an older `snapshot`, or from the start of the log (`None`). The result of a replayed configuration
    /// change depends on the membership at that time, which is taken from the snapshot.
    pub fn begin_replay(&mut self, snapshot: Option<&Snapshot>) -> Result<(), OpenError> {
        self.replay_membership = match snapshot {
            Some(snapshot) if !snapshot.data.is_empty() => {
                v2store::parse(&snapshot.data).map_err(corrupt_snapshot_error)?
            }
            _ => Membership::default(),
        };
        Ok(())
    }

    /// Sets the stored term of the last entry to `log_term`, its term in the raft log, and waits for the commit. The
    /// stored term can be wrong because etcd 3.4 never writes it. When 3.4 restores a backup from a newer version, the
    /// old term stays in the database, although the restored log starts in term 1.
    pub fn correct_term(&mut self, log_term: u64) -> Result<(), OpenError> {
        if log_term > self.position.term || (log_term == 1 && self.position.term > 1) {
            self.position.term = log_term;
            self.submitted_index = 0;
            self.flush()?;
        }
        Ok(())
    }

    /// Corrects the stored membership and raft configuration from the raft log, and waits for the commit. This is
    /// needed because some etcd versions do not update member rows, and `etcdutl snapshot restore` keeps the old
    /// cluster's configuration.
    ///
    /// `entries` are the entries after `snapshot`, or the entire log if there is no snapshot. Nothing is corrected if
    /// the log ends before the store's last entry.
    pub fn correct_membership(
        &mut self,
        snapshot: Option<&Snapshot>,
        entries: &[Entry],
    ) -> Result<(), OpenError> {
        let stored = &self.machine.state.membership;
        let Some(LoggedState {
            membership: corrected,
            conf_state,
        }) = corrected_state(self.position.index, stored, snapshot, entries)?
        else {
            return Ok(());
        };
        // Applying an empty change has no effect other than sorting the IDs.
        let sorted = |state: &ConfState| state.after(&ConfChange::default());
        let stored_conf_state = self.position.conf_state.clone().unwrap_or_default();
        if corrected == **stored && sorted(&conf_state) == sorted(&stored_conf_state) {
            return Ok(());
        }
        let format_members = |membership: &Membership| {
            String::from_utf8_lossy(&crate::membership::json::members(membership.members()))
                .into_owned()
        };
        tracing::warn!(
            stored = %format_members(stored), corrected = %format_members(&corrected),
            stored_conf_state = stored_conf_state.summary(), conf_state = conf_state.summary(),
            "corrected the member list in the database, which differed from the one in the WAL"
        );
        stored.write_diff(&corrected, &mut self.machine.batch);
        self.machine.state.membership = corrected.into();
        self.machine.metadata_changed = true;
        self.position.conf_state = Some(conf_state.into());
        self.submitted_index = 0;
        Ok(self.flush()?)
    }
}

/// Derives the membership and configuration at `index` from the `stored` membership and the raft log. Returns `None` if
/// the log does not have enough information.
pub(super) fn corrected_state(
    index: u64,
    stored: &Membership,
    snapshot: Option<&Snapshot>,
    entries: &[Entry],
) -> Result<Option<LoggedState>, OpenError> {
    let applied_count = index.checked_sub(snapshot.map_or(0, Snapshot::index));
    let applied_entries =
        applied_count.and_then(|count| entries.get(..usize::try_from(count).ok()?));
    let Some(applied_entries) = applied_entries else {
        return Ok(None);
    };
    if index == 0 {
        // etcd 3.4 stores its members, but no index until a client writes. The entries that add them are applied again,
        // and would be rejected as duplicates.
        let mut membership = Membership::default();
        if let Some(version) = stored.cluster_version() {
            membership.set_cluster_version(version, &mut Batch::default());
        }
        let is_stale = stored.members().len() > 0 && !entries.is_empty();
        return Ok(is_stale.then(|| LoggedState {
            membership,
            conf_state: ConfState::default(),
        }));
    }
    let logged_state =
        LoggedState::replay(snapshot, applied_entries, stored).map_err(corrupt_snapshot_error)?;
    Ok(logged_state.map(|mut logged_state| {
        logged_state.membership = Membership::merge(stored.clone(), Some(logged_state.membership));
        logged_state.membership.promote(&logged_state.conf_state);
        logged_state
    }))
}

fn corrupt_snapshot_error(error: V2StoreError) -> OpenError {
    OpenError::Damaged {
        bucket: "snapshot",
        reason: error.to_string(),
    }
}
