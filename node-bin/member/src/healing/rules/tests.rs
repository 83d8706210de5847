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
fn seen(voters: u64, answers: &[(u64, u64)]) -> Seen {
    let answer = |(id, leader): &(u64, u64)| Answer {
        id: MemberId(*id),
        leader: MemberId(*leader),
        ..Answer::default()
    };
    Seen {
        members: (1..=voters).map(member).collect(),
        is_current: true,
        answers: answers.iter().map(answer).collect(),
        refusal: None,
    }
}

fn verdict(seen: &Seen, name: u64, owner: Option<u64>) -> String {
    let own = Own {
        name: member(name).name,
        peer_urls: member(name).peer_urls,
        owner: owner.map(MemberId),
    };
    format!("{:?}", decide(OLD, &own, seen, 1))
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
        let found = verdict(&seen(voters, answers), 1, None);
        assert!(found.contains(expected), "{voters} {answers:?}: {found}");
    }
}

#[test]
fn a_member_replaces_only_itself_and_only_with_a_place_for_a_learner() {
    let sound = seen(3, &[(2, 2), (3, 2)]);
    // The owner 9 is an earlier id of this member.
    for (name, owner, expected) in [
        (1, Some(1), "Replace"),
        (1, Some(9), "Replace"),
        (1, Some(2), "OtherMember"),
        (2, None, "OtherMember"),
        (7, None, "OtherMember"),
    ] {
        assert!(
            verdict(&sound, name, owner).contains(expected),
            "{name} {owner:?}"
        );
    }
    let changed = |change: fn(&mut Seen)| {
        let mut seen = sound.clone();
        change(&mut seen);
        verdict(&seen, 1, None)
    };
    assert!(changed(|seen| seen.is_current = false).contains("Wait"));
    assert!(changed(|seen| drop(seen.members.remove(0))).contains("never healed"));
    assert_eq!(changed(|seen| seen.members[0].is_learner = true), "Replace");
    let with_learner = changed(|seen| {
        seen.members.push(member(4));
        seen.members[3].is_learner = true;
    });
    assert!(with_learner.contains("a place for a learner"));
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
        (Some(started), None, "Lost"),
        (Some(unstarted), Some(7), "Lost"),
        (None, Some(8), "Lost"),
    ] {
        let plan = Plan {
            old_id: OLD.0,
            new_id,
            peer_urls: member(1).peer_urls,
            ..Plan::default()
        };
        let mut seen = seen(3, &[(2, 2), (3, 2)]);
        seen.members.splice(..1, holder);
        let found = format!("{:?}", place(&plan, &seen));
        assert!(found.starts_with(expected), "{found}");
        seen.answers.pop();
        assert!(matches!(place(&plan, &seen), Place::Unknown(_)));
    }
}

#[test]
fn data_differs_only_if_a_majority_of_all_voters_agrees_on_other_data() {
    let hash = |hash, compact_revision| KeyValueHash {
        hash,
        compact_revision,
        revision: 9,
    };
    let of = |hashes: &[KeyValueHash], voters| {
        let hashes: Vec<_> = (1..).map(MemberId).zip(hashes.iter().copied()).collect();
        compare(&hash(1, 5), &hashes, voters)
    };
    let (own, other) = (hash(1, 5), hash(2, 5));
    assert_eq!(of(&[own, own, other], 3), Comparison::Equal);
    assert_eq!(
        of(&[own, other, other], 3),
        Comparison::Differs(vec![MemberId(2), MemberId(3)])
    );
    assert_eq!(of(&[own, other, other], 5), Comparison::Open);
    assert_eq!(of(&[own, other], 2), Comparison::Open);
    assert_eq!(of(&[own, other, hash(3, 5)], 3), Comparison::Open);
    assert_eq!(of(&[own, hash(2, 9), hash(2, 9)], 3), Comparison::Open);
}
