//! The rules of configuration changes, and the rows they write.

use std::assert_matches;

use testkit::raftpb;

use super::*;
use crate::backend::{Backend, memory::MemoryBackend};

const MAX_LEARNERS: usize = 1;

fn member(id: u64, url: &str) -> Member {
    Member {
        id: MemberId(id),
        peer_urls: vec![url.into()],
        ..Default::default()
    }
}

fn learner(id: u64, url: &str) -> Member {
    Member {
        is_learner: true,
        ..member(id, url)
    }
}

fn change(kind: ConfChangeType, id: u64, context: Vec<u8>) -> ConfChange {
    raftpb::conf_change(99, kind, id, context)
}

fn add(member: &Member) -> ConfChange {
    let kind = if member.is_learner {
        ConfChangeType::AddLearnerNode
    } else {
        ConfChangeType::AddNode
    };
    change(kind, member.id.0, json::member(member))
}

fn promote(id: u64) -> ConfChange {
    change(ConfChangeType::AddNode, id, json::promotion(MemberId(id)))
}

fn update(member: &Member) -> ConfChange {
    change(
        ConfChangeType::UpdateNode,
        member.id.0,
        json::member(member),
    )
}

fn remove(id: u64) -> ConfChange {
    change(ConfChangeType::RemoveNode, id, Vec::new())
}

/// Members 1 and 2, learner 3. Member 9 was removed.
fn sample_membership() -> Membership {
    let mut membership = Membership::default();
    for initial in [
        member(1, "u1"),
        member(2, "u2"),
        learner(3, "u3"),
        member(9, "u9"),
    ] {
        apply(&mut membership, &add(&initial)).unwrap();
    }
    apply(&mut membership, &remove(9)).unwrap();
    membership
}

fn apply(
    membership: &mut Membership,
    change: &ConfChange,
) -> Result<MembershipEvent, MembershipError> {
    membership.validate(change, MAX_LEARNERS)?;
    membership.apply(change, &mut Batch::default())
}

#[test]
fn invalid_changes_are_rejected_in_the_same_order_as_etcd() {
    use ConfChangeType::*;
    use MembershipError::*;
    let malformed = || Malformed(String::new());
    let cases = [
        // A removed ID is rejected first, even if the change is malformed.
        (add(&member(9, "new")), IdRemoved),
        (add(&learner(9, "new")), IdRemoved),
        (promote(9), IdRemoved),
        (update(&member(9, "new")), IdRemoved),
        (remove(9), IdRemoved),
        (change(AddNode, 9, Vec::new()), IdRemoved),
        (
            ConfChange {
                change_type: 7,
                ..remove(9)
            },
            IdRemoved,
        ),
        // Additions.
        (add(&member(1, "u2")), IdExists),
        (add(&learner(3, "new")), IdExists),
        (add(&member(4, "u2")), PeerUrlExists),
        (add(&learner(4, "u2")), PeerUrlExists),
        (add(&learner(4, "new")), TooManyLearners),
        // Promotions.
        (promote(4), IdNotFound),
        (promote(1), NotLearner),
        // Updating and removing.
        (update(&member(4, "new")), IdNotFound),
        (update(&member(1, "u2")), PeerUrlExists),
        (remove(4), IdNotFound),
        (remove(0), IdNotFound),
        (change(UpdateNode, 4, Vec::new()), IdNotFound),
        // Malformed changes.
        (change(AddNode, 4, Vec::new()), malformed()),
        (change(AddNode, 0, Vec::new()), malformed()),
        (change(AddLearnerNode, 4, b"[]".to_vec()), malformed()),
        (change(UpdateNode, 1, b"{".to_vec()), malformed()),
        (
            change(AddNode, 4, json::member(&member(5, "new"))),
            malformed(),
        ),
        (
            change(AddNode, 3, json::promotion(MemberId(4))),
            malformed(),
        ),
        (
            change(UpdateNode, 1, json::member(&member(2, "new"))),
            malformed(),
        ),
        (
            ConfChange {
                change_type: 7,
                ..remove(1)
            },
            malformed(),
        ),
    ];
    for (change, expected) in cases {
        let mut membership = sample_membership();
        let before = membership.clone();
        let rejection = apply(&mut membership, &change).unwrap_err();
        match (&rejection, &expected) {
            (Malformed(_), Malformed(_)) => assert_eq!(rejection.to_apply_error(), None),
            _ => {
                assert_eq!(rejection, expected, "{change:?}");
                assert_eq!(
                    rejection.to_apply_error().unwrap().to_string(),
                    rejection.to_string()
                );
            }
        }
        assert_eq!(membership, before);
    }
}

