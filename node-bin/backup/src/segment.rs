//! The content of a segment: protobuf records, each after its length.

use bytes::Bytes;
use kvstore::salvage::EntryOutcome;
use prost::Message;
use transport_core::raftpb::Entry;

use crate::{
    error::BackupError,
    name::{HistoryId, Name, SegmentName},
};

/// Largest content of a segment, and of the sender's queue.
pub(crate) const BYTES_MAX: usize = 64 << 20;

/// An applied entry.
#[derive(Clone, PartialEq, Message)]
pub struct Record {
    /// The entry, as raft has it.
    #[prost(message, required, tag = "1")]
    pub entry: Entry,
    /// When the sender applied it, in Unix time. Only shown: a member that lags stamps late.
    #[prost(uint64, tag = "2")]
    pub time_ms: u64,
    #[prost(int64, tag = "3")]
    revision: i64,
    #[prost(bool, tag = "4")]
    is_refused: bool,
    #[prost(uint32, tag = "5")]
    deleted: u32,
    #[prost(bool, repeated, tag = "6")]
    branches: Vec<bool>,
}

impl Record {
    pub(crate) fn new(entry: &Entry, outcome: &EntryOutcome, time_ms: u64) -> Record {
        Record {
            entry: entry.clone(),
            time_ms,
            revision: outcome.revision,
            is_refused: outcome.is_refused,
            deleted: outcome.deleted,
            branches: outcome.branches.clone(),
        }
    }

    /// What the entry has done at the sender.
    pub fn outcome(&self) -> EntryOutcome {
        EntryOutcome {
            revision: self.revision,
            is_refused: self.is_refused,
            deleted: self.deleted,
            branches: self.branches.clone(),
        }
    }
}

/// The records of a segment. They are those that its name promises, or an error follows.
pub fn records(
    history: HistoryId,
    name: SegmentName,
    mut content: Bytes,
) -> impl Iterator<Item = Result<Record, BackupError>> {
    (name.first..=name.last).map(move |index| {
        let damaged = |reason| BackupError::damaged(Name::Segment(history, name), reason);
        let record = Record::decode_length_delimited(&mut content);
        let record = record.ok().filter(|record| record.entry.index == index);
        let record = record.ok_or_else(|| damaged(format!("it lacks entry {index}")))?;
        if index == name.last && (record.revision != name.revision || !content.is_empty()) {
            return Err(damaged("it does not end as its name says".into()));
        }
        Ok(record)
    })
}
