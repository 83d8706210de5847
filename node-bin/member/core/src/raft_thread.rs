//! The dedicated thread that runs Raft and the peer connections.
//!
//! Anything that blocks this thread can cause an election, so [`RaftThread`] does not accept arbitrary tasks. Its
//! methods only start the transport, the Raft node and the peer port.
//!
//! Invariant: the thread never serves clients, reads the database or writes to disk. The transport delegates file
//! access and name resolution to blocking threads.

use std::{io, sync::Arc};

use node_config::Config;
use node_host::listen::{ListenError, Listeners, PeerListener, PeerNetwork};
use raft_node::{DurableLog, Node, NodeConfig};
use raft_node_runtime::RaftRuntime;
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
    readiness::ReadinessGate,
    server::RunningMember,
    state_machine::KvStateMachine,
};

/// A handle to the Raft thread. Dropping it cancels the thread's tasks and stops the thread.
pub struct RaftThread {
    runtime: RaftRuntime,
}

impl RaftThread {
    /// Starts the thread for a member on this network.
    ///
    /// # Errors
    /// Fails if the operating system cannot create the thread or its runtime.
    pub fn start(network: &PeerNetwork) -> io::Result<RaftThread> {
        let uses_sockets = network.accepted.is_none() || network.connector.uses_sockets();
        let runtime = RaftRuntime::start(uses_sockets)?;
        let handle = runtime.handle();
        handle.spawn(node_admission::offload::keep_blocking_thread(
            handle.clone(),
        ));
        Ok(RaftThread { runtime })
    }

    /// Binds all of a member's listeners, and registers the peer listeners with this thread.
    ///
    /// # Errors
    /// Fails if an address is in use or binding it is not permitted.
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
    /// Returns any error from [`Transport::start`].
    pub fn start_transport(
        &self,
        config: TransportConfig,
        inbound: Inbound,
    ) -> Result<PeerTransport, transport_http::StartError> {
        let _runtime_guard = self.runtime.handle().enter();
        Transport::start(config, Arc::new(inbound))
    }

    /// Starts the Raft node on this thread. The WAL and the state machine each get their own thread. A sole voter
    /// campaigns only when `gate` allows it.
    ///
    /// # Errors
    /// Returns any error from [`Node::start`].
    pub fn start_node(
        &self,
        config: NodeConfig,
        log: DurableLog,
        machine: KvStateMachine,
        transport: RaftTransport,
        leases: Arc<LeaseTimers>,
        gate: Arc<ReadinessGate>,
    ) -> Result<Node<ProposalResult>, raft_node::StartError> {
        let _runtime_guard = self.runtime.handle().enter();
        let may_campaign_alone = Box::new(move || gate.may_campaign_alone());
        let transport = Arc::new(LeaseTrackingTransport {
            transport,
            leases,
            may_campaign_alone,
        });
        // Many clients know only one member and cannot fail over. If the disk stalls for a few seconds, their requests
        // should therefore be delayed rather than fail, as in etcd.
        Node::start(config, log, machine, transport).inspect(Node::wait_while_behind)
    }

    /// Serves peer requests until `stop` is canceled, then stops the thread. Stop the node and the transport first.
    /// The thread's shutdown is tracked in `tasks`.
    pub fn serve(
        self,
        (member, security): (&Arc<RunningMember>, &PeerSecurity),
        extra_endpoints: Option<MoreEndpoints>,
        listeners: Vec<PeerListener>,
        tasks: &TaskTracker,
        stop: &CancellationToken,
    ) {
        let port_tasks = TaskTracker::new();
        security.serve_on(
            self.runtime.handle(),
            member,
            extra_endpoints,
            listeners,
            &port_tasks,
            stop,
        );
        let stop = stop.clone();
        // Spawn this on the current runtime, so that the thread does not outlive that runtime.
        tasks.spawn(async move {
            stop.cancelled().await;
            port_tasks.close();
            port_tasks.wait().await;
            self.runtime.shutdown().await;
        });
    }
}
