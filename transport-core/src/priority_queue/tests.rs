//! Tests of ordering, size limits and heartbeat merging.

use bytes::Bytes;

use super::*;

fn message(kind: MessageType, term: u64) -> Message {
    Message {
        msg_type: kind as i32,
        term,
        ..Message::default()
    }
}

fn heartbeat(term: u64, commit: u64, context: &'static [u8]) -> Message {
    Message {
        commit,
        context: Bytes::from_static(context),
        ..message(MessageType::Heartbeat, term)
    }
}

fn append(index: u64, bytes: usize) -> Message {
    let data = Bytes::from(vec![0; bytes]);
    Message {
        index,
        entries: vec![Entry {
            data,
            ..Entry::default()
        }],
        ..message(MessageType::Append, 1)
    }
}

fn drain(queue: &mut PriorityQueue) -> Vec<Message> {
    let mut messages = Vec::new();
    queue.drain(usize::MAX, &mut messages);
    messages
}

fn queue_with_bulk_limit(bulk_bytes: usize) -> PriorityQueue {
    let control_bytes = 4 * size_of::<Message>();
    PriorityQueue::new(
        Budget {
            control_bytes,
            bulk_bytes,
        },
        None,
    )
}

#[test]
fn heartbeats_come_first_then_control_then_bulk_each_in_order() {
    let mut queue = PriorityQueue::new(Budget::default(), None);
    for outgoing in [
        append(1, 10),
        message(MessageType::AppendResponse, 1),
        append(2, 10),
        message(MessageType::HeartbeatResponse, 1),
        message(MessageType::RequestVote, 2),
        heartbeat(1, 0, b""),
    ] {
        assert_eq!(queue.push(outgoing).unwrap(), Pushed::Queued);
    }
    assert_eq!(queue.len(), 6);
    let drained = drain(&mut queue);
    let kinds: Vec<i32> = drained.iter().map(|m| m.msg_type).collect();
    assert_eq!(kinds, [8, 9, 4, 5, 3, 3]);
    assert_eq!((drained[4].index, drained[5].index), (1, 2));
    assert!(queue.is_empty());
    assert_eq!(queue.bytes(), 0);
}

#[test]
fn a_full_bulk_queue_rejects_bulk_messages_but_accepts_heartbeats() {
    let mut queue = queue_with_bulk_limit(2 * footprint(&append(0, 100)));
    queue.push(append(1, 100)).unwrap();
    queue.push(append(2, 100)).unwrap();
    let rejected = queue.push(append(3, 100)).unwrap_err();
    assert_eq!(rejected.reason, DropReason::BulkFull);
    assert_eq!(rejected.message, append(3, 100));
    queue.push(heartbeat(1, 7, b"")).unwrap();
    queue.push(message(MessageType::AppendResponse, 1)).unwrap();
    assert_eq!(drain(&mut queue).len(), 4);
    queue.push(append(3, 100)).unwrap();
}

#[test]
fn a_full_control_queue_rejects_control_messages() {
    let mut queue = queue_with_bulk_limit(0);
    for _ in 0..4 {
        queue.push(message(MessageType::RequestVote, 1)).unwrap();
    }
    let rejected = queue.push(message(MessageType::RequestVote, 1));
    assert_eq!(rejected.unwrap_err().reason, DropReason::ControlFull);
}

#[test]
fn an_empty_queue_accepts_a_message_larger_than_its_limit() {
    let mut queue = queue_with_bulk_limit(10);
    queue.push(append(1, 1000)).unwrap();
    assert!(queue.push(append(2, 1)).is_err());
}

#[test]
fn the_newest_heartbeat_wins() {
    let mut queue = queue_with_bulk_limit(0);
    queue.push(heartbeat(1, 5, b"")).unwrap();
    assert_eq!(queue.push(heartbeat(1, 6, b"")).unwrap(), Pushed::Merged);
    assert_eq!(drain(&mut queue), [heartbeat(1, 6, b"")]);
}

