//! Raft's log messages, worded as in etcd's Raft library because test harnesses wait for them.
//!
//! raft-rs logs unusual messages one by one at level info. They become debug events here, because [`log_leadership`] logs
//! each change of role, leader or term. The exception is the start of an election, which OpenShift's monitor counts.

use std::fmt::{self, Write};

use raft::StateRole;
use slog::{Drain, KV, Level, Logger, Never, OwnedKVList, Record, Serializer};
use transport_core::MemberId;

use crate::{Fault, Health, Leadership};

/// Logs a change of this member's health.
pub(crate) fn log_health(id: MemberId, health: Health) {
    match health {
        Health::Well => tracing::info!(local_member_id = %id, "this member is well again"),
        Health::Unwell(reason) => {
            tracing::warn!(local_member_id = %id, %reason, "this member is unhealthy, but still serves reads");
        }
        Health::Behind(reason @ Fault::DiskFull) => {
            tracing::error!(local_member_id = %id, %reason, "this member cannot keep up with the cluster; rejecting client requests");
        }
        Health::Behind(reason) => {
            tracing::error!(local_member_id = %id, %reason, "this member cannot keep up with the cluster; clients should use another member");
        }
    }
}

/// Logs a change of this member's role or term, and of its leader.
pub(crate) fn log_leadership(id: MemberId, role: StateRole, before: Leadership, after: Leadership) {
    for line in leadership_messages(id, role, before, after)
        .into_iter()
        .flatten()
    {
        tracing::info!(target: "raft", "{line}");
    }
}

fn leadership_messages(
    id: MemberId,
    role: StateRole,
    before: Leadership,
    after: Leadership,
) -> [Option<String>; 2] {
    let term = after.term;
    let role = match role {
        StateRole::Follower => "follower",
        StateRole::Candidate => "candidate",
        StateRole::PreCandidate => "pre-candidate",
        StateRole::Leader => "leader",
    };
    let has_new_role = before.term != term || before.is_self != after.is_self;
    let leader = match (before.leader, after.leader) {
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

/// Returns a logger for this member's raft-rs node.
pub(crate) fn logger(id: MemberId) -> Logger {
    Logger::root(TracingDrain(id), slog::o!())
}

/// Adds the member's id to each line.
struct TracingDrain(MemberId);

macro_rules! emit {
    ($level:expr, $id:expr, $record:expr) => {
        if tracing::enabled!(target: "raft", $level) {
            tracing::event!(target: "raft", $level, "{} {}", $id, format_record($record));
        }
    };
}

impl Drain for TracingDrain {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, _values: &OwnedKVList) -> Result<(), Never> {
        match record.level() {
            Level::Critical | Level::Error => emit!(tracing::Level::ERROR, self.0, record),
            Level::Warning => emit!(tracing::Level::WARN, self.0, record),
            Level::Info => {
                let text = format_record(record);
                match text.strip_prefix("starting a new election term=") {
                    Some(term) => {
                        tracing::info!(target: "raft", "{} is starting a new election at term {term}", self.0)
                    }
                    None => tracing::debug!(target: "raft", "{} {text}", self.0),
                }
            }
            Level::Debug | Level::Trace => emit!(tracing::Level::TRACE, self.0, record),
        }
        Ok(())
    }
}

fn format_record(record: &Record<'_>) -> String {
    let mut fields = FieldWriter(record.msg().to_string());
    // Writing into a string cannot fail. A value that cannot be printed is omitted.
    let _ = record.kv().serialize(record, &mut fields);
    fields.0
}

struct FieldWriter(String);

impl Serializer for FieldWriter {
    fn emit_arguments(&mut self, key: slog::Key, value: &fmt::Arguments<'_>) -> slog::Result {
        let _ = write!(self.0, " {key}={value}");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leadership_log_messages_match_etcd() {
        let state = |leader: Option<u64>, term, is_self| Leadership {
            leader: leader.map(MemberId),
            term,
            is_self,
        };
        let no_leader = state(None, 2, false);
        let local_leader = state(Some(0xa1), 2, true);
        let remote_leader = state(Some(0xb2), 2, false);
        let next_term = state(Some(0xb2), 3, false);
        let cases = [
            (
                (StateRole::Leader, no_leader, local_leader),
                ["became leader at term 2", "elected leader a1 at term 2"],
            ),
            (
                (StateRole::Follower, local_leader, no_leader),
                ["became follower at term 2", "lost leader a1 at term 2"],
            ),
            (
                (StateRole::Follower, local_leader, next_term),
                [
                    "became follower at term 3",
                    "changed leader from a1 to b2 at term 3",
                ],
            ),
            (
                (StateRole::Follower, no_leader, remote_leader),
                ["", "elected leader b2 at term 2"],
            ),
            (
                (StateRole::Follower, remote_leader, next_term),
                ["became follower at term 3", "elected leader b2 at term 3"],
            ),
            (
                (StateRole::PreCandidate, no_leader, state(None, 3, false)),
                ["became pre-candidate at term 3", ""],
            ),
        ];
        for ((role, before, after), [role_message, leader_message]) in cases {
            let expected = [("a1 ", role_message), ("raft.node: a1 ", leader_message)]
                .map(|(prefix, text)| (!text.is_empty()).then(|| format!("{prefix}{text}")));
            assert_eq!(
                leadership_messages(MemberId(0xa1), role, before, after),
                expected
            );
        }
    }
}
