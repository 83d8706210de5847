//! The versions that members report to each other and to clients.
//!
//! Invariant: a malformed version counts as unknown, never as a low one.

use kvstore::version::Version;
use serde::{Deserialize, Serialize};

/// The response of `/version` (etcd: api/version/version.go, `Versions`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versions {
    /// The member's server version.
    #[serde(rename = "etcdserver", default)]
    pub server: String,
    /// The cluster version.
    #[serde(rename = "etcdcluster", default)]
    pub cluster: String,
    /// The storage schema version, reported since etcd 3.6.
    #[serde(default)]
    pub storage: String,
}

impl Versions {
    /// Builds this member's response.
    pub fn new(server: Version, cluster: Option<Version>, storage: Option<Version>) -> Versions {
        let text = |version: Option<Version>, unknown: &str| {
            version.map_or(unknown.into(), |version| version.to_string())
        };
        Versions {
            server: server.to_string(),
            cluster: text(cluster, "not_decided"),
            storage: text(storage, "unknown"),
        }
    }

    /// Returns the server version, or `None` if it is malformed.
    pub fn server(&self) -> Option<Version> {
        self.server.parse().ok()
    }

    /// Returns the cluster version, or `None` while it is undecided.
    pub fn cluster(&self) -> Option<Version> {
        self.cluster.parse().ok()
    }

    /// Parses a response of `/version`.
    pub fn parse(body: &[u8]) -> Result<Versions, serde_json::Error> {
        serde_json::from_slice(body)
    }

    /// The response as JSON.
    pub fn json(&self) -> String {
        // Serializing strings cannot fail.
        serde_json::to_string(self).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn v(text: &str) -> Version {
        text.parse().unwrap()
    }

    #[test]
    fn version_responses_match_etcd() {
        let json = "{\"etcdserver\":\"3.6.16\",\"etcdcluster\":\"3.6.0\",\"storage\":\"3.6.0\"}";
        let versions = Versions::new(v("3.6.16"), Some(v("3.6.0")), Some(v("3.6.0")));
        assert_eq!(versions.json(), json);
        assert_eq!(Versions::parse(json.as_bytes()).unwrap(), versions);
        let undecided = Versions::new(v("3.6.16"), None, None);
        assert_eq!(
            (undecided.cluster.as_str(), undecided.storage.as_str()),
            ("not_decided", "unknown")
        );
        let old =
            Versions::parse(b"{\"etcdserver\":\"3.4.0\",\"etcdcluster\":\"not_decided\"}").unwrap();
        assert_eq!((old.server(), old.cluster()), (Some(v("3.4.0")), None));
        assert!(Versions::parse(b"404 page not found").is_err());
    }
}
