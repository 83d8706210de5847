//! The part of the history that is recorded only in runs with `--members-file`.

use std::{collections::BTreeMap, time::Duration};

use kvstore::membership::json;
use prost::Message;
use raft_node::{ConfChange, ConfChangeType};

use super::{Applied, History};
use crate::plan::Listing;

/// Something that happened on a machine.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum MembersFileEvent {
    /// The machine has received this version of the file.
    File(usize, Listing),
    /// Its data directory was wiped or corrupted.
    LosesData,
    Bootstraps,
    /// It starts with an empty log under this ID.
    Joins(u64),
    Publishes,
    /// It decides to change the member with this ID.
    Decides(u64),
    SetsAside,
    /// It exits because its data is corrupt and no other listed member has any.
    FindsNoCopy,
}

impl MembersFileEvent {
    /// Recognizes an event in a line of a member's log.
    pub fn parse(text: &str) -> Option<MembersFileEvent> {
        let id = || u64::from_str_radix(text.split_once(" id=")?.1.split(' ').next()?, 16).ok();
        if text.starts_with("published local member") {
            return Some(MembersFileEvent::Publishes);
        } else if text.starts_with("healing: moved the old files aside") {
            return Some(MembersFileEvent::SetsAside);
        }
        match text.strip_prefix("members file: ")?.split(' ').next()? {
            "all" => Some(MembersFileEvent::Bootstraps),
            "joining" => id().map(MembersFileEvent::Joins),
            "adding" | "promoting" | "removing" => id().map(MembersFileEvent::Decides),
            _ => None,
        }
    }
}

/// A member according to the Raft log.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LoggedMember {
    pub id: u64,
    pub machine: usize,
    pub is_learner: bool,
    pub added_at: Duration,
}

/// The members by ID.
pub type Membership = BTreeMap<u64, LoggedMember>;

/// A committed membership change.
pub struct LoggedChange<'h> {
    /// The first application of the entry.
    pub applied: &'h Applied,
    pub id: u64,
    pub before: Membership,
    pub after: Membership,
}

impl History {
    /// Replays the membership changes in the log.
    pub fn membership_changes(&self) -> Vec<LoggedChange<'_>> {
        let mut changes = Vec::new();
        let mut members = Membership::new();
        let mut index = 0;
        for applied in self
            .applied
            .iter()
            .filter(|applied| applied.entry.changes_members)
        {
            if applied.index <= index {
                continue;
            }
            index = applied.index;
            let change = ConfChange::decode(&applied.entry.data[..]).unwrap_or_default();
            let id = change.node_id;
            let before = members.clone();
            if change.kind() == Some(ConfChangeType::RemoveNode) {
                members.remove(&id);
            } else if let Some(member) = members.get_mut(&id) {
                member.is_learner &= change.kind() != Some(ConfChangeType::AddNode);
            } else {
                members.extend(added_member(&change, applied.at).map(|member| (id, member)));
            }
            let after = members.clone();
            changes.push(LoggedChange {
                applied,
                id,
                before,
                after,
            });
        }
        changes
    }

    /// The index of the latest membership change.
    pub fn membership_index(&self) -> u64 {
        self.membership_changes()
            .last()
            .map_or(0, |change| change.applied.index)
    }

    pub fn membership_at(&self, at: Duration) -> Membership {
        let last = self
            .membership_changes()
            .into_iter()
            .rfind(|change| change.applied.at <= at);
        last.map(|change| change.after).unwrap_or_default()
    }

    /// Returns the times at which a machine had this event.
    pub fn event_times(
        &self,
        machine: usize,
        event: MembersFileEvent,
    ) -> impl Iterator<Item = Duration> {
        let events = self.members_file_events.iter();
        events.filter_map(move |record| {
            ((record.1, record.2) == (machine, event)).then_some(record.0)
        })
    }

    /// Whether the member's machine lost its data between the member's first start and `at`.
    pub fn has_lost_data(&self, member: &LoggedMember, at: Duration) -> bool {
        let mut losses = self.event_times(member.machine, MembersFileEvent::LosesData);
        let starts = self.event_times(member.machine, MembersFileEvent::Joins(member.id));
        let started_at = starts.max().unwrap_or(member.added_at);
        losses.any(|loss| (started_at..=at).contains(&loss))
    }

    pub fn has_published(&self, member: &LoggedMember, at: Duration) -> bool {
        let mut times = self.event_times(member.machine, MembersFileEvent::Publishes);
        times.any(|time| (member.added_at..=at).contains(&time))
    }

    /// Whether two bootstraps have each produced a log. That is allowed if all members in some list were empty, but the
    /// applied entries then mix both clusters.
    pub fn has_second_cluster(&self) -> bool {
        let bootstraps = (self.members_file_events.iter())
            .filter(|record| record.2 == MembersFileEvent::Bootstraps);
        let mut first_entries = self.applied.iter().filter(|applied| applied.index == 1);
        bootstraps.count() > 1
            && (first_entries.next())
                .is_some_and(|first| first_entries.any(|other| other.entry != first.entry))
    }
}

fn added_member(change: &ConfChange, added_at: Duration) -> Option<LoggedMember> {
    let member = json::parse_member(&change.context).ok()?;
    // Machine 0 has the address 10.0.0.1.
    let host = member.peer_urls.first()?.rsplit(['.', ':']).nth(1)?;
    Some(LoggedMember {
        id: change.node_id,
        machine: host.parse::<usize>().ok()? - 1,
        is_learner: member.is_learner,
        added_at,
    })
}
