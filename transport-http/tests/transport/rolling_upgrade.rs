//! The guide's recipe for switching transports in a running cluster.

use std::{assert_matches, sync::Arc};

use raft::eraftpb;
use transport_http::{
    LinkEvent, MemberId, Message, Transport, TransportConfig, net::memory::MemoryNetwork,
};

use crate::common::{CLUSTER, append, memory::start_member, with_timeout};

/// Sends messages to upgraded members, and returns the rest for the old transport.
fn send_or_return(transport: &Transport, messages: Vec<eraftpb::Message>) -> Vec<eraftpb::Message> {
    let is_upgraded =
        |message: &eraftpb::Message| transport.active_since(MemberId(message.to)).is_some();
    let (new, old): (Vec<_>, Vec<_>) = messages.into_iter().partition(is_upgraded);
    transport.send(new.into_iter().map(Message::from_raft_rs).collect());
    old
}

#[tokio::test(start_paused = true)]
async fn messages_are_sent_only_while_the_peer_is_upgraded_and_returned_otherwise() {
    let net = MemoryNetwork::default();
    let mut config = TransportConfig::new(MemberId(1), CLUSTER);
    config.connector = Arc::new(net.clone());
    let (transport, _events) = Transport::start_with_events(config).unwrap();
    let mut links = transport.link_events();
    transport
        .add_peer(MemberId(2), &["http://127.0.0.1:2".into()])
        .unwrap();
    let send = |index| send_or_return(&transport, vec![append(1, 2, index, 9).try_into().unwrap()]);
    assert_eq!(send(1).len(), 1);

    let mut upgraded = start_member(&net, 2);
    upgraded.add_peer_at_port(1, 1);
    assert_eq!(
        with_timeout("the upgrade", links.recv()).await,
        Some(LinkEvent::Up(upgraded.id))
    );
    assert_eq!(send(2), []);
    assert_eq!(upgraded.next_message().await, append(1, 2, 2, 9));

    upgraded.stop().await;
    let event = with_timeout("the rollback", links.recv()).await;
    assert_matches!(event, Some(LinkEvent::Down { .. }));
    assert_eq!(send(3).len(), 1);
}
