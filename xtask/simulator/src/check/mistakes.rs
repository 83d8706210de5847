//! Checks the guarantees of `--self-heal` after any number of operator mistakes.
//!
//! | check | rule |
//! |---|---|
//! | identity | No foreign member joins the cluster, and no member joins a foreign cluster. |
//! | last copy | No intact data directory is moved aside, and nothing that was moved aside is deleted. A ready member has every acknowledged write. |
//! | rollout | A member that the rollout has wiped is not ready until it is a voter. |
//! | exit status | No member exits successfully, because no operator removes one. No member panics. |
//! | liveness | A member whose data is intact and current never exits. If such members form a majority, they all serve requests once the mistakes have stopped. Otherwise, the manual leaves the quorum loss to the operator. |
//!
//! A missing write is tolerated after the cases that, according to the *Self-healing* page, the rules cannot prevent:
//! all initial members were empty, a member lost its log before it had ever served, or intact files were missing
//! entries. Only a third of the plans have mistakes of the last kind. Exit status 0 is tolerated after all initial
//! members were empty, or after two members had old copies. Wherever a missing write is tolerated, so is a liveness
//! failure: the member with that write is fenced, and the operator chooses which data to keep.

use std::collections::{BTreeMap, BTreeSet};

use super::{CheckResult, report_violation};
use crate::history::{History, Observation, Time};

/// What the checks know about a machine.
#[derive(Default)]
struct Machine {
    is_foreign: bool,
    /// Whether it has ever served clients, so that its cluster lists it as started.
    has_served: bool,
    /// Whether a mistake may have emptied it, and it has not served since.
    is_emptied: bool,
    /// Whether its last mistake was a wipe by the rollout.
    is_wiped_by_rollout: bool,
    /// Whether its files come from a join that has not progressed far enough to serve. Their log may be empty.
    is_joining: bool,
    /// Like `is_joining`, but for its previous files, which come back if their volume is mounted late.
    was_joining: bool,
}

impl Machine {
    /// Whether it has served clients from its current files.
    fn is_intact(&self) -> bool {
        self.has_served && !self.is_emptied && !self.is_foreign
    }
}

pub fn check_self_healing(history: &History) -> CheckResult {
    replay(history).map(drop)
}

/// Returns the machines whose data is intact and current, or none if the cluster may have lost a write.
pub fn intact_machines(history: &History) -> Vec<usize> {
    replay(history).unwrap_or_default()
}

