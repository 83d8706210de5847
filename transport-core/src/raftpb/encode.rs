//! Encodes Raft messages.
//!
//! Fields are written in ascending order, and zero values are omitted. etcd 3.7 does the same, and every version can
//! read the result. Older versions also write the zero values, which adds 10 to 20 bytes per message.
//!
//! This encoder is about three times as fast as the one that prost derives, because it buffers scalar fields on the
//! stack and computes a message's length only once.
//!
//! Invariant: an encoded message is exactly [`encoded_len`] bytes long.

use bytes::{Bytes, BytesMut};

use super::{
    ConfChange, ConfState, Entry, Message, REFERENCE_BYTES_MIN, Snapshot, SnapshotMetadata, Target,
};

/// Length of an encoded message without any framing, in bytes.
pub fn encoded_len(message: &Message) -> usize {
    let lengths = message.entries.iter().map(entry_len);
    message_len(message, lengths.map(nested_len).sum())
}

/// Length of an encoded message whose entries take `nested` bytes, including their keys and lengths.
pub(crate) fn message_len(message: &Message, nested: usize) -> usize {
    let snapshot = message.snapshot.as_ref();
    full_append_len(message, nested)
        + snapshot.map_or(0, |snapshot| nested_len(snapshot_len(snapshot)))
        + if message.reject { 2 } else { 0 }
        + uint_len(message.reject_hint)
        + bytes_len(&message.context)
}

/// Estimates how many bytes an [`Output`](super::Output) will copy for a message of `length` bytes, so that space can
/// be reserved. `referenced` is the number of entry bytes that are referenced rather than copied.
///
/// The result is an estimate because `referenced` is computed for a compact `msgappv2` frame, and may differ for a full
/// message.
pub(crate) fn copied_len(message: &Message, length: usize, referenced: usize) -> usize {
    let snapshot = message.snapshot.as_ref().map(|snapshot| &snapshot.data);
    let payloads = [Some(&message.context), snapshot].into_iter().flatten();
    let large_lengths = payloads
        .map(Bytes::len)
        .filter(|length| *length >= REFERENCE_BYTES_MIN);
    length.saturating_sub(referenced + large_lengths.sum::<usize>())
}

/// Appends a message to `dst`, without any framing.
pub fn encode_message(message: &Message, dst: &mut impl Target) {
    encode_with_entries(message, &message.entries[..], dst);
}

/// Like [`encode_message`], but encodes `entries` instead of the message's own entry list.
pub(crate) fn encode_with_entries<E: MessageEntries + ?Sized>(
    message: &Message,
    entries: &E,
    dst: &mut impl Target,
) {
    let mut buffer = MessageBuffer::new();
    buffer.put_uint(0x08, message.msg_type as u64);
    buffer.put_uint(0x10, message.to);
    buffer.put_uint(0x18, message.from);
    buffer.put_uint(0x20, message.term);
    buffer.put_uint(0x28, message.log_term);
    buffer.put_uint(0x30, message.index);
    entries.put_nested(&mut buffer, dst);
    buffer.put_uint(0x40, message.commit);
    if let Some(snapshot) = &message.snapshot {
        buffer.varint_field(0x4a, snapshot_len(snapshot) as u64);
        buffer.flush(dst);
        write_snapshot(snapshot, dst);
    }
    buffer.put_uint(0x50, u64::from(message.reject));
    buffer.put_uint(0x58, message.reject_hint);
    buffer.put_bytes(0x62, &message.context, dst);
}

/// The entries to encode with a message: either a slice or [`SharedEntries`](super::SharedEntries).
pub(crate) trait MessageEntries {
    /// Number and size of the entries.
    fn lengths(&self) -> EntryLengths;

    /// Index of the last entry, or the index of the enclosing `message` if there are no entries.
    fn last_index(&self, message: &Message) -> u64;

    /// Appends each entry, prefixed with its length as a big-endian 64-bit integer.
    fn put_prefixed(&self, dst: &mut impl Target);

    /// Appends each entry as a nested protobuf field. Any fields pending in `buffer` are written first.
    fn put_nested(&self, buffer: &mut MessageBuffer, dst: &mut impl Target);
}

