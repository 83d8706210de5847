//! The replica's own part of the replicated state. It is saved with the application's part, in one step.

use std::io;

use prost::Message;
use raft_node::{Snapshot, SnapshotMetadata};

use crate::{
    codec::invalid,
    membership::Membership,
    token::{Tokens, UsedToken},
};

/// The last applied entry, with the members and the used tokens after it.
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

/// A bookmark as the beginning of a snapshot file.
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

    /// Its bytes end with a checksum, because the application's own disk may have none.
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
        let (rest, _) = intact.ok_or_else(|| invalid("the checksum of the bookmark is wrong"))?;
        let stored = Stored::decode(rest)?;
        Ok(Bookmark {
            cluster: stored.cluster,
            index: stored.index,
            term: stored.term,
            membership: stored.membership,
            tokens: Tokens::from_parts(stored.used, stored.horizon),
        })
    }

    /// Raft's part of a snapshot at this place. The state is in a file beside it.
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
