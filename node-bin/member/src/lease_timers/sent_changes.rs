//! Grants, revocations and checkpoints of leases that followers may have applied before their leader.
//!
//! A leader applies an entry only after its own sync, so a follower can tell a client first that its lease exists, or is gone.
//! A renewal of that lease must wait then. If all renewals waited for the disk, a client with many leases would lose them.
//!
//! Invariant: a change is noted from before it leaves this member until this member has applied it.

use std::collections::HashMap;

use parking_lot::Mutex;
use transport_core::raftpb::{EntryType, Message, MessageType};

/// The index of the last change of each lease that was sent and is not applied. raft bounds the entries in between.
#[derive(Default)]
pub(crate) struct SentChanges(Mutex<HashMap<i64, u64>>);

impl SentChanges {
    /// Notes the changes in messages that are about to leave.
    pub(crate) fn note(&self, messages: &[Message]) {
        let appends = messages
            .iter()
            .filter(|message| message.kind() == Some(MessageType::Append));
        let entries = appends.flat_map(|message| &message.entries);
        for entry in entries.filter(|entry| entry.kind() == Some(EntryType::Normal)) {
            for id in kvstore::changed_leases(&entry.data) {
                let mut sent = self.0.lock();
                let last = sent.entry(id).or_default();
                *last = entry.index.max(*last);
            }
        }
    }

    /// Whether another member may know more about this lease.
    pub(crate) fn has(&self, id: i64) -> bool {
        self.0.lock().contains_key(&id)
    }

    /// All entries up to `index` are applied.
    pub(crate) fn applied(&self, index: u64) {
        let mut sent = self.0.lock();
        if !sent.is_empty() {
            sent.retain(|_, at| *at > index);
            let left = sent.len();
            sent.shrink_to(2 * left);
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
    fn a_lease_is_in_doubt_until_its_last_change_is_applied() {
        let revoke = |index, id| append(index, Request::LeaseRevoke(LeaseRevokeRequest { id }));
        let put = PutRequest {
            lease: 3,
            ..Default::default()
        };
        let sent = SentChanges::default();
        // A follower that lags gets an older entry later.
        sent.note(&[
            append(5, Request::LeaseGrant(LeaseGrantRequest { ttl: 3, id: -1 })),
            append(6, Request::Put(put)),
            revoke(9, 2),
            revoke(7, 2),
        ]);
        let doubted = || [-1, 2, 3].map(|id| sent.has(id));
        assert_eq!(doubted(), [true, true, false]);
        sent.applied(8);
        assert_eq!(doubted(), [false, true, false]);
        sent.applied(9);
        assert_eq!(doubted(), [false; 3]);
        let checkpoints = [2, 3]
            .map(|id| LeaseCheckpoint {
                id,
                remaining_ttl: 1,
            })
            .into();
        sent.note(&[append(
            10,
            Request::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints }),
        )]);
        assert_eq!(doubted(), [false, true, true]);
    }
}
