//! The six invariants of `--members-file`, numbered as in the server's `members_file` module.
//!
//! Each bootstrap and each committed membership change is compared with what was true on the machines shortly before it
//! was decided: the contents of their files, their faults, and whether they had their data. A member that exits, or a
//! cluster that does not converge, is reported while the plan runs.

use std::time::Duration;

use kvstore::Request;

use super::{Checked, broken};
use crate::{
    history::{History, ListEvent, LoggedChange, LoggedMember, Membership, Sign, Time},
    model::request_of,
    plan::{Fault, machines_in},
};

/// The maximum age of what a decision is based on: two reads of a file, a waiting member's round, and a survey.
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
    fn lists(&self, machine: usize) -> Vec<(usize, u8)> {
        let mut held = Vec::new();
        for (at, number, event) in &self.history.list_events {
            if let ListEvent::File(version, listing) = event
                && *number == machine
                && *at <= self.to
            {
                held.retain(|_| *at > self.from);
                held.extend(listing.usable().map(|set| (*version, set)));
            }
        }
        held
    }

    fn holds(&self, machine: usize, set: u8) -> bool {
        self.lists(machine).iter().any(|(_, held)| *held == set)
    }

    /// Whether a single fault kept a machine from responding to `asker` throughout the window.
    fn is_silent(&self, machine: usize, asker: usize) -> bool {
        self.history.faults.iter().any(|(time, harm)| {
            let hits = |number| harm.members.contains(&number);
            let silences = match harm.fault {
                Fault::Kill | Fault::PowerLoss => hits(machine),
                Fault::Cut => hits(machine) != hits(asker),
                _ => false,
            };
            // The faults of the first moment begin a little after zero.
            silences && time.start <= self.from.max(Duration::from_secs(1)) && time.end >= self.to
        })
    }

    /// Whether there was no fault other than an immediate restart, so that every running member has responded.
    fn is_calm(&self) -> bool {
        let mut faults = (self.history.faults.iter())
            .filter(|(time, _)| time.end - time.start > Duration::from_millis(10));
        faults.all(|(time, _)| time.end + WINDOW < self.from || time.start > self.to)
    }

    /// Whether every list that a machine held names a member that had its data throughout the window.
    fn lists_intact_member(&self, machine: usize) -> bool {
        let history = self.history;
        let mut intact = history.membership_at(self.to);
        intact.retain(|_, it| {
            history.has_published(it, self.from) && !history.has_lost_data(it, self.to)
        });
        let mut lists = self.lists(machine).into_iter();
        lists.all(|(_, set)| intact.values().any(|it| set >> it.machine & 1 == 1))
    }

    /// Whether a machine has applied entries since it last lost its data.
    fn has_data(&self, machine: usize) -> bool {
        let losses = self.history.times_of(machine, ListEvent::LosesData);
        let since = losses.filter(|at| *at <= self.to).max().unwrap_or_default();
        let mut applied = self.history.applied.iter();
        applied.any(|it| it.member == machine && (since..self.from).contains(&it.at))
    }
}

pub fn bootstraps(history: &History) -> Checked {
    for &(at, number, event) in &history.list_events {
        let window = Window::before(history, at);
        let is_agreed = |(_, set): (usize, u8)| {
            // Without faults, a running cluster reaches its wiped members while they listen.
            let old = history.membership_at(window.from);
            let is_called = old.values().any(|it| set >> it.machine & 1 == 1)
                && voters(&old).any(|it| {
                    history.has_published(it, window.from) && !history.has_lost_data(it, at)
                });
            !(is_called && window.is_calm())
                && machines_in(set).all(|machine| {
                    window.holds(machine, set)
                        && !window.is_silent(machine, number)
                        && !window.has_data(machine)
                })
        };
        if event == ListEvent::Bootstraps && !window.lists(number).into_iter().any(is_agreed) {
            let rule = "members file 1: a cluster is bootstrapped without all listed members";
            return broken(rule, at, format!("{}  n{number} bootstraps", Time(at)));
        }
    }
    Ok(())
}

