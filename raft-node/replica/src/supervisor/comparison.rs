//! Compares the states of the members. The leader commits a mark, each member hashes its state there, and all ask each other.
//!
//! Invariant: only hashes of one index are compared.

use std::sync::atomic::Ordering::Relaxed;

use raft_node::MemberId;
use tokio::time::{sleep, timeout};

use super::Running;
use crate::{
    entry::{self, Mark},
    metrics::states_differ,
    port::Report,
    shared::Hash,
    state::Application,
};

impl<S: Application> Running<S> {
    pub(super) async fn compare_states(&self) {
        let (shared, half) = (&self.shared, self.settings.compare_states_every / 2);
        let gauge = states_differ(&self.metrics.recorder);
        gauge.set(0);
        let mut last = Comparison::default();
        loop {
            sleep(half).await;
            if !shared.offers_hash.load(Relaxed) {
                return;
            } else if self.node.status().leader == Some(shared.id) {
                let request = shared.request_id();
                let proposal = self
                    .node
                    .propose(request, entry::mark(request, shared.id, Mark::Compare));
                // A failure only puts the comparison off.
                let _ = timeout(self.settings.timeout, proposal).await;
            }
            sleep(half).await;
            let own = shared.hashes.lock().clone();
            if own.is_empty() {
                continue;
            }
            let reports = self.ask_members(|_| true).await;
            let members = shared.membership();
            last.different
                .retain(|id| members.member(MemberId(*id)).is_some());
            if let Some(found) = compare(&own, &reports).filter(|found| found.overrules(&last)) {
                last = found;
            }
            let found = &last;
            gauge.set(u8::from(!found.different.is_empty()));
            shared.is_diverged.send_replace(found.is_own_in_doubt());
            if found.equal < found.different.len() && self.node.status().leader == Some(shared.id) {
                self.hand_over(&reports, "another state than most members")
                    .await;
            }
            if !found.different.is_empty() {
                tracing::error!(
                    local_member_id = %shared.id, index = found.index, equal = found.equal, different = ?found.different,
                    "the states of the members differ; look for what `apply` or `restore` does differently, and remove the wrong member before you add one"
                );
            }
        }
    }
}

#[derive(Debug, Default, PartialEq)]
struct Comparison {
    index: u64,
    /// The number of members with this member's hash, itself included.
    equal: usize,
    /// The ids of the others that have a hash at this index.
    different: Vec<u64>,
}

impl Comparison {
    fn is_own_in_doubt(&self) -> bool {
        !self.different.is_empty() && self.equal <= self.different.len()
    }

    /// A member that is down must not turn a majority into a tie, or end a doubt.
    fn overrules(&self, last: &Comparison) -> bool {
        let members = |found: &Comparison| found.equal + found.different.len();
        let is_news = self.different.iter().any(|id| !last.different.contains(id));
        is_news || last.different.is_empty() || members(self) >= members(last)
    }
}

/// The newest comparison with the most members, or with a difference.
fn compare(own: &[Hash], reports: &[Report]) -> Option<Comparison> {
    let at = |own: &Hash| {
        let (mut equal, mut different) = (1, Vec::new());
        for report in reports {
            match report.hashes.iter().find(|other| other.index == own.index) {
                Some(other) if other == own => equal += 1,
                Some(_) => different.push(report.id),
                None => {}
            }
        }
        Comparison {
            index: own.index,
            equal,
            different,
        }
    };
    // A member that has stopped long ago must not hide a later difference.
    let rank = |found: &Comparison| {
        (
            !found.different.is_empty(),
            found.equal + found.different.len(),
            found.index,
        )
    };
    let all = own
        .iter()
        .map(at)
        .filter(|found| found.equal + found.different.len() > 1);
    all.max_by_key(rank)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_equal_indexes_are_compared_and_a_tie_puts_both_in_doubt() {
        let hashes = |all: &[(u64, u64)]| {
            Vec::from_iter(all.iter().map(|&(index, hash)| Hash { index, hash }))
        };
        let report = |id, all| Report {
            id,
            hashes: hashes(all),
            ..Report::default()
        };
        let own = hashes(&[(5, 1), (9, 2)]);
        assert_eq!(compare(&own, &[report(2, &[(7, 3)])]), None);
        let found = compare(&own, &[report(2, &[(5, 1)]), report(3, &[(5, 1), (9, 3)])]).unwrap();
        assert_eq!(
            (found.index, found.is_own_in_doubt(), found.different),
            (9, true, vec![3])
        );
        let found = compare(&own, &[report(2, &[(9, 2)]), report(3, &[(9, 3)])]).unwrap();
        assert_eq!((found.is_own_in_doubt(), found.different), (false, vec![3]));

        let by_majority = compare(&own, &[report(2, &[(9, 2)]), report(3, &[(9, 3)])]).unwrap();
        assert!(
            !compare(&own, &[report(3, &[(9, 3)])])
                .unwrap()
                .overrules(&by_majority)
        );
        assert!(
            compare(&own, &[report(2, &[(9, 3)])])
                .unwrap()
                .overrules(&by_majority)
        );
    }
}
