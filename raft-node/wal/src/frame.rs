//! Encoding and decoding of the frames and records in a WAL segment. This module does no I/O, and decoding a record
//! never allocates.
//!
//! A frame consists of an 8-byte little-endian length, a protobuf record {1 type, 2 crc, 3 data}, and zero padding up
//! to the next multiple of 8. If there is padding, the top byte of the length is `0x80 | padding`. The CRC is the
//! running CRC-32C over the data of all records since the start of the log.
//!
//! Fields are written as etcd writes them up to version 3.6, including zero values, so an entry is encoded to the same
//! bytes as in etcd. CRC records written by this crate start with an extra field, {4 tag}, which etcd skips (see
//! `sync_mark`). etcd: server/storage/wal/encoder.go, decoder.go, walpb/record.proto.

use std::ops::Range;

use prost::Message as _;
use transport_core::raftpb::{Entry, HardState};

use super::{Metadata, WalSnapshot};

pub(crate) const LENGTH_BYTES: usize = 8;

/// Size of a sync mark's tag in bytes. With its protobuf key and length, the tag fills exactly one 8-byte word, so a
/// torn write keeps either all of it or none.
pub(crate) const TAG_BYTES: usize = 6;
/// The protobuf key and length of the tag field.
const TAG_HEAD: [u8; 2] = [4 << 3 | 2, TAG_BYTES as u8];

/// A secret value that distinguishes a real sync mark from look-alike bytes in an entry's payload.
pub(crate) type Tag = [u8; TAG_BYTES];

/// Maximum size of a frame, excluding its record's data.
pub(crate) const FRAME_OVERHEAD_BYTES: usize = LENGTH_BYTES + 2 + 6 + 11 + 7;

/// Maximum size of an encoded entry, excluding its payload.
pub(crate) const ENTRY_OVERHEAD_BYTES: usize = 4 * 11;

/// The record type. The discriminant is the value stored on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum RecordType {
    Metadata = 1,
    Entry = 2,
    State = 3,
    Crc = 4,
    Snapshot = 5,
}

impl RecordType {
    pub(crate) fn from_number(number: u64) -> Option<RecordType> {
        use RecordType as T;
        let all = [T::Metadata, T::Entry, T::State, T::Crc, T::Snapshot];
        all.into_iter().find(|kind| *kind as u64 == number)
    }
}

/// Appends a record whose data is the concatenation of `chunks`, and updates the running CRC.
fn put_record(out: &mut Vec<u8>, crc: &mut u32, kind: RecordType, chunks: &[&[u8]]) {
    let mut data_len = 0;
    for chunk in chunks {
        *crc = crc32c::crc32c_append(*crc, chunk);
        data_len += chunk.len();
    }
    let head = Fields::new([kind as u64, u64::from(*crc)]).with_delimited_header(3, data_len);
    put_frame(out, head.bytes(), chunks);
}

fn put_frame(out: &mut Vec<u8>, head: &[u8], chunks: &[&[u8]]) {
    let record_len = head.len() + chunks.iter().map(|chunk| chunk.len()).sum::<usize>();
    let padding = padding_len(record_len as u64);
    let top_byte = if padding == 0 { 0 } else { 0x80 | padding };
    let length = record_len as u64 | top_byte << 56;
    out.reserve(LENGTH_BYTES + record_len + padding as usize);
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(head);
    for chunk in chunks {
        out.extend_from_slice(chunk);
    }
    out.resize(out.len() + padding as usize, 0);
}

fn padding_len(record_len: u64) -> u64 {
    (8 - record_len % 8) % 8
}

/// Appends a record holding the running CRC. Every segment starts with such a record. Anywhere else in a segment, the
/// record serves as a sync mark (see `sync_mark`).
pub(crate) fn put_crc(out: &mut Vec<u8>, crc: u32, tag: Option<Tag>) {
    let fields = Fields::new([RecordType::Crc as u64, u64::from(crc)]);
    match tag {
        Some(tag) => put_frame(out, &TAG_HEAD, &[&tag, fields.bytes()]),
        None => put_frame(out, fields.bytes(), &[]),
    }
}

