//! An operator who only edits the members file, and the data losses that such a cluster must heal.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;

use super::{Operator, RETRY};
use crate::{
    history::{History, ListEvent, LoggedMember},
    plan::{Fault, Listing, Strike, machines_in, set_of},
    system,
};

/// The time within which the cluster must match the list once all faults have ended.
const CONVERGENCE_MAX: Duration = Duration::from_secs(90);
/// How long it must then keep matching.
const STEADY: Duration = Duration::from_secs(5);
/// How long a data loss waits for a cluster that can survive it.
const LOSS_WAIT_MAX: Duration = Duration::from_secs(15);
/// A data loss this close to a membership change counts as simultaneous with it.
const RACE: Duration = Duration::from_secs(3);

impl Operator {
    /// Writes a new version of the file, which reaches each machine after a different delay of up to `delay_max`.
    pub(super) async fn edit(&self, listing: Listing, delay_max: Duration) {
        let cluster = &self.cluster;
        let listing = match listing {
            Listing::Members(set) => Listing::Members(self.with_a_voter(set)),
            unusable => unusable,
        };
        let version = {
            let mut versions = self.versions.lock();
            versions.push(listing);
            versions.len() - 1
        };
        cluster.journal.open().count("edits of the members file");
        let text = match listing {
            Listing::Members(set) => format!("{:?}", machines_in(set).collect::<Vec<_>>()),
            unusable => format!("{unusable:?}"),
        };
        (cluster.journal).tell(format!("version {version} of the file is {text}"));
        let deliver = |number| async move {
            sleep(delay_max.mul_f64(rand::random::<f64>().powi(2))).await;
            cluster.deliver(number, version, listing);
        };
        join_all(cluster.numbers().into_iter().map(deliver)).await;
    }

    /// Adds a running voter to a set of machines that has none, because new members find the cluster through the list.
    fn with_a_voter(&self, set: u8) -> u8 {
        let history = &self.cluster.journal.open().history;
        let mut intact = intact_voters(history).0;
        intact.retain(|voter| has_run(history, voter.machine));
        match intact.first() {
            Some(first) if intact.iter().all(|it| set >> it.machine & 1 == 0) => {
                set | 1 << first.machine
            }
            _ => set,
        }
    }

    /// Destroys a machine's data as soon as the cluster can survive that. A strike on several machines does not wait.
    pub(super) async fn lose_listed(&self, strike: &Strike) {
        let journal = &self.cluster.journal;
        let cued = self.cued(strike).await;
        let deadline = system::now() + LOSS_WAIT_MAX;
        for first in strike.first..strike.first + strike.members {
            let mut harm = self.aim(
                &Strike {
                    first,
                    ..strike.clone()
                },
                cued,
            );
            let number = harm.members[0];
            while strike.members == 1 && !survives_loss(&journal.open().history, number) {
                if system::now() > deadline {
                    return;
                }
                sleep(RETRY).await;
            }
            {
                let history = &mut journal.open().history;
                let now = system::now();
                let has_files =
                    |it: &LoggedMember| it.machine == number && history.has_published(it, now);
                if !intact_voters(history).0.iter().any(has_files) {
                    harm.fault = Fault::Wipe;
                }
                if !survives_loss(history, number) {
                    history.may_lose_quorum = true;
                }
                history
                    .list_events
                    .push((now, number, ListEvent::LosesData));
            }
            self.take_down(&harm, async { self.damaged_disks(&harm) })
                .await;
        }
    }

    /// Gives every machine the last usable list, and waits until the cluster matches it. Returns the machines that must
    /// now serve clients.
    pub async fn converge(&self) -> Vec<usize> {
        let journal = &self.cluster.journal;
        let begun = system::now();
        let mut matches_since = begun;
        loop {
            let versions = self.versions.lock().clone();
            let set = versions.iter().rev().find_map(|it| it.usable());
            let set = self.with_a_voter(set.unwrap_or(1));
            let set = with_a_quorum(&journal.open().history, set);
            if versions.last() != Some(&Listing::Members(set)) {
                self.edit(Listing::Members(set), Duration::ZERO).await;
            }
            sleep(RETRY).await;
            let mut pages = journal.open();
            let now = system::now();
            let history = &pages.history;
            let listed = machines_in(set).collect::<Vec<_>>();
            let members = history.membership_at(now);
            let intact = intact_voters(history).0;
            let is_done =
                |it: &&LoggedMember| listed.contains(&it.machine) && history.has_published(it, now);
            if members.len() != listed.len()
                || intact.iter().filter(is_done).count() != listed.len()
            {
                matches_since = now;
            }
            if history.has_second_cluster() {
                pages.count("second clusters");
            } else if now - matches_since >= STEADY {
                pages.count("converged clusters");
                return listed;
            } else if now - begun < CONVERGENCE_MAX {
                continue;
            } else if history.may_lose_quorum || has_lost_quorum_in_a_race(history) {
                pages.count("quorums lost with their data");
            } else {
                let rule = "members file: the cluster does not converge";
                let text = format!("the list is {listed:?}, and the members are {members:x?}");
                pages.history.troubles.push((now, rule, text));
            }
            return Vec::new();
        }
    }
}

/// Lists the initial members again if half of them or more were dropped before they had ever started. An unlisted
/// process does not start, so the cluster has no quorum until the operator does this, as the manual says.
fn with_a_quorum(history: &History, set: u8) -> u8 {
    let (voters, count) = intact_voters(history);
    let machines = voters.iter().map(|voter| voter.machine);
    let absent: Vec<_> = machines
        .filter(|at| set >> at & 1 == 0 && !has_run(history, *at))
        .collect();
    if 2 * absent.len() < count {
        return set;
    }
    set | set_of(&absent)
}

fn has_run(history: &History, machine: usize) -> bool {
    history.applied.iter().any(|it| it.member == machine)
}

/// Returns the voters that have their data, and the number of all voters.
fn intact_voters(history: &History) -> (Vec<LoggedMember>, usize) {
    let members = history.membership_at(Duration::MAX).into_values();
    let mut voters: Vec<_> = members.filter(|member| !member.is_learner).collect();
    let count = voters.len();
    voters.retain(|voter| !history.has_lost_data(voter, Duration::MAX));
    (voters, count)
}

/// Whether the other voters are a majority that has its data and knows the current membership.
fn survives_loss(history: &History, number: usize) -> bool {
    let (intact, count) = intact_voters(history);
    let changed = history.membership_index();
    let is_current = |voter: &&LoggedMember| {
        let last = history
            .applied
            .iter()
            .rfind(|it| it.member == voter.machine);
        voter.machine != number
            && history.has_published(voter, Duration::MAX)
            && last.is_some_and(|last| last.index >= changed)
    };
    intact.iter().filter(is_current).count() > count / 2
}

/// Whether a voter lost its data just as a change made it indispensable, which no leader can foresee.
fn has_lost_quorum_in_a_race(history: &History) -> bool {
    history.changes().iter().any(|change| {
        let decisions = history.list_events.iter();
        let mut decisions = decisions.filter(|it| it.2 == ListEvent::Decides(change.id));
        let decided = decisions.rfind(|it| it.0 <= change.applied.at);
        let is_fatal = |at| {
            let voters = || change.after.values().filter(|it| !it.is_learner);
            2 * voters().filter(|it| history.has_lost_data(it, at)).count() >= voters().count()
        };
        decided
            .is_some_and(|it| !is_fatal(it.0.saturating_sub(RACE)) && is_fatal(change.applied.at))
    })
}