#[test]
fn merged_heartbeats_keep_their_context_until_a_newer_context_or_higher_term() {
    for (older, newer, expected) in [
        (
            heartbeat(2, 5, b"a"),
            heartbeat(2, 6, b""),
            heartbeat(2, 6, b"a"),
        ),
        (
            heartbeat(2, 5, b"a"),
            heartbeat(2, 6, b"b"),
            heartbeat(2, 6, b"b"),
        ),
        (
            heartbeat(2, 5, b""),
            heartbeat(2, 6, b"b"),
            heartbeat(2, 6, b"b"),
        ),
        (
            heartbeat(2, 5, b"a"),
            heartbeat(3, 6, b""),
            heartbeat(3, 6, b""),
        ),
        (
            heartbeat(2, 5, b"a"),
            heartbeat(1, 6, b"b"),
            heartbeat(2, 5, b"a"),
        ),
    ] {
        let mut queue = queue_with_bulk_limit(0);
        queue.push(older).unwrap();
        queue.push(newer).unwrap();
        assert_eq!(drain(&mut queue), [expected]);
    }
}

#[test]
fn heartbeats_and_heartbeat_responses_have_separate_slots() {
    let mut queue = queue_with_bulk_limit(0);
    queue.push(heartbeat(1, 0, b"x")).unwrap();
    queue
        .push(message(MessageType::HeartbeatResponse, 1))
        .unwrap();
    assert_eq!(queue.len(), 2);
}

#[test]
fn a_heartbeat_that_fits_no_slot_goes_to_the_control_queue() {
    let mut queue = queue_with_bulk_limit(0);
    let large: &[u8] = &[7; SLOT_BYTES_MAX];
    queue.push(heartbeat(1, 0, large)).unwrap();
    queue.push(heartbeat(1, 1, b"")).unwrap();
    let from_other_peer = Message {
        from: 9,
        ..heartbeat(1, 2, b"")
    };
    assert_eq!(
        queue.push(from_other_peer.clone()).unwrap_err().message,
        from_other_peer
    );
    let commits: Vec<u64> = drain(&mut queue).iter().map(|m| m.commit).collect();
    assert_eq!(commits, [1, 0]);
    queue.push(heartbeat(1, 1, b"")).unwrap();
    queue.push(from_other_peer.clone()).unwrap();
    assert_eq!(drain(&mut queue), [heartbeat(1, 1, b""), from_other_peer]);
}

#[test]
fn a_batch_is_bounded_and_never_empty() {
    let mut queue = PriorityQueue::new(Budget::default(), None);
    for index in 0..10 {
        queue.push(append(index, 1000)).unwrap();
    }
    let message_bytes = footprint(&append(0, 1000));
    let mut batch = Vec::new();
    assert_eq!(queue.drain(1, &mut batch), message_bytes);
    assert_eq!(
        queue.drain(2 * message_bytes, &mut batch),
        2 * message_bytes
    );
    assert_eq!(
        queue.drain(2 * message_bytes + 1, &mut batch),
        3 * message_bytes
    );
    assert_eq!(queue.bytes(), 4 * message_bytes);
    let indexes: Vec<u64> = batch.iter().map(|m| m.index).collect();
    assert_eq!(indexes, [0, 1, 2, 3, 4, 5]);
}

#[test]
fn queues_share_a_budget_and_release_their_reservations() {
    let message_bytes = footprint(&append(0, 100));
    let shared = SharedBudget::new(2 * message_bytes);
    let mut first = PriorityQueue::new(Budget::default(), Some(shared.clone()));
    let mut second = PriorityQueue::new(Budget::default(), Some(shared.clone()));
    first.push(append(1, 100)).unwrap();
    second.push(append(1, 100)).unwrap();
    let rejected = second.push(append(2, 100)).unwrap_err();
    assert_eq!(rejected.reason, DropReason::ProcessFull);
    second.push(heartbeat(1, 1, b"")).unwrap();
    assert_eq!(shared.used(), 2 * message_bytes);
    drain(&mut first);
    assert_eq!(shared.used(), message_bytes);
    let bytes = second.bytes();
    assert_eq!(second.clear(), Cleared { messages: 2, bytes });
    assert_eq!(shared.used(), 0);
    first.push(append(1, 100)).unwrap();
    drop(first);
    assert_eq!(shared.used(), 0);
}