/// Returns the tag at the start of a record, if there is one.
pub(crate) fn parse_tag(record: &[u8]) -> Option<Tag> {
    record.strip_prefix(&TAG_HEAD)?.first_chunk().copied()
}

/// Returns whether `bytes` starts with exactly what [`put_crc`] would write for some CRC and tag.
pub(crate) fn starts_with_crc(bytes: &[u8]) -> bool {
    let tag = bytes.get(LENGTH_BYTES..).and_then(parse_tag);
    let offset = LENGTH_BYTES + tag.map_or(0, |tag| TAG_HEAD.len() + tag.len());
    let Some([0x08, 0x04, 0x10, ..]) = bytes.get(offset..) else {
        return false;
    };
    let crc = varint(bytes, &mut (offset + 3)).and_then(|crc| u32::try_from(crc).ok());
    crc.is_some_and(|crc| {
        let mut frame = Vec::new();
        put_crc(&mut frame, crc, tag);
        bytes.starts_with(&frame)
    })
}

pub(crate) fn put_metadata(out: &mut Vec<u8>, crc: &mut u32, raw: &[u8]) {
    put_record(out, crc, RecordType::Metadata, &[raw]);
}

pub(crate) fn put_entry(out: &mut Vec<u8>, crc: &mut u32, entry: &Entry) {
    // Protobuf encodes an enum as a sign-extended 64-bit varint.
    let kind = i64::from(entry.entry_type) as u64;
    let mut fields = Fields::new([kind, entry.term, entry.index]);
    if !entry.data.is_empty() {
        fields = fields.with_delimited_header(4, entry.data.len());
    }
    put_record(out, crc, RecordType::Entry, &[fields.bytes(), &entry.data]);
}

pub(crate) fn put_state(out: &mut Vec<u8>, crc: &mut u32, state: &HardState) {
    let fields = Fields::new([state.term, state.vote, state.commit]);
    put_record(out, crc, RecordType::State, &[fields.bytes()]);
}

pub(crate) fn put_snapshot(out: &mut Vec<u8>, crc: &mut u32, snapshot: &WalSnapshot) {
    let mut fields = Fields::new([snapshot.index, snapshot.term]);
    let mut encoded = Vec::new();
    if let Some(conf_state) = &snapshot.conf_state {
        encoded = conf_state.encode_to_vec();
        fields = fields.with_delimited_header(3, encoded.len());
    }
    put_record(out, crc, RecordType::Snapshot, &[fields.bytes(), &encoded]);
}

pub(crate) fn encode_metadata(metadata: &Metadata) -> Vec<u8> {
    let fields = Fields::new([metadata.node_id.0, metadata.cluster_id.0]);
    fields.bytes().to_vec()
}

/// The leading fields of a message, encoded on the stack. It holds up to four fields of 1 + 10 bytes each.
struct Fields {
    bytes: [u8; 44],
    len: usize,
}

impl Fields {
    /// Encodes `numbers` as the varint fields 1, 2, and so on.
    #[inline]
    fn new<const N: usize>(numbers: [u64; N]) -> Self {
        let mut fields = Fields {
            bytes: [0; 44],
            len: 0,
        };
        for (key, number) in (8..).step_by(8).zip(numbers) {
            fields.put(key, number);
        }
        fields
    }

    /// Adds the key and length of a length-delimited field.
    #[inline]
    fn with_delimited_header(mut self, number: u8, len: usize) -> Self {
        self.put(number << 3 | 2, len as u64);
        self
    }

    #[inline]
    fn put(&mut self, key: u8, mut value: u64) {
        let mut push = |byte| {
            self.bytes[self.len] = byte;
            self.len += 1;
        };
        push(key);
        while value >= 0x80 {
            push(value as u8 | 0x80);
            value >>= 7;
        }
        push(value as u8);
    }

    fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// A decoded length field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Length {
    /// Unused space.
    Zero,
    /// Sizes of the record and its padding, in bytes.
    Frame { record: u64, padding: u64 },
    /// A value that no WAL writer produces, which indicates corruption.
    Invalid,
}

