//! Responds to health probes while a member waits for its peers, or opens its database.
//!
//! A kubelet stops its startup probe after the first success. If this process has responded to probes before, only the
//! liveness probe remains, whose timeout is too short for opening a large database.

use std::{future::pending, io, os::fd::AsFd, sync::Arc};

use node_api::healing_probes::serve_status;
use node_config::Config;
use node_host::listen::{ClientListener, ListeningSocket};
use node_member_core::bootstrap::peer_check::PeerCheck;
use node_telemetry::metrics::Metrics;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::{EarlyProbes, ports::Ports};

/// Returns a future that serves the TCP metrics URLs until it is dropped. The sockets in `ports` stay open afterwards.
pub(super) fn serve(
    early_probes: EarlyProbes,
    config: &Config,
    ports: &Ports,
    metrics: &Metrics,
    check: Arc<PeerCheck>,
) -> impl Future<Output = !> + use<> {
    let stop = CancellationToken::new();
    let asker = check.clone();
    let listeners = ports.listeners.metrics.iter().filter_map(|listener| {
        try_clone_listener(listener).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot answer probes until the member has started");
            None
        })
    });
    let status = move || {
        let reason = check.wait_reason();
        let reason = reason
            .as_deref()
            .unwrap_or("opening the WAL and the database");
        format!("starting: {reason}")
    };
    let server = serve_status(
        listeners.collect(),
        (config, ports.client_tls.clone()),
        Arc::new(status),
        metrics.clone(),
        stop.clone(),
    );
    async move {
        let _stop = stop.drop_guard();
        if early_probes == EarlyProbes::Wait {
            asker.wait_for_question().await;
        }
        server.await;
        pending().await
    }
}

fn try_clone_listener(listener: &ClientListener) -> io::Result<Option<ClientListener>> {
    let ListeningSocket::Tcp(socket) = &listener.socket else {
        return Ok(None);
    };
    let socket = TcpListener::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
    Ok(Some(ClientListener {
        socket: socket.into(),
        is_plain: listener.is_plain,
        is_secure: listener.is_secure,
    }))
}
