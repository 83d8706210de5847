//! The first object of a history: who has sent it, and what an exact replay needs.
//!
//! It has no secret and is never encrypted, so a listing needs no key.

use kvstore::{salvage::ApplyRules, version::Version};
use serde::{Deserialize, Serialize};
use transport_core::{ClusterId, MemberId};

use crate::{error::BackupError, name::Name};

/// The version of the format. Raise it when an older program could misread a history.
const FORMAT: u32 = 1;
const PROGRAM: &str = env!("CARGO_PKG_VERSION");

/// The description of a history.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Info {
    #[serde(flatten)]
    writer: Writer,
    /// The id of the cluster.
    pub cluster_id: u64,
    /// The id of the sender.
    pub member_id: u64,
    /// The name of the sender.
    pub member_name: String,
    /// When the history began, in Unix time.
    pub began_ms: u64,
    pub(crate) rules: ApplyRules,
}

/// The fields that every format has.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Writer {
    format: u32,
    program: String,
}

impl Info {
    /// Describes the histories of this member. The sender sets the time.
    pub fn new(cluster: ClusterId, member: MemberId, name: &str, rules: ApplyRules) -> Info {
        Info {
            writer: Writer {
                format: FORMAT,
                program: PROGRAM.into(),
            },
            cluster_id: cluster.0,
            member_id: member.0,
            member_name: name.into(),
            began_ms: 0,
            rules,
        }
    }

    /// Refuses a history of a newer program, which may apply entries differently.
    pub fn parse(name: Name, json: &[u8]) -> Result<Info, BackupError> {
        let damaged = |error| BackupError::damaged(name, error);
        let Writer { format, program } = serde_json::from_slice(json).map_err(damaged)?;
        let version = program.parse::<Version>().ok();
        if format > FORMAT || version.is_none() || version > PROGRAM.parse().ok() {
            return Err(BackupError::Newer(program.escape_debug().to_string()));
        }
        serde_json::from_slice(json).map_err(damaged)
    }
}
