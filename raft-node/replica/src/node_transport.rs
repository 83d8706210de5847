//! The adapter between `raft-node` and `transport-http`, for programs that use these crates without [`Replica`](crate::Replica).

use std::{
    fmt,
    sync::{Arc, OnceLock, Weak},
};

use raft_node::{
    DurableLog, Leadership, MemberId, Message, Node, NodeConfig, Snapshot, StateMachine,
};
use raft_node_runtime::{NodeAdapter, send_snapshot};
use transport_core::handshake::Membership;
use transport_http::{
    ProcessError, Raft, SnapshotSource, SnapshotStatus, Transport, TransportConfig, TryProcess,
};

/// Runs a `raft-node` [`Node`] on a `transport-http` [`Transport`]. `R` is the state machine's response type.
///
/// Use this if you need your own entry format or storage. See `node-bin/examples/replicated_store.rs` for a complete
/// program.
///
/// ```
/// use std::{error::Error, sync::Arc};
/// use raft_node::{DurableLog, MemberId, Node, NodeConfig, StateMachine};
/// use raft_node_replica::NodeTransport;
/// use transport_http::TransportConfig;
///
/// /// Spawn this on a `RaftRuntime`, so that application tasks cannot delay raft.
/// async fn start<S: StateMachine<Image = ()>>(
///     config: NodeConfig,
///     log: DurableLog,
///     machine: S,
/// ) -> Result<Arc<Node<S::Response>>, Box<dyn Error + Send + Sync>> {
///     // A snapshot without an image has no file to check.
///     let check = |_: &_| Ok::<_, String>(());
///     let transport = NodeTransport::start(TransportConfig::new(config.id, config.cluster_id), check)?;
///     let peers = transport.peers();
///     peers.add_peer(MemberId(2), &["http://10.0.0.2:2380".into()])?;
///     let node = transport.start_node(config, log, machine)?;
///     peers.listen("0.0.0.0:2380").await?;
///     Ok(node)
/// }
/// ```
pub struct NodeTransport<R: Send + 'static> {
    peers: Transport<NodeReceiver<R>>,
    receiver: Arc<NodeReceiver<R>>,
}

impl<R: Send + 'static> NodeTransport<R> {
    /// Starts a transport with no peers on the current runtime. It rejects messages until its node is running.
    ///
    /// `check` runs on a blocking thread before a received snapshot is passed to raft. It must fail if the
    /// [sink](TransportConfig::snapshot_sink) does not hold a valid image (the snapshot's body) for that snapshot. If
    /// `check` fails, the leader simply sends another snapshot. A later failure in [`StateMachine::install`], by
    /// contrast, is fatal to the node.
    pub fn start<E: fmt::Display>(
        mut config: TransportConfig,
        check: impl Fn(&Snapshot) -> Result<(), E> + Send + Sync + 'static,
    ) -> Result<Self, transport_http::StartError> {
        config.merges_posted_appends = true;
        let to_process_error = |error: E| ProcessError::Dropped(error.to_string());
        let receiver = Arc::new(NodeReceiver {
            node: OnceLock::new(),
            check: Arc::new(move |snapshot| check(snapshot).map_err(to_process_error)),
        });
        let peers = Transport::start(config, Arc::clone(&receiver))?;
        Ok(NodeTransport { peers, receiver })
    }

    /// Returns a handle to the transport. Use it to start listening, to add and remove peers as the state machine's
    /// membership changes, and to stop the transport after the node has stopped.
    pub fn peers(&self) -> Transport<NodeReceiver<R>> {
        self.peers.clone()
    }

    /// Like [`Node::start`]. The node receives messages only while the returned `Arc` is alive, so clone the `Arc`
    /// rather than the node inside it.
    pub fn start_node<S>(
        self,
        config: NodeConfig,
        log: DurableLog,
        machine: S,
    ) -> Result<Arc<Node<R>>, raft_node::StartError>
    where
        S: StateMachine<Response = R, Image: SnapshotSource>,
    {
        let sender = Arc::new(NodeSender(self.peers));
        let node = Arc::new(Node::start(config, log, machine, sender)?);
        self.receiver.node.get_or_init(|| Arc::downgrade(&node));
        Ok(node)
    }
}

type SnapshotCheck = Arc<dyn Fn(&Snapshot) -> Result<(), ProcessError> + Send + Sync>;

/// The [`Raft`] implementation behind a [`NodeTransport`]. It forwards messages and delivery reports to the node.
pub struct NodeReceiver<R> {
    /// A weak reference, because the node owns the transport, which owns this receiver.
    node: OnceLock<Weak<Node<R>>>,
    check: SnapshotCheck,
}

impl<R: Send + 'static> Raft for NodeReceiver<R> {
    async fn process(&self, message: Message) -> Result<(), ProcessError> {
        let node = NodeAdapter(&self.node);
        node.process(message, &self.check, |check, snapshot, _| check(snapshot))
            .await
    }

    fn try_process(&self, message: Message) -> TryProcess {
        NodeAdapter(&self.node).try_process(message)
    }

    fn is_id_removed(&self, _: MemberId) -> bool {
        // The transport already tracks the members passed to `remove_member`.
        false
    }

    fn report_unreachable(&self, id: MemberId) {
        NodeAdapter(&self.node).report_unreachable(id);
    }

    fn report_refused(&self, id: MemberId) {
        NodeAdapter(&self.node).report_refused(id);
    }

    fn report_snapshot(&self, id: MemberId, status: SnapshotStatus) {
        NodeAdapter(&self.node).report_snapshot(id, status);
    }
}

struct NodeSender<R: Send + 'static>(Transport<NodeReceiver<R>>);

impl<R: Send + 'static, I: SnapshotSource> raft_node::Transport<I> for NodeSender<R> {
    fn send(&self, messages: Vec<Message>) {
        self.0.send(messages);
    }

    fn send_snapshot(&self, message: Message, image: I) {
        send_snapshot(&self.0, message, image);
    }

    fn leadership(&self, leadership: Leadership) {
        self.0.set_leader(leadership.term, leadership.leader);
    }

    fn carries_commit_term(&self) -> bool {
        true
    }

    fn continues_snapshots(&self) -> bool {
        true
    }

    fn is_removed(&self, id: MemberId) -> bool {
        self.0.is_removed(id)
    }
}
