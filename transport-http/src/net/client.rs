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
    http_connection::{HttpConnection, deadline_error, is_connection_closed},
    url_picker::{FailedUrls, UrlOrder},
};
use crate::error::ClientError;

/// How long an idle connection stays in the pool. This is shorter than the idle timeout of servers.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);

/// Sends requests to other members. It opens a connection per request, unless [`with_pool`](Client::with_pool) is set.
///
/// [`TransportConfig::client`](crate::TransportConfig::client) returns a client with the transport's connection
/// settings.
#[derive(Clone)]
pub struct Client {
    dialer: Dialer,
    pool: Arc<ConnectionPool>,
    order: Arc<dyn UrlOrder>,
}

impl Client {
    pub(crate) fn new(dialer: Dialer) -> Self {
        Client::with_order(dialer, Arc::new(FailedUrls::default()))
    }

    pub(crate) fn with_order(dialer: Dialer, order: Arc<dyn UrlOrder>) -> Self {
        let pool = Arc::default();
        Client {
            dialer,
            pool,
            order,
        }
    }

    /// Creates a plain TCP client. `io_timeout` applies to connecting and to each write.
    pub fn plain(io_timeout: Duration) -> Self {
        Client::with_connector(Arc::new(TcpConnector::default()), io_timeout)
    }

    /// Creates a client that uses `connector`. `io_timeout` applies to connecting and to each write. The TLS handshake
    /// timeout is 10 s.
    pub fn with_connector(connector: Arc<dyn Connector>, io_timeout: Duration) -> Self {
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
    pub fn with_pool(self, max: usize) -> Self {
        let pool = Arc::new(ConnectionPool {
            max,
            idle: Mutex::default(),
        });
        Client { pool, ..self }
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
        time_limit: Duration,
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
        let send_on = |mut connection: HttpConnection| async {
            let headers = head.headers.clone();
            let body = body.clone();
            let response_future = connection.send(&head.method, path, headers, body, time_limit);
            let response_head = response_future.await?;
            let body = connection.collect(time_limit, body_limit).await?;
            self.pool.put(connection);
            let mut response = Response::new(body);
            *response.status_mut() = response_head.status;
            *response.headers_mut() = response_head.headers;
            Ok(response)
        };
        let mut is_connecting = false;
        let exchange = async {
            if let Some(connection) = self.pool.take(&url).await {
                match send_on(connection).await {
                    // A proxy may close a connection between requests. Like Go's HTTP client, retry only read-only
                    // requests.
                    Err(error) if head.method.is_safe() && is_connection_closed(&error) => {}
                    result => return result,
                }
            }
            is_connecting = true;
            let connection = self.dialer.connect(&url).await?;
            is_connecting = false;
            send_on(connection).await
        };
        let result = timeout(time_limit, exchange).await;
        // A slow or invalid response does not mean that the URL is bad, and the next URL may be unreachable.
        let timed_out = matches!(&result, Ok(Err(ClientError::Broken { source, .. }))
            if source.kind() == io::ErrorKind::TimedOut);
        if is_connecting || timed_out {
            self.order.record_failure(&url);
        }
        result.unwrap_or_else(|_| Err(deadline_error(&url, "answer", time_limit)))
    }

    /// Sends a GET request with [`send`](Self::send).
    pub async fn get(
        &self,
        url: &str,
        headers: HeaderMap,
        time_limit: Duration,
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
        let (head, body) = self
            .send(request, time_limit, body_limit)
            .await?
            .into_parts();
        Ok((head.status, head.headers, body))
    }
}

/// [`Client::get`] over plain TCP.
pub async fn get(
    url: &str,
    headers: HeaderMap,
    time_limit: Duration,
    body_limit: usize,
) -> Result<(StatusCode, HeaderMap, Bytes), ClientError> {
    Client::plain(time_limit)
        .get(url, headers, time_limit, body_limit)
        .await
}

/// Idle connections.
#[derive(Default)]
struct ConnectionPool {
    max: usize,
    /// Connections and the time each became idle, oldest first.
    idle: Mutex<Vec<(Instant, HttpConnection)>>,
}

impl ConnectionPool {
    /// Removes and returns the most recently used connection to `url` that is still open.
    async fn take(&self, url: &Arc<PeerUrl>) -> Option<HttpConnection> {
        loop {
            let mut connection = {
                let mut idle = self.idle.lock();
                idle.retain(|(idle_since, _)| idle_since.elapsed() < IDLE_TIMEOUT);
                let index = idle
                    .iter()
                    .rposition(|(_, connection)| connection.url() == url)?;
                idle.remove(index).1
            };
            if connection.probe().await {
                return Some(connection);
            }
        }
    }

    /// Returns a connection to the pool after its response has been fully read. If the pool is full, closes the
    /// connection that has been idle longest.
    fn put(&self, connection: HttpConnection) {
        let mut idle = self.idle.lock();
        idle.push((Instant::now(), connection));
        if idle.len() > self.max {
            idle.remove(0);
        }
    }
}
