//! Single-server membership changes (Raft thesis, §4.1), translated from etcd's change types to those of raft-rs. Joint
//! consensus is not supported.
//!
//! Invariant: a leader always has a `Progress` entry for itself, even after it is removed from the cluster. Otherwise,
//! raft-rs panics when the next log entry becomes durable or is committed.

use std::fmt::Display;

use bytes::Bytes;
use raft::{Changer, Raft, RawNode, StateRole, eraftpb};
use transport_core::raftpb::{ConfChange, ConfState, conf_change_to_raft};

use crate::{admit::parse_conf_change, log::Log};

/// Returns whether a change removes the last voter. Such a change is never applied, because no later entry could be
/// committed, not even one that reverts it. (An etcd member exits on such an entry, and again on every restart.)
pub(crate) fn removes_last_voter(state: &ConfState, change: &ConfChange) -> bool {
    !state.voters.is_empty() && state.after(change).voters.is_empty()
}

/// Returns the configuration after an accepted change, with IDs in ascending order. A change has no effect if its node
/// ID is 0 or it [removes the last voter](removes_last_voter).
pub(crate) fn next_conf_state(state: &ConfState, change: &ConfChange) -> ConfState {
    if removes_last_voter(state, change) {
        return state.after(&ConfChange::default());
    }
    state.after(change)
}

/// Returns whether a leader with no pending change may append the configuration change encoded in `data`.
pub(crate) fn may_append(raft: &Raft<Log>, data: &Bytes) -> bool {
    let state = raft.prs().conf().to_conf_state().into();
    parse_conf_change(data).is_some_and(|change| !removes_last_voter(&state, &change))
}

/// Applies a committed and validated change to raft. Returns the new configuration with IDs in ascending order, or the
/// reason why the node cannot continue.
pub(crate) fn apply(raw_node: &mut RawNode<Log>, change: &ConfChange) -> Result<ConfState, String> {
    let format_error = |reason: &dyn Display| {
        format!(
            "cannot apply the configuration change for member {:x}: {reason}",
            change.node_id
        )
    };
    let raft_change =
        conf_change_to_raft(change).ok_or_else(|| format_error(&"unknown change type"))?;
    let current = raw_node.raft.prs().conf().to_conf_state();
    let state = if raft_change.node_id == 0 {
        // Node ID 0 means that the change has no effect. raft-rs would skip it too, but would return an error if the
        // configuration is empty.
        current
    } else if removes_last_voter(&current.clone().into(), change) {
        tracing::error!(
            change = format!("remove voter {:x}", change.node_id),
            "the state machine accepted the removal of the last voter; raft keeps the voter"
        );
        current
    } else {
        raw_node
            .apply_conf_change(&raft_change)
            .map_err(|error| format_error(&error))?
    };
    retain_leader_progress(raw_node).map_err(|error| format_error(&error))?;
    let mut state = ConfState::from(state);
    state.voters.sort_unstable();
    state.learners.sort_unstable();
    Ok(state)
}

/// Gives a removed leader a `Progress` entry that does not count toward any quorum. The leader keeps replicating until
/// its process exits, so that the other members learn of its removal.
fn retain_leader_progress(raw_node: &mut RawNode<Log>) -> raft::Result<()> {
    let raft = &mut raw_node.raft;
    let id = raft.id;
    if raft.state != StateRole::Leader || raft.prs().get(id).is_some() {
        return Ok(());
    }
    // The default change type adds a voter.
    let add = eraftpb::ConfChangeSingle {
        node_id: id,
        ..Default::default()
    };
    let (_, progress) = Changer::new(raft.prs()).simple(&[add])?;
    let next_index = raft.raft_log.last_index();
    let current_conf = raft.prs().conf().clone();
    raft.mut_prs()
        .apply_conf(current_conf, progress, next_index);
    Ok(())
}

/// Returns whether this member is a voter in raft's current configuration.
pub(crate) fn is_voter(raw_node: &RawNode<Log>) -> bool {
    raw_node
        .raft
        .prs()
        .conf()
        .voters()
        .contains(raw_node.raft.id)
}

#[cfg(test)]
mod tests {
    use transport_core::raftpb::ConfChangeType;

    use super::*;
    use crate::driver::logger::logger;

    #[test]
    fn no_conf_change_removes_the_last_voter() {
        let state = |voters: &[u64], learners: &[u64]| ConfState {
            voters: voters.to_vec(),
            learners: learners.to_vec(),
            ..ConfState::default()
        };
        let change = |kind: ConfChangeType, node_id| ConfChange {
            change_type: kind as i32,
            node_id,
            ..ConfChange::default()
        };
        let sole_voter = state(&[1], &[2]);
        for kind in [ConfChangeType::RemoveNode, ConfChangeType::AddLearnerNode] {
            assert!(removes_last_voter(&sole_voter, &change(kind, 1)));
            assert_eq!(next_conf_state(&sole_voter, &change(kind, 1)), sole_voter);
        }
        let without_learner = next_conf_state(&sole_voter, &change(ConfChangeType::RemoveNode, 2));
        assert_eq!(without_learner, state(&[1], &[]));
        let one_voter_left =
            next_conf_state(&state(&[1, 2], &[]), &change(ConfChangeType::RemoveNode, 1));
        assert_eq!(one_voter_left, state(&[2], &[]));
        // The first entries of a new cluster start from an empty configuration.
        let bootstrapped = next_conf_state(&state(&[], &[]), &change(ConfChangeType::AddNode, 1));
        assert_eq!(bootstrapped, state(&[1], &[]));
    }

    #[test]
    fn raft_keeps_the_last_voter_even_if_the_state_machine_accepts_its_removal() {
        let sole_voter = eraftpb::ConfState::from((vec![1], vec![2]));
        let log = Log::new((0, 0), Vec::new(), Default::default(), sole_voter);
        let config = raft::Config::new(1);
        let mut raw_node = RawNode::new(&config, log, &logger(1.into())).expect("a node");
        let remove = |node_id| ConfChange {
            change_type: ConfChangeType::RemoveNode as i32,
            node_id,
            ..ConfChange::default()
        };
        let state = apply(&mut raw_node, &remove(1)).expect("no end");
        assert_eq!((state.voters, state.learners), (vec![1], vec![2]));
        let state = apply(&mut raw_node, &remove(2)).expect("an ordinary change");
        assert_eq!((state.voters, state.learners), (vec![1], vec![]));
    }
}
