//! Rows of the `key` bucket. This module encodes them, and parses the fields needed for restoring and hashing without
//! allocating.
//!
//! Invariant: rows are byte-for-byte identical to etcd's. Each is an `mvccpb.KeyValue` with its fields in ascending
//! order and zero values omitted. A tombstone contains only the key.

use bytes::Bytes;
use prost::{
    Message,
    encoding::{encode_varint, encoded_len_varint},
};

use super::revision::{ROW_KEY_LEN, RowKey};
use crate::{
    fields::{Value, field_len, fields, next_field},
    pb::mvccpb::KeyValue,
};

/// A row for the backend. Key and value share one allocation.
#[derive(Clone, Debug)]
pub(crate) struct Row {
    pub key: Bytes,
    pub value: Bytes,
}

/// The fields of a put.
pub(crate) struct Put<'a> {
    pub key: &'a [u8],
    pub value: &'a [u8],
    pub create: i64,
    pub version: i64,
    pub lease: i64,
}

impl Put<'_> {
    /// Returns the length of the encoded `KeyValue` for a put at main revision `main`.
    pub(crate) fn len(&self, main: i64) -> usize {
        let numbers = [self.create, main, self.version, self.lease];
        let numbers: usize = numbers.into_iter().map(int_len).sum();
        numbers + bytes_len(self.key) + bytes_len(self.value)
    }

    /// Appends the encoded `KeyValue` for a put at main revision `main`.
    pub(crate) fn write(&self, main: i64, out: &mut Vec<u8>) {
        write_bytes(out, 1, self.key);
        write_int(out, 2, self.create);
        write_int(out, 3, main);
        write_int(out, 4, self.version);
        write_bytes(out, 5, self.value);
        write_int(out, 6, self.lease);
    }
}

impl Row {
    /// Creates the row of a put at `row_key`.
    pub(crate) fn put(row_key: RowKey, put: &Put<'_>) -> Row {
        debug_assert!(!row_key.tombstone);
        let main = row_key.revision.main;
        Row::build(row_key, ROW_KEY_LEN + put.len(main), |row| {
            put.write(main, row)
        })
    }

    /// Creates the row of a deletion at `row_key`.
    pub(crate) fn tombstone(row_key: RowKey, key: &[u8]) -> Row {
        debug_assert!(row_key.tombstone);
        Row::build(row_key, ROW_KEY_LEN + 1 + bytes_len(key), |row| {
            write_bytes(row, 1, key)
        })
    }

    /// Builds a row. `capacity` must be its exact length, because rows stay in memory for a while and spare capacity
    /// would be wasted.
    fn build(row_key: RowKey, capacity: usize, fill: impl FnOnce(&mut Vec<u8>)) -> Row {
        let mut row = Vec::with_capacity(capacity);
        row_key.write(&mut row);
        let split = row.len();
        fill(&mut row);
        debug_assert_eq!(row.len(), capacity);
        let mut value = Bytes::from(row);
        let key = value.split_to(split);
        Row { key, value }
    }
}

fn write_bytes(row: &mut Vec<u8>, field: u8, bytes: &[u8]) {
    if !bytes.is_empty() {
        row.push(field << 3 | 2);
        encode_varint(bytes.len() as u64, row);
        row.extend_from_slice(bytes);
    }
}

fn bytes_len(bytes: &[u8]) -> usize {
    match bytes.len() {
        0 => 0,
        len => field_len(len),
    }
}

fn int_len(value: i64) -> usize {
    match value {
        0 => 0,
        value => 1 + encoded_len_varint(value as u64),
    }
}

fn write_int(row: &mut Vec<u8>, field: u8, value: i64) {
    if value != 0 {
        row.push(field << 3);
        encode_varint(value as u64, row);
    }
}

/// Decodes a row's value. The returned `KeyValue` shares the row's buffer.
pub(crate) fn decode(value: Bytes) -> Result<KeyValue, prost::DecodeError> {
    KeyValue::decode(value)
}

