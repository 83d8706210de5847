//! Starts a member from its configuration, and stops it.
//!
//! The startup order matches etcd's (etcd: server/embed/etcd.go, etcdserver/server.go `NewServer`): sockets, WAL,
//! store, transport and Raft node. Clients are served once the member has published its attributes.
//!
//! Invariant: everything that was started is stopped and joined in reverse order.

mod backup;
mod certificates;
mod error;
pub(crate) mod failure_log;
mod probes;
mod running;
mod settings;
mod stop;
mod store;
mod version;

use std::{
    fs,
    sync::{Arc, OnceLock},
    time::{Duration, Instant, SystemTime},
};

use kvstore::{Store, Stored};
use node_admission::offload::Offload;
use node_api::client_urls::ClientUrls;
use node_auth::{Authentication, Tokens, passwords::Passwords};
use node_config::{Audience, Config, discovery::Discovery};
use node_console::Console;
use node_host::{
    listen::{Listeners, PeerNetwork},
    open_files::ConnectionShares,
    tls,
};
use node_lifecycle::Start;
use node_member_core::{
    bootstrap::{
        boot::{self, Boot, BootError},
        lost_data,
        plan::StartPlan,
    },
    error::ProposalResult,
    lease_timers::LeaseTimers,
    peer_port::PeerSecurity,
    peers::{
        inbound::{Inbound, PeerTransport},
        peer_client::PeerClient,
        raft_transport::RaftTransport,
        received_databases::ReceivedDatabases,
    },
    raft_thread::RaftThread,
    readiness::ReadinessGate,
    request::id::RequestIds,
    server::RunningMember,
    state_machine::{EntryObserver, FOLLOWUPS_MAX, Followup, KvStateMachine, StateMachineOptions},
};
use node_telemetry::{
    log::starting,
    metrics::{Metrics, ServerMetrics, SharedRecorder},
    traces::Exporter,
};
use node_upkeep::{corruption, tasks::Ended, versions};
use raft_node::{DurableLog, DurableLogError, Node};
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use transport_core::MemberId;
use transport_http::{client::Client, tls::Tls};

use self::running::Origin;
pub(crate) use self::{error::LaunchError, probes::EarlyProbes};
pub use self::{
    error::{EmbedError, StartError},
    running::Running,
};

/// Maximum number of idle HTTP connections to other members. Followers use them to forward every lease renewal to the
/// leader.
const KEPT_CONNECTIONS_MAX: usize = 16;
/// Timeout for a graceful shutdown, after which the process exits anyway.
pub const STOP_MAX: Duration = Duration::from_secs(15);

/// Sockets for members and clients, with their TLS and connection limits.
struct Ports {
    raft_thread: RaftThread,
    listeners: Listeners,
    shares: ConnectionShares,
    security: PeerSecurity,
    client_tls: Option<Tls>,
}

/// Starts a member. Returns once the Raft node is running, which may be before the member has joined its cluster.
pub async fn start(config: Config, metrics: Metrics) -> Result<Running, StartError> {
    start_on(config, metrics, PeerNetwork::default()).await
}

/// Like [`start`], but uses a custom network for peer traffic.
pub async fn start_on(
    config: Config,
    metrics: Metrics,
    network: PeerNetwork,
) -> Result<Running, StartError> {
    let start = Start::unsupervised(&config);
    let launched = launch(config, metrics, network, start, EarlyProbes::Wait).await;
    launched.map_err(LaunchError::into_released)
}

/// Like [`start_on`], but follows a plan, and returns the more precise internal error type.
pub(crate) async fn launch(
    config: Config,
    metrics: Metrics,
    network: PeerNetwork,
    start: Start,
    early: EarlyProbes,
) -> Result<Running, LaunchError> {
    // Set the commit here, because `main` does not run for an embedded member.
    node_config::version::set_commit(env!("NODE_BIN_COMMIT"));
    let config = Arc::new(config);
    let recorder = metrics.recorder();
    let shares = ConnectionShares::current()?;
    starting::configuring(&config, config.member_dir().exists());
    let raft_thread = RaftThread::start(&network).map_err(StartError::Threads)?;
    let listeners = raft_thread.bind(&config, network.accepted)?;
    let security = PeerSecurity::load(&config, &recorder, network.connector)
        .inspect_err(|error| failure_log::tls(&config, Audience::Peers, error))?;
    let client_tls = tls::load(&config, Audience::Clients, &recorder)
        .inspect_err(|error| failure_log::tls(&config, Audience::Clients, error))?;
    let ports = Ports {
        raft_thread,
        listeners,
        shares,
        security,
        client_tls,
    };
    let probes = probes::serve(early, &config, &ports, &metrics);
    let mut new_dirs = vec![
        config.snap_dir(),
        config.member_dir(),
        config.data_dir.clone(),
    ];
    new_dirs.retain(|dir| dir.symlink_metadata().is_err());
    let launched = tokio::select! {
        biased;
        launched = Box::pin(launch_on(ports, config, metrics, start)) => launched,
        never = probes => match never {},
    };
    if launched.is_err() {
        // An empty directory would get in the way of a restore, or of moving the original files back.
        for dir in new_dirs {
            // This fails, as it should, if the directory has any contents.
            let _ = fs::remove_dir(dir);
        }
    }
    launched
}

