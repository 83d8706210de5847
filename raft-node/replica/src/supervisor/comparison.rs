//! Divergence detection. The leader commits a special log entry, called a mark. Each member hashes its state when it
//! applies the mark, and the members then exchange their hashes.
//!
//! Invariants: hashes are only compared at the same index. A mismatch proves that states differ, but not which one is
//! correct, because a faulty `restore` or a snapshot can produce an incorrect majority. A comparison therefore never
//! deletes anything, and never tells the operator which member to remove.

use std::{cmp::Ordering, collections::BTreeMap, mem, sync::atomic::Ordering::Relaxed};

use go_fmt::quoted_list;
use raft_node::MemberId;
use tokio::time::{sleep, timeout};

use super::Supervisor;
use crate::{
    entry::{self, Mark},
    metrics::states_differ,
    port::StatusReport,
    shared::{Hash, HashAgreement},
    state::Application,
};

const DIVERGENCE_ADVICE: &str = "stop writes, and determine which state is correct before you remove or add a member, because \
    the majority can also be wrong; the guide has the steps";

impl<S: Application> Supervisor<S> {
    async fn propose_mark(&self) {
        let request_id = self.shared.request_id();
        let mark = entry::encode_mark(request_id, self.shared.id, Mark::Compare);
        // A failure only postpones the comparison.
        let _ = timeout(self.settings.timeout, self.node.propose(request_id, mark)).await;
    }

    pub(super) async fn compare_states(&self) {
        let shared = &self.shared;
        let gauge = states_differ(&self.metrics.recorder);
        gauge.set(0);
        let mut last_comparison = Comparison::default();
        loop {
            // Members rate-limit hashing, so space the `Mark::Compare` entries far enough apart that no member skips
            // one. Otherwise, members might never have hashes for the same index.
            let half_interval =
                (self.settings.compare_states_interval / 2).max(*shared.hash_interval.lock());
            sleep(half_interval).await;
            if !shared.provides_hash.load(Relaxed) {
                return;
            } else if self.node.status().leader == Some(shared.id) {
                self.propose_mark().await;
            }
            sleep(half_interval).await;
            let local_hashes = shared.hashes.lock().clone();
            if local_hashes.is_empty() {
                continue;
            }
            let reports = self.fetch_member_reports(|_| true).await;
            let membership = shared.membership();
            last_comparison
                .remote
                .retain(|id, _| membership.member(MemberId(*id)).is_some());
            if let Some(comparison) = compare(&local_hashes, &reports)
                .filter(|comparison| comparison.supersedes(&last_comparison))
            {
                last_comparison = comparison;
            }
            let agreement = last_comparison.agreement();
            let differing_ids = last_comparison.differing_members();
            gauge.set(u8::from(!differing_ids.is_empty()));
            shared.hash_agreement.send_replace(agreement);
            let was_known =
                !mem::replace(&mut *shared.differing_members.lock(), differing_ids.clone())
                    .is_empty();
            if !was_known && !differing_ids.is_empty() {
                // Propose another `Mark::Compare` entry, because the apply thread saves the diverged state when it
                // applies the next one.
                self.propose_mark().await;
            }
            if agreement == HashAgreement::Outvoted && self.node.status().leader == Some(shared.id)
            {
                self.transfer_to_healthy_voter(&reports, "state differs from the majority's")
                    .await;
            }
            if !differing_ids.is_empty() {
                tracing::error!(
                    local_member_id = %shared.id, index = last_comparison.local.index,
                    different = %quoted_list(differing_ids.iter().map(ToString::to_string)),
                    standing = agreement.as_str(), advice = DIVERGENCE_ADVICE,
                    "the states of the members differ; check `apply` and `restore` for nondeterministic behavior"
                );
            }
        }
    }
}

#[derive(Debug, Default, PartialEq)]
struct Comparison {
    local: Hash,
    /// The other members' hashes at the same index, keyed by member ID.
    remote: BTreeMap<u64, u64>,
}

impl Comparison {
    fn differing_members(&self) -> Vec<u64> {
        let differing = self
            .remote
            .iter()
            .filter(|(_, hash)| **hash != self.local.hash);
        differing.map(|(id, _)| *id).collect()
    }

