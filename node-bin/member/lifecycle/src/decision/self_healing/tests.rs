//! Tests of each condition that prevents self-healing.

use std::assert_matches;

use super::*;
use crate::{
    data::{Cause, DataState, Finding},
    decision::{self, Peers},
};

const CLUSTER: ClusterId = ClusterId(7);

const OLD: MemberId = MemberId(1);

fn member(id: u64) -> Member {
    Member {
        id: MemberId(id),
        peer_urls: vec![format!("http://n{id}:2380")],
        is_learner: false,
        name: format!("n{id}"),
        client_urls: vec![format!("http://n{id}:2379")],
    }
}

/// Builds a view with voters 1 to `voters`. `statuses` holds the ID of each member that responds and the leader that it
/// reports.
fn view(voters: u64, statuses: &[(u64, u64)]) -> ClusterView {
    let status = |(id, leader): &(u64, u64)| MemberStatus {
        id: MemberId(*id),
        leader: MemberId(*leader),
        ..MemberStatus::default()
    };
    ClusterView {
        members: (1..=voters).map(member).collect(),
        is_current: true,
        statuses: statuses.iter().map(status).collect(),
        error: None,
    }
}

struct Case {
    config: Config,
    local: LocalState,
    observation: Observation,
}

impl Case {
    /// Creates a case in which the first member of the view has lost its data directory.
    fn wiped(view: ClusterView) -> Case {
        Case {
            config: Config::from_flags(&["--self-heal"]).unwrap(),
            local: LocalState {
                data: DataState::Empty,
                ..LocalState::default()
            },
            observation: Observation {
                derived_cluster: CLUSTER,
                listing_clusters: [CLUSTER].into(),
                has_listened: true,
                matching_members: view.members[..1].to_vec(),
                expected_ids: vec![OLD],
                view,
                ..Observation::default()
            },
        }
    }

    fn no_cluster(&mut self) -> &mut Case {
        self.observation.listing_clusters.clear();
        self.observation.matching_members.clear();
        self
    }

    fn unstarted(&mut self) -> &mut Case {
        self.observation.matching_members[0].client_urls.clear();
        self
    }

    fn corrupt(&mut self) {
        self.local.data = DataState::Corrupt(Finding {
            cause: Cause::Corrupt,
            reason: String::new(),
        });
    }

    fn owned_by(&mut self, id: u64) {
        self.local.wal_ids = Some(Metadata {
            node_id: MemberId(id),
            cluster_id: CLUSTER,
        });
    }

    fn pinned(&mut self, id: u64) -> &mut Case {
        self.config.healing.as_mut().unwrap().cluster_id = Some(ClusterId(id));
        self
    }

    fn plan(&self) -> String {
        format!(
            "{:?}",
            decision::decide(
                &self.config,
                &self.local,
                &Peers::SelfHealing(&self.observation)
            )
        )
    }
}

#[test]
fn healing_requires_a_quorum_that_agrees_on_the_leader() {
    for (voters, statuses, expected) in [
        (3, &[(2, 2), (3, 2)][..], "SetAside"),
        (5, &[(2, 2), (3, 2), (4, 2)], "SetAside"),
        (1, &[], "0 healthy, 1 needed"),
        (2, &[(2, 2)], "1 healthy, 2 needed"),
        (3, &[(2, 2)], "1 healthy, 2 needed"),
        (4, &[(2, 2), (3, 2)], "2 healthy, 3 needed"),
        (3, &[(2, 2), (3, 3)], "1 healthy"),
        (3, &[(2, 0), (3, 0)], "0 healthy"),
        (3, &[(2, 1), (3, 1)], "0 healthy"),
        (3, &[(2, 2), (9, 2)], "1 healthy"),
        (3, &[(1, 2), (2, 2), (3, 2)], "Alive"),
    ] {
        let actual = Case::wiped(view(voters, statuses)).plan();
        assert!(actual.contains(expected), "{voters} {statuses:?}: {actual}");
    }
}

