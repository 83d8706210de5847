//! Decodes Raft messages from untrusted input.
//!
//! Unlike the decoder that prost derives, this one counts the entries before allocating memory for them, and returns
//! payloads as slices of the input. Fields may appear in any order; missing fields default to zero and unknown fields
//! are skipped.
//!
//! Invariant: no input causes a panic, and a message decoded from n bytes uses at most 14n bytes plus 64 KiB of memory.

use bytes::Bytes;

use super::{
    ConfChange, ConfState, Entry, HardState, Message, MessageType, Snapshot, SnapshotMetadata,
    reader::{DecodeError, Reader},
};

/// Maximum number of IDs in each list of a [`ConfState`]. A message with more is rejected; real clusters have only a
/// few. Without this limit, a list of one-byte IDs would take eight times its encoded size in memory.
pub const CONF_STATE_IDS_MAX: usize = 1024;

/// Maximum number of entries in a message. A message with more is rejected. This many entries take 448 MiB of memory,
/// not counting payloads. Real messages have far fewer, because etcd sends at most 1 MiB at a time.
pub const ENTRIES_MAX: usize = 8 << 20;

/// Number of entries that any message may have, regardless of its size.
const ENTRIES_ALWAYS_ALLOWED: usize = 64;

/// Minimum number of encoded bytes that a message must have for each entry beyond the first [`ENTRIES_ALWAYS_ALLOWED`]. A real
/// entry has a term and an index, so it takes at least six bytes. Without this limit, a message could consist of empty
/// entries, which take two bytes on the wire but 56 bytes in memory.
const MIN_ENCODED_BYTES_PER_ENTRY: usize = 4;

/// Protobuf key of a message's `entries` field.
const ENTRIES_KEY: u64 = 0x3a;

/// Decodes a [`Message`]. Its payloads are slices of `bytes` and keep that buffer alive.
///
/// etcd 3.4 and 3.5 include an empty snapshot in every message. It is dropped unless the message is a
/// [`MessageType::Snapshot`].
pub fn decode_message(bytes: Bytes) -> Result<Message, DecodeError> {
    decode_message_range(&bytes, 0, bytes.len())
}

/// Returns how many bytes of memory the entries of an encoded [`Message`] will take once decoded, not counting
/// payloads. This can be up to 14 times their encoded size. Use it to enforce a memory limit before decoding.
pub fn entries_footprint(bytes: &Bytes) -> Result<usize, DecodeError> {
    let mut reader = Reader::new(bytes, 0, bytes.len());
    while let Some(key) = reader.key()? {
        if key == ENTRIES_KEY {
            return Ok(count_entries(reader)? * size_of::<Entry>());
        }
        reader.skip(key, 0)?;
    }
    Ok(0)
}

/// Decodes an [`Entry`]. Its data is a slice of `bytes`.
pub fn decode_entry(bytes: Bytes) -> Result<Entry, DecodeError> {
    let mut entry = Entry::default();
    decode_entry_into(&mut entry, &bytes, 0, bytes.len())?;
    Ok(entry)
}

/// Decodes a [`ConfChange`] from the data of a configuration entry. Its context is a slice of `bytes`.
pub fn decode_conf_change(bytes: Bytes) -> Result<ConfChange, DecodeError> {
    let mut reader = Reader::new(&bytes, 0, bytes.len());
    let mut change = ConfChange::default();
    while let Some(key) = reader.key()? {
        match key {
            0x08 => change.id = reader.varint()?,
            0x10 => change.change_type = reader.varint()? as i32,
            0x18 => change.node_id = reader.varint()?,
            0x22 => change.context = reader.payload()?,
            _ => reader.skip(key, 4)?,
        }
    }
    Ok(change)
}

/// Decodes a [`Snapshot`]. Its data is a slice of `bytes`.
pub fn decode_snapshot(bytes: Bytes) -> Result<Snapshot, DecodeError> {
    let mut snapshot = Snapshot::default();
    merge_snapshot(&mut snapshot, Reader::new(&bytes, 0, bytes.len()))?;
    Ok(snapshot)
}

/// Decodes a [`ConfState`].
pub fn decode_conf_state(bytes: Bytes) -> Result<ConfState, DecodeError> {
    let mut state = ConfState::default();
    merge_conf_state(&mut state, Reader::new(&bytes, 0, bytes.len()))?;
    Ok(state)
}

