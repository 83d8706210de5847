//! An operator who only edits the members file, and the data losses that such a cluster must heal.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;

use super::{Operator, RETRY_DELAY};
use crate::{
    history::{History, LoggedMember, MembersFileEvent},
    plan::{Fault, Listing, Strike, machine_set, machines_in},
    system,
};

/// The time within which the cluster must match the list once all faults have ended.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(90);
/// How long it must then keep matching.
const STABLE_PERIOD: Duration = Duration::from_secs(5);
/// How long a data loss waits for a cluster that can survive it.
const LOSS_WAIT_TIMEOUT: Duration = Duration::from_secs(15);
/// A data loss this close to a membership change counts as simultaneous with it.
const RACE_WINDOW: Duration = Duration::from_secs(3);

impl Operator {
    /// Writes a new version of the file, which reaches each machine after a different delay of up to `delay_max`.
    pub(super) async fn edit_members_file(&self, listing: Listing, delay_max: Duration) {
        let cluster = &self.cluster;
        let listing = match listing {
            Listing::Members(set) => Listing::Members(self.ensure_voter_listed(set)),
            unusable_listing => unusable_listing,
        };
        let version = {
            let mut versions = self.listing_versions.lock();
            versions.push(listing);
            versions.len() - 1
        };
        cluster.journal.lock().count("edits of the members file");
        let text = match listing {
            Listing::Members(set) => format!("{:?}", machines_in(set).collect::<Vec<_>>()),
            unusable_listing => format!("{unusable_listing:?}"),
        };
        (cluster.journal).record_event(format!("version {version} of the file is {text}"));
        let deliver = |machine| async move {
            sleep(delay_max.mul_f64(rand::random::<f64>().powi(2))).await;
            cluster.deliver_members_file(machine, version, listing);
        };
        join_all(cluster.machine_ids().into_iter().map(deliver)).await;
    }

    /// Adds a running voter to a set of machines that has none, because new members find the cluster through the list.
    fn ensure_voter_listed(&self, set: u8) -> u8 {
        let history = &self.cluster.journal.lock().history;
        let mut intact = intact_voters(history).0;
        intact.retain(|voter| has_run(history, voter.machine));
        match intact.first() {
            Some(first) if intact.iter().all(|voter| set >> voter.machine & 1 == 0) => {
                set | 1 << first.machine
            }
            _ => set,
        }
    }

    /// Destroys a machine's data as soon as the cluster can survive that. A fault that targets several machines does
    /// not wait.
    pub(super) async fn lose_data_with_members_file(&self, planned_fault: &Strike) {
        let journal = &self.cluster.journal;
        let triggering_member = self.wait_for_trigger(planned_fault).await;
        let deadline = system::now() + LOSS_WAIT_TIMEOUT;
        for first in planned_fault.first..planned_fault.first + planned_fault.members {
            let mut injected = self.choose_targets(
                &Strike {
                    first,
                    ..planned_fault.clone()
                },
                triggering_member,
            );
            let machine = injected.members[0];
            while planned_fault.members == 1 && !survives_loss(&journal.lock().history, machine) {
                if system::now() > deadline {
                    return;
                }
                sleep(RETRY_DELAY).await;
            }
            {
                let history = &mut journal.lock().history;
                let now = system::now();
                let has_files = |voter: &LoggedMember| {
                    voter.machine == machine && history.has_published(voter, now)
                };
                if !intact_voters(history).0.iter().any(has_files) {
                    injected.fault = Fault::Wipe;
                }
                if !survives_loss(history, machine) {
                    history.may_lose_quorum = true;
                }
                history
                    .members_file_events
                    .push((now, machine, MembersFileEvent::LosesData));
            }
            self.restart_with_disks(&injected, async { self.corrupt_disks(&injected) })
                .await;
        }
    }

    /// Gives every machine the last usable list, and waits until the cluster matches it. Returns the machines that must
    /// now serve clients.
    pub async fn converge(&self) -> Vec<usize> {
        let journal = &self.cluster.journal;
        let started = system::now();
        let mut matches_since = started;
        loop {
            let versions = self.listing_versions.lock().clone();
            let set = versions.iter().rev().find_map(|listing| listing.usable());
            let set = self.ensure_voter_listed(set.unwrap_or(1));
            let set = ensure_quorum_listed(&journal.lock().history, set);
            if versions.last() != Some(&Listing::Members(set)) {
                self.edit_members_file(Listing::Members(set), Duration::ZERO)
                    .await;
            }
            sleep(RETRY_DELAY).await;
            let mut state = journal.lock();
            let now = system::now();
            let history = &state.history;
            let listed = machines_in(set).collect::<Vec<_>>();
            let members = history.membership_at(now);
            let intact = intact_voters(history).0;
            let is_listed_and_published = |voter: &&LoggedMember| {
                listed.contains(&voter.machine) && history.has_published(voter, now)
            };
            if members.len() != listed.len()
                || intact.iter().filter(is_listed_and_published).count() != listed.len()
            {
                matches_since = now;
            }
            if history.has_second_cluster() {
                state.count("second clusters");
            } else if now - matches_since >= STABLE_PERIOD {
                state.count("converged clusters");
                return listed;
            } else if now - started < CONVERGENCE_TIMEOUT {
                continue;
            } else if history.may_lose_quorum || has_lost_quorum_in_a_race(history) {
                state.count("quorums lost with their data");
            } else {
                let rule = "members file: the cluster does not converge";
                let text = format!("the list is {listed:?}, and the members are {members:x?}");
                state.history.violations.push((now, rule, text));
            }
            return Vec::new();
        }
    }
}

/// Lists the initial members again if half of them or more were dropped before they had ever started. An unlisted
/// process does not start, so the cluster has no quorum until the operator does this, as the manual says.
fn ensure_quorum_listed(history: &History, set: u8) -> u8 {
    let (voters, count) = intact_voters(history);
    let machines = voters.iter().map(|voter| voter.machine);
    let absent: Vec<_> = machines
        .filter(|machine| set >> machine & 1 == 0 && !has_run(history, *machine))
        .collect();
    if 2 * absent.len() < count {
        return set;
    }
    set | machine_set(&absent)
}

fn has_run(history: &History, machine: usize) -> bool {
    history
        .applied
        .iter()
        .any(|applied| applied.member == machine)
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
fn survives_loss(history: &History, machine: usize) -> bool {
    let (intact, count) = intact_voters(history);
    let membership_index = history.membership_index();
    let is_current = |voter: &&LoggedMember| {
        let last = history
            .applied
            .iter()
            .rfind(|applied| applied.member == voter.machine);
        voter.machine != machine
            && history.has_published(voter, Duration::MAX)
            && last.is_some_and(|last| last.index >= membership_index)
    };
    intact.iter().filter(is_current).count() > count / 2
}

/// Whether a voter lost its data just as a change made it indispensable, which no leader can foresee.
fn has_lost_quorum_in_a_race(history: &History) -> bool {
    history.membership_changes().iter().any(|change| {
        let decisions = history.members_file_events.iter();
        let mut decisions =
            decisions.filter(|event| event.2 == MembersFileEvent::Decides(change.id));
        let decision = decisions.rfind(|event| event.0 <= change.applied.at);
        let is_fatal = |time| {
            let voters = || change.after.values().filter(|member| !member.is_learner);
            2 * voters()
                .filter(|voter| history.has_lost_data(voter, time))
                .count()
                >= voters().count()
        };
        decision.is_some_and(|event| {
            !is_fatal(event.0.saturating_sub(RACE_WINDOW)) && is_fatal(change.applied.at)
        })
    })
}
