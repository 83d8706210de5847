//! The hash of a member's data, and the JSON in which members exchange it (etcd: etcdserver/corrupt.go).

use http::StatusCode;
use kvstore::ApplyError;
use serde::{Deserialize, Serialize};

/// The hash of the keyspace. As in etcd, zero values are omitted from the JSON.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HashKv {
    /// The state of the store at the time of hashing.
    pub header: HashHeader,
    /// The hash.
    #[serde(skip_serializing_if = "is_zero")]
    pub hash: u32,
    /// The compaction revision. Two hashes are only comparable if they have the same compaction revision.
    #[serde(skip_serializing_if = "is_zero")]
    pub compact_revision: i64,
    /// The revision up to which the data was hashed.
    #[serde(skip_serializing_if = "is_zero")]
    pub hash_revision: i64,
}

/// The state of the store when it was hashed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HashHeader {
    /// Current revision.
    pub revision: i64,
}

fn is_zero<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Request for the hash at a revision; 0 means the current one.
#[derive(Deserialize)]
pub struct HashRequest {
    /// The revision.
    #[serde(default)]
    pub revision: i64,
}

/// Why a member returned no hash.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HashError {
    /// The revision is compacted.
    #[error("{}", ApplyError::Compacted)]
    Compacted,
    /// The member has not reached the revision yet.
    #[error("{}", ApplyError::FutureRevision)]
    FutureRevision,
    /// The member belongs to another cluster.
    #[error("cluster ID mismatch")]
    OtherCluster,
    /// Anything else.
    #[error("{0}")]
    Other(String),
}

impl HashKv {
    /// The response as JSON.
    pub fn json(&self) -> String {
        // Serializing numbers cannot fail.
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Parses the response of another member.
    pub fn parse(status: StatusCode, body: &[u8]) -> Result<HashKv, HashError> {
        if status != StatusCode::OK {
            return Err(parse_error(status, &String::from_utf8_lossy(body)));
        }
        serde_json::from_slice(body).map_err(|error| HashError::Other(error.to_string()))
    }
}

/// Maps an error response to its cause. etcd's messages omit the `etcdserver:` prefix here.
fn parse_error(status: StatusCode, text: &str) -> HashError {
    if text.contains("mvcc: required revision has been compacted") {
        HashError::Compacted
    } else if text.contains("mvcc: required revision is a future revision") {
        HashError::FutureRevision
    } else if status == StatusCode::PRECONDITION_FAILED {
        HashError::OtherCluster
    } else {
        HashError::Other(format!("status {status}: {}", text.trim_end()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_round_trip() {
        let hash = HashKv {
            header: HashHeader { revision: 9 },
            hash: 0,
            compact_revision: -1,
            hash_revision: 7,
        };
        let json = hash.json();
        assert!(!json.contains("\"hash\""), "{json}");
        assert_eq!(HashKv::parse(StatusCode::OK, json.as_bytes()), Ok(hash));
        assert!(HashKv::parse(StatusCode::OK, b"[").is_err());
    }

    #[test]
    fn hash_kv_error_responses_are_parsed_into_distinct_errors() {
        let parse_failure = |status, text: &str| {
            HashKv::parse(StatusCode::from_u16(status).unwrap(), text.as_bytes()).unwrap_err()
        };
        for (error, expected) in [
            (ApplyError::Compacted, HashError::Compacted),
            (ApplyError::FutureRevision, HashError::FutureRevision),
        ] {
            let message = error.to_string();
            assert_eq!(parse_failure(400, &message), expected);
            assert_eq!(
                parse_failure(400, message.trim_start_matches("etcdserver: ")),
                expected
            );
        }
        assert_eq!(
            parse_failure(412, "cluster ID mismatch\n"),
            HashError::OtherCluster
        );
        assert_eq!(
            parse_failure(404, "404 page not found\n").to_string(),
            "status 404 Not Found: 404 page not found"
        );
    }
}
