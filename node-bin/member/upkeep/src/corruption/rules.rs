//! Compares the members' hashes. The log messages match etcd's.

use std::collections::BTreeMap;

use go_fmt::quoted_list;
use kvstore::mvcc::KeyValueHash;
use node_member_core::peers::hash::{HashError, HashKv};
use transport_core::MemberId;

/// A member and the hash of its data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PeerHash {
    /// The member's id.
    pub id: MemberId,
    /// Its peer URLs.
    pub urls: Vec<String>,
    /// Its response.
    pub response: Result<HashKv, HashError>,
}

/// Result of comparing the hashes of one compaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum HashComparison {
    /// All members have the same data.
    Equal,
    /// The known hashes are equal, but some members did not respond.
    Incomplete,
    /// These members differ from the majority. If there is no majority, member ID 0 stands for the whole cluster.
    Corrupt(Vec<MemberId>),
}

/// Counts the members that have the same compaction revision as this one but a different hash.
pub(super) fn count_initial_mismatches(
    local_id: MemberId,
    local_hash: &KeyValueHash,
    peers: &[PeerHash],
) -> usize {
    let mut mismatches = 0;
    for peer in peers {
        let message = match &peer.response {
            Ok(hash) if hash.hash == local_hash.hash => continue,
            Ok(hash) if hash.compact_revision == local_hash.compact_revision => {
                mismatches += 1;
                "found different hash values from remote peer"
            }
            Ok(_) => "found different compact revision values from remote peer",
            Err(HashError::FutureRevision) => "cannot fetch hash from slow remote peer",
            Err(HashError::Compacted) => {
                "cannot fetch hash from remote peer; local member is behind"
            }
            Err(HashError::OtherCluster) => "cluster ID mismatch",
            Err(HashError::Other(_)) => continue,
        };
        let remote = peer.response.as_ref().ok();
        tracing::warn!(
            local_member_id = %local_id,
            local_member_revision = local_hash.revision,
            local_member_compact_revision = local_hash.compact_revision,
            local_member_hash = local_hash.hash,
            remote_peer_id = %peer.id,
            remote_peer_endpoints = %quoted_list(&peer.urls),
            remote_peer_revision = remote.map(|hash| hash.header.revision),
            remote_peer_compact_revision = remote.map(|hash| hash.compact_revision),
            remote_peer_hash = remote.map(|hash| hash.hash),
            "{message}"
        );
    }
    mismatches
}

/// Result of comparing a learner's hash with those of the other members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verification {
    /// At least one voter has the same hash, and no comparable hash differs.
    Equal,
    /// A comparable hash differs.
    Different,
    /// No voter has returned a hash of the same range of revisions.
    Inconclusive,
}

/// `requested_revision` is the revision that the peers were asked for, or 0 for their current one.
pub(super) fn verify(
    local_id: MemberId,
    local_hash: &KeyValueHash,
    requested_revision: i64,
    mut peers: Vec<PeerHash>,
    is_voter: impl Fn(MemberId) -> bool,
) -> Verification {
    peers.retain(|peer| {
        peer.response.as_ref().is_ok_and(|hash| {
            hash.compact_revision == local_hash.compact_revision
                && (requested_revision > 0 || hash.header.revision == local_hash.revision)
        })
    });
    if count_initial_mismatches(local_id, local_hash, &peers) > 0 {
        Verification::Different
    } else if peers.iter().any(|peer| is_voter(peer.id)) {
        Verification::Equal
    } else {
        Verification::Inconclusive
    }
}

/// Returns the first member whose hash or revision is inconsistent with the leader's.
///
/// `before` is the leader's hash at the revision that the others were asked for. `after` and `current` are the leader's
/// hash and revision after it had applied everything committed meanwhile.
pub(super) fn find_inconsistent_member(
    leader: MemberId,
    before: &KeyValueHash,
    after: &KeyValueHash,
    current: i64,
    peers: &[PeerHash],
) -> Option<MemberId> {
    let mut corrupt_id = None;
    let same_range =
        (after.revision, after.compact_revision) == (before.revision, before.compact_revision);
    if same_range && after.hash != before.hash {
        tracing::warn!(
            revision = before.revision,
            compact_revision = before.compact_revision,
            hash_1 = before.hash,
            hash_2 = after.hash,
            "found hash mismatch"
        );
        corrupt_id = Some(leader);
    }
    let mut peers_checked = 0;
    for peer in peers {
        let Ok(remote) = &peer.response else { continue };
        peers_checked += 1;
        let message = if remote.header.revision > current {
            "revision from follower must be less than or equal to leader's"
        } else if remote.compact_revision > after.compact_revision {
            "compact revision from follower must be less than or equal to leader's"
        } else if remote.compact_revision == before.compact_revision && remote.hash != before.hash {
            "same compact revision then hashes must match"
        } else {
            continue;
        };
        tracing::warn!(
            leader_revision = current,
            leader_compact_revision = after.compact_revision,
            leader_hash = before.hash,
            follower_revision = remote.header.revision,
            follower_compact_revision = remote.compact_revision,
            follower_hash = remote.hash,
            follower_peer_id = %peer.id,
            "{message}"
        );
        corrupt_id = corrupt_id.or(Some(peer.id));
    }
    tracing::info!(
        number_of_peers_checked = peers_checked,
        "finished peer corruption check"
    );
    corrupt_id
}