pub(crate) fn decode_length(bytes: [u8; LENGTH_BYTES]) -> Length {
    let word = u64::from_le_bytes(bytes);
    if word == 0 {
        return Length::Zero;
    }
    let record = word & !(0xff << 56);
    let padding = padding_len(record);
    let top_byte = word >> 56;
    let expected = if padding == 0 { 0 } else { 0x80 | padding };
    if record == 0 || top_byte != expected {
        return Length::Invalid;
    }
    Length::Frame { record, padding }
}

/// A decoded record. `data` is a range within the input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) kind: u64,
    pub(crate) crc: u32,
    pub(crate) data: Range<usize>,
}

/// Decodes a complete record. Skips unknown fields.
pub(crate) fn decode_record(bytes: &[u8]) -> Option<Record> {
    let mut record = Record {
        kind: 0,
        crc: 0,
        data: 0..0,
    };
    let mut offset = 0;
    while offset < bytes.len() {
        let tag = varint(bytes, &mut offset)?;
        match (tag >> 3, tag & 7) {
            (1, 0) => record.kind = varint(bytes, &mut offset)?,
            (2, 0) => record.crc = u32::try_from(varint(bytes, &mut offset)?).ok()?,
            (3, 2) => record.data = delimited(bytes, &mut offset)?,
            (0..=3, _) => return None,
            (_, 0) => {
                varint(bytes, &mut offset)?;
            }
            (_, 1) => skip(bytes, &mut offset, 8)?,
            (_, 2) => {
                delimited(bytes, &mut offset)?;
            }
            (_, 5) => skip(bytes, &mut offset, 4)?,
            _ => return None,
        }
    }
    Some(record)
}

/// The reason why a record's length cannot be determined from its first bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecordLenError {
    /// The input is too short.
    Truncated,
    /// The bytes are not the start of a valid record.
    Invalid,
}

/// Computes a record's length from its leading fields: type, CRC and data length. Every etcd version writes them in
/// this order.
///
/// Comparing the result with the frame's length field detects corruption of that field.
pub(crate) fn record_len(bytes: &[u8]) -> Result<u64, RecordLenError> {
    let mut offset = 0;
    if bytes.first() == TAG_HEAD.first() {
        offset = TAG_HEAD.len() + TAG_BYTES;
    }
    let kind = field(bytes, &mut offset, 0x08)?;
    let kind = RecordType::from_number(kind).ok_or(RecordLenError::Invalid)?;
    field(bytes, &mut offset, 0x10)?;
    let data_len = match kind {
        RecordType::Crc => 0,
        _ => field(bytes, &mut offset, 0x1a)?,
    };
    (offset as u64)
        .checked_add(data_len)
        .ok_or(RecordLenError::Invalid)
}

/// Returns the size of the frame at the start of `bytes`, if its length field agrees with its record's leading fields.
pub(crate) fn frame_len(bytes: &[u8]) -> Option<u64> {
    let (length, rest) = bytes.split_first_chunk()?;
    let Length::Frame { record, padding } = decode_length(*length) else {
        return None;
    };
    (record_len(rest) == Ok(record)).then_some(LENGTH_BYTES as u64 + record + padding)
}

/// Decodes the varint field at `offset`, which must have this key.
fn field(bytes: &[u8], offset: &mut usize, key: u8) -> Result<u64, RecordLenError> {
    match bytes.get(*offset) {
        None => return Err(RecordLenError::Truncated),
        Some(found) if *found != key => return Err(RecordLenError::Invalid),
        Some(_) => *offset += 1,
    }
    let may_be_truncated = bytes.len() - *offset < 10;
    let error = if may_be_truncated {
        RecordLenError::Truncated
    } else {
        RecordLenError::Invalid
    };
    varint(bytes, offset).ok_or(error)
}

/// Decodes a varint. Advances `offset` only if the varint is complete.
fn varint(bytes: &[u8], offset: &mut usize) -> Option<u64> {
    let mut rest = bytes.get(*offset..)?;
    let value = prost::decode_length_delimiter(&mut rest).ok()?;
    *offset = bytes.len() - rest.len();
    Some(value as u64)
}

