//! Infers a commit index from the membership changes in a log.
//!
//! The stored commit index follows the entries that it covers, so a torn write can keep several membership changes and
//! lose the fact that they were committed. A member that then campaigns with its old configuration can win without a
//! majority of the current voters (etcd-io/raft#558).
//!
//! A leader appends a change only after it has applied every earlier one (`pendingConfIndex` in etcd's Raft library,
//! `pending_conf_index` in raft-rs). Logs that share an entry also share everything before it, so a proposed change
//! proves that the change before it is committed.
//!
//! The entries of a bootstrap and of `--force-new-cluster` are not proposed. They are consecutive changes with ID 0 that
//! take effect together, and committing only some of them would yield a configuration that never existed.

use bytes::Bytes;
use transport_core::raftpb::{Entry, EntryType, decode_conf_change};

/// Returns the highest index that the membership changes among these consecutive entries prove committed, or 0.
pub fn proven_commit<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> u64 {
    let changes = entries
        .into_iter()
        .filter(|entry| entry.kind() == Some(EntryType::ConfChange));
    proven_by_changes(changes.map(|entry| (entry.index, &entry.data)))
}

/// Like [`proven_commit`], given the index and payload of each membership change.
pub fn proven_by_changes<'a>(changes: impl IntoIterator<Item = (u64, &'a Bytes)>) -> u64 {
    let mut proven_index = 0;
    let mut previous = None;
    for (index, data) in changes {
        if let Some(previous) = previous
            && (previous + 1 < index || has_request_id(data))
        {
            proven_index = previous;
        }
        previous = Some(index);
    }
    proven_index
}

/// Returns whether the encoded membership change has an ID other than 0.
pub fn has_request_id(change: &Bytes) -> bool {
    decode_conf_change(change.clone()).is_ok_and(|change| change.id != 0)
}

#[cfg(test)]
mod tests {
    use transport_core::raftpb::ConfChange;

    use super::*;

    /// `log` has one character per entry: a digit for a change with that ID, or a dot for a normal entry.
    fn proven_commit_for(log: &str) -> u64 {
        let entry = |(index, character): (u64, char)| match character.to_digit(10) {
            Some(id) => Entry {
                entry_type: EntryType::ConfChange as i32,
                term: 1,
                index,
                data: ConfChange {
                    id: id.into(),
                    ..ConfChange::default()
                }
                .encode_gogo(),
            },
            None => Entry {
                index,
                ..Entry::default()
            },
        };
        let entries: Vec<Entry> = (1..).zip(log.chars()).map(entry).collect();
        proven_commit(&entries)
    }

    #[test]
    fn a_conf_change_implies_only_that_the_previous_conf_change_is_committed() {
        assert_eq!(proven_commit_for(""), 0);
        assert_eq!(proven_commit_for("..7.."), 0);
        assert_eq!(proven_commit_for("78"), 1);
        assert_eq!(proven_commit_for(".7..8.9.."), 5);
        assert_eq!(proven_commit_for("000.7"), 3);
    }

    #[test]
    fn consecutive_conf_changes_with_id_zero_are_never_partly_committed() {
        assert_eq!(proven_commit_for("00"), 0);
        assert_eq!(proven_commit_for("000.."), 0);
        assert_eq!(proven_commit_for("000.7.00"), 5);
    }

    #[test]
    fn an_id_zero_conf_change_after_a_normal_entry_implies_the_previous_is_committed() {
        assert_eq!(proven_commit_for("000.0.0"), 5);
    }
}