/// Decodes a [`HardState`].
pub fn decode_hard_state(bytes: Bytes) -> Result<HardState, DecodeError> {
    let mut reader = Reader::new(&bytes, 0, bytes.len());
    let mut state = HardState::default();
    while let Some(key) = reader.key()? {
        match key {
            0x08 => state.term = reader.varint()?,
            0x10 => state.vote = reader.varint()?,
            0x18 => state.commit = reader.varint()?,
            _ => reader.skip(key, 3)?,
        }
    }
    Ok(state)
}

/// Decodes the message in `buffer[start..end]`.
pub(crate) fn decode_message_range(
    buffer: &Bytes,
    start: usize,
    end: usize,
) -> Result<Message, DecodeError> {
    let mut reader = Reader::new(buffer, start, end);
    let mut message = Message::default();
    while let Some(key) = reader.key()? {
        match key {
            0x08 => message.msg_type = reader.varint()? as i32,
            0x10 => message.to = reader.varint()?,
            0x18 => message.from = reader.varint()?,
            0x20 => message.term = reader.varint()?,
            0x28 => message.log_term = reader.varint()?,
            0x30 => message.index = reader.varint()?,
            ENTRIES_KEY => {
                if message.entries.is_empty() {
                    message.entries = allocate_entries(reader.clone(), end - start)?;
                }
                let nested = reader.nested()?;
                merge_entry(message.entries.push_mut(Entry::default()), nested)?;
            }
            0x40 => message.commit = reader.varint()?,
            0x4a => merge_snapshot(message.snapshot.get_or_insert_default(), reader.nested()?)?,
            0x50 => message.reject = reader.varint()? != 0,
            0x58 => message.reject_hint = reader.varint()?,
            0x62 => message.context = reader.payload()?,
            _ => reader.skip(key, 12)?,
        }
    }
    if message.msg_type != MessageType::Snapshot as i32
        && message.snapshot.as_deref().is_some_and(Snapshot::is_empty)
    {
        message.snapshot = None;
    }
    Ok(message)
}

/// Decodes the entry in `buffer[start..end]` in place, because moving an entry is not cheap.
pub(crate) fn decode_entry_into(
    entry: &mut Entry,
    buffer: &Bytes,
    start: usize,
    end: usize,
) -> Result<(), DecodeError> {
    merge_entry(entry, Reader::new(buffer, start, end))
}

/// Decodes an entry, first trying the fields in their usual order, which is faster than matching on each key.
#[inline]
fn merge_entry(entry: &mut Entry, mut reader: Reader<'_>) -> Result<(), DecodeError> {
    if reader.take_key(0x08) {
        entry.entry_type = reader.varint()? as i32;
    }
    if reader.take_key(0x10) {
        entry.term = reader.varint()?;
    }
    if reader.take_key(0x18) {
        entry.index = reader.varint()?;
    }
    if reader.take_key(0x22) {
        entry.data = reader.payload()?;
    }
    if reader.remaining() == 0 {
        return Ok(());
    }
    merge_entry_in_any_order(entry, reader)
}

#[cold]
fn merge_entry_in_any_order(entry: &mut Entry, mut reader: Reader<'_>) -> Result<(), DecodeError> {
    while let Some(key) = reader.key()? {
        match key {
            0x08 => entry.entry_type = reader.varint()? as i32,
            0x10 => entry.term = reader.varint()?,
            0x18 => entry.index = reader.varint()?,
            0x22 => entry.data = reader.payload()?,
            _ => reader.skip(key, 4)?,
        }
    }
    Ok(())
}

/// Allocates a vector for all of a message's entries. `lookahead` must be positioned just after the first entry's key.
fn allocate_entries(
    lookahead: Reader<'_>,
    message_bytes: usize,
) -> Result<Vec<Entry>, DecodeError> {
    let count = count_entries(lookahead)?;
    if count > ENTRIES_MAX.min(ENTRIES_ALWAYS_ALLOWED + message_bytes / MIN_ENCODED_BYTES_PER_ENTRY)
    {
        let bytes = message_bytes;
        return Err(DecodeError::TooManyEntries { count, bytes });
    }
    Ok(Vec::with_capacity(count))
}

fn count_entries(mut lookahead: Reader<'_>) -> Result<usize, DecodeError> {
    lookahead.nested()?;
    let mut count = 1;
    while let Some(key) = lookahead.key()? {
        if key == ENTRIES_KEY {
            lookahead.nested()?;
            count += 1;
        } else {
            lookahead.skip(key, 0)?;
        }
    }
    Ok(count)
}

