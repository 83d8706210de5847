//! Each reason not to heal.

use super::*;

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

fn own(view: &ClusterView) -> LocalMember {
    LocalMember {
        id: None,
        is_empty: true,
        matching: view.members[..1].to_vec(),
        called: vec![OLD],
    }
}

#[test]
fn a_healing_needs_a_majority_of_all_voters_with_one_leader() {
    for (voters, answers, expected) in [
        (3, &[(2, 2), (3, 2)][..], "Replace"),
        (5, &[(2, 2), (3, 2), (4, 2)], "Replace"),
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
        let view = view(voters, answers);
        let found = format!("{:?}", decide(&own(&view), &view, 1));
        assert!(found.contains(expected), "{voters} {answers:?}: {found}");
    }
}

#[test]
fn a_member_takes_an_id_only_if_it_is_empty_and_that_id_has_never_started() {
    type Change = fn(&mut ClusterView, &mut LocalMember);
    let cases: [(Change, &str); 10] = [
        (|_, own| own.id = Some(OLD), "Replace"),
        (|_, own| own.id = Some(MemberId(9)), "OtherMember"),
        (|_, own| own.called.clear(), "reach this process"),
        (|_, own| own.matching.clear(), "never healed"),
        (|view, _| view.is_current = false, "Wait"),
        (
            |view, _| {
                view.members.push(Member {
                    is_learner: true,
                    ..member(4)
                })
            },
            "a place for a learner",
        ),
        (|_, own| own.matching[0].client_urls.clear(), "Join"),
        (
            |_, own| (own.is_empty, own.matching[0].client_urls) = (false, vec![]),
            "Replace",
        ),
        (
            |_, own| (own.id, own.matching[0].client_urls) = (Some(MemberId(9)), vec![]),
            "Readded",
        ),
        (|_, own| own.matching.push(Member::default()), "Replace"),
    ];
    for (change, expected) in cases {
        let mut view = view(3, &[(2, 2), (3, 2)]);
        let mut own = own(&view);
        change(&mut view, &mut own);
        let found = format!("{:?}", decide(&own, &view, 1));
        assert!(found.contains(expected), "{expected}: {found}");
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
        (Some(member(1)), None, "Old"),
        (None, None, "Vacant"),
        (Some(unstarted.clone()), None, "New"),
        (Some(started.clone()), Some(8), "New"),
        (Some(started), None, "Taken"),
        (Some(unstarted), Some(7), "Taken"),
        (None, Some(8), "Taken"),
    ] {
        let plan = Plan {
            old_id: OLD.0,
            new_id,
            peer_urls: member(1).peer_urls,
            ..Plan::default()
        };
        let mut view = view(3, &[(2, 2), (3, 2)]);
        view.members.splice(..1, holder);
        let found = format!("{:?}", place(&plan, &view));
        assert!(found.starts_with(expected), "{found}");
        view.answers.pop();
        assert!(matches!(place(&plan, &view), Replacement::Unknown(_)));
    }
}

#[test]
fn a_damaged_member_runs_on_until_well_others_are_a_majority() {
    let spares = |view| is_spared(MemberId(1), view, 1);
    assert!(spares(view(3, &[(2, 2), (3, 2)])));
    assert!(!spares(view(3, &[(2, 2)])) && !spares(view(2, &[(2, 2)])));
    assert!(!spares(view(3, &[(2, 1), (3, 1)])), "it still leads");
    let mut both = view(3, &[(2, 2), (3, 2)]);
    both.answers[1].is_unwell = true;
    assert!(!spares(both));
}
