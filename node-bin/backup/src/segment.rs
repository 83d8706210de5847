//! The segment format: a sequence of length-prefixed protobuf records.

use bytes::Bytes;
use kvstore::{pb::etcdserverpb::InternalRaftRequest, salvage::EntryOutcome};
use prost::Message;
use transport_core::raftpb::{Entry, EntryType};

use crate::{
    error::BackupError,
    name::{HistoryId, Name, SegmentName},
};

/// Maximum size of a segment's content, and of the sender's queue.
pub(crate) const MAX_SEGMENT_BYTES: usize = 64 << 20;

/// An applied entry.
#[derive(Clone, PartialEq, Message)]
pub struct Record {
    /// The Raft log entry.
    #[prost(message, required, tag = "1")]
    pub entry: Entry,
    /// When the sender applied the entry, in Unix milliseconds. This is informational: a lagging member records a later
    /// time.
    #[prost(uint64, tag = "2")]
    pub time_ms: u64,
    #[prost(int64, tag = "3")]
    revision: i64,
    #[prost(bool, tag = "4")]
    is_rejected: bool,
    #[prost(uint32, tag = "5")]
    deleted: u32,
    #[prost(bool, repeated, tag = "6")]
    branches: Vec<bool>,
}

/// Returns an entry's data with any authentication token removed, since the token would give readers of the backup
/// access to the cluster.
fn without_token(entry: &Entry) -> Bytes {
    // Protobuf fields are encoded in ascending order, and key-value and lease requests (fields 2 to 11) precede the
    // request header. The first byte is therefore enough to recognise those requests without decoding them.
    let is_kv_or_lease = entry
        .data
        .first()
        .is_some_and(|key| (2..=11).contains(&(key >> 3)));
    if entry.kind() == Some(EntryType::Normal)
        && !is_kv_or_lease
        && let Ok(mut request) = InternalRaftRequest::decode(entry.data.clone())
        && let Some(login) = &mut request.authenticate
    {
        login.simple_token.clear();
        return request.encode_to_vec().into();
    }
    entry.data.clone()
}

impl Record {
    pub(crate) fn new(entry: &Entry, outcome: &EntryOutcome, time_ms: u64) -> Record {
        Record {
            entry: Entry {
                data: without_token(entry),
                ..entry.clone()
            },
            time_ms,
            revision: outcome.revision,
            is_rejected: outcome.is_rejected,
            deleted: outcome.deleted,
            branches: outcome.branches.clone(),
        }
    }

    /// Returns the outcome of applying the entry on the sender.
    pub fn outcome(&self) -> EntryOutcome {
        EntryOutcome {
            revision: self.revision,
            is_rejected: self.is_rejected,
            deleted: self.deleted,
            branches: self.branches.clone(),
        }
    }
}

/// Decodes a segment's records. Yields an error if they do not match the segment's name.
pub fn decode_records(
    history: HistoryId,
    name: SegmentName,
    mut content: Bytes,
) -> impl Iterator<Item = Result<Record, BackupError>> {
    (name.first..=name.last).map(move |index| {
        let corrupt = |reason| BackupError::corrupt(Name::Segment(history, name), reason);
        let record = Record::decode_length_delimited(&mut content);
        let record = record.ok().filter(|record| record.entry.index == index);
        let record = record
            .ok_or_else(|| corrupt(format!("entry {index} is missing from this backup object")))?;
        if index == name.last && (record.revision != name.revision || !content.is_empty()) {
            return Err(corrupt(
                "the object's last Raft entry does not match its name".into(),
            ));
        }
        Ok(record)
    })
}

#[cfg(test)]
mod tests {
    use kvstore::{Request, pb::etcdserverpb::InternalAuthenticateRequest};

    use super::*;

    #[test]
    fn a_login_is_stored_without_its_token() {
        let login = |token: &'static str| {
            let login = InternalAuthenticateRequest {
                name: "root".into(),
                simple_token: token.into(),
                ..Default::default()
            };
            Request::Authenticate(login).encode(&Default::default())
        };
        let entry = Entry {
            data: login("secret"),
            ..Entry::default()
        };
        assert_eq!(without_token(&entry), login(""));
    }
}