/// Decodes into an existing snapshot, because protobuf requires multiple occurrences of a nested message to be merged.
fn merge_snapshot(snapshot: &mut Snapshot, mut reader: Reader<'_>) -> Result<(), DecodeError> {
    while let Some(key) = reader.key()? {
        match key {
            0x0a => snapshot.data = reader.payload()?,
            0x12 => merge_metadata(snapshot.metadata.get_or_insert_default(), reader.nested()?)?,
            _ => reader.skip(key, 2)?,
        }
    }
    Ok(())
}

fn merge_metadata(
    metadata: &mut SnapshotMetadata,
    mut reader: Reader<'_>,
) -> Result<(), DecodeError> {
    while let Some(key) = reader.key()? {
        match key {
            0x0a => merge_conf_state(
                metadata.conf_state.get_or_insert_default(),
                reader.nested()?,
            )?,
            0x10 => metadata.index = reader.varint()?,
            0x18 => metadata.term = reader.varint()?,
            _ => reader.skip(key, 3)?,
        }
    }
    Ok(())
}

fn merge_conf_state(state: &mut ConfState, mut reader: Reader<'_>) -> Result<(), DecodeError> {
    while let Some(key) = reader.key()? {
        match key {
            0x08 | 0x0a => merge_ids(&mut state.voters, key, &mut reader)?,
            0x10 | 0x12 => merge_ids(&mut state.learners, key, &mut reader)?,
            0x18 | 0x1a => merge_ids(&mut state.voters_outgoing, key, &mut reader)?,
            0x20 | 0x22 => merge_ids(&mut state.learners_next, key, &mut reader)?,
            0x28 => state.auto_leave = reader.varint()? != 0,
            _ => reader.skip(key, 5)?,
        }
    }
    Ok(())
}

/// Decodes a single ID or a packed list of IDs.
fn merge_ids(ids: &mut Vec<u64>, key: u64, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
    if key & 7 == super::reader::VARINT {
        return push_id(ids, reader.varint()?);
    }
    let mut packed = reader.nested()?;
    while packed.remaining() > 0 {
        push_id(ids, packed.varint()?)?;
    }
    Ok(())
}