#[test]
fn self_heal_decisions_follow_the_documented_safety_rules() {
    type Row = (fn(&mut Case), &'static str);
    #[rustfmt::skip]
    let rows: &[Row] = &[
        // Only local evidence triggers healing.
        (|c| c.local.data = DataState::Unopened, "Restart"),
        (|c| c.owned_by(1), "SetAside"),
        (|c| c.unstarted().corrupt(), "SetAside"),
        // The member joins only its own cluster.
        (|c| c.observation.derived_cluster = ClusterId(8), "--self-heal-cluster-id=7"),
        (|c| (c.observation.derived_cluster, c.observation.configured_clusters) = (ClusterId(8), [CLUSTER].into()), "SetAside"),
        (|c| c.pinned(7).observation.derived_cluster = ClusterId(8), "SetAside"),
        (|c| c.pinned(8).owned_by(1), "OtherCluster"),
        (|c| c.owned_by(9), "OtherMember"),
        (|c| c.unstarted().owned_by(9), "Readded"),
        (|c| c.observation.matching_members.clear(), "never healed"),
        // Bootstrapping requires all initial members.
        (|c| _ = c.no_cluster(), "Bootstrap"),
        (|c| c.no_cluster().observation.non_empty_urls = vec!["n2".into()], "waiting for n2"),
        (|c| c.no_cluster().observation.has_listened = false, "listening"),
        (|c| c.no_cluster().observation.observed_urls = vec!["http://n2:2380".into()], "Wait"),
        (|c| c.no_cluster().config.initial_cluster_state = ClusterState::Existing, "Wait"),
        (|c| _ = c.no_cluster().pinned(7), "Wait"),
        (|c| c.no_cluster().corrupt(), "Wait"),
        // An ID is kept only if it has never started.
        (|c| _ = c.unstarted(), "Join"),
        (|c| c.observation.matching_members.push(Member::default()), "SetAside"),
        // The conditions under "How a member heals".
        (|c| c.observation.expected_ids.clear(), "reach this process"),
        (|c| c.observation.view.is_current = false, "Wait"),
        (|c| c.observation.view.members.push(Member { is_learner: true, ..member(4) }), "a learner"),
        (|c| c.local.last_healing = Some(Default::default()), "Again"),
    ];
    for (row, (change, expected)) in rows.iter().enumerate() {
        let mut case = Case::wiped(view(3, &[(2, 2), (3, 2)]));
        change(&mut case);
        assert!(case.plan().contains(expected), "row {row}: {}", case.plan());
    }
}

#[test]
fn the_member_list_determines_the_next_step_after_a_crash() {
    let unstarted = Member {
        id: MemberId(8),
        client_urls: Vec::new(),
        is_learner: true,
        ..member(1)
    };
    let started = Member {
        id: MemberId(8),
        ..member(1)
    };
    for (holder, new_id, expected) in [
        (Some(member(1)), None, "RemoveOld"),
        (None, None, "AddLearner"),
        (Some(unstarted.clone()), None, "Join"),
        (Some(started.clone()), Some(8), "StartOver"),
        (Some(started), None, "Err(Removed"),
        (Some(unstarted), Some(7), "Err(Removed"),
        (None, Some(8), "Err(Removed"),
    ] {
        let record = HealingRecord {
            old_id: OLD.0,
            new_id,
            peer_urls: member(1).peer_urls,
            ..HealingRecord::default()
        };
        let mut view = view(3, &[(2, 2), (3, 2)]);
        view.members.splice(..1, holder);
        let actual = format!("{:?}", resume(&record, &view));
        assert!(actual.contains(expected), "{actual}");
        view.statuses.pop();
        assert_matches!(resume(&record, &view), Ok(NextStep::Wait(..)));
    }
}

#[test]
fn a_corrupt_member_is_replaceable_only_if_healthy_peers_form_a_quorum() {
    let replaceable = |view| is_replaceable(MemberId(1), view, 1);
    assert!(replaceable(view(3, &[(2, 2), (3, 2)])));
    assert!(!replaceable(view(3, &[(2, 2)])) && !replaceable(view(2, &[(2, 2)])));
    assert!(!replaceable(view(3, &[(2, 1), (3, 1)])), "it still leads");
    let mut two_faulty = view(3, &[(2, 2), (3, 2)]);
    two_faulty.statuses[1].has_fault = true;
    assert!(!replaceable(two_faulty));
}
