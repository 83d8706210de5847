//! The six invariants of `--members-file`, numbered as in the server's `members_file` module.
//!
//! Each bootstrap and each committed membership change is compared with what was true on the machines shortly before it
//! was decided: the contents of their files, their faults, and whether they had their data. A member that exits, or a
//! cluster that does not converge, is reported while the plan runs.

use std::time::Duration;

use kvstore::Request;

use super::{CheckResult, report_violation};
use crate::{
    history::{
        History, LoggedChange, LoggedMember, MembersFileEvent, Membership, Observation, Time,
    },
    model::decode_request,
    plan::{Fault, machines_in},
};

/// The maximum age of the information behind a decision: two reads of a file, one polling round of a waiting member,
/// and one query of the other members.
const WINDOW: Duration = Duration::from_secs(8);

/// The window before a decision.
#[derive(Clone, Copy)]
struct Window<'h> {
    history: &'h History,
    from: Duration,
    to: Duration,
}

impl<'h> Window<'h> {
    fn before(history: &'h History, to: Duration) -> Self {
        let from = to.saturating_sub(WINDOW);
        Window { history, from, to }
    }

    /// Returns the usable lists that a machine had at any time in the window, with their versions.
    fn held_lists(&self, machine: usize) -> Vec<(usize, u8)> {
        let mut lists = Vec::new();
        for (at, event_machine, event) in &self.history.members_file_events {
            if let MembersFileEvent::File(version, listing) = event
                && *event_machine == machine
                && *at <= self.to
            {
                lists.retain(|_| *at > self.from);
                lists.extend(listing.usable().map(|machine_set| (*version, machine_set)));
            }
        }
        lists
    }

    fn holds_list(&self, machine: usize, machine_set: u8) -> bool {
        self.held_lists(machine)
            .iter()
            .any(|(_, held_set)| *held_set == machine_set)
    }

    /// Whether a single fault kept a machine from responding to `requester` throughout the window.
    fn is_silent(&self, machine: usize, requester: usize) -> bool {
        self.history.faults.iter().any(|(period, injection)| {
            let affects = |candidate| injection.members.contains(&candidate);
            let silences = match injection.fault {
                Fault::Kill | Fault::PowerLoss => affects(machine),
                Fault::Cut => affects(machine) != affects(requester),
                _ => false,
            };
            // Faults injected at startup begin slightly after time zero.
            silences
                && period.start <= self.from.max(Duration::from_secs(1))
                && period.end >= self.to
        })
    }

    /// Whether there was no fault other than an immediate restart, so that every running member has responded.
    fn is_fault_free(&self) -> bool {
        let mut faults = (self.history.faults.iter())
            .filter(|(period, _)| period.end - period.start > Duration::from_millis(10));
        faults.all(|(period, _)| period.end + WINDOW < self.from || period.start > self.to)
    }

    /// Whether every list that a machine held names a member that had its data throughout the window.
    fn lists_intact_member(&self, machine: usize) -> bool {
        let history = self.history;
        let mut intact_members = history.membership_at(self.to);
        intact_members.retain(|_, member| {
            history.has_published(member, self.from) && !history.has_lost_data(member, self.to)
        });
        let mut lists = self.held_lists(machine).into_iter();
        lists.all(|(_, machine_set)| {
            intact_members
                .values()
                .any(|member| machine_set >> member.machine & 1 == 1)
        })
    }

    /// Whether a machine has applied entries since it last lost its data.
    fn has_data(&self, machine: usize) -> bool {
        let losses = self
            .history
            .event_times(machine, MembersFileEvent::LosesData);
        let last_loss_at = losses.filter(|at| *at <= self.to).max().unwrap_or_default();
        let mut applied = self.history.applied.iter();
        applied.any(|applied| {
            applied.member == machine && (last_loss_at..self.from).contains(&applied.at)
        })
    }
}

pub fn check_bootstraps(history: &History) -> CheckResult {
    for &(at, machine_id, event) in &history.members_file_events {
        let window = Window::before(history, at);
        let is_agreed = |(_, machine_set): (usize, u8)| {
            // If there are no faults, a running cluster contacts its wiped members while they listen for an existing
            // cluster, so they must not bootstrap a new one.
            let old_membership = history.membership_at(window.from);
            let is_contacted = old_membership
                .values()
                .any(|member| machine_set >> member.machine & 1 == 1)
                && voters(&old_membership).any(|voter| {
                    history.has_published(voter, window.from) && !history.has_lost_data(voter, at)
                });
            !(is_contacted && window.is_fault_free())
                && machines_in(machine_set).all(|machine| {
                    window.holds_list(machine, machine_set)
                        && !window.is_silent(machine, machine_id)
                        && !window.has_data(machine)
                })
        };
        if event == MembersFileEvent::Bootstraps
            && !window.held_lists(machine_id).into_iter().any(is_agreed)
        {
            let rule = "members file 1: a cluster is bootstrapped without all listed members";
            return report_violation(rule, at, format!("{}  n{machine_id} bootstraps", Time(at)));
        }
    }
    Ok(())
}

