//! Starts a member from its configuration, and stops it.
//!
//! Startup runs in stages, in the same order as etcd's (etcd: server/embed/etcd.go, etcdserver/server.go `NewServer`).
//! Each stage returns a struct, which the later ones consume:
//!
//! 1. [`Ports::bind`] binds the sockets and loads the certificates.
//! 2. [`Extensions::load`] validates the settings of authentication, tracing and backup.
//! 3. [`Storage::recover`] opens or creates the WAL and the database. It is the first stage that writes to `member/`,
//!    and asks the peers first if that could be dangerous.
//! 4. [`Raft::start`] starts the transport and the Raft node. It is the last stage that can fail.
//! 5. [`serve::start`] starts the background tasks, and serves clients once the member has published its attributes.
//!
//! Invariant: everything that was started is stopped and joined in reverse order.

#[cfg(feature = "backup")]
mod backup;
mod certificates;
mod error;
mod extensions;
pub(crate) mod failure_log;
mod options;
mod ports;
mod probes;
mod raft;
mod running;
mod serve;
mod settings;
mod stop;
mod storage;
mod store;
mod takeover;
mod version;

use std::{fs, sync::Arc, time::Duration};

use node_config::Config;
use node_host::listen::PeerNetwork;
use node_member_core::{bootstrap::peer_check::PeerCheck, peers::peer_client::PeerClient};
use node_telemetry::metrics::Metrics;
use transport_http::client::Client;

pub(crate) use self::options::{EarlyProbes, PortZero, StartOptions};
pub use self::{
    error::{EmbedError, StartError},
    running::Running,
};
use self::{extensions::Extensions, ports::Ports, raft::Raft, storage::Storage};

/// The commit of this build; empty if it is unknown.
pub const COMMIT: &str = env!("NODE_BIN_COMMIT");
/// Timeout for a graceful shutdown, after which the process exits anyway.
pub const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);

/// Starts a member. Returns once the Raft node is running, which may be before the member has joined its cluster.
pub(crate) async fn start(
    mut config: Config,
    metrics: Metrics,
    network: PeerNetwork,
    options: StartOptions,
) -> Result<Running, StartError> {
    // Set the commit here, because `main` does not run for an embedded member.
    node_config::version::set_commit(COMMIT);
    let ports = Ports::bind(&mut config, &metrics.recorder(), network, options.port_zero)?;
    let client = Client::with_connector(ports.security.connector(), config.peer_dial_timeout());
    let check = Arc::new(PeerCheck::new(
        PeerClient::new(client, None),
        config.peer_dial_timeout(),
    ));
    let probes = probes::serve(
        options.early_probes,
        &config,
        &ports,
        &metrics,
        check.clone(),
    );
    let mut new_dirs = vec![
        config.snap_dir(),
        config.member_dir(),
        config.data_dir.clone(),
    ];
    new_dirs.retain(|dir| dir.symlink_metadata().is_err());
    let result = tokio::select! {
        biased;
        result = Box::pin(run_stages(ports, Arc::new(config), metrics, options, &check)) => result,
        never = probes => match never {},
    };
    if result.is_err() {
        // An empty directory would get in the way of a restore, or of moving the original files back.
        for dir in new_dirs {
            // This fails, as it should, if the directory has any contents.
            let _ = fs::remove_dir(dir);
        }
    }
    result
}

/// Runs the stages that follow the binding of `ports`.
async fn run_stages(
    mut ports: Ports,
    config: Arc<Config>,
    metrics: Metrics,
    options: StartOptions,
    check: &PeerCheck,
) -> Result<Running, StartError> {
    let recorder = metrics.recorder();
    let mut extensions = Extensions::load(&config, &recorder)?;
    let recovery = Storage::recover(config.clone(), &recorder, &ports.security, &options, check);
    let peer_port = (&config.listen_peer_urls[..], ports.security.tls().cloned());
    let storage =
        node_lifecycle::announce(check, &mut ports.listeners.peers, peer_port, recovery).await?;
    if ports.has_assigned_peer_port {
        storage.warn_about_changed_peer_urls();
    }
    let raft = Raft::start(storage, &metrics, &ports, &mut extensions, &options.gate)?;
    Ok(serve::start(raft, metrics, ports, extensions, options))
}
