//! The first stage of startup: binds the sockets and loads the certificates.
//!
//! It comes first so that a port in use is reported before the data directory is changed.

use node_config::{Audience, Config};
use node_host::{
    listen::{Listeners, PeerNetwork},
    open_files::ConnectionShares,
    tls,
};
use node_member_core::{peer_port::PeerSecurity, raft_thread::RaftThread};
use node_telemetry::{log::starting, metrics::SharedRecorder};
use transport_http::tls::Tls;

use super::{PortZero, StartError, failure_log};

/// Sockets for members and clients, with their TLS settings and connection limits.
pub(super) struct Ports {
    /// The thread with which the peer sockets are registered.
    pub raft_thread: RaftThread,
    pub listeners: Listeners,
    pub connection_limits: ConnectionShares,
    pub security: PeerSecurity,
    pub client_tls: Option<Tls>,
    /// Whether members that ran before this start can know where to connect. They cannot if there is no peer listener,
    /// or if its port has only just been assigned.
    pub is_known_to_peers: bool,
    /// Whether port 0 in an advertised peer URL was replaced.
    pub has_assigned_peer_port: bool,
}

impl Ports {
    /// Binds the URLs in `config`, and records the assigned ports there if `port_zero` says so.
    pub(super) fn bind(
        config: &mut Config,
        recorder: &SharedRecorder,
        network: PeerNetwork,
        port_zero: PortZero,
    ) -> Result<Ports, StartError> {
        let connection_limits = ConnectionShares::current()?;
        starting::configuring(config, config.member_dir().exists());
        let has_fixed_url = config
            .listen_peer_urls
            .iter()
            .any(|url| !url.has_port_zero());
        let is_known_to_peers = has_fixed_url || network.accepted.is_some();
        let raft_thread = RaftThread::start(&network).map_err(StartError::Threads)?;
        let listeners = raft_thread.bind(config, network.accepted)?;
        let requested_peer_urls = config.advertise_peer_urls.clone();
        if port_zero == PortZero::Replace {
            listeners.record_ports(config);
        }
        let security = PeerSecurity::load(config, recorder, network.connector)
            .inspect_err(|error| failure_log::tls_failed(config, Audience::Peers, error))?;
        let client_tls = tls::load(config, Audience::Clients, recorder)
            .inspect_err(|error| failure_log::tls_failed(config, Audience::Clients, error))?;
        Ok(Ports {
            raft_thread,
            listeners,
            connection_limits,
            security,
            client_tls,
            is_known_to_peers,
            has_assigned_peer_port: config.advertise_peer_urls != requested_peer_urls,
        })
    }
}

#[cfg(test)]
mod tests {
    use node_telemetry::metrics::Metrics;

    use super::*;

    fn bind(peer_url: Option<&str>) -> Ports {
        let flags = ["listen-peer-urls", "initial-advertise-peer-urls"];
        let flags = peer_url.map(|url| flags.map(|flag| format!("--{flag}={url}")));
        let flags: Vec<String> = flags.into_iter().flatten().collect();
        let mut config = node_config::embedded(&flags, &mut Vec::new()).unwrap();
        let recorder = Metrics::new().unwrap().recorder();
        Ports::bind(
            &mut config,
            &recorder,
            PeerNetwork::default(),
            PortZero::Replace,
        )
        .unwrap()
    }

    #[tokio::test]
    async fn a_member_without_a_fixed_peer_port_is_treated_as_unknown_to_peers() {
        assert!(!bind(None).is_known_to_peers);

        let assigned = bind(Some("http://127.0.0.1:0"));
        assert!(!assigned.is_known_to_peers);
        assert!(assigned.has_assigned_peer_port);
    }
}
