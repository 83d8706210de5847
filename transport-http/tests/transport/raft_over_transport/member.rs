//! A member: a node of the `raft` crate, its transport, and a peer port that can close and open again.

use std::{collections::BTreeSet, time::Duration};

use http::Response;
use raft::{RawNode, eraftpb::Entry, storage::MemStorage};
use tokio::{
    net::TcpListener,
    sync::{mpsc, watch},
    task::JoinHandle,
    time::{MissedTickBehavior, interval},
};
use tokio_util::sync::CancellationToken;
use transport_core::{ClusterId, MemberId};
use transport_http::{
    PeerBody, RaftEvent, RaftEvents, StepError, Transport, TransportConfig, serve_peers,
};

pub(crate) const MEMBERS: [u64; 3] = [1, 2, 3];
pub(crate) const TICK: Duration = Duration::from_millis(20);
pub(crate) const ELECTION_TICKS: u32 = 10;

/// The visible state of a member.
#[derive(Clone, Default)]
pub(crate) struct View {
    pub leader: u64,
    pub applied: BTreeSet<u64>,
}

/// The handle of a running member.
pub(crate) struct Member {
    pub id: u64,
    pub transport: Transport,
    pub proposals: mpsc::Sender<u64>,
    pub view: watch::Receiver<View>,
    node: JoinHandle<()>,
    listener: std::net::TcpListener,
    port: Option<(CancellationToken, JoinHandle<()>)>,
}

impl Member {
    pub(crate) async fn start(id: u64) -> Member {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut config = TransportConfig::new(MemberId(id), ClusterId(0xfeed));
        config.read_timeout = Duration::from_secs(1);
        let (transport, events) = Transport::start_with_events(config).unwrap();
        let (proposals, proposals_rx) = mpsc::channel(1024);
        let (view, view_rx) = watch::channel(View::default());
        let node = Node {
            raft: raft_node(id),
            transport: transport.clone(),
            view,
        };
        let mut member = Member {
            id,
            transport,
            proposals,
            view: view_rx,
            node: tokio::spawn(node.run(events, proposals_rx)),
            listener: listener.into_std().unwrap(),
            port: None,
        };
        member.open_port();
        member
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.listener.local_addr().unwrap())
    }

    pub(crate) fn open_port(&mut self) {
        let listener = TcpListener::from_std(self.listener.try_clone().unwrap()).unwrap();
        let close_token = CancellationToken::new();
        let fallback = |_| async { Response::new(PeerBody::empty()) };
        let transport = self.transport.clone();
        let shutdown = close_token.clone();
        let server_task = tokio::spawn(serve_peers(listener, transport, fallback, shutdown));
        self.port = Some((close_token, server_task));
    }

    /// Closes all connections that the other members have opened, and so the streams that carry this member's messages.
    pub(crate) async fn close_port(&mut self) {
        if let Some((close_token, server_task)) = self.port.take() {
            close_token.cancel();
            server_task.await.unwrap();
        }
    }

    pub(crate) async fn stop(mut self) {
        self.transport.stop().await;
        // The node exits on its own once the event channel closes.
        self.node.await.unwrap();
        if let Some((close_token, server_task)) = self.port.take() {
            close_token.cancel();
            server_task.await.unwrap();
        }
    }
}

pub(crate) fn raft_node(id: u64) -> RawNode<MemStorage> {
    let config = raft::Config {
        id,
        election_tick: ELECTION_TICKS as usize,
        heartbeat_tick: 2,
        max_size_per_msg: 1 << 20,
        max_inflight_msgs: 256,
        check_quorum: true,
        pre_vote: true,
        ..raft::Config::default()
    };
    let storage = MemStorage::new_with_conf_state((MEMBERS.to_vec(), vec![]));
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    RawNode::new(&config, storage, &logger).unwrap()
}

/// The task that owns a raft node.
struct Node {
    raft: RawNode<MemStorage>,
    transport: Transport,
    view: watch::Sender<View>,
}

impl Node {
    async fn run(mut self, mut events: RaftEvents, mut proposals_rx: mpsc::Receiver<u64>) {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticks.tick() => { self.raft.tick(); }
                Some(number) = proposals_rx.recv() => self.propose(number),
                event = events.recv() => match event {
                    Some(event) => self.step(event),
                    None => return,
                },
            }
            // Drains everything pending before the next Ready, so that one append contains many proposals.
            while let Some(event) = events.try_recv() {
                self.step(event);
            }
            while let Ok(number) = proposals_rx.try_recv() {
                self.propose(number);
            }
            self.handle_ready();
        }
    }

    /// Raft may reject a message, but the conversion must succeed.
    fn step(&mut self, event: RaftEvent) {
        let result = event.step(&mut self.raft);
        assert!(!matches!(result, Err(StepError::Unknown(_))), "{result:?}");
    }

    /// If this member is not the leader, the proposal may be lost. The proposer then tries again.
    fn propose(&mut self, number: u64) {
        let _ = self.raft.propose(Vec::new(), number.to_be_bytes().to_vec());
    }

    fn handle_ready(&mut self) {
        while self.raft.has_ready() {
            let mut ready = self.raft.ready();
            self.transport.send_raft(ready.take_messages()).unwrap();
            self.apply(&ready.take_committed_entries());
            let storage = self.raft.store().clone();
            storage.wl().append(ready.entries()).unwrap();
            if let Some(state) = ready.hs() {
                storage.wl().set_hardstate(state.clone());
            }
            // These messages must wait until the entries above are durable. In memory, they are.
            let persisted_messages = ready.take_persisted_messages();
            self.transport.send_raft(persisted_messages).unwrap();
            let mut light_ready = self.raft.advance(ready);
            if let Some(commit) = light_ready.commit_index() {
                storage.wl().mut_hard_state().set_commit(commit);
            }
            self.transport
                .send_raft(light_ready.take_messages())
                .unwrap();
            self.apply(&light_ready.take_committed_entries());
            self.raft.advance_apply();
        }
        let leader = self.raft.raft.leader_id;
        self.view
            .send_if_modified(|view| std::mem::replace(&mut view.leader, leader) != leader);
    }

    fn apply(&self, entries: &[Entry]) {
        let numbers: Vec<u64> = entries
            .iter()
            .filter_map(|entry| Some(u64::from_be_bytes(entry.data.as_ref().try_into().ok()?)))
            .collect();
        if !numbers.is_empty() {
            self.view.send_modify(|view| view.applied.extend(numbers));
        }
    }
}
