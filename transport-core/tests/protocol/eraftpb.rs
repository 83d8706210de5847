//! Conversions from and to the types of the `raft` crate lose no field and copy no payload.

use bytes::Bytes;
use proptest::prelude::*;
use raft::eraftpb as raft_rs;
use transport_core::raftpb::*;

use crate::support::{entry, message, snapshot};

proptest! {
    #[test]
    fn messages_round_trip(mut message in message()) {
        message.msg_type = message.msg_type.rem_euclid(19);
        for entry in &mut message.entries {
            entry.entry_type = entry.entry_type.rem_euclid(3);
        }
        let is_snapshot = message.msg_type == MessageType::Snapshot as i32;
        message.snapshot = message.snapshot.filter(|s| is_snapshot || !s.is_empty());
        let converted = raft_rs::Message::try_from(message.clone()).unwrap();
        prop_assert_eq!(converted.get_msg_type() as i32, message.msg_type);
        prop_assert_eq!(converted.get_entries().len(), message.entries.len());
        prop_assert_eq!(converted.has_snapshot(), message.snapshot.is_some());
        prop_assert_eq!(Message::try_from(converted), Ok(message));
    }

    #[test]
    fn entries_and_snapshots_round_trip(mut entry in entry(), snapshot in snapshot()) {
        entry.entry_type = entry.entry_type.rem_euclid(3);
        let converted = raft_rs::Entry::try_from(entry.clone()).unwrap();
        prop_assert_eq!(Entry::try_from(converted), Ok(entry));
        let converted = raft_rs::Snapshot::from(snapshot.clone());
        prop_assert_eq!(Snapshot::from(converted), snapshot);
    }
}

#[test]
fn hard_states_round_trip() {
    let state = HardState {
        term: 3,
        vote: 7,
        commit: 9,
    };
    let converted = raft_rs::HardState::from(state);
    assert_eq!(
        (converted.term, converted.vote, converted.commit),
        (3, 7, 9)
    );
    assert_eq!(HardState::from(converted), state);
}

#[test]
fn payloads_are_moved_not_copied() {
    let data = Bytes::from(vec![1; 1000]);
    let context = Bytes::from(vec![2; 100]);
    let message = Message {
        msg_type: MessageType::Append as i32,
        entries: vec![Entry {
            data: data.clone(),
            ..Entry::default()
        }],
        context: context.clone(),
        ..Message::default()
    };
    let converted = raft_rs::Message::try_from(message).unwrap();
    assert_eq!(converted.get_entries()[0].data.as_ptr(), data.as_ptr());
    assert_eq!(converted.context.as_ptr(), context.as_ptr());
    let round_tripped = Message::try_from(converted).unwrap();
    assert_eq!(round_tripped.entries[0].data.as_ptr(), data.as_ptr());
    assert_eq!(round_tripped.context.as_ptr(), context.as_ptr());
}

#[test]
fn types_missing_from_raft_rs_are_rejected_instead_of_read_as_zero() {
    for number in [-1, 19, 20, 21, 22, 23, 24, i32::MAX] {
        let message = Message {
            msg_type: number,
            ..Message::default()
        };
        let result = raft_rs::Message::try_from(message);
        assert_eq!(result, Err(UnknownEnum::MessageType(number)));
    }
    let unknown_entry = Entry {
        entry_type: 3,
        ..Entry::default()
    };
    let message = Message {
        msg_type: MessageType::Append as i32,
        entries: vec![unknown_entry.clone()],
        ..Message::default()
    };
    assert_eq!(
        raft_rs::Entry::try_from(unknown_entry),
        Err(UnknownEnum::EntryType(3))
    );
    assert_eq!(
        raft_rs::Message::try_from(message),
        Err(UnknownEnum::EntryType(3))
    );
}

