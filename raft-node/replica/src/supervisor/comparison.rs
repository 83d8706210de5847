//! Divergence detection. The leader commits a special log entry, called a mark. Each member hashes its state when it
//! applies the mark, and the members then exchange their hashes.
//!
//! Invariants: hashes are only compared at the same index. A mismatch proves that states differ, but not which one is
//! correct, because a faulty `restore` or a snapshot can produce an incorrect majority. A comparison therefore never
//! deletes anything, and never tells the operator which member to remove.

use std::{cmp::Ordering, collections::BTreeMap, mem, sync::atomic::Ordering::Relaxed};

use raft_node::MemberId;
use tokio::time::{sleep, timeout};

use super::Running;
use crate::{
    entry::{self, Mark},
    metrics::states_differ,
    port::Report,
    shared::{Hash, HashAgreement},
    state::Application,
};

const ADVICE: &str = "stop writes, and determine which state is correct before you remove or add a member, because \
    the majority can also be wrong; the guide has the steps";

impl<S: Application> Running<S> {
    async fn propose_mark(&self) {
        let request = self.shared.request_id();
        let mark = entry::mark(request, self.shared.id, Mark::Compare);
        // A failure only postpones the comparison.
        let _ = timeout(self.settings.timeout, self.node.propose(request, mark)).await;
    }

    pub(super) async fn compare_states(&self) {
        let shared = &self.shared;
        let gauge = states_differ(&self.metrics.recorder);
        gauge.set(0);
        let mut last = Comparison::default();
        loop {
            // Members rate-limit hashing, so space the `Mark::Compare` entries far enough apart that no member skips
            // one. Otherwise, members might never have hashes for the same index.
            let half = (self.settings.compare_states_every / 2).max(*shared.hash_pause.lock());
            sleep(half).await;
            if !shared.offers_hash.load(Relaxed) {
                return;
            } else if self.node.status().leader == Some(shared.id) {
                self.propose_mark().await;
            }
            sleep(half).await;
            let own = shared.hashes.lock().clone();
            if own.is_empty() {
                continue;
            }
            let reports = self.ask_members(|_| true).await;
            let members = shared.membership();
            last.others
                .retain(|id, _| members.member(MemberId(*id)).is_some());
            if let Some(found) = compare(&own, &reports).filter(|found| found.overrules(&last)) {
                last = found;
            }
            let standing = last.standing();
            let different = last.different();
            gauge.set(u8::from(!different.is_empty()));
            shared.standing.send_replace(standing);
            let was_known =
                !mem::replace(&mut *shared.different.lock(), different.clone()).is_empty();
            if !was_known && !different.is_empty() {
                // Propose another `Mark::Compare` entry, because the apply thread saves the diverged state when it
                // applies the next one.
                self.propose_mark().await;
            }
            if standing == HashAgreement::Outvoted && self.node.status().leader == Some(shared.id) {
                self.hand_over(&reports, "state differs from the majority's")
                    .await;
            }
            if !different.is_empty() {
                tracing::error!(
                    local_member_id = %shared.id, index = last.own.index, ?different, ?standing, advice = ADVICE,
                    "the states of the members differ; check `apply` and `restore` for nondeterministic behavior"
                );
            }
        }
    }
}

#[derive(Debug, Default, PartialEq)]
struct Comparison {
    own: Hash,
    /// The other members' hashes at the same index, keyed by member ID.
    others: BTreeMap<u64, u64>,
}

impl Comparison {
    fn different(&self) -> Vec<u64> {
        let different = self
            .others
            .iter()
            .filter(|(_, hash)| **hash != self.own.hash);
        different.map(|(id, _)| *id).collect()
    }

    fn standing(&self) -> HashAgreement {
        let count = |hash: &u64| self.others.values().filter(|other| *other == hash).count();
        let rivals = self.others.values().filter(|hash| **hash != self.own.hash);
        match rivals
            .map(count)
            .max()
            .unwrap_or(0)
            .cmp(&(count(&self.own.hash) + 1))
        {
            Ordering::Less => HashAgreement::Sound,
            Ordering::Equal => HashAgreement::Tied,
            Ordering::Greater => HashAgreement::Outvoted,
        }
    }

    /// Returns whether this result should replace `last`. A missing response from a member that is down must not turn a
    /// majority into a tie, or clear a known difference.
    fn overrules(&self, last: &Comparison) -> bool {
        let known = last.different();
        let is_news = self.different().iter().any(|id| !known.contains(id));
        let agrees_again = |id| self.others.get(id) == Some(&self.own.hash);
        is_news || known.iter().all(agrees_again) || self.others.len() >= last.others.len()
    }
}

/// Compares hashes at each index that this member has hashed, and returns the most informative result. A result that
/// shows a difference is preferred, then the one with the most members, then the newest.
fn compare(own: &[Hash], reports: &[Report]) -> Option<Comparison> {
    let at = |own: &Hash| {
        let hash = |report: &Report| {
            let other = report
                .hashes
                .iter()
                .find(|other| other.index == own.index)?;
            Some((report.id, other.hash))
        };
        Comparison {
            own: *own,
            others: reports.iter().filter_map(hash).collect(),
        }
    };
    // Rank differences first. Otherwise, an old index that includes a member that stopped long ago could hide a later
    // difference.
    let rank = |found: &Comparison| {
        (
            !found.different().is_empty(),
            found.others.len(),
            found.own.index,
        )
    };
    let all = own.iter().map(at).filter(|found| !found.others.is_empty());
    all.max_by_key(rank)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A member with the hash 1 at index 5 and the hash 2 at index 9, beside members 2, 3 and so on.
    fn beside(others: &[&[(u64, u64)]]) -> Option<Comparison> {
        let hashes = |all: &[(u64, u64)]| {
            Vec::from_iter(all.iter().map(|&(index, hash)| Hash { index, hash }))
        };
        let report = |(id, all): (u64, &&[(u64, u64)])| Report {
            id,
            hashes: hashes(all),
            ..Report::default()
        };
        compare(
            &hashes(&[(5, 1), (9, 2)]),
            &Vec::from_iter((2..).zip(others).map(report)),
        )
    }

    #[test]
    fn only_equal_indexes_are_compared_and_only_equal_hashes_outvote() {
        assert_eq!(beside(&[&[(7, 3)]]), None);
        let standing = |others| beside(others).unwrap().standing();
        assert_eq!(
            standing(&[&[(5, 1)], &[(5, 1), (9, 3)]]),
            HashAgreement::Tied
        );
        assert_eq!(standing(&[&[(9, 2)], &[(9, 3)]]), HashAgreement::Sound);
        assert_eq!(standing(&[&[(9, 4)], &[(9, 3)]]), HashAgreement::Tied);
        assert_eq!(standing(&[&[(9, 3)], &[(9, 3)]]), HashAgreement::Outvoted);
    }

    #[test]
    fn a_member_that_is_down_changes_no_result() {
        let last = beside(&[&[(9, 2)], &[(9, 3)]]).unwrap();
        let overrules = |others| beside(others).unwrap().overrules(&last);
        assert!(!overrules(&[&[], &[(9, 3)]]));
        assert!(!overrules(&[&[(9, 2)], &[]]));
        assert!(overrules(&[&[(9, 3)], &[]]));
        assert!(overrules(&[&[], &[(9, 2)]]));
    }
}