pub fn check_changes(history: &History) -> CheckResult {
    // The latest version of the file that the cluster has acted on.
    let mut applied_version = 0;
    // The entries of term 1 add the initial members.
    for change in history
        .membership_changes()
        .iter()
        .filter(|change| change.applied.entry.term > 1)
    {
        let at = change.applied.at;
        let term = change.applied.entry.term;
        let fail = |rule| {
            let before = &change.before;
            let after = &change.after;
            report_violation(
                rule,
                at,
                format!("{}  from {before:x?}\nto {after:x?}", Time(at)),
            )
        };
        let leader = history.leaders.iter().find(|leader| leader.term == term);
        let decided_at = leader.and_then(|leader| {
            let times = history.event_times(leader.member, MembersFileEvent::Decides(change.id));
            times.filter(|time| (leader.at..=at).contains(time)).max()
        });
        let Some((leader, decided_at)) = leader.zip(decided_at) else {
            return fail("members file 2: a change was not decided by the leader of its term");
        };
        let window = Window::before(history, decided_at);
        let lists = window.held_lists(leader.member).into_iter();
        // `Ok` sorts before `Err`, so the change is accepted if any one list justifies it.
        match lists
            .map(|(_, machine_set)| {
                check_justified(change, window, leader.member, machine_set, applied_version)
            })
            .min()
        {
            None => return fail("members file 5: an unusable list causes a change"),
            Some(Err(rule)) => return fail(rule),
            Some(Ok(version)) => applied_version = applied_version.max(version),
        }
    }
    Ok(())
}

fn voters(members: &Membership) -> impl Iterator<Item = &LoggedMember> {
    members.values().filter(|member| !member.is_learner)
}

fn is_majority(members: &Membership, predicate: impl Fn(&LoggedMember) -> bool) -> bool {
    voters(members).filter(|voter| predicate(voter)).count() > voters(members).count() / 2
}

/// Checks a change against one list. Returns the oldest version with those contents that a voter held.
fn check_justified(
    change: &LoggedChange<'_>,
    window: Window<'_>,
    leader: usize,
    machine_set: u8,
    applied_version: usize,
) -> Result<usize, &'static str> {
    let history = window.history;
    let before = &change.before;
    let after = &change.after;
    let require = |condition: bool, rule| condition.ok_or(rule);
    let is_listed = |member: &LoggedMember| machine_set >> member.machine & 1 == 1;
    let holds_list = |member: &LoggedMember| window.holds_list(member.machine, machine_set);
    let is_live = |member: &LoggedMember| {
        !window.is_silent(member.machine, leader) && !history.has_lost_data(member, window.from)
    };
    require(
        before.values().any(is_listed),
        "members file 5: a list without a current member causes a change",
    )?;
    require(
        is_majority(before, holds_list),
        "members file 2: a minority holds the leader's list",
    )?;
    let disagrees = |voter| {
        is_listed(voter)
            && !holds_list(voter)
            && history.has_published(voter, window.from)
            && !history.has_lost_data(voter, window.to)
    };
    require(
        !window.is_fault_free() || !voters(before).any(disagrees),
        "members file 2: a listed voter holds another list",
    )?;
    let held_lists = voters(before).flat_map(|voter| window.held_lists(voter.machine));
    let versions: Vec<_> = held_lists
        .filter(|list| list.1 == machine_set)
        .map(|list| list.0)
        .collect();
    require(
        versions.iter().any(|version| *version >= applied_version),
        "members file 2: a stale list undoes a change",
    )?;
    match (before.get(&change.id), after.get(&change.id)) {
        (None, Some(new)) => require(
            new.is_learner && is_listed(new) && is_live(new),
            "members file 3: a new member is not a listed, running learner",
        )?,
        (Some(old), Some(_)) => require(
            is_listed(old) && history.has_published(old, window.to),
            "members file 3: a learner is promoted before it has caught up",
        )?,
        (Some(old), None) if !old.is_learner => {
            // An initial member that has never started has no data either.
            let is_empty = history.has_lost_data(old, window.to) || !window.has_data(old.machine);
            require(
                !is_listed(old) || (is_empty && !window.is_silent(old.machine, leader)),
                "members file 4: a listed voter is removed without reporting a loss",
            )?;
            require(
                old.machine != leader,
                "members file 4: the leader removes itself",
            )?;
            require(
                is_majority(after, is_live),
                "members file 4: a removal leaves no live majority",
            )?;
        }
        _ => {}
    }
    Ok(versions.into_iter().min().unwrap_or(applied_version))
}

/// Checks what members do with their IDs, their files and their clients.
pub fn check_data(history: &History) -> CheckResult {
    let changes = history.membership_changes();
    for &(at, machine_id, event) in &history.members_file_events {
        let fail =
            |rule| report_violation(rule, at, format!("{}  n{machine_id} {event:x?}", Time(at)));
        let has_run = |member: &LoggedMember| {
            member.machine == machine_id && history.has_published(member, at)
        };
        match event {
            MembersFileEvent::Joins(id)
                if changes
                    .iter()
                    .any(|change| change.after.get(&id).is_some_and(has_run)) =>
            {
                return fail("members file 3: an ID that has started is reused");
            }
            MembersFileEvent::SetsAside if history.membership_at(at).values().any(has_run) => {
                return fail("members file 6: a current member's files are set aside");
            }
            MembersFileEvent::FindsNoCopy
                if Window::before(history, at).lists_intact_member(machine_id) =>
            {
                return fail(
                    "members file: a member gives up although a listed member has the data",
                );
            }
            _ => {}
        }
    }
    let auth_enable_entry = (history.applied.iter()).find(|applied| {
        matches!(
            decode_request(&applied.entry),
            Some((Request::AuthEnable(_), _))
        )
    });
    let needs_auth = history
        .settings
        .flag("--initial-root-password-file")
        .is_some();
    for (at, machine_id, observation) in &history.observations {
        let rule = match observation {
            Observation::Deletes(_) => "members file 6: files that were set aside are deleted",
            Observation::Lacks(_) => "members file 6: a ready member lacks an acknowledged write",
            Observation::Serves
                if needs_auth && auth_enable_entry.is_none_or(|applied| applied.at > *at) =>
            {
                "members file: clients are served before authentication is enabled"
            }
            _ => continue,
        };
        return report_violation(
            rule,
            *at,
            format!("{}  n{machine_id} {observation:?}", Time(*at)),
        );
    }
    Ok(())
}