#[test]
fn fields_that_only_raft_rs_has_are_rejected() {
    let entry = raft_rs::Entry {
        context: Bytes::from_static(b"lost"),
        ..Default::default()
    };
    let message = raft_rs::Message::default;
    let expected = UnsupportedField::EntryContext;
    assert_eq!(Entry::try_from(entry.clone()), Err(expected));
    for (message, expected) in [
        (
            raft_rs::Message {
                entries: vec![raft_rs::Entry::default(), entry].into(),
                ..message()
            },
            expected,
        ),
        (
            raft_rs::Message {
                request_snapshot: 5,
                ..message()
            },
            UnsupportedField::RequestSnapshot(5),
        ),
        (
            raft_rs::Message {
                priority: -7,
                ..message()
            },
            UnsupportedField::Priority(-7),
        ),
    ] {
        assert_eq!(Message::try_from(message), Err(expected));
    }
}

#[test]
fn raft_rs_hint_fields_are_dropped() {
    let entry = raft_rs::Entry {
        term: 1,
        sync_log: true,
        ..Default::default()
    };
    let message = raft_rs::Message {
        to: 2,
        entries: vec![entry].into(),
        commit_term: 6,
        ..Default::default()
    };
    let expected = Message {
        to: 2,
        entries: vec![Entry {
            term: 1,
            ..Entry::default()
        }],
        ..Message::default()
    };
    assert_eq!(Message::try_from(message), Ok(expected));
}

#[test]
fn an_empty_snapshot_converts_to_none_except_in_snapshot_messages() {
    let message = |kind: MessageType| Message {
        msg_type: kind as i32,
        snapshot: Some(Box::default()),
        ..Message::default()
    };
    let has_snapshot = |kind| {
        raft_rs::Message::try_from(message(kind))
            .unwrap()
            .has_snapshot()
    };
    assert!(!has_snapshot(MessageType::Heartbeat));
    assert!(has_snapshot(MessageType::Snapshot));
}

#[test]
fn conf_change_types_map_from_etcd_to_raft_rs_numbers() {
    let change = |change_type: i32| ConfChange {
        id: 9,
        change_type,
        node_id: 7,
        context: Bytes::from_static(b"{}"),
    };
    use raft_rs::ConfChangeType as T;
    for (number, kind, node_id) in [
        (0, T::AddNode, 7),
        (1, T::RemoveNode, 7),
        (2, T::AddNode, 0),
        (3, T::AddLearnerNode, 7),
    ] {
        let converted = conf_change_to_raft(&change(number)).unwrap();
        assert_eq!(converted.get_change_type(), kind, "{number}");
        assert_eq!((converted.id, converted.node_id), (9, node_id), "{number}");
    }
    assert_eq!(conf_change_to_raft(&change(4)), None);
    assert_eq!(conf_change_to_raft(&change(-1)), None);
}

#[test]
fn vote_messages_round_trip_commit_term_without_being_wrapped() {
    use protobuf::Message as _;
    use raft_rs::MessageType::*;
    for msg_type in [
        MsgRequestVote,
        MsgRequestVoteResponse,
        MsgRequestPreVote,
        MsgRequestPreVoteResponse,
    ] {
        let vote = raft_rs::Message {
            msg_type,
            term: 7,
            commit: 9,
            commit_term: 6,
            ..Default::default()
        };
        let mut converted = Message::from_raft_rs(vote.clone());
        assert_eq!(
            std::mem::take(&mut converted.reject_hint),
            0x0c71_0000_0000_0006
        );
        assert_eq!(Message::try_from(vote.clone()), Ok(converted));

        let wrapped = raft_rs::Message {
            priority: 1,
            ..vote.clone()
        };
        let with_hint = raft_rs::Message {
            commit_term: 0,
            reject_hint: 6,
            ..vote.clone()
        };
        for original in [vote, wrapped, with_hint] {
            let converted = Message::from_raft_rs(original.clone());
            assert_eq!(
                Message::from_raft_rs_bytes(original.write_to_bytes().unwrap()).unwrap(),
                converted
            );
            let bytes = converted.clone().into_raft_rs_bytes().unwrap();
            assert_eq!(
                raft_rs::Message::parse_from_bytes(&bytes).unwrap(),
                original
            );
            assert_eq!(converted.try_into(), Ok(original));
        }
    }
}
