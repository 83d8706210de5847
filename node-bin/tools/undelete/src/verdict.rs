//! Decides whether to restore a key. This module performs no I/O and reads no clock.

use kvstore::pb::mvccpb::KeyValue;

use super::kubernetes::object::is_marked_for_deletion;

/// Minimum number of hexadecimal digits for a lease ID to count as long. A key is unlikely to end in such an ID by
/// coincidence.
const LONG_ID_DIGITS: usize = 8;

/// The decision for one key from the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Create,
    Overwrite,
    /// The Kubernetes object still exists, but has been marked for deletion since. It is overwritten.
    Unmark,
    /// The key exists and has the same value as in the source.
    Unchanged,
    /// The key has a different value, which is kept.
    Changed,
    /// The Kubernetes object has a different value, which is kept. The value is encrypted or in an unknown format, so
    /// the object may be marked for deletion.
    Unreadable,
    LeaseExpired,
    /// The key belongs to a lock or an election. Its owner has released it, and another client may hold the lock now.
    Lock,
    /// The key is now attached to another lease, whose owner (such as an election leader) relies on its value.
    HeldByOtherLease,
    /// The member or the client rejects even a transaction that contains only this key.
    TooLarge,
    /// The user lacks permission to attach the key to its lease.
    Denied,
}

impl Verdict {
    pub(super) fn writes(self) -> bool {
        matches!(self, Verdict::Create | Verdict::Overwrite | Verdict::Unmark)
    }
}

/// What the user has allowed the command to overwrite.
#[derive(Clone, Copy)]
pub(super) struct Rules {
    /// With `--overwrite`, the revision at which the command started. Values written later are never overwritten,
    /// because the user could not have known about them.
    pub overwrites_up_to: Option<i64>,
    /// Whether to overwrite Kubernetes objects that are marked for deletion. Even a recent write to such an object is
    /// not worth keeping, because Kubernetes is about to delete it.
    pub overwrites_marked: bool,
}

impl Rules {
    /// Compares the source record with the current one. The caller must still check the lease.
    pub(super) fn verdict(self, old: &KeyValue, current: Option<&KeyValue>) -> Verdict {
        match current {
            Some(current) if current.value == old.value => Verdict::Unchanged,
            Some(current) if self.is_newly_marked(old, current) => Verdict::Unmark,
            Some(current) if Some(current.mod_revision) > self.overwrites_up_to => {
                // An object that was created again was not part of the deletion.
                let has_survived =
                    self.overwrites_marked && current.create_revision == old.create_revision;
                if has_survived && is_marked_for_deletion(&current.value).is_none() {
                    Verdict::Unreadable
                } else {
                    Verdict::Changed
                }
            }
            _ if is_lock(old) => Verdict::Lock,
            Some(current) if is_held_by_other_lease(old, current) => Verdict::HeldByOtherLease,
            Some(_) => Verdict::Overwrite,
            None => Verdict::Create,
        }
    }

    fn is_newly_marked(self, old: &KeyValue, current: &KeyValue) -> bool {
        let is_marked = |record: &KeyValue| is_marked_for_deletion(&record.value) == Some(true);
        self.overwrites_marked
            && is_marked(current)
            && !is_marked(old)
            && !is_held_by_other_lease(old, current)
    }
}

/// Whether overwriting the key would detach it from its current lease, which determines its lifetime.
fn is_held_by_other_lease(old: &KeyValue, current: &KeyValue) -> bool {
    current.lease != 0 && current.lease != old.lease
}

/// Whether a key ends in its lease ID, as lock keys do (etcd: client/v3/concurrency, `%s/%x`). A short ID counts only
/// after a slash, so `node1` with lease 1 is not a lock.
pub(super) fn is_lock(record: &KeyValue) -> bool {
    let sign = if record.lease < 0 { "-" } else { "" };
    let id = format!("{sign}{:x}", record.lease.unsigned_abs());
    let name = record.key.strip_suffix(id.as_bytes());
    record.lease != 0 && name.is_some_and(|name| name.ends_with(b"/") || id.len() >= LONG_ID_DIGITS)
}

