//! Raft entries that publish a member's name and client URLs to the cluster (etcd: etcdserver/server.go, `publishV3`;
//! `publish` before 3.6).
//!
//! These entries have two encodings, and each encoding crashes some etcd versions. Invariant: no entry is proposed that
//! would crash a member whose version is known, or one that has this member's announced version.

use bytes::Bytes;
use kvstore::{
    Request,
    auth::Identity,
    membership::{Member, json},
    pb::{
        etcdserverpb::Request as V2Request,
        membershippb::{Attributes, ClusterMemberAttrSetRequest},
    },
    version::Version,
};
use prost::Message;
use transport_core::MemberId;

/// The encoding of an entry that sets member attributes or the cluster version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// A write to the v2 store. This is the only encoding that etcd 3.4 and earlier understand; 3.7 and later crash on
    /// it.
    V2,
    /// A dedicated request type. etcd 3.4 and earlier crash on it.
    V3,
}

/// First version that understands [`Encoding::V3`].
const V3_SINCE: Version = Version::new(3, 5, 0);

/// First version that publishes with [`Encoding::V3`].
const V3_USED_SINCE: Version = Version::new(3, 6, 0);

/// First version that crashes on [`Encoding::V2`].
const V2_REMOVED_SINCE: Version = Version::new(3, 7, 0);

/// Chooses the encoding from the cluster version alone. Once that version is set, every member supports it.
pub fn encoding_for_cluster(cluster_version: Option<Version>) -> Option<Encoding> {
    match cluster_version {
        Some(version) if version >= V3_SINCE => Some(Encoding::V3),
        // A leader sets cluster version 3.0 while it does not know every member's version, so 3.0 says nothing about
        // which encoding the members support.
        Some(version) if version > kvstore::version::MIN_CLUSTER_VERSION => Some(Encoding::V2),
        _ => None,
    }
}

/// Chooses an encoding that crashes none of the members whose versions are `known`. Where that leaves a choice and the
/// cluster version is undecided, the member does what the etcd version that it has `announced` does.
pub fn choose_encoding(
    cluster_version: Option<Version>,
    known: &[Version],
    announced: Version,
) -> Encoding {
    if known.iter().any(|version| *version >= V2_REMOVED_SINCE) {
        return Encoding::V3;
    }
    if known.iter().any(|version| *version < V3_SINCE) {
        return Encoding::V2;
    }
    encoding_for_cluster(cluster_version).unwrap_or(if announced >= V3_USED_SINCE {
        Encoding::V3
    } else {
        Encoding::V2
    })
}

/// Encodes the entry that publishes a member's name and client URLs.
pub fn entry(
    encoding: Encoding,
    id: u64,
    member: MemberId,
    name: &str,
    client_urls: &[String],
) -> Bytes {
    match encoding {
        Encoding::V2 => {
            let attributes = json::attributes(&Member {
                name: name.into(),
                client_urls: client_urls.into(),
                ..Member::default()
            });
            let attributes = String::from_utf8_lossy(&attributes).into_owned();
            v2_put(id, format!("/0/members/{member}/attributes"), attributes)
        }
        Encoding::V3 => Request::ClusterMemberAttrSet(ClusterMemberAttrSetRequest {
            member_id: member.0,
            member_attributes: Some(Attributes {
                name: name.to_owned().into(),
                client_urls: client_urls.iter().cloned().map(Into::into).collect(),
            }),
        })
        .encode(&Identity::default().header(id)),
    }
}

/// Encodes a write to the v2 store, including the zero-valued fields that etcd writes.
pub(super) fn v2_put(id: u64, path: String, value: String) -> Bytes {
    V2Request {
        id: Some(id),
        method: Some("PUT".into()),
        path: Some(path),
        val: Some(value),
        dir: Some(false),
        prev_value: Some(String::new()),
        prev_index: Some(0),
        prev_exist: None,
        expiration: Some(0),
        wait: Some(false),
        since: Some(0),
        recursive: Some(false),
        sorted: Some(false),
        quorum: Some(false),
        time: Some(0),
        stream: Some(false),
        refresh: None,
    }
    .encode_to_vec()
    .into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn v(text: &str) -> Option<Version> {
        Some(text.parse().unwrap())
    }

    #[test]
    fn publish_uses_a_v2_or_v3_encoding_that_all_members_support() {
        for (cluster, known, expected) in [
            (None, &[][..], Encoding::V3),
            (None, &["3.6.16", "3.5.1"], Encoding::V3),
            (None, &["3.6.16", "3.4.23"], Encoding::V2),
            (None, &["3.4.0", "3.7.3"], Encoding::V3),
            (v("3.4.0"), &[], Encoding::V2),
            (v("3.5.0"), &["3.5.1"], Encoding::V3),
            (v("3.6.0"), &["3.4.0"], Encoding::V2),
            (v("3.7.0"), &["3.7.0"], Encoding::V3),
        ] {
            let known: Vec<_> = known.iter().flat_map(|version| v(version)).collect();
            let chosen = choose_encoding(cluster, &known, V3_USED_SINCE);
            assert_eq!(chosen, expected, "{cluster:?} {known:?}");
        }
        for (cluster, expected) in [
            (None, None),
            (v("3.0.0"), None),
            (v("3.4.0"), Some(Encoding::V2)),
            (v("3.5.0"), Some(Encoding::V3)),
        ] {
            assert_eq!(encoding_for_cluster(cluster), expected, "{cluster:?}");
        }
    }

    #[test]
    fn the_announced_version_decides_the_encoding_only_as_a_last_resort() {
        for (cluster, known, announced, expected) in [
            (None, "3.6.18", "3.6.18", Encoding::V3),
            (None, "3.6.18", "3.5.35", Encoding::V2),
            (v("3.0.0"), "3.5.35", "3.4.23", Encoding::V2),
            (v("3.0.0"), "3.4.23", "3.6.18", Encoding::V2),
            (None, "3.7.3", "3.4.23", Encoding::V3),
            (v("3.5.0"), "3.5.35", "3.5.35", Encoding::V3),
        ] {
            let chosen = choose_encoding(cluster, &[v(known).unwrap()], v(announced).unwrap());
            assert_eq!(chosen, expected, "{cluster:?}, {known}, {announced}");
        }
    }

    #[test]
    fn v3_encoding_matches_etcd() {
        let entry = entry(Encoding::V3, 7, MemberId(1), "n", &["u".into()]);
        assert_eq!(
            entry,
            b"\xa2\x06\x02\x08\x07\xaa\x51\x0a\x08\x01\x12\x06\x0a\x01n\x12\x01u"[..]
        );
    }

    #[test]
    fn v2_encoding_matches_etcd() {
        let entry = entry(
            Encoding::V2,
            1,
            MemberId(0xab),
            "n2",
            &["http://h:1".into()],
        );
        let head = b"\x08\x01\x12\x03PUT\x1a\x18/0/members/ab/attributes\x22\x29{\"name\":\"n2\",\"clientURLs\":[\"http://h:1\"]}";
        let tail = b"\x28\x00\x32\x00\x38\x00\x48\x00\x50\x00\x58\x00\x60\x00\x68\x00\x70\x00\x78\x00\x80\x01\x00";
        assert_eq!(entry, [&head[..], &tail[..]].concat());
    }
}