/// Compares the hashes of all members for one compaction.
pub(super) fn compare_compaction(
    leader: MemberId,
    local_hash: &KeyValueHash,
    peers: &[PeerHash],
) -> HashComparison {
    let mut members_by_hash = BTreeMap::from([(local_hash.hash, vec![leader])]);
    let mut peers_checked = 0;
    for peer in peers {
        match &peer.response {
            Ok(remote) if remote.compact_revision == local_hash.compact_revision => {
                peers_checked += 1;
                members_by_hash
                    .entry(remote.hash)
                    .or_default()
                    .push(peer.id);
            }
            remote => {
                let reason = match remote {
                    Ok(remote) => format!(
                        "the peer's CompactRevision {} doesn't match leader's CompactRevision {}",
                        remote.compact_revision, local_hash.compact_revision
                    ),
                    Err(_) => "no response".into(),
                };
                tracing::warn!(leader_id = %leader, peer_id = %peer.id, reason, "Skipped peer's hash");
            }
        }
    }
    if members_by_hash.len() == 1 {
        return all_agree(local_hash, peers_checked, peers.len());
    }
    let members = peers.len() + 1;
    let quorum = members / 2 + 1;
    let majority = members_by_hash
        .iter()
        .find(|(_, members)| members.len() >= quorum)
        .map(|(hash, _)| *hash);
    if let Some(hash) = majority {
        members_by_hash.remove(&hash);
    } else {
        tracing::error!(
            leader_id = %leader, leader_revision = local_hash.revision, leader_compact_revision = local_hash.compact_revision,
            leader_hash = local_hash.hash,
            "Detected compaction hash mismatch but cannot identify the corrupted members, so intentionally set the \
             memberID as 0"
        );
    }
    for (hash, members) in &members_by_hash {
        tracing::error!(
            leader_id = %leader, leader_revision = local_hash.revision, leader_compact_revision = local_hash.compact_revision,
            leader_hash = local_hash.hash, peer_hash = hash,
            peer_ids = %quoted_list(members.iter().map(ToString::to_string)), quorum_exist = majority.is_some(),
            "Detected compaction hash mismatch"
        );
    }
    HashComparison::Corrupt(match majority {
        Some(_) => members_by_hash.into_values().flatten().collect(),
        None => vec![MemberId(0)],
    })
}

fn all_agree(local_hash: &KeyValueHash, peers_checked: usize, peers: usize) -> HashComparison {
    if peers_checked == peers {
        tracing::info!(
            number_of_peers_checked = peers_checked,
            revision = local_hash.revision,
            compact_revision = local_hash.compact_revision,
            "successfully checked hash on whole cluster"
        );
        return HashComparison::Equal;
    }
    tracing::warn!(
        number_of_peers_checked = peers_checked,
        number_of_peers = peers,
        revision = local_hash.revision,
        compact_revision = local_hash.compact_revision,
        "skipped revision in compaction hash check; was not able to check all peers"
    );
    HashComparison::Incomplete
}

#[cfg(test)]
mod tests {
    use super::*;
    use node_member_core::peers::hash::HashHeader;

    const LEADER: MemberId = MemberId(1);
    const LOCAL_HASH: KeyValueHash = KeyValueHash {
        hash: 7,
        compact_revision: 5,
        revision: 10,
    };

    fn peer(id: u64, response: Result<HashKv, HashError>) -> PeerHash {
        PeerHash {
            id: MemberId(id),
            urls: vec![format!("http://{id}")],
            response,
        }
    }

    fn remote(revision: i64, hash: u32, compact_revision: i64) -> Result<HashKv, HashError> {
        Ok(HashKv {
            header: HashHeader { revision },
            hash,
            compact_revision,
            hash_revision: 10,
        })
    }

