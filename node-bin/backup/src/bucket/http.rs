//! Carries the requests of `object_store` over our connector, so the program has one TLS stack.
//!
//! Invariant: every request goes to the one endpoint. No proxy is used, and no redirect is followed.

use std::{error::Error, fmt, io, sync::Arc, time::Duration};

use async_trait::async_trait;
use http::{HeaderValue, Response, Uri, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use object_store::{
    ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
        HttpResponse, HttpResponseBody, HttpService,
    },
};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use transport_http::net::{Connector, PeerUrl};

const CONNECT_DEADLINE: Duration = Duration::from_secs(10);
/// Time for a request with its response. A part of 8 MiB then needs 70 kB/s.
const REQUEST_DEADLINE: Duration = Duration::from_secs(120);
/// A connection ends if the other side acknowledges nothing for this time.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// How long an idle connection is reused. Servers wait longer before they close theirs.
const IDLE_MAX: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 16 << 20;

type Connection = SendRequest<HttpRequestBody>;

/// An HTTP client for one endpoint. It keeps at most one connection.
#[derive(Clone)]
pub(super) struct Endpoint {
    keeps_alive: bool,
    url: PeerUrl,
    network: Arc<dyn Connector>,
    idle: Arc<Mutex<Option<(Instant, Connection)>>>,
}

impl Endpoint {
    pub(super) fn new(url: PeerUrl, network: Arc<dyn Connector>, keeps_alive: bool) -> Endpoint {
        Endpoint {
            keeps_alive,
            url,
            network,
            idle: Arc::default(),
        }
    }

    async fn connection(&self) -> io::Result<Connection> {
        let idle = self.idle.lock().take();
        if let Some((since, mut connection)) = idle
            && since.elapsed() < IDLE_MAX
            && connection.ready().await.is_ok()
        {
            return Ok(connection);
        }
        let io = self.network.connect(&self.url, SILENCE_MAX).await?;
        let handshake = http1::handshake(TokioIo::new(io)).await;
        let (connection, driver) = handshake.map_err(io::Error::other)?;
        // It ends with the connection, or with the bucket's runtime. Its errors reach the request.
        tokio::spawn(driver);
        Ok(connection)
    }

    async fn exchange(
        &self,
        mut connection: Connection,
        mut request: HttpRequest,
    ) -> Result<HttpResponse, Box<dyn Error + Send + Sync>> {
        // The signature covers the host as the URL has it, which is without a default port.
        let uri = request.uri().clone();
        let host = HeaderValue::from_str(uri.authority().map_or("", |host| host.as_str()))?;
        request.headers_mut().insert(header::HOST, host);
        *request.uri_mut() = uri
            .path_and_query()
            .cloned()
            .map(Uri::from)
            .unwrap_or_default();
        let (head, body) = connection.send_request(request).await?.into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await?;
        *self.idle.lock() = self.keeps_alive.then(|| (Instant::now(), connection));
        let body = Full::new(body.to_bytes()).map_err(|never| match never {});
        Ok(Response::from_parts(head, HttpResponseBody::new(body)))
    }
}

#[async_trait]
impl HttpService for Endpoint {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let failed = |kind, reason: &dyn fmt::Display| {
            HttpError::new(kind, io::Error::other(format!("{}: {reason}", self.url)))
        };
        let connection = timeout(CONNECT_DEADLINE, self.connection()).await;
        let connection = connection.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let connection = connection.map_err(|error| failed(HttpErrorKind::Connect, &error))?;
        match timeout(REQUEST_DEADLINE, self.exchange(connection, request)).await {
            Ok(response) => response.map_err(|error| failed(HttpErrorKind::Request, &error)),
            Err(_) => {
                let reason = format!("no response within {REQUEST_DEADLINE:?}");
                Err(failed(HttpErrorKind::Timeout, &reason))
            }
        }
    }
}

impl HttpConnector for Endpoint {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.url)
    }
}
