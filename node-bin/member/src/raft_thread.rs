//! The thread that runs raft and the sockets to the other members.
//!
//! Whatever blocks this thread can cost an election. So [`RaftThread`] takes no task from outside: its methods start the
//! transport, the raft node and the peer port, and nothing else gets there.
//!
//! Invariant: the thread serves no client, reads no database, and writes to no disk. Where the transport needs files or
//! names, it waits for a blocking thread.

use std::{io, sync::Arc};

use node_config::Config;
use node_host::listen::{ListenError, Listeners, PeerListener, PeerNetwork};
use raft_node::{DurableLog, Node, NodeConfig};
use raft_node_replica::RaftRuntime;
use tokio::sync::mpsc;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use transport_http::{Transport, TransportConfig, net::Accepted};

use crate::{
    error::ProposalResult,
    lease_timers::LeaseTimers,
    peer_port::{MoreEndpoints, PeerSecurity},
    peers::{
        inbound::{Inbound, PeerTransport},
        raft_transport::{LeaseTrackingTransport, RaftTransport},
    },
    server::RunningMember,
    state_machine::KvStateMachine,
};

/// The thread. When this is dropped, the thread drops its tasks and ends.
pub struct RaftThread {
    runtime: RaftRuntime,
}

impl RaftThread {
    /// Starts the thread for a member on this network.
    ///
    /// # Errors
    /// Those of the system.
    pub fn start(network: &PeerNetwork) -> io::Result<RaftThread> {
        let uses_sockets = network.accepted.is_none() || network.connector.uses_sockets();
        let runtime = RaftRuntime::start(uses_sockets)?;
        Ok(RaftThread { runtime })
    }

    /// Binds all sockets of a member. This thread watches those for other members.
    ///
    /// # Errors
    /// An address is in use or not allowed.
    pub fn bind(
        &self,
        config: &Config,
        accepted: Option<mpsc::Receiver<Accepted>>,
    ) -> Result<Listeners, ListenError> {
        Listeners::bind_with_peers_on(self.runtime.handle(), config, accepted)
    }

    /// Starts the transport, with its connections on this thread.
    ///
    /// # Errors
    /// Those of [`Transport::start`].
    pub fn start_transport(
        &self,
        config: TransportConfig,
        inbound: Inbound,
    ) -> Result<PeerTransport, transport_http::StartError> {
        let _here = self.runtime.handle().enter();
        Transport::start(config, Arc::new(inbound))
    }

    /// Starts the raft node, with raft on this thread. The log and the state machine get threads of their own.
    ///
    /// # Errors
    /// Those of [`Node::start`].
    pub fn start_node(
        &self,
        config: NodeConfig,
        log: DurableLog,
        machine: KvStateMachine,
        transport: RaftTransport,
        leases: Arc<LeaseTimers>,
    ) -> Result<Node<ProposalResult>, raft_node::StartError> {
        let _here = self.runtime.handle().enter();
        let transport = Arc::new(LeaseTrackingTransport { transport, leases });
        // Many clients know only one member. A disk that stalls for seconds must only delay them, as in Go.
        Node::start(config, log, machine, transport).inspect(Node::let_callers_wait)
    }

    /// Serves the other members until `stop`, and then ends the thread. Stop the node and the transport first. `tasks`
    /// waits for that end.
    pub fn serve(
        self,
        (member, security): (&Arc<RunningMember>, &PeerSecurity),
        more: Option<MoreEndpoints>,
        listeners: Vec<PeerListener>,
        tasks: &TaskTracker,
        stop: &CancellationToken,
    ) {
        let port = TaskTracker::new();
        security.serve_on(
            self.runtime.handle(),
            (member, more),
            listeners,
            &port,
            stop,
        );
        let stop = stop.clone();
        // On the caller's runtime, so that the thread does not outlive it.
        tasks.spawn(async move {
            stop.cancelled().await;
            port.close();
            port.wait().await;
            self.runtime.end().await;
        });
    }
}
