//! The fourth stage of startup: starts the transport and the Raft node.
//!
//! Invariant: the Raft node is the last thing that can fail to start, so a failed startup leaves no node running.

use std::{
    sync::{Arc, OnceLock},
    time::SystemTime,
};

use node_admission::offload::Offload;
use node_auth::{Authentication, passwords::Passwords};
use node_config::features;
use node_member_core::{
    lease_timers::LeaseTimers,
    peers::{
        inbound::{Inbound, PeerTransport},
        peer_client::PeerClient,
        raft_transport::RaftTransport,
        received_databases::ReceivedDatabases,
    },
    readiness::ReadinessGate,
    request::id::RequestIds,
    server::RunningMember,
    state_machine::{Followup, KvStateMachine, MAX_FOLLOWUPS, StateMachineOptions},
};
use node_telemetry::metrics::{Metrics, ServerMetrics};
use tokio::sync::{Notify, mpsc};

#[cfg(feature = "backup")]
use super::backup;
use super::{
    StartError,
    extensions::Extensions,
    ports::Ports,
    settings,
    storage::{Recovered, Storage},
};

/// Maximum number of idle HTTP connections to other members. Followers use them to forward every lease renewal to the
/// leader.
const MAX_IDLE_CONNECTIONS: usize = 16;

/// A member whose Raft node is running, but which does not serve its ports yet.
pub(super) struct Raft {
    pub member: Arc<RunningMember>,
    /// Follow-up work that the member performs after applying entries.
    pub followups: mpsc::Receiver<Followup>,
    pub recovered: Recovered,
    /// Queues every entry that the node applies, but sends nothing until it is run.
    #[cfg(feature = "backup")]
    pub backup_sender: Option<node_backup::Sender>,
}

impl Raft {
    pub(super) fn start(
        storage: Storage,
        metrics: &Metrics,
        ports: &Ports,
        extensions: &mut Extensions,
        gate: &Arc<ReadinessGate>,
    ) -> Result<Raft, StartError> {
        let recorder = metrics.recorder();
        let offload = Offload::start().map_err(StartError::Threads)?;
        #[cfg(feature = "backup")]
        let backup_sender = (extensions.backup.take())
            .map(|destination| backup::sender(&storage, destination, &recorder));

        // The transport starts first, and begins delivering messages once the node is stored in this cell.
        let node_cell = Arc::new(OnceLock::new());
        let inbound = Inbound {
            reader: storage.store.reader(),
            databases: received_databases(&storage),
            node: node_cell.clone(),
        };
        let databases = inbound.databases.clone();
        let transport = start_transport(&storage, metrics, ports, inbound)?;

        let Storage {
            log,
            store,
            recovered,
            ..
        } = storage;
        let Recovered { config, ids, .. } = &recovered;
        let reader = store.reader();
        let watch_hub = store.watch_hub();
        let (followup_sender, followups) = mpsc::channel(MAX_FOLLOWUPS);
        let leases = Arc::new(LeaseTimers::new(
            config.election_timeout(),
            config.features.in_effect(&features::LEASE_CHECKPOINT),
        ));
        let state_machine = KvStateMachine::new(
            store,
            StateMachineOptions {
                local: ids.node_id,
                version: config.highest_version(),
                warn_after: config.warning_apply_duration,
                drop_v2_data: config.drop_v2_data,
            },
            transport.clone(),
            databases,
            followup_sender,
            leases.clone(),
        )
        .with_tokens(extensions.tokens.clone());
        #[cfg(feature = "backup")]
        let state_machine =
            state_machine.with_observer(backup_sender.as_ref().map(backup::observer));
        let node = Arc::new(ports.raft_thread.start_node(
            settings::node_config(config, *ids, recorder.clone()),
            log.catch_up_by_size(!config.has_snapshot_catchup_entries),
            state_machine,
            RaftTransport {
                transport: transport.clone(),
                reader: reader.clone(),
            },
            leases.clone(),
            gate.clone(),
        )?);
        // Set only here, so it cannot fail.
        let _ = node_cell.set(Arc::downgrade(&node));

        let server_metrics =
            ServerMetrics::register(recorder, config.server_version, &config.features);
        server_metrics.identify(ids.node_id);
        let peer_client = transport.client().with_pool(MAX_IDLE_CONNECTIONS);
        let member = Arc::new(RunningMember {
            metrics: Arc::new(server_metrics),
            ids: *ids,
            peers: PeerClient::new(peer_client, Some(ids.cluster_id)),
            leases,
            config: config.clone(),
            node,
            reader,
            watch_hub,
            transport,
            offload,
            deadlines: Default::default(),
            authentication: Authentication {
                tokens: extensions.tokens.clone(),
                passwords: Passwords::new(config.bcrypt_cost, config.request_timeout()),
            },
            request_ids: RequestIds::new(ids.node_id, SystemTime::now()),
            leader_elected: parking_lot::Mutex::default(),
            cluster_version_changed: Notify::new(),
            data_version: recovered.data_version.into(),
        });
        Ok(Raft {
            member,
            followups,
            recovered,
            #[cfg(feature = "backup")]
            backup_sender,
        })
    }
}

/// Deletes the databases that were received with snapshots, except for one that has yet to be installed.
fn received_databases(storage: &Storage) -> Arc<ReceivedDatabases> {
    let databases = ReceivedDatabases::new(storage.recovered.config.snap_dir());
    let snapshot_metadata = storage
        .log
        .snapshot()
        .and_then(|snapshot| snapshot.metadata.as_ref());
    let snapshot_index = snapshot_metadata.map(|metadata| metadata.index);
    databases.remove_stale(snapshot_index.filter(|index| *index > storage.store.applied().0));
    Arc::new(databases)
}

fn start_transport(
    storage: &Storage,
    metrics: &Metrics,
    ports: &Ports,
    inbound: Inbound,
) -> Result<PeerTransport, StartError> {
    let Recovered { config, ids, .. } = &storage.recovered;
    let settings = settings::transport_config(
        config,
        *ids,
        &metrics.recorder(),
        &inbound,
        ports.security.connector(),
        ports.connection_limits.peers,
    );
    let transport = ports.raft_thread.start_transport(settings, inbound)?;
    metrics.leave_out(transport.stale_series());
    for (remote, urls) in &storage.remotes {
        transport.add_remote(*remote, urls)?;
    }
    Ok(transport)
}
