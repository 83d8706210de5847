//! The consistent index: the rows that record the last raft entry whose changes the backend contains.
//!
//! etcd: server/storage/schema/{cindex,confstate}.go.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use transport_core::raftpb::ConfState;

use crate::{
    backend::{Batch, Bucket, View},
    error::RestoreError,
};

/// Key of the row with the index of the last entry in the backend.
pub(crate) const CONSISTENT_INDEX: &str = "consistent_index";
/// Key of the row with the term of the last entry in the backend.
const TERM: &str = "term";
/// Key of the row with the raft configuration as of the last entry in the backend.
const CONF_STATE: &str = "confState";

/// Identifies the last entry whose changes are in the backend or in a batch. The default is the position before the
/// first entry.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Position {
    pub index: u64,
    pub term: u64,
    /// The raft configuration after the entry; `None` if there is none yet.
    pub conf_state: Option<Arc<ConfState>>,
}

/// The raft configuration as JSON. Empty lists are omitted; `auto_leave` is always written.
#[derive(Serialize, Deserialize)]
struct ConfStateRow(#[serde(with = "Fields")] ConfState);

#[derive(Default, Serialize, Deserialize)]
#[serde(remote = "ConfState", default)]
struct Fields {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    voters: Vec<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    learners: Vec<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    voters_outgoing: Vec<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    learners_next: Vec<u64>,
    auto_leave: bool,
}

impl Position {
    /// Reads the position from the `meta` bucket.
    pub(crate) fn read(view: &dyn View) -> Result<Position, RestoreError> {
        let read_u64 = |name: &str| -> Result<u64, RestoreError> {
            let Some(row) = view.get(Bucket::Meta, name.as_bytes())? else {
                return Ok(0);
            };
            let bytes = row[..].try_into();
            let bytes = bytes.map_err(|_| RestoreError::malformed_row(Bucket::Meta, name, &row))?;
            Ok(u64::from_be_bytes(bytes))
        };
        let conf_state = match view.get(Bucket::Meta, CONF_STATE.as_bytes())? {
            Some(json) => {
                let ConfStateRow(state) = serde_json::from_slice(&json)
                    .map_err(|_| RestoreError::malformed_row(Bucket::Meta, CONF_STATE, &json))?;
                Some(state.into())
            }
            None => None,
        };
        Ok(Position {
            index: read_u64(CONSISTENT_INDEX)?,
            term: read_u64(TERM)?,
            conf_state,
        })
    }

    /// Adds the rows that store the position.
    pub(crate) fn write(&self, batch: &mut Batch) {
        write_index(self.index, batch);
        batch.put(Bucket::Meta, TERM, self.term.to_be_bytes().to_vec());
        if let Some(state) = &self.conf_state {
            // Serializing numbers and booleans cannot fail.
            let json = serde_json::to_vec(&ConfStateRow((**state).clone())).unwrap_or_default();
            batch.put(Bucket::Meta, CONF_STATE, json);
        }
    }
}

/// Adds only the consistent index row to the batch.
pub(crate) fn write_index(index: u64, batch: &mut Batch) {
    let row = index.to_be_bytes().to_vec();
    batch.put(Bucket::Meta, CONSISTENT_INDEX, row);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conf_state_json_matches_etcd() {
        let state = ConfState {
            voters: vec![u64::MAX, 2],
            learners: vec![3],
            ..Default::default()
        };
        let json = serde_json::to_string(&ConfStateRow(state.clone())).unwrap();
        assert_eq!(
            json,
            r#"{"voters":[18446744073709551615,2],"learners":[3],"auto_leave":false}"#
        );
        let decode = |json: &str| serde_json::from_str(json).map(|ConfStateRow(state)| state);
        assert_eq!(decode(&json).unwrap(), state);
        // etcd 3.7 omits `auto_leave`.
        assert_eq!(decode(r#"{"voters":[1]}"#).unwrap().voters, [1]);
        assert!(decode("[").is_err());
    }
}
