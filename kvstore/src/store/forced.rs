//! `--force-new-cluster`: applies entries without raft, for a member that becomes a cluster of its own.

use std::sync::Arc;

use transport_core::{
    MemberId,
    raftpb::{ConfChangeType, Entry, EntryType, decode_conf_change},
};

use super::Store;
use crate::error::FatalError;

impl Store {
    /// Applies the committed `entries` that the store lacks, and waits until they are stored.
    ///
    /// An entry that adds `own` is accepted even if that member was removed. Returns whether this happened. No other
    /// member would accept the entry, so a snapshot must replace it in the log.
    pub fn apply_alone(&mut self, own: MemberId, entries: &[Entry]) -> Result<bool, FatalError> {
        let (applied, mut is_readmitted) = (self.position.index, false);
        for entry in entries.iter().filter(|entry| entry.index > applied) {
            is_readmitted |= self.apply_one_alone(own, entry)?;
        }
        self.flush()?;
        Ok(is_readmitted)
    }

    /// As [`Store::apply_alone`], for the next entry. Does not publish it.
    pub(crate) fn apply_one_alone(
        &mut self,
        own: MemberId,
        entry: &Entry,
    ) -> Result<bool, FatalError> {
        let (index, term) = (entry.index, entry.term);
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
        if change.kind() == Some(ConfChangeType::AddNode) && change.node_id == own.0 {
            let membership = Arc::make_mut(&mut self.machine.state.membership);
            is_readmitted = membership.forget_removal(own, &mut self.staged);
        }
        let mut state = self.position.conf_state.clone().unwrap_or_default();
        if self.conf_change(index, &change).is_ok() {
            state = state.after(&change).into();
        }
        self.set_conf_state(index, term, &state)?;
        Ok(is_readmitted)
    }
}
