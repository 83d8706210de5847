//! Starting a new cluster from a log: with bootstrap entries, from a snapshot, or by removing all other members.

use bytes::Bytes;
use transport_core::{
    MemberId,
    raftpb::{HardState, Snapshot},
};

use super::{DurableLog, DurableLogError};
use crate::bootstrap::{bootstrap_entries, sole_member_entries};

impl DurableLog {
    /// Writes the initial entries of a new cluster. Each member ID is paired with the context of its configuration
    /// change, which in etcd is the member's JSON description.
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

    /// Records a snapshot that covers the entire log, for a cluster restored from a backup. The state machine must
    /// already contain the snapshot.
    pub fn reset_to_snapshot(&mut self, snapshot: Snapshot) -> Result<(), DurableLogError> {
        self.repair()?;
        self.store.save_snapshot(&snapshot)?;
        self.contents.entries.clear();
        self.contents.snapshot = Some(snapshot);
        Ok(())
    }

    /// Initializes an empty log with a snapshot, for a new cluster whose initial state is not empty. This is atomic:
    /// after a crash, the log either has the snapshot or is still [empty](DurableLog::is_empty).
    #[doc(hidden)]
    pub fn bootstrap_from_snapshot(&mut self, snapshot: Snapshot) -> Result<(), DurableLogError> {
        if !self.is_empty() {
            return Err(DurableLogError::NotEmpty(self.metadata.node_id));
        }
        let hard_state = HardState {
            term: snapshot
                .metadata
                .as_ref()
                .map_or(0, |metadata| metadata.term),
            vote: 0,
            commit: snapshot.index(),
        };
        self.reset_to_snapshot(snapshot)?;
        // Recovery ignores the snapshot record until a hard state commits it.
        self.store.wal.append(Some(&hard_state), &[])?;
        self.store.wal.sync()?;
        self.contents.hard_state = hard_state;
        Ok(())
    }

    /// Makes this member the only member of its cluster, after the others are permanently lost. This discards
    /// uncommitted entries, then commits entries that remove all other members. A crash leaves either all of that or the
    /// old log. That takes a new WAL segment, so this fails on a full disk.
    ///
    /// Entries that never reached this member are lost, even if they were acknowledged to a client. If this member was
    /// killed, entries committed during its last tick may be lost too. This is because a new commit index is not
    /// written immediately, but with the next entry, within one tick, or at shutdown. A member that was already the
    /// only voter loses nothing.
    ///
    /// Entries up to `applied`, the state machine's applied index, are treated as committed. `context` describes this
    /// member as in [`bootstrap`](DurableLog::bootstrap), and is used only if the member is not yet a voter. etcd:
    /// `--force-new-cluster`, server/etcdserver/bootstrap.go.
    pub fn force_new_cluster(
        &mut self,
        applied: u64,
        context: &Bytes,
    ) -> Result<(), DurableLogError> {
        self.repair()?;
        let (committed_len, state) = self.committed(applied);
        self.contents.entries.truncate(committed_len);
        let index = self.last_index();
        let last = (index, self.term(index).unwrap_or_default());

        let local_id = self.metadata.node_id;
        let contents = &mut self.contents;
        let term = contents.hard_state.term.max(last.1);
        let entries = sole_member_entries(&state, local_id, context, (last.0, term));
        let hard_state = HardState {
            term,
            commit: last.0 + entries.len() as u64,
            ..contents.hard_state
        };
        // These entries overwrite acknowledged ones, and reuse a term. If a crash left them uncommitted, the member could
        // rejoin its old cluster, and mistake them for the leader's entries at the same positions.
        self.store.wal.append_atomically(&hard_state, &entries)?;
        contents.entries.extend(entries);
        contents.hard_state = hard_state;
        Ok(())
    }
}
