//! Checks that a membership change does not endanger the quorum (etcd: etcdserver/server.go, `mayAddMember`,
//! `mayRemoveMember`, `mayPromoteMember`; api/membership/cluster.go, `IsReadyTo…`).
//!
//! Invariant: with `--strict-reconfig-check`, an accepted change leaves a quorum of members that were started.

use std::time::Duration;

use transport_core::MemberId;

use crate::error::{Result, ServerError};

/// How long a connection must have been up to count as healthy (etcd: etcdserver/server.go, `HealthInterval`).
pub(crate) const HEALTHY_AFTER: Duration = Duration::from_secs(5);

/// The fraction of the leader's log that a learner must have before it can be promoted.
const READY_RATIO: f64 = 0.9;

/// A voter as this member sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Voter {
    /// The voter's id.
    pub id: MemberId,
    /// Whether it has ever started, as shown by its published name.
    pub started: bool,
    /// How long this member has been connected to it; `Duration::MAX` for this member itself.
    pub connected: Option<Duration>,
}

impl Voter {
    fn is_healthy(&self) -> bool {
        self.connected
            .is_some_and(|connected_for| connected_for > HEALTHY_AFTER)
    }
}

fn quorum(members: usize) -> usize {
    members / 2 + 1
}

/// Checks whether a member may be added. The new member counts as down.
pub(crate) fn check_can_add(voters: &[Voter], learner: bool) -> Result<()> {
    let members = voters.len();
    let started = voters.iter().filter(|voter| voter.started).count();
    // A single-member cluster may always grow, which is needed to rebuild a cluster from one member.
    let is_single_member = members == 1 && started == 1;
    if !learner && !is_single_member && started < quorum(members + 1) {
        return Err(ServerError::NotEnoughStartedMembers);
    }
    let healthy = voters.iter().filter(|voter| voter.is_healthy()).count();
    if members != 1 && healthy < quorum(members + 1) {
        return Err(ServerError::Unhealthy);
    }
    Ok(())
}

/// Checks that at least one voter remains after removing the member.
///
/// This check runs even without `--strict-reconfig-check`. Raft also refuses to remove the last voter, but a follower
/// that proposed the removal would not learn why it failed.
pub(crate) fn check_voter_remains(voters: &[Voter], id: MemberId) -> Result<()> {
    match voters {
        [last] if last.id == id => Err(ServerError::NotEnoughStartedMembers),
        _ => Ok(()),
    }
}

/// Checks whether a member may be removed. Learners can always be removed, and so can an unreachable voter if enough
/// started voters remain.
pub(crate) fn check_can_remove(
    voters: &[Voter],
    local_id: MemberId,
    id: MemberId,
    is_learner: bool,
) -> Result<()> {
    if is_learner {
        return Ok(());
    }
    let rest = || voters.iter().filter(|voter| voter.id != id);
    if rest().filter(|voter| voter.started).count() < quorum(rest().count()) {
        return Err(ServerError::NotEnoughStartedMembers);
    }
    let target = voters.iter().find(|voter| voter.id == id);
    if id != local_id && target.is_none_or(|voter| voter.connected.is_none()) {
        return Ok(());
    }
    let healthy = voters.iter().filter(|voter| voter.is_healthy()).count();
    if healthy.saturating_sub(1) < quorum(voters.len().saturating_sub(1)) {
        return Err(ServerError::Unhealthy);
    }
    Ok(())
}

/// Checks whether a learner may be promoted, considering only the voters.
pub(crate) fn check_can_promote(voters: &[Voter]) -> Result<()> {
    // The learner counts as a started member.
    let started = 1 + voters.iter().filter(|voter| voter.started).count();
    if started < quorum(voters.len() + 1) {
        Err(ServerError::NotEnoughStartedMembers)
    } else {
        Ok(())
    }
}