fn replay(history: &History) -> CheckResult<Vec<usize>> {
    let mut machines: BTreeMap<usize, Machine> = BTreeMap::new();
    let mut foreign_clusters = BTreeSet::new();
    let mut machines_with_old_files = BTreeSet::<usize>::new();
    // Once this is set, raft and the rules cannot prevent the loss of a write.
    let mut is_loss_tolerated = false;
    // Whether the initial members have bootstrapped a second cluster, which has the same IDs as the first.
    let mut has_second_cluster = false;
    for (at, machine_id, observation) in &history.observations {
        let initial_members = 0..history.settings.members;
        let is_emptied = |machine_id| {
            machines
                .get(&machine_id)
                .is_some_and(|machine| machine.is_emptied)
        };
        let is_initial_member = initial_members.contains(machine_id);
        let all_are_empty = initial_members.into_iter().all(is_emptied);
        let machine = machines.entry(*machine_id).or_default();
        let fail = |rule| {
            report_violation(
                rule,
                *at,
                format!("{}  n{machine_id} {observation:?}", Time(*at)),
            )
        };
        match observation {
            Observation::Stranger(is_foreign) => machine.is_foreign = *is_foreign,
            Observation::Files {
                are_old,
                by_rollout,
            } => {
                machine.is_emptied = true;
                machine.is_wiped_by_rollout = *by_rollout;
                std::mem::swap(&mut machine.is_joining, &mut machine.was_joining);
                is_loss_tolerated |= are_old;
                machines_with_old_files.extend(are_old.then_some(*machine_id));
            }
            Observation::Founds(cluster) if machine.is_foreign => {
                foreign_clusters.insert(cluster);
            }
            Observation::Founds(_) if !is_initial_member => {
                return fail("identity: a later member founds a cluster");
            }
            Observation::Founds(_) => has_second_cluster |= all_are_empty,
            Observation::Joins { cluster, .. }
                if machine.is_foreign != foreign_clusters.contains(cluster) =>
            {
                return fail("identity: a member joins a stranger's cluster");
            }
            // The member may have lost its log before the others knew that it had run.
            Observation::Joins { is_learner, .. } => {
                is_loss_tolerated |= !is_learner && machine.is_emptied && !machine.has_served;
                machine.is_joining = true;
            }
            Observation::Serves if !machine.is_foreign => {
                machine.is_emptied = false;
                machine.has_served = true;
                machine.is_joining = false;
            }
            Observation::PutsAside { is_damaged: false } if !machine.is_joining => {
                return fail("last copy: a whole directory is put aside");
            }
            Observation::Deletes(_) => {
                return fail("last copy: files that were put aside are deleted");
            }
            Observation::Lacks(_) if !is_loss_tolerated && !has_second_cluster => {
                return fail("last copy: a ready member lacks an acknowledged write");
            }
            Observation::ReadyAsLearner if machine.is_wiped_by_rollout => {
                return fail("rollout: a member is ready before it votes");
            }
            // A majority with old copies becomes ready before it learns of a self-heal, and mistakes that for a removal
            // by an operator. So does a member of the second cluster whose ID the first cluster has removed.
            Observation::EndsAsRemoved
                if machines_with_old_files.len() < 2 && !has_second_cluster =>
            {
                return fail("exit status: 0, although no person has removed the member");
            }
            Observation::Fails
                if machine.is_intact() && !is_loss_tolerated && !has_second_cluster =>
            {
                return fail("liveness: a member with intact data exits");
            }
            Observation::EndsAsRemoved
            | Observation::Fails
            | Observation::Serves
            | Observation::PutsAside { .. }
            | Observation::Lacks(_)
            | Observation::ReadyAsLearner => {}
        }
    }
    machines.retain(|_, machine| machine.is_intact() && !is_loss_tolerated && !has_second_cluster);
    Ok(machines.into_keys().collect())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn violated_rule(observations: &[(usize, Observation)]) -> &'static str {
        let mut history = History::default();
        history.settings.members = 2;
        let observations = observations.iter().cloned();
        history.observations = Vec::from_iter(
            observations.map(|(machine_id, observation)| (Duration::ZERO, machine_id, observation)),
        );
        check_self_healing(&history)
            .err()
            .map_or("", |violation| violation.rule)
    }

    #[test]
    fn lost_write_and_removal_are_tolerated_only_if_all_initial_members_were_empty() {
        let emptied = |machine_id| {
            (
                machine_id,
                Observation::Files {
                    are_old: false,
                    by_rollout: false,
                },
            )
        };
        let bootstrap = (0, Observation::Founds("1".into()));
        let missing_write = (0, Observation::Lacks("key".into()));
        assert!(
            violated_rule(&[emptied(0), bootstrap.clone(), missing_write.clone()])
                .contains("lacks")
        );
        let removed_exit = (1, Observation::EndsAsRemoved);
        assert!(
            violated_rule(&[emptied(0), bootstrap.clone(), removed_exit.clone()])
                .contains("exit status")
        );
        assert_eq!(
            violated_rule(&[
                emptied(0),
                emptied(1),
                bootstrap,
                missing_write,
                removed_exit
            ]),
            ""
        );
    }

    #[test]
    fn a_member_with_intact_data_must_not_exit() {
        let files = Observation::Files {
            are_old: false,
            by_rollout: false,
        };
        let observations = [
            (0, Observation::Serves),
            (1, Observation::Serves),
            (0, files),
        ];
        let rule_after_exit = |machine_id| {
            violated_rule(&[&observations[..], &[(machine_id, Observation::Fails)]].concat())
        };
        assert_eq!(rule_after_exit(0), "");
        assert!(rule_after_exit(1).contains("intact data exits"));
    }
}