    fn agreement(&self) -> HashAgreement {
        let count = |hash: &u64| self.remote.values().filter(|other| *other == hash).count();
        let differing_hashes = self
            .remote
            .values()
            .filter(|hash| **hash != self.local.hash);
        match differing_hashes
            .map(count)
            .max()
            .unwrap_or(0)
            .cmp(&(count(&self.local.hash) + 1))
        {
            Ordering::Less => HashAgreement::Sound,
            Ordering::Equal => HashAgreement::Tied,
            Ordering::Greater => HashAgreement::Outvoted,
        }
    }

    /// Returns whether this result should replace `last`. A missing response from a member that is down must not turn a
    /// majority into a tie, or clear a known difference.
    fn supersedes(&self, last: &Comparison) -> bool {
        let known_differing = last.differing_members();
        let has_new_difference = self
            .differing_members()
            .iter()
            .any(|id| !known_differing.contains(id));
        let agrees_again = |id| self.remote.get(id) == Some(&self.local.hash);
        has_new_difference
            || known_differing.iter().all(agrees_again)
            || self.remote.len() >= last.remote.len()
    }
}

/// Compares hashes at each index that this member has hashed, and returns the most informative result. A result that
/// shows a difference is preferred, then the one with the most members, then the newest.
fn compare(local_hashes: &[Hash], reports: &[StatusReport]) -> Option<Comparison> {
    let compare_at_index = |local_hash: &Hash| {
        let hash = |report: &StatusReport| {
            let other = report
                .hashes
                .iter()
                .find(|other| other.index == local_hash.index)?;
            Some((report.id, other.hash))
        };
        Comparison {
            local: *local_hash,
            remote: reports.iter().filter_map(hash).collect(),
        }
    };
    // Rank differences first. Otherwise, an old index that includes a member that stopped long ago could hide a later
    // difference.
    let rank = |comparison: &Comparison| {
        (
            !comparison.differing_members().is_empty(),
            comparison.remote.len(),
            comparison.local.index,
        )
    };
    let comparisons = local_hashes
        .iter()
        .map(compare_at_index)
        .filter(|comparison| !comparison.remote.is_empty());
    comparisons.max_by_key(rank)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares a member that has hash 1 at index 5 and hash 2 at index 9 with members 2, 3 and so on.
    fn compare_with_peers(peer_hashes: &[&[(u64, u64)]]) -> Option<Comparison> {
        let hashes = |pairs: &[(u64, u64)]| {
            Vec::from_iter(pairs.iter().map(|&(index, hash)| Hash { index, hash }))
        };
        let report = |(id, pairs): (u64, &&[(u64, u64)])| StatusReport {
            id,
            hashes: hashes(pairs),
            ..StatusReport::default()
        };
        compare(
            &hashes(&[(5, 1), (9, 2)]),
            &Vec::from_iter((2..).zip(peer_hashes).map(report)),
        )
    }

    #[test]
    fn hashes_are_compared_at_equal_indexes_and_only_an_agreeing_majority_outvotes() {
        assert_eq!(compare_with_peers(&[&[(7, 3)]]), None);
        let agreement = |others| compare_with_peers(others).unwrap().agreement();
        assert_eq!(
            agreement(&[&[(5, 1)], &[(5, 1), (9, 3)]]),
            HashAgreement::Tied
        );
        assert_eq!(agreement(&[&[(9, 2)], &[(9, 3)]]), HashAgreement::Sound);
        assert_eq!(agreement(&[&[(9, 4)], &[(9, 3)]]), HashAgreement::Tied);
        assert_eq!(agreement(&[&[(9, 3)], &[(9, 3)]]), HashAgreement::Outvoted);
    }

    #[test]
    fn a_member_going_down_does_not_change_the_hash_comparison_result() {
        let last = compare_with_peers(&[&[(9, 2)], &[(9, 3)]]).unwrap();
        let supersedes = |others| compare_with_peers(others).unwrap().supersedes(&last);
        assert!(!supersedes(&[&[], &[(9, 3)]]));
        assert!(!supersedes(&[&[(9, 2)], &[]]));
        assert!(supersedes(&[&[(9, 3)], &[]]));
        assert!(supersedes(&[&[], &[(9, 2)]]));
    }
}
