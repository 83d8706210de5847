//! A small HTTP client for the other endpoints of a peer port: `/members`, `/version`, `/leases` and so on.
//!
//! Invariant: the client uses no proxy and follows no redirects. Every wait has a deadline, and every response has a
//! size limit.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, Request, Response, StatusCode, uri::InvalidUri};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::{
    Connector, PeerUrl, TcpConnector,
    dialer::{Dialer, READ_BYTES},
    http_connection::{HttpConnection, deadline, has_hung_up},
    url_picker::{FailedUrls, UrlOrder},
};
use crate::error::ClientError;

/// How long an idle connection stays in the pool. This is shorter than the idle timeout of servers.
const IDLE_MAX: Duration = Duration::from_secs(4);

/// Sends requests to other members. It opens a connection per request, unless [`keeping`](Client::keeping) is set.
///
/// [`TransportConfig::client`](crate::TransportConfig::client) returns a client with the transport's connection
/// settings.
#[derive(Clone)]
pub struct Client {
    dialer: Dialer,
    kept: Arc<KeptConnections>,
    order: Arc<dyn UrlOrder>,
}

impl Client {
    pub(crate) fn new(dialer: Dialer) -> Self {
        Client::with_order(dialer, Arc::new(FailedUrls::default()))
    }

    pub(crate) fn with_order(dialer: Dialer, order: Arc<dyn UrlOrder>) -> Self {
        let kept = Arc::default();
        Client {
            dialer,
            kept,
            order,
        }
    }

    /// Creates a plain TCP client. `io_timeout` applies to connecting and to each write.
    pub fn plain(io_timeout: Duration) -> Self {
        Client::over(Arc::new(TcpConnector::default()), io_timeout)
    }

    /// Creates a client that uses `connector`. `io_timeout` applies to connecting and to each write. The TLS handshake
    /// timeout is 10 s.
    pub fn over(connector: Arc<dyn Connector>, io_timeout: Duration) -> Self {
        Client::new(Dialer {
            connector,
            dial_timeout: io_timeout,
            write_timeout: io_timeout,
            user_timeout: io_timeout,
            read_bytes: READ_BYTES,
            headers: Arc::default(),
        })
    }

    /// Keeps up to `max` idle connections for later requests. Clones of the client share them.
    pub fn keeping(self, max: usize) -> Self {
        let kept = Arc::new(KeptConnections {
            max,
            idle: Mutex::default(),
        });
        Client { kept, ..self }
    }

    /// Returns a member's URLs in the order in which to try them, starting with the one that last worked. Clones of the
    /// client share this order.
    #[doc(hidden)]
    pub fn by_preference<'a>(&self, urls: &'a [String]) -> Vec<&'a String> {
        let mut urls: Vec<_> = urls.iter().collect();
        // Cache the keys, because other tasks can change them during the sort.
        urls.sort_by_cached_key(|url| self.order.rank(url));
        urls
    }

    /// Sends a request and reads the full response within the given time. The request URI must be absolute
    /// (`http://host:port/path`). Fails if the response body exceeds `body_limit` bytes.
    pub async fn send(
        &self,
        request: Request<Bytes>,
        within: Duration,
        body_limit: usize,
    ) -> Result<Response<Bytes>, ClientError> {
        let (head, body) = request.into_parts();
        let scheme = head.uri.scheme_str().unwrap_or_default();
        let authority = head
            .uri
            .authority()
            .map_or("", |authority| authority.as_str());
        let url = Arc::new(PeerUrl::parse(&format!("{scheme}://{authority}"))?);
        let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
        let on = |mut connection: HttpConnection| async {
            let headers = head.headers.clone();
            let body = body.clone();
            let sent = connection.send(&head.method, path, headers, body, within);
            let answer = sent.await?;
            let body = connection.collect(within, body_limit).await?;
            self.kept.keep(connection);
            let mut response = Response::new(body);
            *response.status_mut() = answer.status;
            *response.headers_mut() = answer.headers;
            Ok(response)
        };
        let mut is_connecting = false;
        let exchange = async {
            if let Some(connection) = self.kept.take(&url).await {
                match on(connection).await {
                    // A proxy may close a connection between requests. Like Go's HTTP client, retry only read-only
                    // requests.
                    Err(error) if head.method.is_safe() && has_hung_up(&error) => {}
                    answered => return answered,
                }
            }
            is_connecting = true;
            let connection = self.dialer.connect(&url).await?;
            is_connecting = false;
            on(connection).await
        };
        let answered = timeout(within, exchange).await;
        // A slow or invalid response says nothing against the URL, and the next one may be unreachable.
        let has_gone_silent = matches!(&answered, Ok(Err(ClientError::Broken { source, .. }))
            if source.kind() == io::ErrorKind::TimedOut);
        if is_connecting || has_gone_silent {
            self.order.failed(&url);
        }
        answered.unwrap_or_else(|_| Err(deadline(&url, "answer", within)))
    }

    /// Sends a GET request with [`send`](Self::send).
    pub async fn get(
        &self,
        url: &str,
        headers: HeaderMap,
        within: Duration,
        body_limit: usize,
    ) -> Result<(StatusCode, HeaderMap, Bytes), ClientError> {
        let mut request = Request::new(Bytes::new());
        let uri = url
            .parse()
            .map_err(|error: InvalidUri| ClientError::Request {
                url: url.to_owned(),
                source: error.into(),
            });
        *request.uri_mut() = uri?;
        *request.headers_mut() = headers;
        let (head, body) = self.send(request, within, body_limit).await?.into_parts();
        Ok((head.status, head.headers, body))
    }
}

/// [`Client::get`] over plain TCP.
pub async fn get(
    url: &str,
    headers: HeaderMap,
    within: Duration,
    body_limit: usize,
) -> Result<(StatusCode, HeaderMap, Bytes), ClientError> {
    Client::plain(within)
        .get(url, headers, within, body_limit)
        .await
}

/// Idle connections.
#[derive(Default)]
struct KeptConnections {
    max: usize,
    /// Connections and the time each became idle, oldest first.
    idle: Mutex<Vec<(Instant, HttpConnection)>>,
}

impl KeptConnections {
    /// Removes and returns the most recently used connection to `url` that is still open.
    async fn take(&self, url: &Arc<PeerUrl>) -> Option<HttpConnection> {
        loop {
            let mut connection = {
                let mut idle = self.idle.lock();
                idle.retain(|(since, _)| since.elapsed() < IDLE_MAX);
                let at = idle.iter().rposition(|(_, kept)| kept.url() == url)?;
                idle.remove(at).1
            };
            if connection.probe().await {
                return Some(connection);
            }
        }
    }

    /// Returns a connection to the pool after its response has been fully read. If the pool is full, closes the
    /// connection that has been idle longest.
    fn keep(&self, connection: HttpConnection) {
        let mut idle = self.idle.lock();
        idle.push((Instant::now(), connection));
        if idle.len() > self.max {
            idle.remove(0);
        }
    }
}
