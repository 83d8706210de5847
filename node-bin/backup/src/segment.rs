//! The content of a segment: protobuf records, each after its length.

use bytes::Bytes;
use kvstore::{pb::etcdserverpb::InternalRaftRequest, salvage::EntryOutcome};
use prost::Message;
use transport_core::raftpb::{Entry, EntryType};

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

/// The data of an entry. A login has the secret of its token, which would let a reader of the backup into the cluster.
fn without_token(entry: &Entry) -> Bytes {
    // Fields ascend, and those of keys and leases (2 to 11) come before the header. So these need no decoding.
    let is_plain = entry
        .data
        .first()
        .is_some_and(|key| (2..=11).contains(&(key >> 3)));
    if entry.kind() == Some(EntryType::Normal)
        && !is_plain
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