#[cfg(test)]
mod tests {
    use super::{Verdict::*, *};

    fn record(key: &'static str, value: &'static str, lease: i64, mod_revision: i64) -> KeyValue {
        KeyValue {
            key: key.into(),
            value: value.into(),
            lease,
            mod_revision,
            ..KeyValue::default()
        }
    }

    #[test]
    fn overwrite_skips_keys_modified_after_undelete_started() {
        let old = record("k", "old", 0, 2);
        for (current, without_overwrite, with_overwrite) in [
            (None, Create, Create),
            (Some(("old", 11)), Unchanged, Unchanged),
            (Some(("new", 10)), Changed, Overwrite),
            (Some(("new", 11)), Changed, Changed),
        ] {
            let current = current.map(|(value, revision)| record("k", value, 0, revision));
            let verdict = |overwrites_up_to| {
                Rules {
                    overwrites_up_to,
                    overwrites_marked: false,
                }
                .verdict(&old, current.as_ref())
            };
            assert_eq!(
                [None, Some(10)].map(verdict),
                [without_overwrite, with_overwrite],
                "{current:?}"
            );
        }
    }

    #[test]
    fn a_key_that_another_lease_holds_is_never_overwritten() {
        let rules = Rules {
            overwrites_up_to: Some(10),
            overwrites_marked: false,
        };
        for (old_lease, lease, expected) in [
            (1, 2, HeldByOtherLease),
            (0, 2, HeldByOtherLease),
            (1, 1, Overwrite),
            (1, 0, Overwrite),
        ] {
            let old = record("k", "old", old_lease, 2);
            let current = record("k", "new", lease, 5);
            assert_eq!(
                rules.verdict(&old, Some(&current)),
                expected,
                "{old_lease}, {lease}"
            );
        }
    }

    #[test]
    fn only_objects_that_became_terminating_are_overwritten_by_default() {
        const ACTIVE: &str = r#"{"metadata":{}}"#;
        const UPDATED: &str = r#"{"metadata":{"generation":2}}"#;
        const MARKED: &str = r#"{"metadata":{"deletionTimestamp":"1"}}"#;
        const MARKED_LATER: &str = r#"{"metadata":{"deletionTimestamp":"2"}}"#;
        for (old, current, create_revision, expected) in [
            (ACTIVE, MARKED, 0, Unmark),
            (ACTIVE, MARKED, 4, Unmark),
            (ACTIVE, UPDATED, 0, Changed),
            (MARKED, MARKED_LATER, 0, Changed),
            ("k8s:enc:1", "k8s:enc:2", 0, Unreadable),
            ("k8s:enc:1", "k8s:enc:2", 4, Changed),
        ] {
            let old = record("k", old, 0, 2);
            let current = KeyValue {
                create_revision,
                ..record("k", current, 0, 5)
            };
            let verdict = |overwrites_marked| {
                Rules {
                    overwrites_up_to: None,
                    overwrites_marked,
                }
                .verdict(&old, Some(&current))
            };
            assert_eq!(
                [true, false].map(verdict),
                [expected, Changed],
                "{current:?}"
            );
        }
    }

    #[test]
    fn a_lock_key_is_recognized_by_its_lease_id_suffix() {
        for (key, lease, expected) in [
            ("job/694d77aa9e38260f", 0x694d_77aa_9e38_260f, true),
            ("job-094d77aa9e38260f", 0x094d_77aa_9e38_260f, true),
            ("job/1f", 0x1f, true),
            ("job/-1f", -0x1f, true),
            ("job/1f", 0x20, false),
            ("node1", 1, false),
            ("job/0", 0, false),
        ] {
            assert_eq!(is_lock(&record(key, "", lease, 2)), expected, "{key}");
        }
    }
}