/// The number of entries in a message, and their encoded size in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct EntryLengths {
    pub(crate) count: usize,
    /// Size of the entries as nested protobuf fields of a full message.
    pub(crate) nested: usize,
    /// Size of the entries with the length prefixes of a compact `msgappv2` frame.
    pub(crate) prefixed: usize,
    /// The part of `prefixed` that an [`Output`](super::Output) does not copy.
    pub(crate) referenced: usize,
}

impl EntryLengths {
    /// Adds an entry of `length` bytes.
    #[inline]
    pub(crate) fn add(&mut self, length: usize) {
        self.count += 1;
        self.prefixed += 8 + length;
        self.nested += nested_len(length);
    }

    /// Counts `chunk` toward `referenced` if it is large enough to be referenced rather than copied.
    #[inline]
    pub(crate) fn add_if_referenced(&mut self, chunk: &Bytes) {
        if chunk.len() >= REFERENCE_BYTES_MIN {
            self.referenced += chunk.len();
        }
    }
}

impl MessageEntries for [Entry] {
    #[inline]
    fn lengths(&self) -> EntryLengths {
        let mut lengths = EntryLengths::default();
        for entry in self {
            lengths.add(entry_len(entry));
            lengths.add_if_referenced(&entry.data);
        }
        lengths
    }

    fn last_index(&self, message: &Message) -> u64 {
        self.last().map_or(message.index, |entry| entry.index)
    }

    #[inline]
    fn put_prefixed(&self, dst: &mut impl Target) {
        for entry in self {
            encode_prefixed_entry(entry, dst);
        }
    }

    #[inline]
    fn put_nested(&self, buffer: &mut MessageBuffer, dst: &mut impl Target) {
        for entry in self {
            buffer.varint_field(0x3a, entry_len(entry) as u64);
            write_entry(buffer, entry, dst);
        }
    }
}

/// Length of an encoded entry, in bytes.
#[inline]
pub fn entry_len(entry: &Entry) -> usize {
    uint_len(entry.entry_type as u64)
        + uint_len(entry.term)
        + uint_len(entry.index)
        + bytes_len(&entry.data)
}

/// Appends an entry to `dst`.
pub fn encode_entry(entry: &Entry, dst: &mut impl Target) {
    write_entry(&mut EntryBuffer::new(), entry, dst);
}

/// Appends an entry, prefixed with its length as a big-endian 64-bit integer. The caller must have reserved the space.
#[inline]
pub(crate) fn encode_prefixed_entry(entry: &Entry, dst: &mut impl Target) {
    let mut buffer = EntryBuffer::new();
    buffer.length = 8;
    buffer.put_entry_scalars(entry);
    if !entry.data.is_empty() {
        buffer.varint_field(0x22, entry.data.len() as u64);
    }
    let length = (buffer.length - 8 + entry.data.len()) as u64;
    buffer.bytes[..8].copy_from_slice(&length.to_be_bytes());
    buffer.flush(dst);
    dst.put_payload(&entry.data);
}

/// Length of an append when encoded as a full message. `entries` is the size of its entries, including their keys and
/// lengths. etcd's sent-bytes metric counts this length even for a compact frame.
#[inline(always)] // callers know several of the fields
pub(crate) fn full_append_len(message: &Message, entries: usize) -> usize {
    uint_len(message.msg_type as u64)
        + uint_len(message.to)
        + uint_len(message.from)
        + uint_len(message.term)
        + uint_len(message.log_term)
        + uint_len(message.index)
        + entries
        + uint_len(message.commit)
}

impl ConfChange {
    /// Encodes the change as etcd 3.6 and earlier do, writing the ID, type and node ID even when they are zero. The
    /// entries of a newly bootstrapped log use this encoding.
    ///
    /// etcd: the gogo-generated code of raftpb, as seen in captured write-ahead logs.
    pub fn encode_gogo(&self) -> Bytes {
        let mut dst = BytesMut::with_capacity(48 + self.context.len());
        let mut buffer = EntryBuffer::new();
        buffer.varint_field(0x08, self.id);
        buffer.varint_field(0x10, self.change_type as u64);
        buffer.varint_field(0x18, self.node_id);
        buffer.put_bytes(0x22, &self.context, &mut dst);
        dst.freeze()
    }
}