#[test]
fn the_last_voter_cannot_be_removed() {
    let mut membership = sample_membership();
    apply(&mut membership, &remove(1)).unwrap();
    let result = apply(&mut membership, &remove(2));
    assert_eq!(result, Err(MembershipError::LastVoter));
    assert!(!membership.is_removed(MemberId(2)));
    // A learner can be removed, and so can the voter once there is another one.
    apply(&mut membership, &promote(3)).unwrap();
    apply(&mut membership, &remove(2)).unwrap();
    apply(&mut membership, &add(&learner(4, "u4"))).unwrap();
    apply(&mut membership, &remove(4)).unwrap();
}

#[test]
fn accepted_changes_produce_the_expected_events() {
    let mut membership = sample_membership();
    let id = MemberId;
    let urls = |url: &str| vec![url.to_owned()];
    let events = [
        (promote(3), MembershipEvent::Promoted { id: id(3) }),
        // There is room for a learner again. As in etcd, a learner added with `AddNode` counts as a learner.
        (
            add(&learner(4, "u4")),
            MembershipEvent::Added {
                id: id(4),
                urls: urls("u4"),
                learner: true,
            },
        ),
        (
            add(&member(5, "u5")),
            MembershipEvent::Added {
                id: id(5),
                urls: urls("u5"),
                learner: false,
            },
        ),
        (
            update(&member(2, "u2")),
            MembershipEvent::Updated {
                id: id(2),
                urls: urls("u2"),
            },
        ),
        (
            update(&member(2, "u22")),
            MembershipEvent::Updated {
                id: id(2),
                urls: urls("u22"),
            },
        ),
        (remove(1), MembershipEvent::Removed { id: id(1) }),
        // The URLs of a removed member can be used again.
        (
            add(&member(6, "u1")),
            MembershipEvent::Added {
                id: id(6),
                urls: urls("u1"),
                learner: false,
            },
        ),
    ];
    for (change, event) in events {
        assert_eq!(apply(&mut membership, &change), Ok(event), "{change:?}");
    }
    let ids: Vec<_> = membership
        .members()
        .map(|member| (member.id.0, member.is_learner))
        .collect();
    assert_eq!(
        ids,
        [(2, false), (3, false), (4, true), (5, false), (6, false)]
    );
    assert_eq!(membership.removed().collect::<Vec<_>>(), [id(1), id(9)]);
    assert_eq!(membership.member(id(2)).unwrap().peer_urls, ["u22"]);
}

#[test]
fn an_update_changes_only_the_peer_urls() {
    let mut membership = sample_membership();
    let mut batch = Batch::default();
    membership
        .set_attributes(MemberId(3), "n3".into(), vec!["c3".into()], &mut batch)
        .unwrap();
    let other = Member {
        name: "other".into(),
        ..member(3, "u33")
    };
    apply(&mut membership, &update(&other)).unwrap();
    let expected = Member {
        name: "n3".into(),
        client_urls: vec!["c3".into()],
        ..learner(3, "u33")
    };
    assert_eq!(membership.member(MemberId(3)), Some(&expected));
}

#[test]
fn a_bootstrap_entry_sets_the_member_name() {
    let mut membership = Membership::default();
    let named = Member {
        name: "n1".into(),
        ..member(1, "u1")
    };
    apply(&mut membership, &add(&named)).unwrap();
    assert_eq!(membership.member(MemberId(1)).unwrap().name, "n1");
}

#[test]
fn set_attributes_ignores_removed_members_and_rejects_unknown_ones() {
    let mut membership = sample_membership();
    let mut batch = Batch::default();
    let mut set = |id| membership.set_attributes(MemberId(id), "n".into(), Vec::new(), &mut batch);
    assert_eq!(set(1), Ok(()));
    assert_eq!(set(9), Ok(()));
    assert_eq!(set(7), Err(UnknownMember(MemberId(7))));
    assert_eq!(batch.len(), 1);
}

