//! Decides what happens to one key. Sans-IO: does no I/O and reads no clock.

use kvstore::pb::mvccpb::KeyValue;

/// A lease id with this many hexadecimal digits ends no key by chance.
const LONG_ID_DIGITS: usize = 8;

/// What happens to a key of the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Create,
    Overwrite,
    /// It exists with the value of the source.
    Unchanged,
    /// It has another value, which stays.
    Changed,
    LeaseEnded,
    /// It is the key of a lock or a candidate. Its owner has given up its place, and another may hold it.
    Lock,
    /// It is attached to another lease now, whose owner relies on its value, as the leader of an election does.
    Held,
    /// The member or the client refuses even a transaction with only this key.
    TooLarge,
    /// The user may not attach it to its lease.
    Denied,
}

impl Verdict {
    pub(super) fn writes(self) -> bool {
        matches!(self, Verdict::Create | Verdict::Overwrite)
    }
}

/// What the user allows.
#[derive(Clone, Copy)]
pub(super) struct Rules {
    /// With `--overwrite`, the revision at which the command began. The user cannot have meant later values.
    pub overwrites_up_to: Option<i64>,
}

impl Rules {
    /// Compares the record of the source with the present one. The caller still has to check the lease.
    pub(super) fn verdict(self, old: &KeyValue, present: Option<&KeyValue>) -> Verdict {
        match present {
            Some(present) if present.value == old.value => Verdict::Unchanged,
            Some(present) if Some(present.mod_revision) > self.overwrites_up_to => Verdict::Changed,
            _ if is_lock(old) => Verdict::Lock,
            // A key exists only as long as its lease does.
            Some(present) if present.lease != 0 && present.lease != old.lease => Verdict::Held,
            Some(_) => Verdict::Overwrite,
            None => Verdict::Create,
        }
    }
}

/// Whether a key ends in the id of its lease (etcd: client/v3/concurrency, `%s/%x`). A short id counts only after a
/// slash: `node1` with lease 1 is no lock.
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
    fn only_values_from_before_the_command_are_overwritten() {
        let old = record("k", "old", 0, 2);
        for (present, without, with) in [
            (None, Create, Create),
            (Some(("old", 11)), Unchanged, Unchanged),
            (Some(("new", 10)), Changed, Overwrite),
            (Some(("new", 11)), Changed, Changed),
        ] {
            let present = present.map(|(value, revision)| record("k", value, 0, revision));
            let verdict =
                |overwrites_up_to| Rules { overwrites_up_to }.verdict(&old, present.as_ref());
            assert_eq!(
                [None, Some(10)].map(verdict),
                [without, with],
                "{present:?}"
            );
        }
    }

    #[test]
    fn a_key_that_another_lease_holds_is_never_overwritten() {
        let rules = Rules {
            overwrites_up_to: Some(10),
        };
        for (old_lease, lease, expected) in [
            (1, 2, Held),
            (0, 2, Held),
            (1, 1, Overwrite),
            (1, 0, Overwrite),
        ] {
            let (old, present) = (
                record("k", "old", old_lease, 2),
                record("k", "new", lease, 5),
            );
            assert_eq!(
                rules.verdict(&old, Some(&present)),
                expected,
                "{old_lease}, {lease}"
            );
        }
    }

    #[test]
    fn a_lock_ends_in_the_id_of_its_lease() {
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
