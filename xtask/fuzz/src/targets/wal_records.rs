//! WAL records with valid checksums. Mutations of a whole segment, as in the `wal` target, rarely get past its CRCs.

use std::path::Path;

use prost::Message as _;
use raft_node::wal::{
    self,
    reader::{Query, Reader, Start},
};

use super::files::disk_with_file;

/// The type of the record that starts every segment.
const CRC_RECORD: u64 = 4;
/// Small enough that a short log has several chunks.
const MAX_CHUNK_BYTES: u64 = 32;

/// etcd's `walpb.Record`.
#[derive(prost::Message)]
struct Record {
    #[prost(uint64, tag = "1")]
    kind: u64,
    #[prost(uint32, required, tag = "2")]
    crc: u32,
    #[prost(bytes = "vec", tag = "3")]
    data: Vec<u8>,
}

/// The input is the anchor's index and term and the follower's last index, followed by each record's type, length and
/// data. The resulting segment is read in three ways: as at startup, as for a repair, and as for a follower that is
/// catching up.
pub fn wal_records(data: &[u8]) {
    catch_up(data);
}

/// Returns the index of the last entry that the follower receives.
fn catch_up(data: &[u8]) -> Option<u64> {
    let (head, records) = data.split_first_chunk::<3>()?;
    let [anchor, anchor_term, mut last_index] = head.map(u64::from);
    let dir = Path::new("wal");
    let name = "0000000000000000-0000000000000000.wal";
    let disk = disk_with_file(dir, name, &segment(records));
    let _ = wal::verify(&disk, dir, None);
    wal::salvage::read(&disk, dir, &mut drop).expect("the file opens");

    let mut reader = Reader::new(MAX_CHUNK_BYTES);
    while last_index < anchor {
        let query = Query {
            start: Start::after(last_index),
            anchor: (anchor, anchor_term),
            total_bytes_max: u64::MAX,
            end: Default::default(),
        };
        let result = reader.read(&disk, dir, &query).ok()?;
        let chunk = result.expect("one call scans a whole segment of this size");
        assert!(chunk.after.0 == last_index && !chunk.entries.is_empty());
        for entry in chunk.entries {
            last_index += 1;
            assert!(entry.index == last_index && last_index <= anchor);
            assert!(last_index < anchor || entry.term == anchor_term);
        }
    }
    Some(last_index)
}

fn segment(mut records: &[u8]) -> Vec<u8> {
    let mut segment = Vec::new();
    let mut crc = 0;
    let mut append = |kind, data: &[u8]| {
        crc = crc32c::crc32c_append(crc, data);
        let data = data.to_vec();
        let record = Record { kind, crc, data }.encode_to_vec();
        let padding = record.len().next_multiple_of(8) - record.len();
        let top_byte = if padding == 0 { 0 } else { 0x80 | padding };
        segment.extend((record.len() as u64 | (top_byte as u64) << 56).to_le_bytes());
        segment.extend(record);
        segment.resize(segment.len() + padding, 0);
    };
    append(CRC_RECORD, &[]);
    while let [kind, length, rest @ ..] = records {
        let (data, rest) = rest.split_at(rest.len().min(usize::from(*length)));
        append(u64::from(*kind), data);
        records = rest;
    }
    segment
}

#[cfg(test)]
mod tests {
    use super::{super::super::seeds::samples::WAL_RECORDS, *};

    #[test]
    fn the_follower_catches_up_from_the_seed() {
        assert_eq!(catch_up(WAL_RECORDS), Some(3));
    }
}
