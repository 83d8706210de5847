//! Cluster bootstrap: the initial raft log of a new cluster.
//!
//! Every member independently writes the same entries: one configuration change per member, in ascending ID order, all
//! marked as committed.
//!
//! Invariant: the entries are byte-for-byte identical to those that etcd writes, up to version 3.6 (etcd:
//! server/etcdserver/bootstrap.go, go.etcd.io/raft: bootstrap.go).

use bytes::Bytes;
use transport_core::{
    MemberId,
    raftpb::{ConfChange, ConfChangeType, ConfState, Entry, EntryType, HardState},
};

/// The term of the initial entries. Every leader of a bootstrapped cluster has a higher one.
pub(crate) const BOOTSTRAP_TERM: u64 = 1;

/// Returns the initial entries and hard state of a new cluster. Each member ID is paired with the context of its
/// configuration change, which in etcd is the member's JSON description.
pub fn bootstrap_entries(members: &[(MemberId, Bytes)]) -> (Vec<Entry>, HardState) {
    let mut members = members.to_vec();
    members.sort_unstable_by_key(|(id, _)| *id);
    let additions = members.into_iter();
    let additions = additions.map(|(id, context)| (ConfChangeType::AddNode, id.0, context));
    let entries = entries_after((0, BOOTSTRAP_TERM), additions);
    let state = HardState {
        term: BOOTSTRAP_TERM,
        vote: 0,
        commit: entries.len() as u64,
    };
    (entries, state)
}

/// Builds one configuration change entry for each of `changes`, starting after `last` (index and term).
fn entries_after(
    last: (u64, u64),
    changes: impl Iterator<Item = (ConfChangeType, u64, Bytes)>,
) -> Vec<Entry> {
    let entry = |(index, (kind, node_id, context))| {
        let change = ConfChange {
            id: 0,
            change_type: kind as i32,
            node_id,
            context,
        };
        Entry {
            entry_type: EntryType::ConfChange as i32,
            term: last.1,
            index,
            data: change.encode_gogo(),
        }
    };
    (last.0 + 1..).zip(changes).map(entry).collect()
}

/// Builds the entries that make `local_id` the only member, for use when the other members are permanently lost. The entries
/// remove all other members, and add `local_id` with `context` if it is not already a voter. They follow `last` (index and
/// term) and are treated as committed.
///
/// etcd: server/etcdserver/raft.go, `createConfigChangeEnts`.
pub(crate) fn sole_member_entries(
    state: &ConfState,
    local_id: MemberId,
    context: &Bytes,
    last: (u64, u64),
) -> Vec<Entry> {
    let is_voter = state.voters.contains(&local_id.0);
    let add = (!is_voter).then(|| (ConfChangeType::AddNode, local_id.0, context.clone()));
    let members = state.voters.iter().chain(&state.learners);
    let others = members.filter(|id| **id != local_id.0);
    let remove = others.map(|id| (ConfChangeType::RemoveNode, *id, Bytes::new()));
    // Add before removing, because raft-rs never removes the last voter.
    entries_after(last, add.into_iter().chain(remove))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bootstrap_entries_match_etcd() {
        // The first entry that etcd 3.4.23 and 3.5.30 write for a new cluster, without its context.
        const ENTRY_PREFIX: &[u8] =
            b"\x08\x00\x10\x00\x18\xe2\x99\xbc\xbc\xc8\xdd\xb0\xcb\x56\x22\x4c";
        let first = MemberId(6_239_388_654_910_770_402);
        let json =
            br#"{"id":6239388654910770402,"peerURLs":["http://127.0.0.1:41301"],"name":"n0"}"#;
        let others = [0xbab3_44ef_759b_e6ee, 0xa0d9_fd87_f918_8517].map(MemberId);
        let (entries, state) = bootstrap_entries(&[
            (others[0], Bytes::from_static(b"{}")),
            (first, Bytes::from_static(json)),
            (others[1], Bytes::from_static(b"{}")),
        ]);
        assert_eq!(&entries[0].data[..], [ENTRY_PREFIX, json].concat());
        assert_eq!((entries[0].index, entries[2].index), (1, 3));
        assert!(entries.iter().all(|e| e.term == 1 && e.entry_type == 1));
        let fields = (state.term, state.vote, state.commit);
        assert_eq!(fields, (1, 0, 3));
    }
}
