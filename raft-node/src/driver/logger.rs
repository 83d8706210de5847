//! The log lines of raft, in the words of Go's raft, which test harnesses wait for.
//!
//! raft-rs logs unusual messages one by one at level info. They become debug events here, because [`leadership`] logs
//! each change of role, leader or term.

use std::fmt::{self, Write};

use raft::StateRole;
use slog::{Drain, KV, Level, Logger, Never, OwnedKVList, Record, Serializer};
use transport_core::MemberId;

use crate::{Health, Leadership, Trouble};

/// Logs a change of this member's health.
pub(crate) fn health(id: MemberId, health: Health) {
    match health {
        Health::Well => tracing::info!(local_member_id = %id, "this member is well again"),
        Health::Unwell(reason) => {
            tracing::warn!(local_member_id = %id, %reason, "this member is unhealthy, but still serves reads");
        }
        Health::Behind(reason @ Trouble::DiskFull) => {
            tracing::error!(local_member_id = %id, %reason, "this member cannot keep up with the cluster; rejecting client requests");
        }
        Health::Behind(reason) => {
            tracing::error!(local_member_id = %id, %reason, "this member cannot keep up with the cluster; clients should use another member");
        }
    }
}

/// Logs a change of this member's role or term, and of its leader.
pub(crate) fn leadership(id: MemberId, role: StateRole, before: Leadership, now: Leadership) {
    for line in changes(id, role, before, now).into_iter().flatten() {
        tracing::info!(target: "raft", "{line}");
    }
}

fn changes(
    id: MemberId,
    role: StateRole,
    before: Leadership,
    now: Leadership,
) -> [Option<String>; 2] {
    let term = now.term;
    let role = match role {
        StateRole::Follower => "follower",
        StateRole::Candidate => "candidate",
        StateRole::PreCandidate => "pre-candidate",
        StateRole::Leader => "leader",
    };
    let has_new_role = before.term != term || before.is_self != now.is_self;
    let leader = match (before.leader, now.leader) {
        (Some(old), None) => Some(format!("lost leader {old}")),
        (Some(old), Some(new)) if old != new => Some(format!("changed leader from {old} to {new}")),
        (old, Some(new)) if old.is_none() || before.term != term => {
            Some(format!("elected leader {new}"))
        }
        _ => None,
    };
    [
        has_new_role.then(|| format!("{id} became {role} at term {term}")),
        leader.map(|change| format!("raft.node: {id} {change} at term {term}")),
    ]
}

/// A logger for the raft-rs of this member.
pub(crate) fn logger(id: MemberId) -> Logger {
    Logger::root(ToTracing(id), slog::o!())
}

/// Adds the member's id to each line.
struct ToTracing(MemberId);

macro_rules! emit {
    ($level:expr, $id:expr, $record:expr) => {
        if tracing::enabled!(target: "raft", $level) {
            tracing::event!(target: "raft", $level, "{} {}", $id, line($record));
        }
    };
}

impl Drain for ToTracing {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, _values: &OwnedKVList) -> Result<(), Never> {
        match record.level() {
            Level::Critical | Level::Error => emit!(tracing::Level::ERROR, self.0, record),
            Level::Warning => emit!(tracing::Level::WARN, self.0, record),
            Level::Info => emit!(tracing::Level::DEBUG, self.0, record),
            Level::Debug | Level::Trace => emit!(tracing::Level::TRACE, self.0, record),
        }
        Ok(())
    }
}

fn line(record: &Record<'_>) -> String {
    let mut fields = Fields(record.msg().to_string());
    // Writing into a string cannot fail. A value that cannot be printed is omitted.
    let _ = record.kv().serialize(record, &mut fields);
    fields.0
}

struct Fields(String);

impl Serializer for Fields {
    fn emit_arguments(&mut self, key: slog::Key, value: &fmt::Arguments<'_>) -> slog::Result {
        let _ = write!(self.0, " {key}={value}");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_of_the_leader_are_logged_in_go_s_words() {
        let state = |leader: Option<u64>, term, is_self| Leadership {
            leader: leader.map(MemberId),
            term,
            is_self,
        };
        let none = state(None, 2, false);
        let own = state(Some(0xa1), 2, true);
        let other = state(Some(0xb2), 2, false);
        let next = state(Some(0xb2), 3, false);
        let cases = [
            (
                (StateRole::Leader, none, own),
                ["became leader at term 2", "elected leader a1 at term 2"],
            ),
            (
                (StateRole::Follower, own, none),
                ["became follower at term 2", "lost leader a1 at term 2"],
            ),
            (
                (StateRole::Follower, own, next),
                [
                    "became follower at term 3",
                    "changed leader from a1 to b2 at term 3",
                ],
            ),
            (
                (StateRole::Follower, none, other),
                ["", "elected leader b2 at term 2"],
            ),
            (
                (StateRole::Follower, other, next),
                ["became follower at term 3", "elected leader b2 at term 3"],
            ),
            (
                (StateRole::PreCandidate, none, state(None, 3, false)),
                ["became pre-candidate at term 3", ""],
            ),
        ];
        for ((role, before, now), [as_role, of_leader]) in cases {
            let expected = [("a1 ", as_role), ("raft.node: a1 ", of_leader)]
                .map(|(begin, text)| (!text.is_empty()).then(|| format!("{begin}{text}")));
            assert_eq!(changes(MemberId(0xa1), role, before, now), expected);
        }
    }
}