/// Buffers scalar fields on the stack so that they can be written together. `N` is the capacity in bytes.
pub(crate) struct FieldBuffer<const N: usize> {
    bytes: [u8; N],
    length: usize,
}

/// Maximum size of a scalar field: a one-byte key and a ten-byte varint.
const FIELD_BYTES: usize = 11;

/// Holds everything that precedes an entry's data: the entry's key and length, three scalars, and the data's key and
/// length.
pub(crate) type EntryBuffer = FieldBuffer<{ 5 * FIELD_BYTES }>;

/// Holds either the scalars that precede a message's entries plus the first entry's fields, or all of the message's
/// scalars plus the context's key and length.
pub(crate) type MessageBuffer = FieldBuffer<{ 11 * FIELD_BYTES }>;

/// Holds the keys and lengths of two nested messages, or those of one nested message plus the scalars that follow it.
type SnapshotBuffer = FieldBuffer<{ 3 * FIELD_BYTES }>;

impl<const N: usize> FieldBuffer<N> {
    #[inline]
    pub(crate) fn new() -> Self {
        FieldBuffer {
            bytes: [0; N],
            length: 0,
        }
    }

    /// Adds a scalar field, unless it is zero.
    #[inline]
    fn put_uint(&mut self, key: u8, value: u64) {
        if value != 0 {
            self.varint_field(key, value);
        }
    }

    #[inline]
    pub(crate) fn varint_field(&mut self, key: u8, mut value: u64) {
        let mut offset = self.length;
        self.bytes[offset] = key;
        offset += 1;
        while value >= 0x80 {
            self.bytes[offset] = value as u8 | 0x80;
            value >>= 7;
            offset += 1;
        }
        self.bytes[offset] = value as u8;
        self.length = offset + 1;
    }

    /// Adds all fields of an entry except its data.
    #[inline]
    fn put_entry_scalars(&mut self, entry: &Entry) {
        self.put_uint(0x08, entry.entry_type as u64);
        self.put_uint(0x10, entry.term);
        self.put_uint(0x18, entry.index);
    }

    /// Writes the buffered fields, followed by a payload field unless the payload is empty.
    #[inline]
    fn put_bytes(&mut self, key: u8, payload: &Bytes, dst: &mut impl Target) {
        if payload.is_empty() {
            self.flush(dst);
        } else {
            self.varint_field(key, payload.len() as u64);
            let copied = payload.len() * usize::from(payload.len() < REFERENCE_BYTES_MIN);
            dst.reserve(self.length + copied);
            self.flush(dst);
            dst.put_payload(payload);
        }
    }

    /// Writes the buffered fields.
    #[inline]
    pub(crate) fn flush(&mut self, dst: &mut impl Target) {
        dst.put_slice(&self.bytes[..self.length]);
        self.length = 0;
    }
}

#[inline]
fn write_entry<const N: usize>(buffer: &mut FieldBuffer<N>, entry: &Entry, dst: &mut impl Target) {
    buffer.put_entry_scalars(entry);
    buffer.put_bytes(0x22, &entry.data, dst);
}

fn write_snapshot(snapshot: &Snapshot, dst: &mut impl Target) {
    SnapshotBuffer::new().put_bytes(0x0a, &snapshot.data, dst);
    if let Some(metadata) = &snapshot.metadata {
        let mut buffer = SnapshotBuffer::new();
        buffer.varint_field(0x12, metadata_len(metadata) as u64);
        if let Some(state) = &metadata.conf_state {
            buffer.varint_field(0x0a, conf_state_len(state) as u64);
            buffer.flush(dst);
            write_conf_state(state, dst);
        }
        buffer.put_uint(0x10, metadata.index);
        buffer.put_uint(0x18, metadata.term);
        buffer.flush(dst);
    }
}

