//! Three raft-rs members built with `prost-codec` commit an entry that has a context. The same glue code works for any
//! fork.
//!
//! Run it with `cargo run` in this directory. Building `raft` with this codec requires `protoc` 3.

use std::{error::Error, time::Duration};

use prost::Message as _;
use raft::SnapshotStatus::{Failure, Finish};
use raft::{Config, RawNode, StateRole, eraftpb, storage::MemStorage};
use transport_http::{
    ClusterId, MemberId, Message, RaftEvent, SnapshotStatus, Transport, TransportConfig,
};

type Outcome = Result<(), Box<dyn Error>>;

// These two functions are the only glue code needed.

fn send(transport: &Transport, messages: Vec<eraftpb::Message>) -> Outcome {
    let convert = |message: &eraftpb::Message| Message::from_raft_rs_bytes(message.encode_to_vec());
    transport.send(messages.iter().map(convert).collect::<Result<_, _>>()?);
    Ok(())
}

fn step(node: &mut RawNode<MemStorage>, event: RaftEvent) -> Outcome {
    match event {
        RaftEvent::Message(m) => node.step(eraftpb::Message::decode(m.into_raft_rs_bytes()?)?)?,
        RaftEvent::Unreachable(id) => node.report_unreachable(id.0),
        RaftEvent::Snapshot(id, SnapshotStatus::Finish) => node.report_snapshot(id.0, Finish),
        RaftEvent::Snapshot(id, SnapshotStatus::Failure) => node.report_snapshot(id.0, Failure),
        _ => {}
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome {
    let mut members = Vec::new();
    let mut urls = Vec::new();
    for id in 1..=3 {
        let mut config = TransportConfig::new(MemberId(id), ClusterId(1));
        config.events_take_wrapped = true;
        let (transport, events) = Transport::start_with_events(config)?;
        urls.push([format!("http://{}", transport.listen("127.0.0.1:0").await?)]);
        let storage = MemStorage::new_with_conf_state((vec![1, 2, 3], vec![]));
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&Config::new(id), storage, &logger)?;
        members.push((transport, events, node, false));
    }
    for (transport, ..) in &members {
        for (id, urls) in (1..).zip(&urls) {
            transport.add_peer(MemberId(id), urls)?;
        }
    }
    for _ in 0..3000 {
        tokio::time::sleep(Duration::from_millis(20)).await;
        for (transport, events, node, has_context) in &mut members {
            while let Some(event) = events.try_recv() {
                // Raft sends a lost message again.
                step(node, event).unwrap_or_else(|error| eprintln!("dropped a message: {error}"));
            }
            node.tick();
            if node.raft.state == StateRole::Leader {
                node.propose("request 7".into(), "data".into())?;
            }
            let mut ready = node.ready();
            node.store().wl().append(ready.entries())?;
            node.store().wl().set_hardstate(node.raft.hard_state());
            send(transport, ready.take_messages())?;
            send(transport, ready.take_persisted_messages())?;
            let mut committed = ready.take_committed_entries();
            let mut light = node.advance(ready);
            send(transport, light.take_messages())?;
            committed.extend(light.take_committed_entries());
            node.advance_apply();
            *has_context |= committed.iter().any(|entry| entry.context == b"request 7");
        }
        if members.iter().all(|(.., has_context)| *has_context) {
            println!("all members have committed an entry with its context");
            return Ok(());
        }
    }
    Err("nothing was committed within a minute".into())
}
