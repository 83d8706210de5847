//! Runs node-bin's transport for a scenario, which stands in for Raft.
//!
//! Stopping it joins every task it started.

use std::{fs, path::Path, str::FromStr, sync::Arc};

use anyhow::{Context, Result};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use testkit::{scrape, wait};
use tokio::{net::TcpListener, sync::mpsc, task::JoinHandle};
use tokio_util::sync::CancellationToken;
use transport_core::{ClusterId, MemberId, handshake::Version, raftpb::Message};
use transport_http::{
    PeerBody, ProcessError, Raft, SharedRecorder, SnapDir, SnapshotStatus, Transport,
    TransportConfig, serve_peers,
    tls::{Tls, TlsAcceptor, TlsConnector, TlsSettings},
};

use super::WAIT_TIMEOUT;

/// Maximum number of unread messages and reports.
const CHANNEL_CAPACITY: usize = 4096;

/// Settings of the transport.
pub struct Settings<'a> {
    pub id: MemberId,
    pub cluster: ClusterId,
    /// The version it announces.
    pub version: &'a str,
    /// Address to listen on.
    pub listen: &'a str,
    /// Directory for received databases.
    pub dir: &'a Path,
    /// TLS settings, if TLS is used.
    pub tls: Option<TlsSettings>,
}

/// Forwards messages and reports from the transport to the scenario.
pub struct Handler {
    messages: mpsc::Sender<Message>,
    reports: mpsc::Sender<(MemberId, SnapshotStatus)>,
}

impl Raft for Handler {
    async fn process(&self, message: Message) -> Result<(), ProcessError> {
        self.messages
            .send(message)
            .await
            .map_err(|_| ProcessError::Stopped)
    }

    fn is_id_removed(&self, _: MemberId) -> bool {
        false
    }

    fn report_unreachable(&self, _: MemberId) {}

    fn report_snapshot(&self, id: MemberId, status: SnapshotStatus) {
        // The channel is full only in scenarios that do not read reports.
        let _ = self.reports.try_send((id, status));
    }
}

/// A running transport with its peer listener.
pub struct LocalTransport {
    pub transport: Transport<Handler>,
    /// Its URL.
    pub url: String,
    messages: mpsc::Receiver<Message>,
    reports: mpsc::Receiver<(MemberId, SnapshotStatus)>,
    metrics: PrometheusHandle,
    shutdown: CancellationToken,
    listener_task: JoinHandle<()>,
}

impl LocalTransport {
    /// Starts the transport without peers.
    pub async fn start(settings: &Settings<'_>) -> Result<LocalTransport> {
        let listener = TcpListener::bind(settings.listen)
            .await
            .with_context(|| format!("cannot listen on {}", settings.listen))?;
        let address = listener.local_addr().context("cannot read the address")?;
        let scheme = if settings.tls.is_some() {
            "https"
        } else {
            "http"
        };
        let url = format!("{scheme}://{address}");
        let recorder = PrometheusBuilder::new().build_recorder();
        let metrics = recorder.handle();
        let mut config = TransportConfig::new(settings.id, settings.cluster);
        config.recorder = SharedRecorder::new(recorder);
        config.advertise_urls = vec![url.clone()];
        config.server_version = Version::from_str(settings.version)?;
        let tls = match &settings.tls {
            Some(settings) => Some(Tls::load(settings.clone(), &config.recorder)?),
            None => None,
        };
        if let Some(tls) = &tls {
            config.connector = Arc::new(TlsConnector::new(tls.clone()));
        }
        config.snapshot_sink = Arc::new(SnapDir::new(settings.dir, &config.recorder));
        let (sender, messages) = mpsc::channel(CHANNEL_CAPACITY);
        let (report_sender, reports) = mpsc::channel(CHANNEL_CAPACITY);
        let raft = Arc::new(Handler {
            messages: sender,
            reports: report_sender,
        });
        let transport = Transport::start(config, raft)?;
        let shutdown = CancellationToken::new();
        let versions = format!(
            r#"{{"etcdserver":"{}","etcdcluster":"not_decided"}}"#,
            settings.version
        );
        let fallback = move |request: http::Request<_>| {
            let versions = versions.clone();
            async move { fallback_response(request.uri().path(), versions) }
        };
        let listener_transport = transport.clone();
        let listener_shutdown = shutdown.clone();
        let listener_task = match tls {
            Some(tls) => {
                let acceptor = TlsAcceptor::new(listener, tls);
                tokio::spawn(serve_peers(
                    acceptor,
                    listener_transport,
                    fallback,
                    listener_shutdown,
                ))
            }
            None => tokio::spawn(serve_peers(
                listener,
                listener_transport,
                fallback,
                listener_shutdown,
            )),
        };
        Ok(LocalTransport {
            transport,
            url,
            messages,
            reports,
            metrics,
            shutdown,
            listener_task,
        })
    }

    /// Waits for the next message.
    pub async fn recv_message(&mut self) -> Result<Message> {
        let received = tokio::time::timeout(WAIT_TIMEOUT, self.messages.recv()).await;
        received
            .context("no message in time")?
            .context("the transport is stopped")
    }

    /// Waits for `count` messages.
    pub async fn recv_messages(&mut self, count: usize) -> Result<Vec<Message>> {
        let mut messages = Vec::new();
        while messages.len() < count {
            let next = self.recv_message().await;
            messages.push(next.with_context(|| format!("after {} of {count}", messages.len()))?);
        }
        Ok(messages)
    }

    /// Waits for the report about a sent snapshot.
    pub async fn recv_report(&mut self) -> Result<(MemberId, SnapshotStatus)> {
        let received = tokio::time::timeout(WAIT_TIMEOUT, self.reports.recv()).await;
        received
            .context("no report in time")?
            .context("the transport is stopped")
    }

    /// Sum of a metric over the series that have `label`, such as `From="0"`.
    pub fn metric(&self, name: &str, label: &str) -> f64 {
        scrape::sum(&self.metrics.render(), &format!("{name}{{{label}}}")).unwrap_or_default()
    }

    /// Waits until the metric satisfies `predicate`.
    pub async fn wait_for_metric(
        &self,
        name: &str,
        label: &str,
        predicate: impl Fn(f64) -> bool,
    ) -> Result<()> {
        let condition = wait::until(name, || predicate(self.metric(name, label)));
        tokio::time::timeout(WAIT_TIMEOUT, condition)
            .await
            .with_context(|| format!("{name} stays at {}", self.metric(name, label)))
    }

    /// Stops the transport and its listener.
    pub async fn stop(self) -> Result<()> {
        let stop_future = async {
            self.transport.stop().await;
            self.shutdown.cancel();
            self.listener_task.await.context("the port")
        };
        tokio::time::timeout(WAIT_TIMEOUT, stop_future)
            .await
            .context("our transport does not stop")?
    }
}

/// Serves a member's other HTTP endpoints. An etcd leader requests `/version`.
fn fallback_response(path: &str, versions: String) -> http::Response<PeerBody> {
    let (status, body) = match path {
        "/version" => (http::StatusCode::OK, versions),
        _ => (http::StatusCode::NOT_FOUND, "404 page not found\n".into()),
    };
    let mut response = http::Response::new(PeerBody::from(body));
    *response.status_mut() = status;
    response
}

/// The received database of the snapshot at `index`.
pub fn received_database(dir: &Path, index: u64) -> Result<Vec<u8>> {
    let path = dir.join(SnapDir::file_name(index));
    fs::read(&path).with_context(|| format!("cannot read {}", path.display()))
}
