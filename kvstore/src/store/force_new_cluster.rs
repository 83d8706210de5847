//! Support for `--force-new-cluster`: applies entries without raft, for a member that becomes a single-member cluster.

use std::sync::Arc;

use transport_core::{
    MemberId,
    raftpb::{ConfChangeType, Entry, EntryType, decode_conf_change},
};

use super::Store;
use crate::error::FatalError;

impl Store {
    /// Applies those committed `entries` that the store does not contain yet, and waits until they are durable.
    ///
    /// An entry that adds the member `local_id` is accepted even if that member had been removed. Returns `true` if this
    /// happened. No other member would accept such an entry, so the caller must replace it in the log with a snapshot.
    pub fn apply_without_raft(
        &mut self,
        local_id: MemberId,
        entries: &[Entry],
    ) -> Result<bool, FatalError> {
        let applied_index = self.position.index;
        let mut is_readmitted = false;
        for entry in entries.iter().filter(|entry| entry.index > applied_index) {
            is_readmitted |= self.apply_one_without_raft(local_id, entry)?;
        }
        self.flush()?;
        Ok(is_readmitted)
    }

    /// Like [`Store::apply_without_raft`], but applies only the next entry and does not publish it.
    pub(crate) fn apply_one_without_raft(
        &mut self,
        local_id: MemberId,
        entry: &Entry,
    ) -> Result<bool, FatalError> {
        let index = entry.index;
        let term = entry.term;
        if entry.kind() == Some(EntryType::Normal) {
            self.apply(index, term, &entry.data)?;
            return Ok(false);
        }
        let mut is_readmitted = false;
        let change = decode_conf_change(entry.data.clone());
        let change = change.map_err(|error| FatalError::Impossible {
            index,
            reason: error.to_string(),
        })?;
        if change.kind() == Some(ConfChangeType::AddNode) && change.node_id == local_id.0 {
            let membership = Arc::make_mut(&mut self.machine.state.membership);
            is_readmitted = membership.clear_removal(local_id, &mut self.staged_rows);
        }
        let mut state = self.position.conf_state.clone().unwrap_or_default();
        if self.conf_change(index, &change).is_ok() {
            state = state.after(&change).into();
        }
        self.set_conf_state(index, term, &state)?;
        Ok(is_readmitted)
    }
}
