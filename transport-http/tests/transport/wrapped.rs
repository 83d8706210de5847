//! raft-rs messages with fields that etcd does not have.

use proptest::{collection::vec, option, prelude::*};
use protobuf::{Message as _, ProtobufEnum};
use raft::eraftpb;
use transport_core::raftpb::{MessageType, encode_message};
use transport_http::{
    MemberId, Message, RaftEvent, RaftEvents, SnapshotStatus, Transport, TransportConfig,
};

use crate::common::{
    CLUSTER, Member, Report, append, long_timeouts, message,
    raw::{RawConnection, encode_response, fake_peer, request},
    start_pair, with_timeout,
};

/// Often zero, so that many messages need no wrapping.
fn number() -> impl Strategy<Value = u64> {
    prop_oneof![5 => Just(0), 1 => 1..3_u64, 1 => any::<u64>()]
}

fn bytes() -> impl Strategy<Value = bytes::Bytes> {
    prop_oneof![4 => Just(vec![]), 2 => vec(any::<u8>(), 1..9), 1 => Just(vec![7; 5000])]
        .prop_map(Into::into)
}

prop_compose! {
    fn entries()(kind in 0..3, term in number(), index in number(), data in bytes(), context in bytes(), sync_log in any::<bool>())
    -> eraftpb::Entry {
        let entry_type = ProtobufEnum::from_i32(kind).unwrap();
        let (unknown_fields, cached_size) = Default::default();
        eraftpb::Entry { entry_type, term, index, data, context, sync_log, unknown_fields, cached_size }
    }
}

prop_compose! {
    fn snapshots()(data in bytes(), index in 1_u64.., term in number(), ids in vec(vec(number(), 0..3), 4), auto_leave in any::<bool>())
    -> eraftpb::Snapshot {
        let [voters, learners, voters_outgoing, learners_next] = ids.try_into().unwrap();
        let state = eraftpb::ConfState { voters, learners, voters_outgoing, learners_next, auto_leave, ..Default::default() };
        let metadata = eraftpb::SnapshotMetadata { conf_state: Some(state).into(), index, term, ..Default::default() };
        eraftpb::Snapshot { data, metadata: Some(metadata).into(), ..Default::default() }
    }
}

prop_compose! {
    /// Any message that raft-rs may send from member 1 to member 2. It names each field, so a new one fails the build.
    fn messages()(
        kind in prop_oneof![2..=9, 13..=18, Just(3)], numbers in vec(number(), 9), entries in vec(entries(), 0..3),
        snapshot in option::weighted(0.2, snapshots()), reject in any::<bool>(), context in bytes(),
    ) -> eraftpb::Message {
        let [term, log_term, index, commit, commit_term, request_snapshot, reject_hint, deprecated_priority, priority] =
            numbers.try_into().unwrap();
        eraftpb::Message {
            msg_type: ProtobufEnum::from_i32(kind).unwrap(), from: 1, to: 2, entries: entries.into(), snapshot: snapshot.into(),
            term, log_term, index, commit, commit_term, request_snapshot, reject, reject_hint, context, deprecated_priority,
            priority: priority as i64, unknown_fields: Default::default(), cached_size: Default::default(),
        }
    }
}

fn without_hints(mut message: eraftpb::Message) -> eraftpb::Message {
    let is_vote = matches!(message.msg_type.value(), 5 | 6 | 17 | 18);
    // raft-rs never produces these combinations.
    if !is_vote || message.reject_hint != 0 || message.commit_term >= 1 << 48 {
        message.commit_term = 0;
    }
    message.entries.iter_mut().for_each(|e| e.sync_log = false);
    message
}

fn wrapped(message: Message) -> Message {
    let priority = 3;
    Message::from_raft_rs(eraftpb::Message {
        priority,
        ..message.try_into().unwrap()
    })
}

/// A peer of `sender` that accepts wrapped messages. It either opens streams, or lets the sender use its pipeline.
async fn start_receiver(id: u64, sender: &Member, has_streams: bool) -> RaftEvents {
    let mut config = TransportConfig::new(MemberId(id), CLUSTER);
    long_timeouts(&mut config);
    let (transport, events) = Transport::start_with_events(config).unwrap();
    sender.add_peer_at_port(id, transport.listen("127.0.0.1:0").await.unwrap().port());
    if has_streams {
        transport.add_peer(sender.id, &sender.urls()).unwrap();
        // Each stream begins with a link heartbeat of two bytes.
        let sent_bytes_metric = format!("etcd_network_peer_sent_bytes_total{{To={id}}}");
        sender
            .recorder
            .wait_until(&sent_bytes_metric, |bytes| bytes >= 4.0)
            .await;
    }
    events
}

async fn next_message(events: &mut RaftEvents) -> Message {
    loop {
        if let RaftEvent::Message(message) = with_timeout("a message", events.recv()).await.unwrap()
        {
            return message;
        }
    }
}

