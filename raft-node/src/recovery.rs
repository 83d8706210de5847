//! Crash recovery: reconciles the WAL with the state machine when a node starts.
//!
//! Invariant: raft starts at the state machine's applied index, with the configuration stored there. A snapshot newer
//! than the state machine is installed first. The driver then raises the commit index as far as the membership changes
//! in the log prove; see `driver::commit_index`.

use transport_core::raftpb::HardState;

use crate::{
    Corruption, DurableLogError, SnapshotError, StateMachine,
    admit::{is_restorable_conf_state, is_usable_snapshot},
    durable_log::Contents,
    log::Log,
    wal::{Metadata, RECOVERY_ADVICE},
};

/// The reason why a node failed to start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// [`Node::start`](crate::Node::start) was called outside of a tokio runtime.
    #[error("the Raft node must be started inside a tokio runtime")]
    NoRuntime,
    /// raft-rs rejected the configuration.
    #[error("invalid configuration: {0}")]
    Config(String),
    /// The log belongs to another member or cluster.
    #[error(
        "the WAL belongs to member {} of cluster {}, not to member {} of cluster {}",
        found.node_id, found.cluster_id, expected.node_id, expected.cluster_id
    )]
    WrongMember {
        /// The IDs stored in the log.
        found: Metadata,
        /// The IDs in the configuration.
        expected: Metadata,
    },
    /// The log ends before the last committed or applied entry.
    #[error(
        "the WAL is truncated: it ends at index {last}, but index {needed} was already {what}; {RECOVERY_ADVICE}"
    )]
    LogLost {
        /// Last index of the log.
        last: u64,
        /// Index that the log should contain.
        needed: u64,
        /// `committed` or `applied`.
        what: &'static str,
    },
    /// The log and the state machine come from different histories.
    #[error(
        "the state machine has applied index {index} in term {applied}, but the WAL has term {logged} there; \
         {RECOVERY_ADVICE}"
    )]
    Mismatch {
        /// The state machine's applied index.
        index: u64,
        /// The term of that entry according to the state machine.
        applied: u64,
        /// The term of that entry according to the log.
        logged: u64,
    },
    /// The entries have a gap, or the snapshot is invalid.
    #[error("the WAL cannot be used: {0}")]
    Damaged(String),
    /// The state machine could not install the snapshot that the log starts from.
    #[error("{0}")]
    Snapshot(#[from] SnapshotError),
    /// Like [`Snapshot`](StartError::Snapshot), but the cause is a missing or corrupt snapshot body.
    #[error("{source}")]
    SnapshotDamaged {
        /// What is wrong with the body.
        damage: Corruption,
        /// The error returned by the state machine.
        source: SnapshotError,
    },
    /// The log could not be read or written.
    #[error(transparent)]
    Storage(#[from] DurableLogError),
    /// A thread could not be started.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
}

impl StartError {
    /// Creates the error for a snapshot that could not be installed, including the corruption that caused it, if any.
    pub fn from_snapshot_error(
        source: SnapshotError,
        corruption: Option<Corruption>,
    ) -> StartError {
        match corruption {
            Some(corruption) => StartError::SnapshotDamaged {
                damage: corruption,
                source,
            },
            None => StartError::Snapshot(source),
        }
    }
}

/// The initial state for raft.
pub(crate) struct InitialState {
    pub log: Log,
    /// The applied index. The initial configuration is the one at this index.
    pub applied: u64,
}

/// Checks that the log is usable and consistent with a state machine at this applied index and term. Modifies nothing.
pub(crate) fn check(contents: &Contents, (index, term): (u64, u64)) -> Result<(), StartError> {
    let mut last = base(contents);
    if contents
        .snapshot
        .as_ref()
        .is_some_and(|s| !is_usable_snapshot(s))
    {
        let message = format!(
            "the snapshot at index {} has no membership configuration",
            last.0
        );
        return Err(StartError::Damaged(message));
    }
    let mut logged_term = (last.0 == index).then_some(last.1);
    for entry in &contents.entries {
        if entry.index != last.0 + 1 || entry.term < last.1 {
            let message = format!("entry {} follows entry {}", entry.index, last.0);
            return Err(StartError::Damaged(message));
        }
        last = (entry.index, entry.term);
        logged_term = logged_term.or((entry.index == index).then_some(entry.term));
    }
    let commit = contents.hard_state.commit;
    for (required, kind) in [(index, "applied"), (commit, "committed")] {
        if required > last.0 {
            let last = last.0;
            return Err(StartError::LogLost {
                last,
                needed: required,
                what: kind,
            });
        }
    }
    match logged_term {
        Some(logged_term) if term != 0 && logged_term != term => Err(StartError::Mismatch {
            index,
            applied: term,
            logged: logged_term,
        }),
        _ => Ok(()),
    }
}

/// Returns the index and term of the snapshot that the log starts from.
fn base(contents: &Contents) -> (u64, u64) {
    let metadata = contents.snapshot.as_ref().and_then(|s| s.metadata.as_ref());
    metadata.map_or((0, 0), |metadata| (metadata.index, metadata.term))
}

/// Brings the state machine up to the log's snapshot, and returns the initial state for raft. The log must be durable
/// and must have passed [`check`].
pub(crate) fn recover<S: StateMachine>(
    contents: Contents,
    machine: &mut S,
) -> Result<InitialState, StartError> {
    let base = base(&contents);
    if let Some(snapshot) = &contents.snapshot
        && machine.applied().0 < base.0
    {
        tracing::info!(
            index = base.0,
            "installing a snapshot newer than the state machine"
        );
        let installed = machine.install(snapshot);
        installed
            .map_err(|error| StartError::from_snapshot_error(error, machine.install_damage()))?;
        let reached_index = machine.applied().0;
        if reached_index < base.0 {
            let message = format!(
                "the state machine only reached index {reached_index} after installing the snapshot"
            );
            let action = format!("the snapshot at index {}", base.0);
            return Err(SnapshotError::new(action, message).into());
        }
        check(&contents, machine.applied())?;
    }
    let Contents {
        snapshot,
        mut hard_state,
        entries,
    } = contents;
    let machine_applied = machine.applied().0;
    let last_term = entries.last().map_or(base.1, |entry| entry.term);
    reconcile_hard_state(&mut hard_state, last_term, machine_applied);

    // The applied index and the configuration come from the state machine. If it has no stored configuration (etcd
    // 3.4), raft starts at the snapshot and reapplies all later configuration changes.
    let stored = machine.stored_conf_state().filter(is_restorable_conf_state);
    let (applied, conf_state) = match stored {
        Some(stored) if machine_applied > 0 => (machine_applied, stored),
        _ => {
            let snapshot_conf_state = snapshot.and_then(|snapshot| snapshot.metadata?.conf_state);
            (base.0, snapshot_conf_state.unwrap_or_default())
        }
    };
    let entries = entries
        .into_iter()
        .map(raft::eraftpb::Entry::try_from)
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| StartError::Damaged(error.to_string()))?;
    let log = Log::new(base, entries, hard_state.into(), conf_state.into());
    Ok(InitialState { log, applied })
}

/// Brings the hard state up to date with the state machine and the log entries.
///
/// The commit index is written without an fsync, so it may lag behind the applied index. The term may also be stale, if
/// a torn write kept its entries but lost its hard state. This member cannot have voted in the newer term of those
/// entries, because voting would have persisted a hard state with that term.
fn reconcile_hard_state(state: &mut HardState, last_term: u64, machine_applied: u64) {
    state.commit = state.commit.max(machine_applied);
    if state.term < last_term {
        state.term = last_term;
        state.vote = 0;
    }
}

#[cfg(test)]
#[path = "recovery_tests.rs"]
mod tests;
