//! Each reason not to heal.

use super::*;
use crate::{
    data::{Cause, Data, Finding},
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

/// Voters 1 to `voters`, and the leader that each of those which answer names.
fn view(voters: u64, answers: &[(u64, u64)]) -> ClusterView {
    let answer = |(id, leader): &(u64, u64)| MemberStatus {
        id: MemberId(*id),
        leader: MemberId(*leader),
        ..MemberStatus::default()
    };
    ClusterView {
        members: (1..=voters).map(member).collect(),
        is_current: true,
        answers: answers.iter().map(answer).collect(),
        refusal: None,
    }
}

struct Case {
    config: Config,
    local: Local,
    seen: Observation,
}

impl Case {
    /// The first member of the view has lost its data directory.
    fn wiped(view: ClusterView) -> Case {
        Case {
            config: Config::from_flags(&["--self-heal"]).unwrap(),
            local: Local {
                data: Data::Empty,
                ..Local::default()
            },
            seen: Observation {
                derived: CLUSTER,
                listing: [CLUSTER].into(),
                has_listened: true,
                matching: view.members[..1].to_vec(),
                expected: vec![OLD],
                view,
                ..Observation::default()
            },
        }
    }

    fn no_cluster(&mut self) -> &mut Case {
        self.seen.listing.clear();
        self.seen.matching.clear();
        self
    }

    fn unstarted(&mut self) -> &mut Case {
        self.seen.matching[0].client_urls.clear();
        self
    }

    fn damaged(&mut self) {
        self.local.data = Data::Damaged(Finding {
            cause: Cause::Damaged,
            reason: String::new(),
        });
    }

    fn owned_by(&mut self, id: u64) {
        self.local.owner = Some(Metadata {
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
            decision::decide(&self.config, &self.local, &Peers::SelfHealing(&self.seen))
        )
    }
}

#[test]
fn a_healing_needs_a_majority_of_all_voters_with_one_leader() {
    for (voters, answers, expected) in [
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
        let found = Case::wiped(view(voters, answers)).plan();
        assert!(found.contains(expected), "{voters} {answers:?}: {found}");
    }
}

#[test]
fn plans_follow_the_safety_rules_in_the_manual() {
    type Row = (fn(&mut Case), &'static str);
    #[rustfmt::skip]
    let rows: &[Row] = &[
        // Only local evidence triggers healing.
        (|c| c.local.data = Data::Unopened, "Restart"),
        (|c| c.owned_by(1), "SetAside"),
        (|c| c.unstarted().damaged(), "SetAside"),
        // The member joins only its own cluster.
        (|c| c.seen.derived = ClusterId(8), "--self-heal-cluster-id=7"),
        (|c| (c.seen.derived, c.seen.configured) = (ClusterId(8), [CLUSTER].into()), "SetAside"),
        (|c| c.pinned(7).seen.derived = ClusterId(8), "SetAside"),
        (|c| c.pinned(8).owned_by(1), "OtherCluster"),
        (|c| c.owned_by(9), "OtherMember"),
        (|c| c.unstarted().owned_by(9), "Readded"),
        (|c| c.seen.matching.clear(), "never healed"),
        // Bootstrapping requires all initial members.
        (|c| _ = c.no_cluster(), "Bootstrap"),
        (|c| c.no_cluster().seen.not_empty = vec!["n2".into()], "waiting for n2"),
        (|c| c.no_cluster().seen.has_listened = false, "listening"),
        (|c| c.no_cluster().seen.sightings = vec!["http://n2:2380".into()], "Wait"),
        (|c| c.no_cluster().config.initial_cluster_state = ClusterState::Existing, "Wait"),
        (|c| _ = c.no_cluster().pinned(7), "Wait"),
        (|c| c.no_cluster().damaged(), "Wait"),
        // An ID is kept only if it has never started.
        (|c| _ = c.unstarted(), "Join"),
        (|c| c.seen.matching.push(Member::default()), "SetAside"),
        // The conditions under "How a member heals".
        (|c| c.seen.expected.clear(), "reach this process"),
        (|c| c.seen.view.is_current = false, "Wait"),
        (|c| c.seen.view.members.push(Member { is_learner: true, ..member(4) }), "a learner"),
        (|c| c.local.last_healing = Some(Default::default()), "Again"),
    ];
    for (row, (change, expected)) in rows.iter().enumerate() {
        let mut case = Case::wiped(view(3, &[(2, 2), (3, 2)]));
        change(&mut case);
        assert!(case.plan().contains(expected), "row {row}: {}", case.plan());
    }
}

#[test]
fn the_members_tell_the_next_step_after_a_crash() {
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
        let found = format!("{:?}", resume(&record, &view));
        assert!(found.contains(expected), "{found}");
        view.answers.pop();
        assert!(matches!(resume(&record, &view), Ok(NextStep::Wait(..))));
    }
}

#[test]
fn a_damaged_member_runs_on_until_well_others_are_a_majority() {
    let spares = |view| is_replaceable(MemberId(1), view, 1);
    assert!(spares(view(3, &[(2, 2), (3, 2)])));
    assert!(!spares(view(3, &[(2, 2)])) && !spares(view(2, &[(2, 2)])));
    assert!(!spares(view(3, &[(2, 1), (3, 1)])), "it still leads");
    let mut both = view(3, &[(2, 2), (3, 2)]);
    both.answers[1].has_fault = true;
    assert!(!spares(both));
}
