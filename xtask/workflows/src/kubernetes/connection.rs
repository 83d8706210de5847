//! A single HTTP/2 connection to the API server, like those of real Kubernetes clients.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use http::{Method, Request, header};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::Value;
use tokio::time::timeout;
use transport_http::{
    SharedRecorder,
    net::{Connector, PeerUrl},
    tls::{Tls, TlsConnector, TlsSettings},
};

use super::TOKEN;

/// Timeout for each request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Clones share the connection.
#[derive(Clone)]
pub struct Connection {
    sender: http2::SendRequest<Full<Bytes>>,
    url: String,
}

/// The context of each error.
const ERROR_CONTEXT: &str = "the API server";

impl Connection {
    pub(super) async fn open(url: &str) -> Result<Connection> {
        let settings = TlsSettings {
            self_signed: true,
            protocols: vec!["h2".into()],
            ..TlsSettings::default()
        };
        let tls = Tls::load(settings, &SharedRecorder::default()).context(ERROR_CONTEXT)?;
        let connector = TlsConnector::new(tls);
        let peer_url = PeerUrl::parse(url).context(ERROR_CONTEXT)?;
        let io = connector
            .connect(&peer_url, REQUEST_TIMEOUT)
            .await
            .context(ERROR_CONTEXT)?;
        let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(io)).await;
        let (sender, connection) = handshake.context(ERROR_CONTEXT)?;
        // The connection task exits when the last sender is dropped.
        tokio::spawn(connection);
        let url = url.into();
        Ok(Connection { sender, url })
    }

    /// Sends an object, and returns the one that was stored.
    pub async fn send(&self, method: Method, path: &str, object: &Value) -> Result<Value> {
        let text = self.fetch_body(method, path, object.to_string()).await?;
        let stored_object: Value = serde_json::from_str(&text).unwrap_or_default();
        if stored_object["metadata"]["resourceVersion"].is_string() {
            Ok(stored_object)
        } else {
            bail!("{ERROR_CONTEXT}: {text}")
        }
    }

    /// The response to a GET.
    pub async fn get(&self, path: &str) -> Result<String> {
        self.fetch_body(Method::GET, path, String::new()).await
    }

    /// Deletes an object, or starts its deletion.
    pub async fn delete(&self, path: &str) -> Result<()> {
        self.fetch_body(Method::DELETE, path, String::new())
            .await
            .map(drop)
    }

    /// Watches a collection, and reads events until the stream closes.
    pub async fn watch(&self, path: &str) -> Result<()> {
        let path = format!("{path}?watch=true");
        let mut events = self.request(Method::GET, &path, String::new()).await?;
        while events
            .frame()
            .await
            .transpose()
            .context(ERROR_CONTEXT)?
            .is_some()
        {}
        Ok(())
    }

    async fn fetch_body(&self, method: Method, path: &str, body: String) -> Result<String> {
        let read = async {
            self.request(method, path, body)
                .await?
                .collect()
                .await
                .context(ERROR_CONTEXT)
        };
        let bytes = timeout(REQUEST_TIMEOUT, read)
            .await
            .context(ERROR_CONTEXT)??
            .to_bytes();
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    async fn request(&self, method: Method, path: &str, body: String) -> Result<Incoming> {
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.url))
            .header(header::AUTHORIZATION, format!("Bearer {TOKEN}"))
            .header(header::CONTENT_TYPE, "application/json")
            .body(body.into());
        let response = self
            .sender
            .clone()
            .send_request(request.context(ERROR_CONTEXT)?)
            .await;
        Ok(response.context(ERROR_CONTEXT)?.into_body())
    }
}