/// Opens the WAL and the store, and starts the member on `ports`.
async fn launch_on(
    ports: Ports,
    config: Arc<Config>,
    metrics: Metrics,
    Start { mode, plan, gate }: Start,
) -> Result<Running, LaunchError> {
    let recorder = metrics.recorder();
    let tokens = Arc::new(Tokens::new(&config.auth_token, config.auth_token_ttl)?);

    let exporter = config
        .tracing
        .as_ref()
        .map(|tracing| Exporter::new(tracing, &recorder));
    let exporter = exporter.transpose().map_err(StartError::Collector)?;

    let options = settings::log_options(&config, recorder.clone());
    let is_initialized = DurableLog::exists(&options)?;
    let destination = backup::destination(&config).map_err(LaunchError::Backup)?;
    if let Some(Discovery::Unusable(flag, reason)) = config.discovery
        && !is_initialized
        && plan == StartPlan::ByFlags
    {
        return Err(StartError::Discovery(flag, reason).into());
    }
    starting::starting(&config, is_initialized);
    let client = Client::over(ports.security.connector(), config.peer_dial_timeout());
    let peers = PeerClient::new(client.clone(), None);
    store::check_log(&config, &plan, &options)?;
    let Boot {
        log,
        restarted,
        remotes,
    } = boot::boot_with(&config, &plan, &options, &peers)
        .await
        .map_err(StartError::of_boot)?;
    let metadata = log.metadata();
    let (id, cluster_id) = (metadata.node_id, metadata.cluster_id);
    let check_marker = || {
        lost_data::check(&config, id)
            .map_err(|lost| BootError::Log(DurableLogError::Lost(lost.to_string())))
    };
    if !config.force_new_cluster {
        check_marker()?;
    }
    // No leader has term 1, so such a log has only the entries of a bootstrap.
    if log.snapshot().is_none() && log.term(log.last_index()) == Some(1) {
        gate.set_bootstrapped();
    }

    let ended = Arc::new(watch::Sender::new(None));
    let opening = Instant::now();
    let checked = config.clone();
    let (checked, log) = boot::blocking(move || (store::check(&checked, &log), log)).await?;
    let (stored, own) = checked?;
    let origin = Origin {
        founded_alone: lost_data::has_founded_alone(&log),
        // The first entry adds the first member.
        has_unapplied_requests: stored.lacks_requests(log.entries().get(1..).unwrap_or_default()),
        is_restored: stored.is_restored(),
    };
    if let Some(data) = mode
        .check_stored(&config, &plan, own)
        .await
        .map_err(LaunchError::Lifecycle)?
    {
        return Err(LaunchError::Unconfirmed(data));
    }
    // A forced start removes the marker, so it must have passed the other checks first.
    if config.force_new_cluster {
        check_marker()?;
    }
    let (log, store) = open_store(&config, &recorder, &ended, log, stored, restarted).await?;
    let (reader, watch_hub) = (store.reader(), store.watch_hub());
    let config = version::fitted(config, reader.cluster_version(), &peers, &remotes).await;
    let ids = (id, cluster_id);
    starting::restored(&config, ids, &reader, opening.elapsed(), restarted);
    let data_version = versions::data_version_at_start(config.server_version, &reader.membership());
    if restarted && config.features.enabled("InitialCorruptCheck") {
        let peers = PeerClient::new(client, Some(cluster_id));
        let checked = corruption::check_at_start(&peers, &reader, id, config.request_timeout());
        if let Err(error) = checked.await {
            tracing::error!(%error, "checkInitialHashKV failed");
            return Err(error.into());
        }
    }
    // Do this before starting Raft, so that a failed startup leaves no node running.
    let offload = Offload::start().map_err(StartError::Threads)?;
    let sender = destination.map(|to| backup::sender(&config, ids, &store, to, &recorder));
    let store = (store, sender.as_ref().map(backup::observer));
    let raft = start_raft(
        &config,
        &metrics,
        &ports,
        (log, &gate),
        store,
        &tokens,
        &remotes,
    )?;

    let server_metrics = ServerMetrics::register(recorder, config.server_version, &config.features);
    server_metrics.identify(id);
    let member = Arc::new(RunningMember {
        metrics: Arc::new(server_metrics),
        ids: metadata,
        peers: PeerClient::new(
            raft.transport.client().keeping(KEPT_CONNECTIONS_MAX),
            Some(cluster_id),
        ),
        leases: raft.leases,
        config: config.clone(),
        node: raft.node,
        reader,
        watch_hub,
        transport: raft.transport,
        offload,
        deadlines: Default::default(),
        authentication: Authentication {
            tokens,
            passwords: Passwords::new(config.bcrypt_cost, config.request_timeout()),
        },
        request_ids: RequestIds::new(id, SystemTime::now()),
        leader_elected: parking_lot::Mutex::default(),
        cluster_version_changed: Notify::new(),
        data_version: data_version.into(),
    });
    let stop = CancellationToken::new();
    let console = config.enable_console.then(|| {
        let tls = ports.client_tls.as_ref().map(|tls| tls.settings().clone());
        Console::new(member.clone(), metrics.clone(), tls)
    });
    let clients = ClientUrls {
        console: console.as_ref().map(Console::router),
        services: settings::services(
            &member,
            &metrics.recorder(),
            stop.clone(),
            exporter.as_ref(),
        ),
        member: member.clone(),
        metrics,
        shares: ports.shares,
        tls: ports.client_tls,
        tasks: TaskTracker::new(),
        stop,
        founded_alone: origin.founded_alone && !origin.has_unapplied_requests,
        ready: watch::Sender::new(false),
    };
    let running = Running {
        member,
        gate,
        clients: Arc::new(clients),
        stop_peers: CancellationToken::new(),
        tasks: TaskTracker::new(),
        ended,
    };
    let peers = (ports.raft_thread, &ports.security);
    running.spawn(
        ports.listeners,
        peers,
        raft.followups,
        console,
        &mode,
        origin,
    );
    if let Some(exporter) = exporter {
        tracing::info!("distributed tracing setup enabled");
        running
            .tasks
            .spawn(exporter.run(running.stop_peers.clone()));
    }
    if let Some(sender) = sender {
        backup::spawn(sender, &running);
    }
    starting::serving(&config, id);
    Ok(running)
}