#[test]
fn rows_match_etcd_and_round_trip() {
    let backend = MemoryBackend::default();
    let mut batch = Batch::default();
    let mut membership = Membership::default();
    for initial in [
        member(0x5696_c2ec, "http://127.0.0.1:1"),
        learner(2, "u2"),
        member(3, "u3"),
    ] {
        membership.apply(&add(&initial), &mut batch).unwrap();
    }
    membership.apply(&remove(3), &mut batch).unwrap();
    membership
        .set_attributes(MemberId(2), "n2".into(), vec!["c".into()], &mut batch)
        .unwrap();
    membership.set_cluster_version(Version::new(3, 6, 0), &mut batch);
    membership.set_downgrade(Some("3.5.0".into()), &mut batch);
    backend.commit(&batch).unwrap();
    let view = backend.view().unwrap();
    let row = |bucket, key: &str| {
        String::from_utf8(view.get(bucket, key.as_bytes()).unwrap().unwrap()).unwrap()
    };
    assert_eq!(
        row(Bucket::Members, "5696c2ec"),
        r#"{"id":1452720876,"peerURLs":["http://127.0.0.1:1"]}"#
    );
    assert_eq!(
        row(Bucket::Members, "2"),
        r#"{"id":2,"peerURLs":["u2"],"isLearner":true,"name":"n2","clientURLs":["c"]}"#
    );
    assert_eq!(view.get(Bucket::Members, b"3").unwrap(), None);
    assert_eq!(row(Bucket::MembersRemoved, "3"), "removed");
    assert_eq!(row(Bucket::Cluster, "clusterVersion"), "3.6.0");
    assert_eq!(
        row(Bucket::Cluster, "downgrade"),
        r#"{"target-version":"3.5.0","enabled":true}"#
    );
    let loaded = Membership::load(&*view).unwrap();
    assert_eq!(loaded, membership);
    assert_eq!(loaded.downgrade(), Some("3.5.0"));

    let mut batch = Batch::default();
    membership.set_downgrade(None, &mut batch);
    backend.commit(&batch).unwrap();
    assert_eq!(
        Membership::load(&*backend.view().unwrap())
            .unwrap()
            .downgrade(),
        None
    );
}

#[test]
fn corrupt_rows_are_errors() {
    for (bucket, key, row) in [
        (Bucket::Members, "xyz", "{}"),
        (Bucket::Members, "1", "["),
        (Bucket::MembersRemoved, "g", "removed"),
        (Bucket::Cluster, "clusterVersion", "3"),
        (Bucket::Cluster, "downgrade", "3"),
    ] {
        let backend = MemoryBackend::default();
        let mut batch = Batch::default();
        batch.put(bucket, key, row);
        backend.commit(&batch).unwrap();
        let result = Membership::load(&*backend.view().unwrap());
        assert_matches!(result, Err(BackendError::Damaged(_)), "{key}");
    }
}

#[test]
fn merge_prefers_the_v2store_before_3_6_and_the_database_from_3_6() {
    let with_version = |version: Option<Version>, members: &[Member]| {
        Membership::new(members.to_vec(), [MemberId(9)], version)
    };
    let v = |minor| Some(Version::new(3, minor, 0));
    let old_database = with_version(v(4), &[member(1, "stale")]);
    let document = with_version(v(4), &[member(1, "u1"), learner(2, "u2")]);
    assert_eq!(
        Membership::merge(old_database.clone(), Some(document.clone())),
        document
    );
    assert_eq!(
        Membership::merge(with_version(None, &[]), Some(document.clone())),
        document
    );
    assert_eq!(Membership::merge(old_database.clone(), None), old_database);
    // The v2store document has no name for a member until the member publishes it.
    let named = Member {
        name: "n2".into(),
        ..learner(2, "stale")
    };
    let merged = Membership::merge(
        with_version(v(5), &[named, member(3, "gone")]),
        Some(document),
    );
    assert_eq!(merged.member(MemberId(2)).unwrap().name, "n2");
    assert_eq!(merged.member(MemberId(2)).unwrap().peer_urls, ["u2"]);
    assert_eq!(merged.member(MemberId(3)), None);
    // From 3.6 on the database is authoritative, but promotions may be only in the document.
    let new_database = with_version(
        v(6),
        &[learner(1, "u1"), learner(2, "u2"), learner(3, "u3")],
    );
    let merged = Membership::merge(
        new_database,
        Some(with_version(v(6), &[member(1, "x"), learner(2, "x")])),
    );
    let expected = with_version(v(6), &[member(1, "u1"), learner(2, "u2"), learner(3, "u3")]);
    assert_eq!(merged, expected);
}

#[test]
fn write_diff_turns_one_membership_into_another() {
    let backend = MemoryBackend::default();
    let mut batch = Batch::default();
    let from = Membership::new(
        [member(1, "u1"), member(2, "u2")],
        [MemberId(8)],
        Some(Version::new(3, 4, 0)),
    );
    let to = Membership::new([learner(2, "u2"), member(3, "u3")], [MemberId(9)], None);
    Membership::default().write_diff(&from, &mut batch);
    from.write_diff(&to, &mut batch);
    backend.commit(&batch).unwrap();
    assert_eq!(Membership::load(&*backend.view().unwrap()).unwrap(), to);
    let mut empty_batch = Batch::default();
    to.write_diff(&to, &mut empty_batch);
    assert!(empty_batch.is_empty());
}
