//! Crash recovery at the start of a node: combines the WAL with the state machine.
//!
//! Invariant: raft starts at the state machine's applied index, with the configuration stored there. A snapshot newer
//! than the state machine is installed first.

use transport_core::raftpb::HardState;

use crate::{
    Damage, DurableLogError, SnapshotError, StateMachine,
    admit::{is_plain, is_usable},
    durable_log::Contents,
    log::Log,
    wal::{Metadata, WAY_OUT},
};

/// Why a node does not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// [`Node::start`](crate::Node::start) was called outside of a tokio runtime.
    #[error("not inside a tokio runtime")]
    NoRuntime,
    /// raft refuses the configuration.
    #[error("invalid configuration: {0}")]
    Config(String),
    /// The log belongs to another member or cluster.
    #[error(
        "the log belongs to member {} of cluster {}, not to member {} of cluster {}",
        found.node_id, found.cluster_id, expected.node_id, expected.cluster_id
    )]
    WrongMember {
        /// In the log.
        found: Metadata,
        /// In the configuration.
        expected: Metadata,
    },
    /// The log ends before the last committed or applied entry.
    #[error(
        "the log ends at index {last}, but index {needed} was already {what}: its tail was lost; {WAY_OUT}"
    )]
    LogLost {
        /// Last index of the log.
        last: u64,
        /// Index that the log should contain.
        needed: u64,
        /// `committed` or `applied`.
        what: &'static str,
    },
    /// Log and state machine do not belong together.
    #[error(
        "the state machine has applied index {index} in term {applied}, the log has term {logged} there; \
         {WAY_OUT}"
    )]
    Mismatch {
        /// Last index in the state machine.
        index: u64,
        /// Its term in the state machine.
        applied: u64,
        /// Its term in the log.
        logged: u64,
    },
    /// The entries have a gap, or the snapshot is invalid.
    #[error("the log cannot be used: {0}")]
    Damaged(String),
    /// The state machine could not install the snapshot that the log starts from.
    #[error("{0}")]
    Snapshot(#[from] SnapshotError),
    /// As [`Snapshot`](StartError::Snapshot), because the body of the snapshot is missing or damaged.
    #[error("{source}")]
    SnapshotDamaged {
        /// What is wrong with the body.
        damage: Damage,
        /// The error of the state machine.
        source: SnapshotError,
    },
    /// The log could not be read or written.
    #[error(transparent)]
    Storage(#[from] DurableLogError),
    /// A thread could not be started.
    #[error("starting a thread: {0}")]
    Thread(#[from] std::io::Error),
}

impl StartError {
    /// The error for a snapshot that cannot be installed, with the damage that is its cause.
    pub fn of_snapshot(source: SnapshotError, damage: Option<Damage>) -> StartError {
        match damage {
            Some(damage) => StartError::SnapshotDamaged { damage, source },
            None => StartError::Snapshot(source),
        }
    }
}

/// What raft starts with.
pub(crate) struct Initial {
    pub log: Log,
    /// The last entry in the state machine; the configuration is from this index.
    pub applied: u64,
}

/// Checks that the log is usable, and fits a state machine that has applied this index and term. Changes nothing.
pub(crate) fn check(contents: &Contents, (index, term): (u64, u64)) -> Result<(), StartError> {
    let mut last = base(contents);
    if contents.snapshot.as_ref().is_some_and(|s| !is_usable(s)) {
        let text = format!("the snapshot at index {} has no configuration", last.0);
        return Err(StartError::Damaged(text));
    }
    let mut logged = (last.0 == index).then_some(last.1);
    for entry in &contents.entries {
        if entry.index != last.0 + 1 || entry.term < last.1 {
            let text = format!("entry {} follows entry {}", entry.index, last.0);
            return Err(StartError::Damaged(text));
        }
        last = (entry.index, entry.term);
        logged = logged.or((entry.index == index).then_some(entry.term));
    }
    let commit = contents.hard_state.commit;
    for (needed, what) in [(index, "applied"), (commit, "committed")] {
        if needed > last.0 {
            let last = last.0;
            return Err(StartError::LogLost { last, needed, what });
        }
    }
    match logged {
        Some(logged) if term != 0 && logged != term => Err(StartError::Mismatch {
            index,
            applied: term,
            logged,
        }),
        _ => Ok(()),
    }
}

/// Index and term of the snapshot that the log starts from.
fn base(contents: &Contents) -> (u64, u64) {
    let metadata = contents.snapshot.as_ref().and_then(|s| s.metadata.as_ref());
    metadata.map_or((0, 0), |metadata| (metadata.index, metadata.term))
}

/// Brings the state machine up to the log's snapshot, and returns what raft starts with. The log must have passed
/// [`check`] and be durable.
pub(crate) fn recover<S: StateMachine>(
    contents: Contents,
    machine: &mut S,
) -> Result<Initial, StartError> {
    let base = base(&contents);
    if let Some(snapshot) = &contents.snapshot
        && machine.applied().0 < base.0
    {
        tracing::info!(
            index = base.0,
            "installing a snapshot newer than the state machine"
        );
        let installed = machine.install(snapshot);
        installed.map_err(|error| StartError::of_snapshot(error, machine.install_damage()))?;
        let reached = machine.applied().0;
        if reached < base.0 {
            let text = format!("installing it only reached index {reached}");
            let action = format!("the snapshot at index {}", base.0);
            return Err(SnapshotError::new(action, text).into());
        }
        check(&contents, machine.applied())?;
    }
    let Contents {
        snapshot,
        mut hard_state,
        entries,
    } = contents;
    let contained = machine.applied().0;
    let last_term = entries.last().map_or(base.1, |entry| entry.term);
    complete(&mut hard_state, last_term, contained);

    // Index and configuration come from the state machine. Without a stored configuration (etcd 3.4), raft starts at
    // the snapshot and applies all later configuration changes again.
    let stored = machine.stored_conf_state().filter(is_plain);
    let (applied, conf_state) = match stored {
        Some(stored) if contained > 0 => (contained, stored),
        _ => {
            let of_snapshot = snapshot.and_then(|snapshot| snapshot.metadata?.conf_state);
            (base.0, of_snapshot.unwrap_or_default())
        }
    };
    let entries = entries
        .into_iter()
        .map(raft::eraftpb::Entry::try_from)
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| StartError::Damaged(error.to_string()))?;
    let log = Log::new(base, entries, hard_state.into(), conf_state.into());
    Ok(Initial { log, applied })
}

/// Corrects the hard state with what state machine and entries prove.
///
/// The commit index is written without a sync, so it may be older than the applied index. The term may be missing if
/// only the entries of a torn write survived. This member has not voted in that term, or there would be a hard state.
fn complete(state: &mut HardState, last_term: u64, contained: u64) {
    state.commit = state.commit.max(contained);
    if state.term < last_term {
        state.term = last_term;
        state.vote = 0;
    }
}

#[cfg(test)]
#[path = "recovery_tests.rs"]
mod tests;
