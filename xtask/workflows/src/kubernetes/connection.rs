//! One HTTP/2 connection to the API server, as its clients have.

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

/// Longest time of a request.
const DEADLINE: Duration = Duration::from_secs(60);

/// Clones share the connection.
#[derive(Clone)]
pub struct Connection {
    sender: http2::SendRequest<Full<Bytes>>,
    url: String,
}

/// The context of each error.
const PEER: &str = "the API server";

impl Connection {
    pub(super) async fn open(url: &str) -> Result<Connection> {
        let settings = TlsSettings {
            self_signed: true,
            protocols: vec!["h2".into()],
            ..TlsSettings::default()
        };
        let tls = Tls::load(settings, &SharedRecorder::default()).context(PEER)?;
        let connector = TlsConnector::new(tls);
        let parsed = PeerUrl::parse(url).context(PEER)?;
        let io = connector.connect(&parsed, DEADLINE).await.context(PEER)?;
        let opened = http2::handshake(TokioExecutor::new(), TokioIo::new(io)).await;
        let (sender, connection) = opened.context(PEER)?;
        // It ends with the last sender.
        tokio::spawn(connection);
        let url = url.into();
        Ok(Connection { sender, url })
    }

    /// Sends an object, and returns the one that was stored.
    pub async fn send(&self, method: Method, path: &str, object: &Value) -> Result<Value> {
        let text = self.whole(method, path, object.to_string()).await?;
        let stored: Value = serde_json::from_str(&text).unwrap_or_default();
        match stored["metadata"]["resourceVersion"].is_string() {
            true => Ok(stored),
            false => bail!("{PEER}: {text}"),
        }
    }

    /// The response to a GET.
    pub async fn text(&self, path: &str) -> Result<String> {
        self.whole(Method::GET, path, String::new()).await
    }

    /// Deletes an object, or begins to.
    pub async fn delete(&self, path: &str) -> Result<()> {
        self.whole(Method::DELETE, path, String::new())
            .await
            .map(drop)
    }

    /// Reads the events of a collection until they end.
    pub async fn watch(&self, path: &str) -> Result<()> {
        let path = format!("{path}?watch=true");
        let mut events = self.request(Method::GET, &path, String::new()).await?;
        while events.frame().await.transpose().context(PEER)?.is_some() {}
        Ok(())
    }

    async fn whole(&self, method: Method, path: &str, body: String) -> Result<String> {
        let read = async {
            self.request(method, path, body)
                .await?
                .collect()
                .await
                .context(PEER)
        };
        let bytes = timeout(DEADLINE, read).await.context(PEER)??.to_bytes();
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
            .send_request(request.context(PEER)?)
            .await;
        Ok(response.context(PEER)?.into_body())
    }
}
