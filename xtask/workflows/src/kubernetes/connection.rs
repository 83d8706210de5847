//! One HTTP/2 connection to the API server, as its clients have.

use std::time::Duration;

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
use crate::workspace::Outcome;

/// Longest time of a request.
const DEADLINE: Duration = Duration::from_secs(60);

/// Clones share the connection.
#[derive(Clone)]
pub struct Connection {
    sender: http2::SendRequest<Full<Bytes>>,
    url: String,
}

fn failed(error: impl ToString) -> String {
    format!("the API server: {}", error.to_string())
}

impl Connection {
    pub(super) async fn open(url: &str) -> Outcome<Connection> {
        let settings = TlsSettings {
            self_signed: true,
            protocols: vec!["h2".into()],
            ..TlsSettings::default()
        };
        let tls = Tls::load(settings, &SharedRecorder::default()).map_err(failed)?;
        let (connector, parsed) = (TlsConnector::new(tls), PeerUrl::parse(url).map_err(failed)?);
        let io = connector.connect(&parsed, DEADLINE).await.map_err(failed)?;
        let opened = http2::handshake(TokioExecutor::new(), TokioIo::new(io)).await;
        let (sender, connection) = opened.map_err(failed)?;
        // It ends with the last sender.
        tokio::spawn(connection);
        let url = url.into();
        Ok(Connection { sender, url })
    }

    /// Sends an object, and returns the one that was stored.
    pub async fn send(&self, method: Method, path: &str, object: &Value) -> Outcome<Value> {
        let text = self.whole(method, path, object.to_string()).await?;
        let stored: Value = serde_json::from_str(&text).unwrap_or_default();
        match stored["metadata"]["resourceVersion"].is_string() {
            true => Ok(stored),
            false => Err(failed(text)),
        }
    }

    /// The response to a GET.
    pub async fn text(&self, path: &str) -> Outcome<String> {
        self.whole(Method::GET, path, String::new()).await
    }

    /// Reads the events of a collection until they end.
    pub async fn watch(&self, path: &str) -> Outcome {
        let path = format!("{path}?watch=true");
        let mut events = self.request(Method::GET, &path, String::new()).await?;
        while events.frame().await.transpose().map_err(failed)?.is_some() {}
        Ok(())
    }

    async fn whole(&self, method: Method, path: &str, body: String) -> Outcome<String> {
        let read = async {
            self.request(method, path, body)
                .await?
                .collect()
                .await
                .map_err(failed)
        };
        let bytes = timeout(DEADLINE, read).await.map_err(failed)??.to_bytes();
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    async fn request(&self, method: Method, path: &str, body: String) -> Outcome<Incoming> {
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.url))
            .header(header::AUTHORIZATION, format!("Bearer {TOKEN}"))
            .header(header::CONTENT_TYPE, "application/json")
            .body(body.into());
        let response = self
            .sender
            .clone()
            .send_request(request.map_err(failed)?)
            .await;
        Ok(response.map_err(failed)?.into_body())
    }
}