#[test]
fn every_message_arrives_unchanged_over_streams_and_the_pipeline() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    for has_streams in [true, false] {
        let sender = runtime.block_on(Member::start_with(1, long_timeouts));
        let events =
            std::cell::RefCell::new(runtime.block_on(start_receiver(2, &sender, has_streams)));
        proptest!(|(sent in messages())| {
            let converted = Message::from_raft_rs(sent.clone());
            prop_assert_eq!(&Message::from_raft_rs_bytes(sent.write_to_bytes()?)?, &converted);
            if let (Ok(etcd_message), 0, 0) = (Message::try_from(sent.clone()), sent.deprecated_priority, sent.commit_term) {
                prop_assert_eq!(etcd_message, converted);
            }
            sender.transport.send_raft(vec![sent.clone()])?;
            let received = runtime.block_on(next_message(&mut events.borrow_mut()));
            let parsed = eraftpb::Message::parse_from_bytes(&received.clone().into_raft_rs_bytes()?)?;
            let sent = without_hints(sent);
            prop_assert_eq!(&without_hints(parsed), &sent);
            prop_assert_eq!(without_hints(received.try_into()?), sent);
        });
    }
}

#[tokio::test]
async fn appends_keep_their_order_and_only_peers_that_opted_in_get_wrapped_ones() {
    let (mut sender, mut other) = start_pair().await;
    let mut events = start_receiver(3, &sender, true).await;
    let nth_append = |to, index| match index % 3 {
        0 => wrapped(append(1, to, index, 9)),
        _ => append(1, to, index, 9),
    };
    let messages = (1..=100).flat_map(|index| [nth_append(2, index), nth_append(3, index)]);
    sender.transport.send(messages.collect());
    for index in 1..=100 {
        assert_eq!(next_message(&mut events).await, nth_append(3, index));
        if index % 3 != 0 {
            assert_eq!(other.next_message().await, nth_append(2, index));
        }
    }
    assert_eq!(sender.next_report().await, Report::Unreachable(other.id));
    let receive_failures = "etcd_network_peer_received_failures_total{From=1}";
    assert_eq!(
        other.metric(receive_failures),
        0.0,
        "none has left the sender"
    );
}

#[tokio::test]
async fn the_pipeline_probes_for_wrapping_support_first_and_after_a_failure() {
    let mut sender = Member::start(1).await;
    let (listener, urls) = fake_peer().await;
    sender.transport.add_remote(MemberId(2), &urls).unwrap();
    let expect_request = async |start: &str, status: &str, headers: &str| {
        let mut raw = RawConnection::accept(&listener).await;
        let head = raw.read_head().await.unwrap();
        assert_eq!(head.start_line, format!("{start} HTTP/1.1"));
        raw.read_body(&head).await;
        raw.write(encode_response(
            status,
            &format!("Connection: close\r\n{headers}"),
            "",
        ))
        .await;
    };
    let vote = message(MessageType::RequestVote, 1, 2);
    sender.send(wrapped(vote.clone()));
    expect_request(
        "GET /raft/wrapped",
        "204 No Content",
        "X-Raft-Wrapped: raft-rs\r\n",
    )
    .await;
    // An etcd member has replaced the peer.
    expect_request("POST /raft/wrapped", "404 Not Found", "").await;
    assert_eq!(sender.next_report().await, Report::Unreachable(MemberId(2)));

    sender.send(wrapped(message(MessageType::Snapshot, 1, 2)));
    expect_request("GET /raft/wrapped", "404 Not Found", "").await;
    assert_eq!(sender.next_report().await, Report::Unreachable(MemberId(2)));
    sender
        .expect_snapshot_report(2, SnapshotStatus::Failure)
        .await;
    sender.send(vote);
    expect_request("POST /raft", "204 No Content", "").await;
}

#[tokio::test]
async fn a_raft_that_has_not_opted_in_never_gets_a_wrapped_message() {
    let mut member = Member::start(2).await;
    let mut body = bytes::BytesMut::new();
    encode_message(&wrapped(append(1, 2, 1, 9)), &mut body);
    for (path, status) in [("/raft/wrapped", 404), ("/raft", 204)] {
        let mut raw = RawConnection::connect(member.address).await;
        let head = request("POST", path, &[("Content-Length", &body.len().to_string())]);
        raw.write([head.as_bytes(), &body].concat()).await;
        assert_eq!(raw.read_head().await.unwrap().status(), status);
    }
    assert!(member.messages.try_recv().is_err());
}

/// A leader's raft-rs parses each proposed change with rust-protobuf. `SECURITY.md` relies on this for RUSTSEC-2024-0437.
#[test]
fn nested_groups_do_not_overflow_the_stack_of_rust_protobuf() {
    // Each byte begins a group in the unknown field 15.
    assert!(eraftpb::ConfChange::parse_from_bytes(&vec![0x7b; 1 << 20]).is_err());
}
