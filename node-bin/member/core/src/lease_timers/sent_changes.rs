//! Tracks lease grants, revocations and checkpoints that followers may have applied before the leader.
//!
//! The leader only applies an entry after its own fsync, so a follower can be the first to tell a client that a lease
//! exists or is gone. A renewal of that lease must then wait for the leader to catch up. Renewals of other leases must
//! not wait for the disk, because the leases of a client that holds many of them would expire in the meantime.
//!
//! Invariant: a change is tracked from before it is sent until this member has applied it.

use std::collections::HashMap;

use parking_lot::Mutex;
use transport_core::raftpb::{EntryType, Message, MessageType};

/// For each lease, the index of its latest change that was sent but not yet applied. Raft bounds the number of such
/// entries.
#[derive(Default)]
pub(crate) struct SentChanges(Mutex<HashMap<i64, u64>>);

impl SentChanges {
    /// Records the lease changes in messages that are about to be sent.
    pub(crate) fn record(&self, messages: &[Message]) {
        let appends = messages
            .iter()
            .filter(|message| message.kind() == Some(MessageType::Append));
        let entries = appends.flat_map(|message| &message.entries);
        for entry in entries.filter(|entry| entry.kind() == Some(EntryType::Normal)) {
            for id in kvstore::changed_leases(&entry.data) {
                let mut changes = self.0.lock();
                let last = changes.entry(id).or_default();
                *last = entry.index.max(*last);
            }
        }
    }

    /// Whether another member may have applied a change to this lease that this member has not.
    pub(crate) fn contains(&self, id: i64) -> bool {
        self.0.lock().contains_key(&id)
    }

    /// Discards the changes up to `index`, which have now been applied.
    pub(crate) fn mark_applied(&self, index: u64) {
        let mut changes = self.0.lock();
        if !changes.is_empty() {
            changes.retain(|_, change_index| *change_index > index);
            let remaining = changes.len();
            changes.shrink_to(2 * remaining);
        }
    }
}

#[cfg(test)]
mod tests {
    use kvstore::{
        Request,
        pb::etcdserverpb::{
            LeaseCheckpoint, LeaseCheckpointRequest, LeaseGrantRequest, LeaseRevokeRequest,
            PutRequest, RequestHeader,
        },
    };
    use transport_core::raftpb::Entry;

    use super::*;

    fn append(index: u64, request: Request) -> Message {
        let data = request.encode(&RequestHeader::default());
        Message {
            msg_type: MessageType::Append as i32,
            entries: vec![Entry {
                index,
                data,
                ..Entry::default()
            }],
            ..Message::default()
        }
    }

    #[test]
    fn a_lease_is_tracked_until_its_last_change_is_applied() {
        let revoke = |index, id| append(index, Request::LeaseRevoke(LeaseRevokeRequest { id }));
        let put = PutRequest {
            lease: 3,
            ..Default::default()
        };
        let changes = SentChanges::default();
        // A follower that lags gets an older entry later.
        changes.record(&[
            append(5, Request::LeaseGrant(LeaseGrantRequest { ttl: 3, id: -1 })),
            append(6, Request::Put(put)),
            revoke(9, 2),
            revoke(7, 2),
        ]);
        let pending = || [-1, 2, 3].map(|id| changes.contains(id));
        assert_eq!(pending(), [true, true, false]);
        changes.mark_applied(8);
        assert_eq!(pending(), [false, true, false]);
        changes.mark_applied(9);
        assert_eq!(pending(), [false; 3]);
        let checkpoints = [2, 3]
            .map(|id| LeaseCheckpoint {
                id,
                remaining_ttl: 1,
            })
            .into();
        changes.record(&[append(
            10,
            Request::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints }),
        )]);
        assert_eq!(pending(), [false, true, true]);
    }
}
