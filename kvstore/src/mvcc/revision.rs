//! Revisions and their encoding as keys of the `key` bucket. A row key consists of an 8-byte main revision, `_`, an
//! 8-byte sub revision, and a trailing `t` if the row is a tombstone.
//!
//! Invariant: row keys sort in the same order as their revisions (etcd: server/storage/mvcc/revision.go).

use std::fmt;

/// Length of the row key of a put.
pub const ROW_KEY_LEN: usize = 17;
const TOMBSTONE_MARK: u8 = b't';

/// Identifies one change: `main` counts transactions, `sub` the changes within one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Revision {
    /// The transaction's revision. An empty store is at revision 1, so the first write has revision 2.
    pub main: i64,
    /// The zero-based index of the change within the transaction.
    pub sub: u32,
}

impl Revision {
    /// Creates a revision from its main and sub revision.
    pub const fn new(main: i64, sub: u32) -> Self {
        Revision { main, sub }
    }

    /// Returns the first change after main revision `main`.
    pub(crate) const fn after(main: i64) -> Self {
        Revision::new(main.saturating_add(1), 0)
    }

    /// Returns the row key for a put at this revision.
    pub fn row_key(self) -> [u8; ROW_KEY_LEN] {
        let mut key = [b'_'; ROW_KEY_LEN];
        key[..8].copy_from_slice(&self.main.to_be_bytes());
        key[9..].copy_from_slice(&u64::from(self.sub).to_be_bytes());
        key
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.main, self.sub)
    }
}

/// A parsed key from the `key` bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RowKey {
    /// The change that wrote the row.
    pub revision: Revision,
    /// Whether the row is a tombstone, i.e. marks a deletion.
    pub tombstone: bool,
}

impl RowKey {
    /// Parses a key from the `key` bucket. Returns `None` if it is malformed or its revision is out of range.
    pub fn parse(key: &[u8]) -> Option<RowKey> {
        let tombstone = match key.len() {
            ROW_KEY_LEN => false,
            18 if key[17] == TOMBSTONE_MARK => true,
            _ => return None,
        };
        if key[8] != b'_' {
            return None;
        }
        let main = i64::from_be_bytes(key[..8].try_into().ok()?);
        let sub = u64::from_be_bytes(key[9..ROW_KEY_LEN].try_into().ok()?);
        // The index uses the top bit of `sub` for a flag.
        let sub = u32::try_from(sub).ok().filter(|sub| *sub <= MAX_SUB)?;
        (main >= 0).then_some(RowKey {
            revision: Revision { main, sub },
            tombstone,
        })
    }

    /// Appends the key's bytes.
    pub fn write(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.revision.row_key());
        if self.tombstone {
            out.push(TOMBSTONE_MARK);
        }
    }

    /// Returns the key's bytes.
    pub fn to_vec(self) -> Vec<u8> {
        let mut key = Vec::with_capacity(ROW_KEY_LEN + 1);
        self.write(&mut key);
        key
    }
}

/// The largest sub revision. No transaction has that many changes.
pub const MAX_SUB: u32 = u32::MAX >> 1;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn row_keys_match_etcd() {
        let put = Revision::new(2, 0).row_key();
        assert_eq!(&put, b"\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0");
        let tombstone = RowKey {
            revision: Revision::new(0x1234, 3),
            tombstone: true,
        };
        assert_eq!(
            tombstone.to_vec(),
            b"\0\0\0\0\0\0\x12\x34_\0\0\0\0\0\0\0\x03t"
        );
        assert_eq!(RowKey::parse(&tombstone.to_vec()), Some(tombstone));
    }

    #[test]
    fn malformed_row_keys_are_rejected() {
        let good = Revision::new(5, 0).row_key();
        assert!(RowKey::parse(&good).is_some());
        assert!(RowKey::parse(&good[..16]).is_none());
        assert!(RowKey::parse(&[&good[..], b"x"].concat()).is_none());
        let mut bad_separator = good;
        bad_separator[8] = b'-';
        assert!(RowKey::parse(&bad_separator).is_none());
        let mut negative = good;
        negative[0] = 0x80;
        assert!(RowKey::parse(&negative).is_none());
        let mut huge_sub = good;
        huge_sub[10] = 1;
        assert!(RowKey::parse(&huge_sub).is_none());
    }

    proptest! {
        #[test]
        fn byte_order_matches_revision_order(
            a in (0..i64::MAX, 0..MAX_SUB, any::<bool>()),
            b in (0..i64::MAX, 0..MAX_SUB, any::<bool>()),
        ) {
            let key = |(main, sub, tombstone)| RowKey { revision: Revision::new(main, sub), tombstone };
            let a = key(a);
            let b = key(b);
            prop_assert_eq!(a.cmp(&b), a.to_vec().cmp(&b.to_vec()));
            prop_assert_eq!(RowKey::parse(&a.to_vec()), Some(a));
        }

        #[test]
        fn arbitrary_bytes_round_trip_or_are_rejected(bytes in proptest::collection::vec(any::<u8>(), 0..24)) {
            if let Some(key) = RowKey::parse(&bytes) {
                prop_assert_eq!(key.to_vec(), bytes);
            }
        }
    }
}
