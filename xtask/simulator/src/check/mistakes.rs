//! What `--self-heal` promises after any number of operators' mistakes.
//!
//! | check | rule |
//! |---|---|
//! | identity | No stranger joins the cluster, and no member joins a stranger's. |
//! | last copy | No whole directory is put aside, and nothing that is aside is deleted. A ready member has each acknowledged write. |
//! | rollout | A member that the rollout has wiped is not ready before it votes. |
//! | exit status | No member ends with success, because no person removes one. No member panics. |
//! | liveness | A member whose data is intact and current never exits. If such members are a majority, they all serve once the mistakes have ended. Otherwise, the manual leaves the quorum loss to the operator. |
//!
//! A missing write is excused after what the page *Self-healing* says that the rules cannot exclude: all founders were
//! empty, a member lost its log before it had ever served, or whole files lacked entries. Only a third of the plans
//! have mistakes of the last kind. Status 0 is excused after all founders were empty, or two members had old copies.
//! Wherever a missing write is excused, so is liveness: the member with that write is fenced, and the operator chooses
//! which data to keep.

use std::collections::{BTreeMap, BTreeSet};

use super::{Checked, broken};
use crate::history::{History, Sign, Time};

/// What the checks know of a machine.
#[derive(Default)]
struct Machine {
    is_stranger: bool,
    /// Whether it has ever served clients, so that its cluster lists it as started.
    has_served: bool,
    /// Whether a mistake may have emptied it, and it has not served since.
    is_emptied: bool,
    /// Whether its last mistake is the rollout's wipe.
    is_rolled: bool,
    /// Whether its files are those of a join that has not got far enough to serve. Their log may have no entry.
    is_joining: bool,
    /// The same for the files that it had before. A late volume brings them back.
    was_joining: bool,
}

impl Machine {
    /// Whether it has served clients on the files that it has now.
    fn is_intact(&self) -> bool {
        self.has_served && !self.is_emptied && !self.is_stranger
    }
}

pub fn healing(history: &History) -> Checked {
    replay(history).map(drop)
}

/// Returns the machines whose data is intact and current, or none if the cluster may have lost a write.
pub fn intact_machines(history: &History) -> Vec<usize> {
    replay(history).unwrap_or_default()
}

fn replay(history: &History) -> Checked<Vec<usize>> {
    let mut machines: BTreeMap<usize, Machine> = BTreeMap::new();
    let mut strangers = BTreeSet::new();
    let mut with_old_files = BTreeSet::<usize>::new();
    // From here on, raft and the rules cannot exclude the loss of a write.
    let mut is_excused = false;
    // Whether the founders have founded a second cluster, which has the ids of the first.
    let mut has_twin = false;
    for (at, number, sign) in &history.signs {
        let founders = 0..history.settings.members;
        let is_emptied = |number| machines.get(&number).is_some_and(|it| it.is_emptied);
        let is_founder = founders.contains(number);
        let all_are_empty = founders.into_iter().all(is_emptied);
        let machine = machines.entry(*number).or_default();
        let fails = |rule| broken(rule, *at, format!("{}  n{number} {sign:?}", Time(*at)));
        match sign {
            Sign::Stranger(is) => machine.is_stranger = *is,
            Sign::Files {
                are_old,
                by_rollout,
            } => {
                machine.is_emptied = true;
                machine.is_rolled = *by_rollout;
                std::mem::swap(&mut machine.is_joining, &mut machine.was_joining);
                is_excused |= are_old;
                with_old_files.extend(are_old.then_some(*number));
            }
            Sign::Founds(cluster) if machine.is_stranger => drop(strangers.insert(cluster)),
            Sign::Founds(_) if !is_founder => {
                return fails("identity: a later member founds a cluster");
            }
            Sign::Founds(_) => has_twin |= all_are_empty,
            Sign::Joins { cluster, .. } if machine.is_stranger != strangers.contains(cluster) => {
                return fails("identity: a member joins a stranger's cluster");
            }
            // It has lost its log before the others knew that it has run.
            Sign::Joins { is_learner, .. } => {
                is_excused |= !is_learner && machine.is_emptied && !machine.has_served;
                machine.is_joining = true;
            }
            Sign::Serves if !machine.is_stranger => {
                machine.is_emptied = false;
                machine.has_served = true;
                machine.is_joining = false;
            }
            Sign::PutsAside { is_damaged: false } if !machine.is_joining => {
                return fails("last copy: a whole directory is put aside");
            }
            Sign::Deletes(_) => return fails("last copy: files that were put aside are deleted"),
            Sign::Lacks(_) if !is_excused && !has_twin => {
                return fails("last copy: a ready member lacks an acknowledged write");
            }
            Sign::ReadyAsLearner if machine.is_rolled => {
                return fails("rollout: a member is ready before it votes");
            }
            // A majority of old copies gets ready before it hears of a healing, and takes that for a person's removal.
            // So does a member of the second cluster whose id the first one has removed.
            Sign::EndsAsRemoved if with_old_files.len() < 2 && !has_twin => {
                return fails("exit status: 0, although no person has removed the member");
            }
            Sign::Fails if machine.is_intact() && !is_excused && !has_twin => {
                return fails("liveness: a member with intact data exits");
            }
            Sign::EndsAsRemoved
            | Sign::Fails
            | Sign::Serves
            | Sign::PutsAside { .. }
            | Sign::Lacks(_)
            | Sign::ReadyAsLearner => {}
        }
    }
    machines.retain(|_, machine| machine.is_intact() && !is_excused && !has_twin);
    Ok(machines.into_keys().collect())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn rule(signs: &[(usize, Sign)]) -> &'static str {
        let mut history = History::default();
        history.settings.members = 2;
        let signs = signs.iter().cloned();
        history.signs = Vec::from_iter(signs.map(|(number, sign)| (Duration::ZERO, number, sign)));
        healing(&history).err().map_or("", |broken| broken.rule)
    }

    #[test]
    fn a_lost_write_and_a_removal_are_excused_only_if_all_founders_were_empty() {
        let emptied = |number| {
            (
                number,
                Sign::Files {
                    are_old: false,
                    by_rollout: false,
                },
            )
        };
        let founds = (0, Sign::Founds("1".into()));
        let lacks = (0, Sign::Lacks("key".into()));
        assert!(rule(&[emptied(0), founds.clone(), lacks.clone()]).contains("lacks"));
        let ends = (1, Sign::EndsAsRemoved);
        assert!(rule(&[emptied(0), founds.clone(), ends.clone()]).contains("exit status"));
        assert_eq!(rule(&[emptied(0), emptied(1), founds, lacks, ends]), "");
    }

    #[test]
    fn only_a_member_whose_files_were_changed_may_exit() {
        let files = Sign::Files {
            are_old: false,
            by_rollout: false,
        };
        let signs = [(0, Sign::Serves), (1, Sign::Serves), (0, files)];
        let after_exit_of = |number| rule(&[&signs[..], &[(number, Sign::Fails)]].concat());
        assert_eq!(after_exit_of(0), "");
        assert!(after_exit_of(1).contains("intact data exits"));
    }
}