pub fn changes(history: &History) -> Checked {
    // The latest version of the file that the cluster has acted on.
    let mut followed = 0;
    // The entries of term 1 add the initial members.
    for change in history
        .changes()
        .iter()
        .filter(|it| it.applied.entry.term > 1)
    {
        let at = change.applied.at;
        let term = change.applied.entry.term;
        let fails = |rule| {
            let before = &change.before;
            let after = &change.after;
            broken(
                rule,
                at,
                format!("{}  from {before:x?}\nto {after:x?}", Time(at)),
            )
        };
        let leader = history.leaders.iter().find(|leader| leader.term == term);
        let decided = leader.and_then(|leader| {
            let times = history.times_of(leader.member, ListEvent::Decides(change.id));
            times.filter(|time| (leader.at..=at).contains(time)).max()
        });
        let Some((leader, decided)) = leader.zip(decided) else {
            return fails("members file 2: a change was not decided by the leader of its term");
        };
        let window = Window::before(history, decided);
        let lists = window.lists(leader.member).into_iter();
        // `Ok` sorts before `Err`, so one list that justifies the change is enough.
        match lists
            .map(|(_, set)| justify(change, window, leader.member, set, followed))
            .min()
        {
            None => return fails("members file 5: an unusable list causes a change"),
            Some(Err(rule)) => return fails(rule),
            Some(Ok(version)) => followed = followed.max(version),
        }
    }
    Ok(())
}

fn voters(members: &Membership) -> impl Iterator<Item = &LoggedMember> {
    members.values().filter(|member| !member.is_learner)
}

fn is_majority(members: &Membership, counts: impl Fn(&LoggedMember) -> bool) -> bool {
    voters(members).filter(|voter| counts(voter)).count() > voters(members).count() / 2
}

/// Checks a change against one list. Returns the oldest version with those contents that a voter held.
fn justify(
    change: &LoggedChange<'_>,
    window: Window<'_>,
    leader: usize,
    set: u8,
    followed: usize,
) -> Result<usize, &'static str> {
    let history = window.history;
    let before = &change.before;
    let after = &change.after;
    let require = |holds: bool, rule| holds.then_some(()).ok_or(rule);
    let is_listed = |member: &LoggedMember| set >> member.machine & 1 == 1;
    let holds = |member: &LoggedMember| window.holds(member.machine, set);
    let is_live = |member: &LoggedMember| {
        !window.is_silent(member.machine, leader) && !history.has_lost_data(member, window.from)
    };
    require(
        before.values().any(is_listed),
        "members file 5: a list without a current member causes a change",
    )?;
    require(
        is_majority(before, holds),
        "members file 2: a minority holds the leader's list",
    )?;
    let objects = |voter| {
        is_listed(voter)
            && !holds(voter)
            && history.has_published(voter, window.from)
            && !history.has_lost_data(voter, window.to)
    };
    require(
        !window.is_calm() || !voters(before).any(objects),
        "members file 2: a listed voter holds another list",
    )?;
    let held = voters(before).flat_map(|voter| window.lists(voter.machine));
    let versions: Vec<_> = held.filter(|it| it.1 == set).map(|it| it.0).collect();
    require(
        versions.iter().any(|version| *version >= followed),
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
    Ok(versions.into_iter().min().unwrap_or(followed))
}

/// Checks what members do with their IDs, their files and their clients.
pub fn data(history: &History) -> Checked {
    let changes = history.changes();
    for &(at, number, event) in &history.list_events {
        let fails = |rule| broken(rule, at, format!("{}  n{number} {event:x?}", Time(at)));
        let has_run = |it: &LoggedMember| it.machine == number && history.has_published(it, at);
        match event {
            ListEvent::Joins(id)
                if changes
                    .iter()
                    .any(|it| it.after.get(&id).is_some_and(has_run)) =>
            {
                return fails("members file 3: an ID that has started is reused");
            }
            ListEvent::SetsAside if history.membership_at(at).values().any(has_run) => {
                return fails("members file 6: a current member's files are set aside");
            }
            ListEvent::FindsNoCopy if Window::before(history, at).lists_intact_member(number) => {
                return fails(
                    "members file: a member gives up although a listed member has the data",
                );
            }
            _ => {}
        }
    }
    let enabled = (history.applied.iter())
        .find(|it| matches!(request_of(&it.entry), Some((Request::AuthEnable(_), _))));
    let needs_auth = history
        .settings
        .flag("--initial-root-password-file")
        .is_some();
    for (at, number, sign) in &history.signs {
        let rule = match sign {
            Sign::Deletes(_) => "members file 6: files that were set aside are deleted",
            Sign::Lacks(_) => "members file 6: a ready member lacks an acknowledged write",
            Sign::Serves if needs_auth && enabled.is_none_or(|it| it.at > *at) => {
                "members file: clients are served before authentication is enabled"
            }
            _ => continue,
        };
        return broken(rule, *at, format!("{}  n{number} {sign:?}", Time(*at)));
    }
    Ok(())
}