    #[test]
    fn the_initial_check_only_compares_hashes_with_the_same_compact_revision() {
        let mismatches =
            |response| count_initial_mismatches(LEADER, &LOCAL_HASH, &[peer(2, response)]);
        assert_eq!(mismatches(remote(10, 7, 5)), 0);
        assert_eq!(mismatches(remote(10, 8, 5)), 1);
        assert_eq!(mismatches(remote(12, 8, 6)), 0);
        assert_eq!(mismatches(Err(HashError::Compacted)), 0);
        assert_eq!(mismatches(Err(HashError::Other("refused".into()))), 0);
    }

    #[test]
    fn a_follower_ahead_of_the_leader_or_with_a_different_hash_is_corrupt() {
        let later_hash = KeyValueHash {
            hash: 9,
            compact_revision: 6,
            revision: 12,
        };
        let find_corrupt = |response| {
            find_inconsistent_member(LEADER, &LOCAL_HASH, &later_hash, 12, &[peer(2, response)])
        };
        assert_eq!(find_corrupt(remote(11, 7, 5)), None);
        // The member has compacted meanwhile.
        assert_eq!(find_corrupt(remote(12, 8, 6)), None);
        assert_eq!(find_corrupt(remote(13, 7, 5)), Some(MemberId(2)));
        assert_eq!(find_corrupt(remote(12, 7, 7)), Some(MemberId(2)));
        assert_eq!(find_corrupt(remote(11, 8, 5)), Some(MemberId(2)));
        assert_eq!(find_corrupt(Err(HashError::FutureRevision)), None);
    }

    #[test]
    fn a_leader_whose_hash_changes_is_corrupt() {
        let changed_hash = KeyValueHash {
            hash: 8,
            ..LOCAL_HASH
        };
        let peers = [peer(2, remote(10, 8, 5))];
        assert_eq!(
            find_inconsistent_member(LEADER, &LOCAL_HASH, &changed_hash, 10, &peers),
            Some(LEADER)
        );
    }

    #[test]
    fn a_hash_mismatch_blames_the_minority_or_the_whole_cluster_without_a_majority() {
        let verdict = |responses: [Result<HashKv, HashError>; 2]| {
            let peers: Vec<_> = (2..)
                .zip(responses)
                .map(|(id, remote)| peer(id, remote))
                .collect();
            compare_compaction(LEADER, &LOCAL_HASH, &peers)
        };
        let corrupt =
            |ids: &[u64]| HashComparison::Corrupt(ids.iter().copied().map(MemberId).collect());
        let no_response = || Err(HashError::Other("no answer".into()));
        assert_eq!(
            verdict([remote(10, 7, 5), remote(11, 7, 5)]),
            HashComparison::Equal
        );
        assert_eq!(
            verdict([remote(10, 7, 5), no_response()]),
            HashComparison::Incomplete
        );
        assert_eq!(
            verdict([remote(10, 7, 5), remote(11, 8, 4)]),
            HashComparison::Incomplete
        );
        assert_eq!(verdict([remote(10, 7, 5), remote(11, 8, 5)]), corrupt(&[3]));
        assert_eq!(verdict([remote(10, 8, 5), remote(11, 8, 5)]), corrupt(&[1]));
        assert_eq!(verdict([remote(10, 8, 5), remote(11, 9, 5)]), corrupt(&[0]));
        assert_eq!(verdict([remote(10, 8, 5), no_response()]), corrupt(&[0]));
    }

    #[test]
    fn a_learner_needs_one_comparable_and_equal_hash_from_a_voter() {
        use Verification::*;
        let local_hash = KeyValueHash {
            hash: 1,
            compact_revision: 5,
            revision: 9,
        };
        let hash = |hash, compact_revision, revision| {
            let mut response = HashKv {
                hash,
                compact_revision,
                ..HashKv::default()
            };
            response.header.revision = revision;
            Ok(response)
        };
        let no_response = || Err(HashError::Other("timeout".into()));
        // The first response is from a voter, and the second from another learner.
        for (requested_revision, responses, expected) in [
            (9, [hash(1, 5, 12), no_response()], Equal),
            (9, [no_response(), no_response()], Inconclusive),
            (9, [hash(1, 6, 9), no_response()], Inconclusive),
            (9, [no_response(), hash(1, 5, 9)], Inconclusive),
            (9, [hash(1, 5, 9), hash(2, 5, 9)], Different),
            (0, [hash(1, 5, 9), hash(2, 5, 10)], Equal),
        ] {
            let peers = (2..).zip(responses.clone()).map(|(id, response)| PeerHash {
                id: MemberId(id),
                urls: Vec::new(),
                response,
            });
            let actual = verify(
                MemberId(1),
                &local_hash,
                requested_revision,
                peers.collect(),
                |id| id.0 == 2,
            );
            assert_eq!(actual, expected, "{responses:?}");
        }
    }
}
