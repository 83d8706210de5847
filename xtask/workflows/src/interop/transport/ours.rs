//! Our transport for a scenario. The scenario takes the place of raft.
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

use super::DEADLINE;

/// Largest number of unread messages and reports.
const RECEIVED_MAX: usize = 4096;

/// Settings of the transport.
pub struct Settings<'a> {
    pub id: MemberId,
    pub cluster: ClusterId,
    /// The version it announces.
    pub version: &'a str,
    /// Address to listen on.
    pub listen: &'a str,
    /// Folder for received databases.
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

/// A running transport with its port.
pub struct Ours {
    pub transport: Transport<Handler>,
    /// Its URL.
    pub url: String,
    messages: mpsc::Receiver<Message>,
    reports: mpsc::Receiver<(MemberId, SnapshotStatus)>,
    metrics: PrometheusHandle,
    closing: CancellationToken,
    port: JoinHandle<()>,
}

impl Ours {
    /// Starts the transport without peers.
    pub async fn start(settings: &Settings<'_>) -> Result<Ours> {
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
        let (sender, messages) = mpsc::channel(RECEIVED_MAX);
        let (reporter, reports) = mpsc::channel(RECEIVED_MAX);
        let raft = Arc::new(Handler {
            messages: sender,
            reports: reporter,
        });
        let transport = Transport::start(config, raft)?;
        let closing = CancellationToken::new();
        let versions = format!(
            r#"{{"etcdserver":"{}","etcdcluster":"not_decided"}}"#,
            settings.version
        );
        let other = move |request: http::Request<_>| {
            let versions = versions.clone();
            async move { answer_other(request.uri().path(), versions) }
        };
        let serving = transport.clone();
        let ends = closing.clone();
        let port = match tls {
            Some(tls) => {
                let acceptor = TlsAcceptor::new(listener, tls);
                tokio::spawn(serve_peers(acceptor, serving, other, ends))
            }
            None => tokio::spawn(serve_peers(listener, serving, other, ends)),
        };
        Ok(Ours {
            transport,
            url,
            messages,
            reports,
            metrics,
            closing,
            port,
        })
    }

    /// The next message.
    pub async fn message(&mut self) -> Result<Message> {
        let received = tokio::time::timeout(DEADLINE, self.messages.recv()).await;
        received
            .context("no message in time")?
            .context("the transport is stopped")
    }

    /// Waits for `count` messages.
    pub async fn messages(&mut self, count: usize) -> Result<Vec<Message>> {
        let mut messages = Vec::new();
        while messages.len() < count {
            let next = self.message().await;
            messages.push(next.with_context(|| format!("after {} of {count}", messages.len()))?);
        }
        Ok(messages)
    }

    /// Waits for the report about a sent snapshot.
    pub async fn report(&mut self) -> Result<(MemberId, SnapshotStatus)> {
        let reported = tokio::time::timeout(DEADLINE, self.reports.recv()).await;
        reported
            .context("no report in time")?
            .context("the transport is stopped")
    }

    /// Sum of a metric over the series that have `label`, such as `From="0"`.
    pub fn metric(&self, name: &str, label: &str) -> f64 {
        scrape::sum(&self.metrics.render(), &format!("{name}{{{label}}}")).unwrap_or_default()
    }

    /// Waits until the metric has this value.
    pub async fn until(&self, name: &str, label: &str, wanted: impl Fn(f64) -> bool) -> Result<()> {
        let reached = wait::until(name, || wanted(self.metric(name, label)));
        tokio::time::timeout(DEADLINE, reached)
            .await
            .with_context(|| format!("{name} stays at {}", self.metric(name, label)))
    }

    /// Stops the transport and its port.
    pub async fn stop(self) -> Result<()> {
        let stopping = async {
            self.transport.stop().await;
            self.closing.cancel();
            self.port.await.context("the port")
        };
        tokio::time::timeout(DEADLINE, stopping)
            .await
            .context("our transport does not stop")?
    }
}

/// The other HTTP endpoints of a member. A Go leader asks for versions.
fn answer_other(path: &str, versions: String) -> http::Response<PeerBody> {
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
