//! Finds out which clients each socket of a member admits, over HTTP/1.1 and gRPC.

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, time::Duration};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Request, header};
use http_body_util::{BodyExt, Empty, Full};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kvstore::pb::etcdserverpb::{MemberListRequest, MemberListResponse};
use prost::Message;
use tokio::time::timeout;
use transport_http::{
    SharedRecorder,
    net::{BoxIo, Connector, PeerUrl},
    tls::{Tls, TlsConnector, TlsSettings},
};

use super::host::{ADDRESS, Identities};
use crate::client::block_on;

/// Timeout of a request. A timeout fails the test case, so that a slow server is not mistaken for a strict one.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// A gRPC message starts with a compression flag and a 32-bit length.
const GRPC_PREFIX_BYTES: usize = 5;

/// A listening socket.
pub enum Listener {
    Tcp(SocketAddr),
    Unix(PathBuf),
}

impl Listener {
    fn name(&self) -> String {
        match self {
            Listener::Tcp(address) => format!("socket {address}"),
            Listener::Unix(path) => format!("socket {}", path.display()),
        }
    }

    fn url(&self, has_tls: bool) -> Result<PeerUrl> {
        let scheme = if has_tls { "https" } else { "http" };
        Ok(match self {
            Listener::Tcp(address) if address.ip().is_unspecified() => {
                PeerUrl::parse(&format!("{scheme}://{ADDRESS}:{}", address.port()))?
            }
            Listener::Tcp(address) => PeerUrl::parse(&format!("{scheme}://{address}"))?,
            Listener::Unix(path) => PeerUrl::of_socket(path, has_tls),
        })
    }
}

/// Tries each socket in plain text, without a client certificate, and with each of `identities`. The effects include the
/// cluster's membership.
pub fn probe(listeners: &[Listener], identities: &Identities) -> Result<BTreeMap<String, String>> {
    let mut clients = vec![
        Client::new("plain text".into(), false, None)?,
        Client::new("no certificate".into(), true, None)?,
    ];
    for (issuer, path) in identities {
        let name = format!("a certificate from {issuer}");
        clients.push(Client::new(name, true, Some(path))?);
    }
    let mut effects = BTreeMap::new();
    for listener in listeners {
        effects.insert(listener.name(), "listening".into());
        for client in &clients {
            let subject = format!("{}, {}", listener.name(), client.name);
            let url = listener.url(client.has_tls)?;
            let requests = async {
                // The peer port has no `/health`, and the metrics port has no `/version`.
                let version = client.get(&url, "/version").await;
                let health = client.get(&url, "/health").await;
                (version, health, client.list_members(&url).await)
            };
            let (version, health, members) =
                block_on(async { timeout(REQUEST_TIMEOUT, requests).await })
                    .with_context(|| format!("{subject}: no response"))?;
            let outcomes = [
                ("GET /version", version.is_ok()),
                ("GET /health", health.is_ok()),
                ("gRPC", members.is_ok()),
            ];
            for (request, _) in outcomes.iter().filter(|(_, is_served)| *is_served) {
                effects.insert(format!("{subject}, {request}"), "served".into());
            }
            effects.extend(members.ok().map(|members| ("membership".into(), members)));
            let is_admitted = outcomes.iter().any(|(_, is_served)| *is_served);
            // On a plain port, etcd would wait for the end of the first line of a TLS handshake.
            if is_admitted && !client.has_tls {
                break;
            }
        }
    }
    let serves_grpc = effects.contains_key("membership");
    ensure!(serves_grpc, "no gRPC client is admitted: {effects:#?}");
    Ok(effects)
}

struct Client {
    name: String,
    has_tls: bool,
    http1: TlsConnector,
    http2: TlsConnector,
}

impl Client {
    fn new(name: String, has_tls: bool, identity: Option<&str>) -> Result<Client> {
        let connector = |protocol: &str| {
            let settings = TlsSettings {
                cert_file: identity.map(|path| format!("{path}.crt").into()),
                key_file: identity.map(|path| format!("{path}.key").into()),
                protocols: vec![protocol.into()],
                // The client accepts any server, so only the server can reject the connection.
                self_signed: true,
                ..TlsSettings::default()
            };
            Tls::load(settings, &SharedRecorder::default()).map(TlsConnector::new)
        };
        Ok(Client {
            name,
            has_tls,
            http1: connector("http/1.1")?,
            http2: connector("h2")?,
        })
    }

    async fn get(&self, url: &PeerUrl, path: &str) -> Result<()> {
        let (mut sender, connection) = http1::handshake(connect(&self.http1, url).await?).await?;
        let request = Request::get(path).header(header::HOST, "localhost");
        let request = request.body(Empty::<Bytes>::new())?;
        let exchange = async move { Ok(sender.send_request(request).await?.status()) };
        let status = drive(connection, exchange).await?;
        ensure!(status.is_success(), "{status}");
        Ok(())
    }

    /// The IDs, names and URLs of the members. The IDs depend on the cluster token.
    async fn list_members(&self, url: &PeerUrl) -> Result<String> {
        let io = connect(&self.http2, url).await?;
        let (mut sender, connection) = http2::handshake(TokioExecutor::new(), io).await?;
        let message = MemberListRequest { linearizable: true }.encode_to_vec();
        let length = u32::try_from(message.len())?.to_be_bytes();
        let body = Bytes::from([&[0], &length[..], &message].concat());
        let request = Request::post("http://localhost/etcdserverpb.Cluster/MemberList")
            .header(header::CONTENT_TYPE, "application/grpc")
            .header(header::TE, "trailers")
            .body(Full::new(body))?;
        let exchange = async move { Ok(sender.send_request(request).await?.collect().await?) };
        let response = drive(connection, exchange).await?;
        let status = response
            .trailers()
            .and_then(|trailers| trailers.get("grpc-status"));
        ensure!(status.is_some_and(|code| code == "0"), "the RPC failed");
        let body = response.to_bytes();
        let list = MemberListResponse::decode(body.get(GRPC_PREFIX_BYTES..).unwrap_or_default())?;
        let cluster_id = list.header.map(|header| header.cluster_id);
        Ok(format!("cluster {cluster_id:?}: {:?}", list.members))
    }
}

/// Runs a connection until `exchange` has finished and dropped its sender.
///
/// With TLS 1.3, a rejection arrives just as the request is sent. If the connection ran on another thread, hyper could
/// queue the request while that thread exits, and nothing would ever fail it.
async fn drive<T>(connection: impl Future, exchange: impl Future<Output = Result<T>>) -> Result<T> {
    futures_util::future::join(exchange, connection).await.0
}

async fn connect(connector: &TlsConnector, url: &PeerUrl) -> Result<TokioIo<BoxIo>> {
    Ok(TokioIo::new(connector.connect(url, REQUEST_TIMEOUT).await?))
}
