//! The ways in which a log begins a cluster: with first entries, with a snapshot, or by removing all other members.

use bytes::Bytes;
use transport_core::{
    MemberId,
    raftpb::{HardState, Snapshot},
};

use super::{DurableLog, DurableLogError};
use crate::bootstrap::{bootstrap_entries, sole_member_entries};

impl DurableLog {
    /// Writes the first entries of a new cluster. Each member comes with its context, which in etcd is its
    /// description in JSON.
    pub fn bootstrap(&mut self, members: &[(MemberId, Bytes)]) -> Result<(), DurableLogError> {
        if !self.is_empty() {
            return Err(DurableLogError::NotEmpty(self.metadata.node_id));
        }
        self.repair()?;
        let (entries, hard_state) = bootstrap_entries(members);
        self.store.wal.append(Some(&hard_state), &entries)?;
        self.store.wal.sync()?;
        self.contents.entries = entries;
        self.contents.hard_state = hard_state;
        Ok(())
    }

    /// Records a snapshot that covers the whole log, for a cluster restored from a backup. The state machine must
    /// already contain the snapshot.
    pub fn begin_with(&mut self, snapshot: Snapshot) -> Result<(), DurableLogError> {
        self.repair()?;
        self.store.save_snapshot(&snapshot)?;
        self.contents.entries.clear();
        self.contents.snapshot = Some(snapshot);
        Ok(())
    }

    /// Begins an empty log with a snapshot, for a new cluster whose first state is not empty. After a crash the log has it,
    /// or is still [empty](DurableLog::is_empty).
    #[doc(hidden)]
    pub fn found_with(&mut self, snapshot: Snapshot) -> Result<(), DurableLogError> {
        if !self.is_empty() {
            return Err(DurableLogError::NotEmpty(self.metadata.node_id));
        }
        let hard_state = HardState {
            term: snapshot.metadata.as_ref().map_or(0, |at| at.term),
            vote: 0,
            commit: snapshot.index(),
        };
        self.begin_with(snapshot)?;
        // A start ignores the record of the snapshot until a hard state commits it.
        self.store.wal.append(Some(&hard_state), &[])?;
        self.store.wal.sync()?;
        self.contents.hard_state = hard_state;
        Ok(())
    }

    /// Makes this member the only one of its cluster, after the others are lost for good. Drops entries that are not
    /// committed, and commits entries that remove all other members.
    ///
    /// Entries that never reached this member are lost, even acknowledged ones. If this member was killed, it may
    /// also lose committed entries of its last tick: the commit index is written with the next entry, within a tick,
    /// or at a stop. The only voter of a cluster loses nothing.
    ///
    /// Entries up to `applied`, the last one in the state machine, count as committed. `context` describes this
    /// member as in [`bootstrap`](DurableLog::bootstrap); it is used only if the member is not a voter yet. etcd:
    /// `--force-new-cluster`, server/etcdserver/bootstrap.go.
    pub fn force_new_cluster(
        &mut self,
        applied: u64,
        context: &Bytes,
    ) -> Result<(), DurableLogError> {
        self.repair()?;
        let (kept, state) = self.committed(applied);
        self.contents.entries.truncate(kept);
        let index = self.last_index();
        let last = (index, self.term(index).unwrap_or_default());

        let (own, contents) = (self.metadata.node_id, &mut self.contents);
        let term = contents.hard_state.term.max(last.1);
        let entries = sole_member_entries(&state, own, context, (last.0, term));
        let hard_state = HardState {
            term,
            commit: last.0 + entries.len() as u64,
            ..contents.hard_state
        };
        self.store.wal.append(Some(&hard_state), &entries)?;
        self.store.wal.sync()?;
        contents.entries.extend(entries);
        contents.hard_state = hard_state;
        Ok(())
    }
}