#[test]
fn push_all_uses_the_same_budget_as_push() {
    let message_bytes = footprint(&append(0, 100));
    for (budget_bytes, accepted_count) in [
        (0, 1),
        (message_bytes, 1),
        (3 * message_bytes, 3),
        (3 * message_bytes + 1, 3),
        (usize::MAX, 5),
    ] {
        let shared = SharedBudget::new(budget_bytes);
        let mut queue = PriorityQueue::new(Budget::default(), Some(shared.clone()));
        let mut rejected = Vec::new();
        let queued = queue.push_all((0..5).map(|index| append(index, 100)), |not_queued| {
            assert_eq!(not_queued.reason, DropReason::ProcessFull);
            rejected.push(not_queued.message.index);
        });
        assert!(queued);
        assert_eq!(
            rejected,
            (accepted_count..5).collect::<Vec<u64>>(),
            "{budget_bytes}"
        );
        assert_eq!(
            shared.used(),
            accepted_count as usize * message_bytes,
            "{budget_bytes}"
        );
    }
}

#[test]
fn push_all_returns_whether_the_task_must_be_woken() {
    let mut queue = PriorityQueue::new(Budget::default(), None);
    let heartbeats = || [heartbeat(1, 1, b""), heartbeat(1, 2, b"")].into_iter();
    assert!(queue.push_all(heartbeats(), |_| unreachable!()));
    assert!(!queue.push_all(heartbeats(), |_| unreachable!()));
    assert_eq!(drain(&mut queue), [heartbeat(1, 2, b"")]);
}

#[test]
fn drop_reasons_have_distinct_labels() {
    let labels: std::collections::BTreeSet<_> = DropReason::ALL
        .iter()
        .map(|reason| reason.as_str())
        .collect();
    assert_eq!(labels.len(), DropReason::ALL.len());
}

#[test]
fn every_message_type_has_a_priority_class() {
    for number in 0..=24 {
        let message = Message {
            msg_type: number,
            ..Message::default()
        };
        let class = match number {
            8 => Class::Heartbeat,
            9 => Class::HeartbeatResponse,
            2 | 3 | 7 | 24 => Class::Bulk,
            _ => Class::Control,
        };
        assert_eq!(Class::of(&message), class, "{number}");
    }
}

#[test]
fn shrink_keeps_queued_messages_and_frees_spare_capacity() {
    let mut queue = PriorityQueue::new(Budget::default(), None);
    for index in 0..1000 {
        queue.push(message(MessageType::Append, index)).unwrap();
    }
    let mut drained = Vec::new();
    queue.drain(1, &mut drained);
    queue.shrink();
    assert!(queue.bulk.messages.capacity() >= 999);
    queue.drain(usize::MAX, &mut drained);
    queue.shrink();
    assert!(queue.bulk.messages.capacity() <= 2 * IDLE_QUEUE_CAPACITY);
    assert_eq!((drained.len(), queue.bytes()), (1000, 0));
}

#[test]
fn a_transfer_announcement_is_not_merged_and_its_response_follows_proposals() {
    let response = |context| Message {
        msg_type: MessageType::HeartbeatResponse as i32,
        ..heartbeat(1, 0, context)
    };
    let ordered = [
        heartbeat(1, 0, TRANSFER_ANNOUNCEMENT),
        message(MessageType::Propose, 0),
        response(TRANSFER_ANNOUNCEMENT),
    ];
    let overtaking = [heartbeat(1, 0, b"read"), response(b"read")];
    let mut queue = queue_with_bulk_limit(1 << 20);
    for message in ordered.iter().chain(&overtaking) {
        assert_eq!(queue.push(message.clone()).unwrap(), Pushed::Queued);
    }
    assert_eq!(drain(&mut queue), [&overtaking[..], &ordered].concat());
}