/// The Raft node with its transport.
struct Raft {
    node: Arc<Node<ProposalResult>>,
    transport: PeerTransport,
    leases: Arc<LeaseTimers>,
    /// Follow-up work that the member performs after applying entries.
    followups: mpsc::Receiver<Followup>,
}

/// Starts the transport and the Raft node.
fn start_raft(
    config: &Config,
    metrics: &Metrics,
    ports: &Ports,
    (log, gate): (DurableLog, &Arc<ReadinessGate>),
    (store, observer): (Store, Option<Box<dyn EntryObserver>>),
    tokens: &Arc<Tokens>,
    remotes: &[(MemberId, Vec<String>)],
) -> Result<Raft, StartError> {
    let ids = (log.metadata().node_id, log.metadata().cluster_id);
    let (recorder, reader) = (metrics.recorder(), store.reader());
    let databases = Arc::new(ReceivedDatabases::new(config.snap_dir()));
    let recorded = log.snapshot().and_then(|s| s.metadata.as_ref());
    let recorded = recorded.map(|metadata| metadata.index);
    databases.tidy(recorded.filter(|index| *index > store.applied().0));

    // The transport starts before the Raft node, and begins delivering messages once the node is stored in this cell.
    let later = Arc::new(OnceLock::new());
    let inbound = Inbound {
        reader: reader.clone(),
        databases: databases.clone(),
        node: later.clone(),
    };
    let connector = ports.security.connector();
    let (thread, connections) = (&ports.raft_thread, ports.shares.peers);
    let transport =
        settings::transport_config(config, ids, &recorder, &inbound, connector, connections);
    let transport = thread.start_transport(transport, inbound)?;
    metrics.leave_out(transport.ended_series());
    for (remote, urls) in remotes {
        transport.add_remote(*remote, urls)?;
    }
    let (followup_sender, followups) = mpsc::channel(FOLLOWUPS_MAX);
    let leases = Arc::new(LeaseTimers::new(
        config.election_timeout(),
        config.features.enabled("LeaseCheckpoint"),
    ));
    let state_machine = KvStateMachine::new(
        store,
        StateMachineOptions {
            local: ids.0,
            version: config.highest_version(),
            warn_after: config.warning_apply_duration,
            drop_v2_data: config.drop_v2_data,
        },
        transport.clone(),
        databases,
        followup_sender,
        leases.clone(),
    )
    .with_tokens(tokens.clone())
    .with_observer(observer);
    let raft_transport = RaftTransport {
        transport: transport.clone(),
        reader,
    };
    let node = Arc::new(thread.start_gated_node(
        settings::node_config(config, ids, recorder),
        log.catch_up_by_size(!config.has_snapshot_catchup_entries),
        state_machine,
        raft_transport,
        leases.clone(),
        gate.clone(),
    )?);
    // Set only here, so it cannot fail.
    let _ = later.set(Arc::downgrade(&node));
    Ok(Raft {
        node,
        transport,
        leases,
        followups,
    })
}

/// Opens the store on a blocking thread.
async fn open_store(
    config: &Arc<Config>,
    recorder: &SharedRecorder,
    ended: &Arc<watch::Sender<Option<Ended>>>,
    mut log: DurableLog,
    stored: Stored,
    restarted: bool,
) -> Result<(DurableLog, Store), StartError> {
    let (config, recorder, ended) = (config.clone(), recorder.clone(), ended.clone());
    boot::blocking(move || {
        let store = store::open(&config, &mut log, stored, restarted, recorder, ended)?;
        Ok((log, store))
    })
    .await?
}
