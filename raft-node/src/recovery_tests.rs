//! Tests of recovery from consistent and inconsistent combinations of a log and a state machine.

use std::assert_matches;

use testkit::raftpb::{self, voters};
use transport_core::raftpb::{ConfChange, ConfState, Entry, Snapshot};

use super::*;
use crate::ConfChangeVerdict;

#[derive(Default)]
struct FixedMachine {
    applied: (u64, u64),
    conf_state: Option<ConfState>,
    /// The applied index after a snapshot is installed.
    index_after_install: u64,
}

impl StateMachine for FixedMachine {
    type Response = ();
    type Image = ();

    fn applied(&self) -> (u64, u64) {
        self.applied
    }
    fn stored_conf_state(&self) -> Option<ConfState> {
        self.conf_state.clone()
    }
    fn apply(&mut self, _entry: Entry) -> Option<(u64, ())> {
        unreachable!("nothing is applied while starting")
    }
    fn conf_change(&mut self, _: &Entry, _: &ConfChange) -> ConfChangeVerdict<()> {
        unreachable!("nothing is applied while starting")
    }
    fn install(&mut self, snapshot: &Snapshot) -> Result<(), SnapshotError> {
        let metadata = snapshot.metadata.clone().unwrap_or_default();
        self.applied = (self.index_after_install, metadata.term);
        self.conf_state = metadata.conf_state;
        Ok(())
    }
}

/// Returns a log with a snapshot at index `snapshot` (none if 0), followed by entries with the given terms.
fn contents(snapshot: u64, terms: &[u64], term: u64, vote: u64, commit: u64) -> Contents {
    let entries = (snapshot + 1..).zip(terms);
    Contents {
        snapshot: (snapshot > 0).then(|| raftpb::snapshot(snapshot, 2, voters(&[1, 2]), "")),
        hard_state: HardState { term, vote, commit },
        entries: entries
            .map(|(index, term)| raftpb::entry(index, *term, ""))
            .collect(),
    }
}

fn machine_at(index: u64, term: u64) -> FixedMachine {
    FixedMachine {
        applied: (index, term),
        conf_state: (index > 0).then(|| voters(&[1, 2, 3])),
        ..FixedMachine::default()
    }
}

/// Runs recovery, and returns the applied index, the configuration and the hard state (term, vote, commit).
fn start(
    contents: Contents,
    mut machine: FixedMachine,
) -> Result<(u64, ConfState, [u64; 3]), StartError> {
    check(&contents, machine.applied())?;
    let InitialState { log, applied } = recover(contents, &mut machine)?;
    let state = raft::Storage::initial_state(&log).expect("in memory");
    let hard_state = state.hard_state;
    Ok((
        applied,
        log.conf_state(),
        [hard_state.term, hard_state.vote, hard_state.commit],
    ))
}

#[test]
fn a_node_starts_from_an_empty_or_a_freshly_bootstrapped_log() {
    let joining = start(Contents::default(), FixedMachine::default()).expect("an empty log");
    assert_eq!(joining, (0, ConfState::default(), [0, 0, 0]));
    let bootstrapped = start(contents(0, &[1, 1, 1], 1, 0, 3), FixedMachine::default());
    assert_eq!(
        bootstrapped.expect("a new cluster"),
        (0, ConfState::default(), [1, 0, 3])
    );
}

#[test]
fn raft_starts_at_the_state_machines_index() {
    // The state machine is ahead of the snapshot, and of the commit index that was written without a sync.
    let ahead = start(contents(10, &[2, 3, 3], 3, 2, 11), machine_at(12, 3));
    assert_eq!(ahead.expect("sound"), (12, voters(&[1, 2, 3]), [3, 2, 12]));
    // The state machine has no configuration: raft starts at the snapshot.
    let without_conf_state = FixedMachine {
        conf_state: None,
        ..machine_at(12, 3)
    };
    let from_snapshot = start(contents(10, &[2, 3, 3], 3, 2, 12), without_conf_state);
    assert_eq!(
        from_snapshot.expect("sound"),
        (10, voters(&[1, 2]), [3, 2, 12])
    );
}

#[test]
fn a_snapshot_newer_than_the_state_machine_is_installed() {
    let machine = FixedMachine {
        index_after_install: 10,
        ..machine_at(4, 1)
    };
    let installed = start(contents(10, &[2], 2, 0, 10), machine);
    assert_eq!(installed.expect("sound"), (10, voters(&[1, 2]), [2, 0, 10]));
    let machine = FixedMachine {
        index_after_install: 9,
        ..machine_at(4, 1)
    };
    let failed = start(contents(10, &[2], 2, 0, 10), machine);
    assert_matches!(failed, Err(StartError::Snapshot(_)));
}

#[test]
fn a_term_recovered_from_the_entries_clears_the_vote() {
    let torn = start(contents(10, &[2, 5], 4, 3, 10), machine_at(10, 2));
    assert_eq!(torn.expect("sound").2, [5, 0, 10]);
}

#[test]
fn a_log_that_contradicts_the_state_machine_is_rejected() {
    let lost = start(contents(10, &[2], 2, 0, 11), machine_at(15, 2));
    assert_matches!(
        lost,
        Err(StartError::LogLost {
            last: 11,
            needed: 15,
            what: "applied"
        })
    );
    let lost = start(contents(10, &[2], 2, 0, 13), machine_at(10, 2));
    assert_matches!(
        lost,
        Err(StartError::LogLost {
            needed: 13,
            what: "committed",
            ..
        })
    );
    let mismatch = start(contents(10, &[2, 3], 3, 0, 12), machine_at(12, 9));
    assert_matches!(
        mismatch,
        Err(StartError::Mismatch {
            index: 12,
            applied: 9,
            logged: 3
        })
    );
    let mut gap = contents(10, &[2, 3], 3, 0, 12);
    gap.entries.remove(0);
    assert_matches!(start(gap, machine_at(10, 2)), Err(StartError::Damaged(_)));
    let decreasing_terms = contents(10, &[3, 2], 3, 0, 12);
    assert_matches!(
        start(decreasing_terms, machine_at(10, 2)),
        Err(StartError::Damaged(_))
    );
    let mut without_conf_state = contents(10, &[2], 2, 0, 10);
    let metadata = without_conf_state
        .snapshot
        .as_mut()
        .and_then(|s| s.metadata.as_mut());
    metadata.expect("it has").conf_state = None;
    assert_matches!(
        start(without_conf_state, machine_at(10, 2)),
        Err(StartError::Damaged(_))
    );
}
