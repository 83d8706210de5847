//! The bookmark, which holds the library's own bookkeeping: the log position, the membership and the used idempotency
//! tokens. It is saved atomically with the application's state.

use std::io;

use prost::Message;
use raft_node::{Snapshot, SnapshotMetadata};

use crate::{
    codec::invalid_data,
    membership::Membership,
    token::{Tokens, UsedToken},
};

/// The position of the last applied entry, with the membership and the used tokens as of that entry.
#[derive(Default)]
pub(crate) struct Bookmark {
    pub cluster: u64,
    pub index: u64,
    pub term: u64,
    pub membership: Membership,
    pub tokens: Tokens,
}

#[derive(Clone, PartialEq, Message)]
struct StoredBookmark {
    #[prost(fixed64, tag = "1")]
    cluster: u64,
    #[prost(uint64, tag = "2")]
    index: u64,
    #[prost(uint64, tag = "3")]
    term: u64,
    #[prost(message, required, tag = "4")]
    membership: Membership,
    #[prost(message, repeated, tag = "5")]
    used_tokens: Vec<UsedToken>,
    #[prost(uint64, tag = "6")]
    horizon: u64,
}

/// An encoded bookmark, used as the header of a snapshot file.
pub(crate) struct SnapshotHeader {
    pub index: u64,
    pub bytes: Vec<u8>,
}

impl Bookmark {
    pub(crate) fn header(&self) -> SnapshotHeader {
        SnapshotHeader {
            index: self.index,
            bytes: self.to_bytes(),
        }
    }

    /// Encodes the bookmark with a trailing checksum, because the application's storage may not have its own.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let (used_tokens, horizon) = self.tokens.to_parts();
        let stored = StoredBookmark {
            cluster: self.cluster,
            index: self.index,
            term: self.term,
            membership: self.membership.clone(),
            used_tokens,
            horizon,
        };
        let mut bytes = stored.encode_to_vec();
        bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
        bytes
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> io::Result<Bookmark> {
        let split = bytes.split_last_chunk();
        let intact =
            split.filter(|(rest, checksum)| crc32c::crc32c(rest) == u32::from_be_bytes(**checksum));
        let (rest, _) = intact
            .ok_or_else(|| invalid_data("the stored `Bookmark` is corrupt: checksum mismatch"))?;
        let stored = StoredBookmark::decode(rest)?;
        Ok(Bookmark {
            cluster: stored.cluster,
            index: stored.index,
            term: stored.term,
            membership: stored.membership,
            tokens: Tokens::from_parts(stored.used_tokens, stored.horizon),
        })
    }

    /// Returns the raft snapshot metadata for this position. The state itself is stored in a separate file.
    pub(crate) fn snapshot(&self) -> Snapshot {
        let metadata = SnapshotMetadata {
            conf_state: Some(self.membership.conf_state()),
            index: self.index,
            term: self.term,
        };
        Snapshot {
            metadata: Some(metadata),
            ..Snapshot::default()
        }
    }
}