fn write_conf_state(state: &ConfState, dst: &mut impl Target) {
    for (key, ids) in [
        (0x08, &state.voters),
        (0x10, &state.learners),
        (0x18, &state.voters_outgoing),
        (0x20, &state.learners_next),
    ] {
        for &id in ids {
            let mut buffer = SnapshotBuffer::new();
            buffer.varint_field(key, id);
            buffer.flush(dst);
        }
    }
    if state.auto_leave {
        dst.put_slice(&[0x28, 1]);
    }
}

fn snapshot_len(snapshot: &Snapshot) -> usize {
    let metadata = snapshot.metadata.as_ref();
    bytes_len(&snapshot.data) + metadata.map_or(0, |m| nested_len(metadata_len(m)))
}

fn metadata_len(metadata: &SnapshotMetadata) -> usize {
    let state = metadata.conf_state.as_ref();
    state.map_or(0, |s| nested_len(conf_state_len(s)))
        + uint_len(metadata.index)
        + uint_len(metadata.term)
}

fn conf_state_len(state: &ConfState) -> usize {
    let lists = [
        &state.voters,
        &state.learners,
        &state.voters_outgoing,
        &state.learners_next,
    ];
    let ids = lists.into_iter().flatten();
    ids.map(|id| 1 + varint_len(*id)).sum::<usize>() + if state.auto_leave { 2 } else { 0 }
}

#[inline]
fn uint_len(value: u64) -> usize {
    if value == 0 { 0 } else { 1 + varint_len(value) }
}

#[inline]
fn bytes_len(payload: &Bytes) -> usize {
    if payload.is_empty() {
        0
    } else {
        nested_len(payload.len())
    }
}

/// Length of a nested field, including its key and length.
#[inline]
pub(crate) fn nested_len(length: usize) -> usize {
    1 + varint_len(length as u64) + length
}

/// Length of a varint, which stores 7 bits per byte. Multiplying by 9/64 is faster than dividing by 7, and gives the
/// correct length for every 64-bit value.
#[inline]
fn varint_len(value: u64) -> usize {
    (((value | 1).ilog2() * 9 + 73) / 64) as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raftpb::MessageType;

    #[test]
    fn varint_len_is_correct_at_every_boundary() {
        for bits in 0..64u32 {
            let value = 1u64 << bits;
            assert_eq!(varint_len(value), bits as usize / 7 + 1, "{value}");
            assert_eq!(varint_len(value - 1), (bits.max(1) as usize - 1) / 7 + 1);
        }
        assert_eq!(varint_len(u64::MAX), 10);
    }

    #[test]
    fn a_message_with_maximum_field_values_round_trips() {
        let message = Message {
            msg_type: -1,
            to: u64::MAX,
            from: u64::MAX,
            term: u64::MAX,
            log_term: u64::MAX,
            index: u64::MAX,
            entries: vec![
                Entry {
                    entry_type: -1,
                    term: u64::MAX,
                    index: u64::MAX,
                    data: Bytes::from_static(&[7; 300]),
                };
                3
            ],
            commit: u64::MAX,
            reject: true,
            reject_hint: u64::MAX,
            context: Bytes::from_static(b"c"),
            ..Message::default()
        };
        let mut dst = BytesMut::new();
        encode_message(&message, &mut dst);
        assert_eq!(dst.len(), encoded_len(&message));
        assert_eq!(crate::raftpb::decode_message(dst.freeze()), Ok(message));
    }

    #[test]
    fn a_link_heartbeat_is_two_bytes() {
        let mut dst = BytesMut::new();
        encode_message(&Message::link_heartbeat(), &mut dst);
        assert_eq!(&dst[..], [0x08, MessageType::Heartbeat as u8]);
    }

    #[test]
    fn bootstrap_conf_changes_encode_zero_valued_fields() {
        let change = ConfChange {
            node_id: 300,
            context: Bytes::from_static(b"{}"),
            ..ConfChange::default()
        };
        assert_eq!(
            &change.encode_gogo()[..],
            b"\x08\x00\x10\x00\x18\xac\x02\x22\x02{}"
        );
        assert_eq!(
            crate::raftpb::decode_conf_change(change.encode_gogo()),
            Ok(change)
        );
    }
}