fn push_id(ids: &mut Vec<u64>, id: u64) -> Result<(), DecodeError> {
    if ids.len() == CONF_STATE_IDS_MAX {
        return Err(DecodeError::TooManyMembers);
    }
    ids.push(id);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn field_numbers_above_12_are_skipped_for_every_wire_type() {
        let bytes = [
            &[0x08, 0x08, 0x10, 0x02][..],
            &[0x68, 0x07], // 13: `vote` in etcd, `request_snapshot` in raft-rs
            &[0x72, 0x02, 0x08, 0x01], // 14: `responses` in etcd
            &[0x70, 0x05], // 14: `priority` in raft-rs
            &[0x79, 1, 2, 3, 4, 5, 6, 7, 8], // 15: eight bytes
            &[0x85, 0x01, 1, 2, 3, 4], // 16: four bytes
            &[0x18, 0x01],
        ]
        .concat();
        let message = decode_message(bytes.into()).unwrap();
        let expected = Message {
            msg_type: 8,
            to: 2,
            from: 1,
            ..Message::default()
        };
        assert_eq!(message, expected);
    }

    #[test]
    fn entry_fields_decode_in_any_order_and_the_last_one_wins() {
        let expected = Entry {
            entry_type: 1,
            term: 2,
            index: 300,
            data: "x".into(),
        };
        for bytes in [
            &b"\x08\x01\x10\x02\x18\xac\x02\x22\x01x"[..],
            b"\x22\x01x\x18\xac\x02\x10\x02\x08\x01",
            b"\x08\x01\x10\x09\x22\x01y\x28\x07\x10\x02\x18\xac\x02\x22\x01x",
        ] {
            assert_eq!(decode_entry(bytes.into()).as_ref(), Ok(&expected));
        }
    }

    #[test]
    fn malformed_input_is_an_error() {
        let decode = |bytes: &'static [u8]| decode_message(Bytes::from_static(bytes));
        assert_eq!(decode(&[0x08]), Err(DecodeError::Truncated));
        assert_eq!(decode(&[0x62, 0x05, 1]), Err(DecodeError::Truncated));
        assert_eq!(decode(&[0x79, 1, 2]), Err(DecodeError::Truncated));
        assert_eq!(decode(&[0x00]), Err(DecodeError::FieldNumber(0)));
        let wire_type = |number, wire_type| Err(DecodeError::WireType { number, wire_type });
        assert_eq!(decode(&[0x0a, 0x00]), wire_type(1, 2));
        assert_eq!(decode(&[0x38, 0x00]), wire_type(7, 0));
        assert_eq!(decode(&[0x73, 0x74]), wire_type(14, 3));
        assert_eq!(decode(b"garbage"), wire_type(12, 7));
    }

    #[test]
    fn an_empty_message_is_all_zeros() {
        assert_eq!(decode_message(Bytes::new()), Ok(Message::default()));
    }

    #[test]
    fn the_number_of_empty_entries_is_bounded_by_the_message_length() {
        let few_entries = Bytes::from(b"\x3a\x00".repeat(64));
        assert_eq!(decode_message(few_entries).unwrap().entries.len(), 64);
        let many_entries = Bytes::from(b"\x3a\x00".repeat(1000));
        assert_eq!(
            decode_message(many_entries),
            Err(DecodeError::TooManyEntries {
                count: 1000,
                bytes: 2000
            })
        );
        let smallest_real = Bytes::from(b"\x3a\x04\x10\x01\x18\x01".repeat(1000));
        assert_eq!(decode_message(smallest_real).unwrap().entries.len(), 1000);
    }

    #[test]
    fn the_memory_size_of_entries_is_known_before_decoding() {
        let bytes =
            Bytes::from([b"\x08\x03\x62\x01x", &b"\x3a\x02\x10\x01".repeat(1000)[..]].concat());
        let entries = decode_message(bytes.clone()).unwrap().entries;
        let allocated_bytes = entries.capacity() * size_of::<Entry>();
        assert_eq!(entries_footprint(&bytes), Ok(allocated_bytes));
        assert_eq!(entries_footprint(&bytes.slice(..5)), Ok(0));
        assert_eq!(
            entries_footprint(&bytes.slice(..6)),
            Err(DecodeError::Truncated)
        );
    }

    #[test]
    fn entries_interleaved_with_other_fields_are_all_decoded() {
        let bytes = b"\x3a\x02\x18\x01\x3a\x02\x18\x02\x40\x09\x3a\x02\x18\x03".to_vec();
        let message = decode_message(bytes.into()).unwrap();
        let indexes: Vec<u64> = message.entries.iter().map(|e| e.index).collect();
        assert_eq!((indexes, message.commit), (vec![1, 2, 3], 9));
    }

    #[test]
    fn conf_state_ids_decode_packed_or_unpacked_and_are_bounded() {
        let mixed = Bytes::from_static(&[0x08, 1, 0x0a, 2, 2, 3, 0x08, 4, 0x12, 1, 9, 0x28, 1]);
        let state = decode_conf_state(mixed).unwrap();
        assert_eq!(state.voters, [1, 2, 3, 4]);
        assert_eq!(state.learners, [9]);
        assert!(state.auto_leave);
        let too_many_ids = Bytes::from(b"\x08\x01".repeat(CONF_STATE_IDS_MAX + 1));
        assert_eq!(
            decode_conf_state(too_many_ids),
            Err(DecodeError::TooManyMembers)
        );
    }

    #[test]
    fn only_a_snapshot_message_keeps_an_empty_snapshot() {
        let snapshot = b"\x4a\x0a\x12\x08\x0a\x02\x28\x00\x10\x00\x18\x00";
        let decode = |kind: u8| {
            let bytes = [&[0x08, kind][..], snapshot].concat();
            decode_message(bytes.into()).unwrap().snapshot
        };
        assert_eq!(decode(8), None);
        assert!(decode(7).is_some_and(|s| s.is_empty()));
    }

    #[test]
    fn repeated_nested_messages_are_merged() {
        // snapshot { data "a" } and later snapshot { metadata { index 3 } }
        let bytes = b"\x08\x07\x4a\x03\x0a\x01a\x4a\x04\x12\x02\x10\x03".to_vec();
        let snapshot = decode_message(bytes.into()).unwrap().snapshot.unwrap();
        assert_eq!(&snapshot.data[..], b"a");
        assert_eq!(snapshot.metadata.unwrap().index, 3);
    }
}
