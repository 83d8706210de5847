//! Spools records to a temporary file, so that a compaction cannot remove them. The file is unnamed, so it is never
//! left behind.

use std::{fs::File, io, os::unix::fs::FileExt};

use bytes::Bytes;
use kvstore::pb::mvccpb::KeyValue;
use prost::Message;

/// The file may use at most `1 / SPACE_DIVISOR` of the free space, because it may be on a member's disk or in memory.
const SPACE_DIVISOR: u64 = 10;

/// The records of the keys spooled so far, in order.
pub(super) struct Spool {
    file: File,
    bytes_max: u64,
    /// The end offset of each record.
    end_offsets: Vec<u64>,
}

impl Spool {
    pub(super) fn create() -> io::Result<Spool> {
        let file = tempfile::tempfile()?;
        let end_offsets = Vec::new();
        let fs_stats = rustix::fs::fstatvfs(&file)?;
        let bytes_max = fs_stats.f_bavail.saturating_mul(fs_stats.f_frsize) / SPACE_DIVISOR;
        Ok(Spool {
            file,
            bytes_max,
            end_offsets,
        })
    }

    pub(super) fn len(&self) -> usize {
        self.end_offsets.len()
    }

    pub(super) fn push(&mut self, record: &KeyValue) -> io::Result<()> {
        let offset = self.start_offset(self.len());
        let bytes = record.encode_to_vec();
        let end = offset + bytes.len() as u64;
        if end > self.bytes_max {
            return Err(io::Error::other(
                "the values would take more than 10% of the directory's free space",
            ));
        }
        self.file.write_all_at(&bytes, offset)?;
        self.end_offsets.push(end);
        Ok(())
    }

    /// Reads a record. `position` must be less than [`len`](Self::len).
    pub(super) fn record(&self, position: usize) -> io::Result<KeyValue> {
        let offset = self.start_offset(position);
        let mut bytes = vec![0; (self.end_offsets[position] - offset) as usize];
        self.file.read_exact_at(&mut bytes, offset)?;
        Ok(KeyValue::decode(Bytes::from(bytes))?)
    }

    fn start_offset(&self, position: usize) -> u64 {
        position
            .checked_sub(1)
            .map_or(0, |previous| self.end_offsets[previous])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_spool_rejects_a_new_record_and_keeps_the_existing_ones() {
        let record = |value: &'static str| KeyValue {
            value: value.into(),
            ..KeyValue::default()
        };
        let mut spool = Spool::create().unwrap();
        let records = ["a", "bc"].map(record);
        spool.bytes_max = 8;
        records
            .iter()
            .for_each(|record| spool.push(record).unwrap());
        spool.push(&record("d")).unwrap_err();
        let stored = (0..spool.len()).map(|position| spool.record(position).unwrap());
        assert_eq!(Vec::from_iter(stored), records);
    }
}