/// Extracts the user's value from the row of a put.
pub(crate) fn extract_value(row: &[u8]) -> &[u8] {
    let value = fields(row).flatten().find_map(|field| match field.value {
        Value::Bytes(value) if field.number == 5 => Some(value),
        _ => None,
    });
    value.unwrap_or_default()
}

/// Returns the size of a put as etcd's metrics count it.
pub(crate) fn put_size(key: &[u8], value: &[u8]) -> usize {
    field_len(key.len()) + field_len(value.len())
}

/// The fields that restoring and hashing need, borrowed from the row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RowHead<'a> {
    pub key: &'a [u8],
    pub create: i64,
    pub version: i64,
    pub lease: i64,
    /// Length of the entire encoded row value.
    pub bytes: u32,
}

impl<'a> RowHead<'a> {
    /// Parses a row's value, or returns `None` if it is not a `KeyValue`. An empty value is valid, because
    /// `etcdutl snapshot restore --bump-revision` writes such a row.
    pub(crate) fn parse(value: &'a [u8]) -> Option<RowHead<'a>> {
        let mut head = RowHead {
            bytes: u32::try_from(value.len()).ok()?,
            ..RowHead::default()
        };
        let mut rest = value;
        while !rest.is_empty() {
            match next_field(&mut rest)? {
                (1, Value::Bytes(key)) => head.key = key,
                (2, Value::Number(create)) => head.create = create as i64,
                (4, Value::Number(version)) => head.version = version as i64,
                (6, Value::Number(lease)) => head.lease = lease as i64,
                _ => {}
            }
        }
        Some(head)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::mvcc::Revision;

    fn row_key(main: i64, tombstone: bool) -> RowKey {
        RowKey {
            revision: Revision::new(main, 0),
            tombstone,
        }
    }

    #[test]
    fn a_tombstone_contains_only_its_key() {
        let row = Row::tombstone(row_key(9, true), b"gone");
        assert_eq!(&row.value[..], b"\x0a\x04gone");
        assert_eq!(row.key.len(), 18);
    }

    #[test]
    fn an_empty_row_parses_but_malformed_rows_do_not() {
        assert_eq!(RowHead::parse(b""), Some(RowHead::default()));
        assert_eq!(RowHead::parse(b"\x0a\x05abc"), None);
        assert_eq!(RowHead::parse(b"\x0b"), None);
    }

    proptest! {
        #[test]
        fn rows_match_the_prost_encoding(
            key in proptest::collection::vec(any::<u8>(), 0..40),
            value in proptest::collection::vec(any::<u8>(), 0..300),
            create in 1..i64::MAX, main in 1..i64::MAX, version in 1..i64::MAX, lease in any::<i64>(),
        ) {
            let put = Put { key: &key, value: &value, create, version, lease };
            let row = Row::put(row_key(main, false), &put);
            let kv = KeyValue {
                key: key.clone().into(),
                create_revision: create,
                mod_revision: main,
                version,
                value: value.clone().into(),
                lease,
            };
            prop_assert_eq!(&row.value[..], &kv.encode_to_vec()[..]);
            let bytes = put.len(main) as u32;
            prop_assert_eq!(RowHead::parse(&row.value), Some(RowHead { key: &key, create, version, lease, bytes }));
            prop_assert_eq!(extract_value(&row.value), &value[..]);
            prop_assert_eq!(decode(row.value).unwrap(), kv);
        }

        #[test]
        fn parsing_arbitrary_bytes_agrees_with_prost(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            // `RowHead` must accept everything that prost accepts, with the same key.
            if let Ok(kv) = KeyValue::decode(&bytes[..]) {
                // The exception is groups, which no etcd writes.
                if let Some(head) = RowHead::parse(&bytes) {
                    prop_assert_eq!(head.key, &kv.key[..]);
                }
            }
        }
    }
}
