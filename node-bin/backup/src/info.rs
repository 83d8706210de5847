//! The `info` object, which starts each history. It identifies the sender and holds the settings needed for an exact
//! replay.
//!
//! It contains no secrets and is never encrypted, so listing backups requires no key.

use kvstore::{offline::Epoch, salvage::ApplyRules, version::Version};
use serde::{Deserialize, Serialize};
use transport_core::{ClusterId, MemberId};

use crate::{error::BackupError, name::Name};

/// The format version. Increment it whenever an older release could misread a history.
const FORMAT_VERSION: u32 = 1;
const BINARY_VERSION: &str = env!("CARGO_PKG_VERSION");

/// A history's metadata.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Info {
    #[serde(flatten)]
    writer: Writer,
    /// The cluster ID.
    pub cluster_id: u64,
    /// The sending member's ID.
    pub member_id: u64,
    /// The sending member's name.
    pub member_name: String,
    /// When the history started, in Unix milliseconds.
    pub began_ms: u64,
    /// The [`Epoch`] of the cluster, which is 0 until its first recovery.
    #[serde(default)]
    pub(crate) epoch: u64,
    pub(crate) rules: ApplyRules,
}

/// The fields that are present in every format version.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Writer {
    format: u32,
    program: String,
}

impl Info {
    /// Creates the metadata for this member's histories. The sender fills in the start time.
    pub fn new(cluster: ClusterId, member: MemberId, name: &str, rules: ApplyRules) -> Info {
        Info {
            writer: Writer {
                format: FORMAT_VERSION,
                program: BINARY_VERSION.into(),
            },
            cluster_id: cluster.0,
            member_id: member.0,
            member_name: name.into(),
            began_ms: 0,
            epoch: 0,
            rules,
        }
    }

    /// Identifies the Raft log that the history copies. Only histories of one lineage can be compared, joined, or replace each
    /// other, because a recovery keeps the cluster ID and starts another log.
    pub fn lineage(&self) -> (u64, Epoch) {
        (self.cluster_id, Epoch(self.epoch))
    }

    /// Parses an `info` object. Rejects a history written by a newer release, which may apply entries differently.
    pub fn parse(name: Name, json: &[u8]) -> Result<Info, BackupError> {
        let corrupt = |error| BackupError::corrupt(name, error);
        let Writer { format, program } = serde_json::from_slice(json).map_err(corrupt)?;
        let version = program.parse::<Version>().ok();
        if format > FORMAT_VERSION || version.is_none() || version > BINARY_VERSION.parse().ok() {
            return Err(BackupError::NewerVersion(go_fmt::escaped(program)));
        }
        serde_json::from_slice(json).map_err(corrupt)
    }
}
