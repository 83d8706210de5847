//! The bookmark, which holds the library's own bookkeeping: the log position, the membership and the used idempotency
//! tokens. It is saved atomically with the application's state.

use std::io;

use prost::Message;
use raft_node::{Snapshot, SnapshotMetadata};

use crate::{
    codec::invalid,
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
struct Stored {
    #[prost(fixed64, tag = "1")]
    cluster: u64,
    #[prost(uint64, tag = "2")]
    index: u64,
    #[prost(uint64, tag = "3")]
    term: u64,
    #[prost(message, required, tag = "4")]
    membership: Membership,
    #[prost(message, repeated, tag = "5")]
    used: Vec<UsedToken>,
    #[prost(uint64, tag = "6")]
    horizon: u64,
}

/// An encoded bookmark, used as the header of a snapshot file.
pub(crate) struct Head {
    pub index: u64,
    pub bytes: Vec<u8>,
}

impl Bookmark {
    pub(crate) fn head(&self) -> Head {
        Head {
            index: self.index,
            bytes: self.to_bytes(),
        }
    }

    /// Encodes the bookmark with a trailing checksum, because the application's storage may not have its own.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let (used, horizon) = self.tokens.to_parts();
        let stored = Stored {
            cluster: self.cluster,
            index: self.index,
            term: self.term,
            membership: self.membership.clone(),
            used,
            horizon,
        };
        let mut bytes = stored.encode_to_vec();
        bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
        bytes
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> io::Result<Bookmark> {
        let whole = bytes.split_last_chunk();
        let intact = whole.filter(|(rest, sum)| crc32c::crc32c(rest) == u32::from_be_bytes(**sum));
        let (rest, _) =
            intact.ok_or_else(|| invalid("the stored `Bookmark` is corrupt: checksum mismatch"))?;
        let stored = Stored::decode(rest)?;
        Ok(Bookmark {
            cluster: stored.cluster,
            index: stored.index,
            term: stored.term,
            membership: stored.membership,
            tokens: Tokens::from_parts(stored.used, stored.horizon),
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