/// Checks whether a learner has enough of the leader's log. `progress` holds each member's match index, which only the
/// leader tracks.
pub fn check_learner_ready(
    progress: &[(MemberId, u64)],
    local_id: MemberId,
    learner: MemberId,
) -> Result<()> {
    let matched = |member_id: MemberId| {
        let found = progress.iter().find(|(id, _)| *id == member_id);
        found.map(|(_, matched)| *matched)
    };
    // If `progress` has no match index for this member, it is not the leader or has only just been elected.
    let leader = matched(local_id).ok_or(ServerError::NotLeader)?;
    match matched(learner) {
        Some(learner) if learner as f64 >= READY_RATIO * leader as f64 => Ok(()),
        _ => Err(ServerError::LearnerNotReady),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG_CONNECTED: Option<Duration> = Some(Duration::MAX);
    const JUST_CONNECTED: Option<Duration> = Some(Duration::from_secs(5));

    fn voters(members: &[(bool, Option<Duration>)]) -> Vec<Voter> {
        let voter = |(index, (started, connected_for)): (usize, &(bool, Option<Duration>))| Voter {
            id: MemberId(index as u64 + 1),
            started: *started,
            connected: *connected_for,
        };
        members.iter().enumerate().map(voter).collect()
    }

    #[test]
    fn the_quorum_check_for_member_add_counts_the_new_member_as_down() {
        let not_enough_started = Err(ServerError::NotEnoughStartedMembers);
        let unhealthy = Err(ServerError::Unhealthy);
        let cases = [
            (voters(&[(true, LONG_CONNECTED)]), false, Ok(())),
            (
                voters(&[(false, LONG_CONNECTED)]),
                false,
                not_enough_started.clone(),
            ),
            (
                voters(&[(true, LONG_CONNECTED), (true, LONG_CONNECTED)]),
                false,
                Ok(()),
            ),
            (
                voters(&[(true, LONG_CONNECTED), (false, LONG_CONNECTED)]),
                false,
                not_enough_started.clone(),
            ),
            (
                voters(&[(true, LONG_CONNECTED), (false, None)]),
                true,
                unhealthy.clone(),
            ),
            (
                voters(&[(true, LONG_CONNECTED), (true, JUST_CONNECTED)]),
                false,
                unhealthy.clone(),
            ),
            (
                voters(&[
                    (true, LONG_CONNECTED),
                    (true, LONG_CONNECTED),
                    (true, LONG_CONNECTED),
                ]),
                false,
                Ok(()),
            ),
            (
                voters(&[(true, LONG_CONNECTED), (true, LONG_CONNECTED), (true, None)]),
                false,
                unhealthy,
            ),
            (
                voters(&[
                    (true, LONG_CONNECTED),
                    (true, LONG_CONNECTED),
                    (true, LONG_CONNECTED),
                    (true, None),
                ]),
                false,
                Ok(()),
            ),
            (
                voters(&[
                    (true, LONG_CONNECTED),
                    (true, LONG_CONNECTED),
                    (false, LONG_CONNECTED),
                ]),
                false,
                not_enough_started,
            ),
        ];
        for (voters, learner, expected) in cases {
            assert_eq!(check_can_add(&voters, learner), expected, "{voters:?}");
        }
    }

    #[test]
    fn member_removal_is_rejected_if_it_would_break_quorum() {
        let local_id = MemberId(1);
        let not_enough_started = Err(ServerError::NotEnoughStartedMembers);
        let unhealthy = Err(ServerError::Unhealthy);
        let three = voters(&[
            (true, LONG_CONNECTED),
            (true, LONG_CONNECTED),
            (true, LONG_CONNECTED),
        ]);
        assert_eq!(
            check_can_remove(&three, local_id, MemberId(3), false),
            Ok(())
        );
        assert_eq!(check_can_remove(&three, local_id, local_id, false), Ok(()));
        let one_down = voters(&[(true, LONG_CONNECTED), (true, LONG_CONNECTED), (true, None)]);
        assert_eq!(
            check_can_remove(&one_down, local_id, MemberId(3), false),
            Ok(())
        );
        assert_eq!(
            check_can_remove(&one_down, local_id, MemberId(2), false),
            unhealthy
        );
        let unstarted = voters(&[
            (true, LONG_CONNECTED),
            (true, LONG_CONNECTED),
            (false, None),
        ]);
        assert_eq!(
            check_can_remove(&unstarted, local_id, MemberId(2), false),
            not_enough_started
        );
        assert_eq!(
            check_can_remove(&unstarted, local_id, MemberId(9), true),
            Ok(())
        );
        assert_eq!(
            check_can_remove(
                &voters(&[(true, LONG_CONNECTED)]),
                local_id,
                local_id,
                false
            ),
            not_enough_started
        );
    }

    #[test]
    fn the_last_voter_is_not_removed() {
        let rejected = Err(ServerError::NotEnoughStartedMembers);
        assert_eq!(
            check_voter_remains(&voters(&[(true, LONG_CONNECTED)]), MemberId(1)),
            rejected
        );
        // A learner, or an unknown member.
        assert_eq!(
            check_voter_remains(&voters(&[(true, LONG_CONNECTED)]), MemberId(2)),
            Ok(())
        );
        let two = voters(&[(true, LONG_CONNECTED), (false, None)]);
        assert_eq!(check_voter_remains(&two, MemberId(1)), Ok(()));
    }

    #[test]
    fn promoting_counts_the_learner_as_running() {
        assert_eq!(
            check_can_promote(&voters(&[(true, LONG_CONNECTED)])),
            Ok(())
        );
        assert_eq!(
            check_can_promote(&voters(&[
                (true, LONG_CONNECTED),
                (false, None),
                (false, None)
            ])),
            Err(ServerError::NotEnoughStartedMembers)
        );
    }

    #[test]
    fn a_learner_is_ready_at_90_percent_of_the_leader_log() {
        let local_id = MemberId(1);
        let learner = MemberId(4);
        let ready = |progress: &[(u64, u64)]| {
            let progress: Vec<_> = progress
                .iter()
                .map(|(id, matched)| (MemberId(*id), *matched))
                .collect();
            check_learner_ready(&progress, local_id, learner)
        };
        assert_eq!(ready(&[(1, 100), (4, 90)]), Ok(()));
        assert_eq!(ready(&[(1, 0), (4, 0)]), Ok(()));
        let not_ready = Err(ServerError::LearnerNotReady);
        assert_eq!(ready(&[(1, 100), (4, 89)]), not_ready);
        assert_eq!(ready(&[(1, 100), (2, 100)]), not_ready);
        assert_eq!(ready(&[]), Err(ServerError::NotLeader));
        assert_eq!(ready(&[(4, 100)]), Err(ServerError::NotLeader));
    }
}