fn delimited(bytes: &[u8], offset: &mut usize) -> Option<Range<usize>> {
    let len = usize::try_from(varint(bytes, offset)?).ok()?;
    let start = *offset;
    skip(bytes, offset, len)?;
    Some(start..*offset)
}

fn skip(bytes: &[u8], offset: &mut usize, len: usize) -> Option<()> {
    let end = offset.checked_add(len)?;
    if end > bytes.len() {
        return None;
    }
    *offset = end;
    Some(())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;

    /// Checks an entry's record and frame against the bytes that etcd 3.6.16 writes.
    #[test]
    fn an_entry_encodes_to_the_same_bytes_as_in_etcd() {
        let entry = Entry {
            entry_type: 0,
            term: 2,
            index: 4,
            data: Bytes::from_static(b"hi"),
        };
        let mut out = Vec::new();
        let mut crc = 0;
        put_entry(&mut out, &mut crc, &entry);
        let data = [8, 0, 16, 2, 24, 4, 34, 2, b'h', b'i'];
        assert_eq!(crc, crc32c::crc32c(&data));
        let Length::Frame { record, padding } =
            decode_length(out[..8].try_into().expect("eight bytes"))
        else {
            panic!("no frame: {out:?}");
        };
        assert_eq!(out.len() as u64, 8 + record + padding);
        let parsed = decode_record(&out[8..8 + record as usize]).expect("a record");
        assert_eq!(parsed.kind, RecordType::Entry as u64);
        assert_eq!(parsed.crc, crc);
        assert_eq!(out[8..][parsed.data], data);
    }

    #[test]
    fn a_length_with_wrong_padding_bits_is_invalid() {
        assert_eq!(decode_length([0; 8]), Length::Zero);
        assert_eq!(
            decode_length([16, 0, 0, 0, 0, 0, 0, 0]),
            Length::Frame {
                record: 16,
                padding: 0
            }
        );
        assert_eq!(
            decode_length([15, 0, 0, 0, 0, 0, 0, 0x81]),
            Length::Frame {
                record: 15,
                padding: 1
            }
        );
        for bad in [
            [15, 0, 0, 0, 0, 0, 0, 0],
            [15, 0, 0, 0, 0, 0, 0, 0x82],
            [16, 0, 0, 0, 0, 0, 0, 0x80],
            [0, 0, 0, 0, 0, 0, 0, 0x80],
        ] {
            assert_eq!(decode_length(bad), Length::Invalid, "{bad:?}");
        }
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            if let Some(record) = decode_record(&bytes) {
                prop_assert!(record.data.end <= bytes.len());
            }
            let _ = record_len(&bytes);
        }

        #[test]
        fn the_record_length_is_derived_from_its_leading_fields(
            entry_type in 0..3i32, term: u64, index: u64,
            data in proptest::collection::vec(any::<u8>(), 0..300),
            initial_crc: u32,
        ) {
            let entry = Entry { entry_type, term, index, data: data.into() };
            let mut out = Vec::new();
            let mut crc = initial_crc;
            put_entry(&mut out, &mut crc, &entry);
            prop_assert!(out.len() <= FRAME_OVERHEAD_BYTES + ENTRY_OVERHEAD_BYTES + entry.data.len());
            prop_assert_eq!(out.len() % 8, 0);
            let Length::Frame { record, .. } = decode_length(out[..8].try_into()?) else {
                return Err(TestCaseError::fail("no frame"));
            };
            let bytes = &out[8..8 + record as usize];
            prop_assert_eq!(record_len(bytes), Ok(record));
            let parsed = decode_record(bytes).expect("a record");
            for prefix_len in 0..parsed.data.start {
                prop_assert_eq!(record_len(&bytes[..prefix_len]), Err(RecordLenError::Truncated));
            }
            prop_assert_eq!(Entry::decode(&bytes[parsed.data])?, entry);
        }
    }
}
