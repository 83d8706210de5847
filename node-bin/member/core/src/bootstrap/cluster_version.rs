//! The cluster version: the compatibility check for joining members, and the Raft entry that sets the version.
//!
//! The version itself is chosen by kvstore's `decide_cluster_version`. Invariant: a malformed response counts as
//! unknown, never as a low version.

use bytes::Bytes;
use kvstore::{
    Request, auth::Identity, pb::membershippb::ClusterVersionSetRequest, version::Version,
};
use node_config::version::advice_for_newer_cluster;

use super::publish::{Encoding, v2_put};
use crate::peers::versions::Versions;

/// Why a member cannot join a running cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Incompatible {
    /// The cluster version is below the lowest that this member supports.
    #[error("the cluster's version {found} is lower than {min}, the lowest this member supports")]
    TooLow {
        /// The cluster version.
        found: Version,
        /// The lowest version that this member supports.
        min: Version,
    },
    /// The cluster version is above this member's version.
    #[error(
        "the cluster's version {found} is higher than {max}, the highest this member supports; {}",
        advice_for_newer_cluster(*.found)
    )]
    TooHigh {
        /// The cluster version.
        found: Version,
        /// The highest version that this member supports.
        max: Version,
    },
    /// No member reported a cluster version.
    #[error("no member reported the cluster version")]
    Unknown,
}

/// Checks whether a member of version `local` may join: at least one member must report a cluster version, and every
/// reported version must lie between 3.0 and `local`.
///
/// During a downgrade, `local` is the downgrade target, so the cluster version must instead be one minor version above
/// `local` (etcd: etcdserver/cluster_util.go, `isCompatibleWithVers`).
pub fn may_join(
    local: Version,
    others: impl IntoIterator<Item = Option<Versions>>,
    downgrade_enabled: bool,
) -> Result<(), Incompatible> {
    let (min, max) = if downgrade_enabled {
        let next = Version::new(local.major, local.minor + 1, 0);
        (next, next)
    } else {
        (kvstore::version::MIN_CLUSTER_VERSION, local.to_minor())
    };
    let mut is_known = false;
    for found in others
        .into_iter()
        .flatten()
        .filter_map(|versions| versions.cluster())
    {
        if found < min {
            return Err(Incompatible::TooLow { found, min });
        }
        if found > max {
            return Err(Incompatible::TooHigh { found, max });
        }
        is_known = true;
    }
    if is_known {
        Ok(())
    } else {
        Err(Incompatible::Unknown)
    }
}

/// Encodes the Raft entry that sets the cluster version.
pub fn entry(encoding: Encoding, id: u64, version: Version) -> Bytes {
    let version = version.to_minor().to_string();
    match encoding {
        Encoding::V2 => v2_put(id, "/0/version".into(), version),
        Encoding::V3 => Request::ClusterVersionSet(ClusterVersionSetRequest { ver: version })
            .encode(&Identity::default().header(id)),
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    fn v(text: &str) -> Version {
        text.parse().unwrap()
    }

    fn response(cluster: &str) -> Option<Versions> {
        Some(Versions {
            server: "3.6.1".into(),
            cluster: cluster.into(),
            storage: String::new(),
        })
    }

    #[test]
    fn joining_needs_a_known_version_that_is_not_newer() {
        let join = |responses: &[Option<Versions>], downgrade| {
            may_join(v("3.6.16"), responses.to_vec(), downgrade)
        };
        assert_eq!(join(&[response("3.6.0"), None], false), Ok(()));
        assert_eq!(
            join(&[response("3.4.0"), response("not_decided")], false),
            Ok(())
        );
        assert_eq!(
            join(&[None, response("not_decided")], false),
            Err(Incompatible::Unknown)
        );
        let too_high = Err(Incompatible::TooHigh {
            found: v("3.7.0"),
            max: v("3.6.0"),
        });
        assert_eq!(
            join(&[response("3.6.0"), response("3.7.0")], false),
            too_high
        );
        let too_low = Err(Incompatible::TooLow {
            found: v("2.3.0"),
            min: v("3.0.0"),
        });
        assert_eq!(join(&[response("2.3.0")], false), too_low);
        assert_eq!(join(&[response("3.7.0")], true), Ok(()));
        assert!(join(&[response("3.6.0")], true).is_err());
    }

    #[test]
    fn the_cluster_version_entry_is_encoded_as_a_v2_or_v3_request() {
        assert_eq!(
            entry(Encoding::V3, 7, v("3.6.16")),
            b"\xa2\x06\x02\x08\x07\xa2\x51\x07\x0a\x053.6.0"[..]
        );
        let request =
            kvstore::pb::etcdserverpb::Request::decode(&entry(Encoding::V2, 7, v("3.5.3"))[..])
                .unwrap();
        assert_eq!(
            (request.method(), request.path(), request.val()),
            ("PUT", "/0/version", "3.5.0")
        );
    }
}
