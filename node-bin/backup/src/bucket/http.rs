//! An HTTP client for `object_store`. It opens connections through `transport_http`, so that the binary has only one
//! TLS stack.
//!
//! Invariant: a request goes only to the host in its URL. No proxy is used, and no redirect is followed.

use std::{error::Error, fmt, io, path::PathBuf, sync::Arc, time::Duration};

use async_trait::async_trait;
use go_fmt::duration;
use http::{HeaderValue, Method, Response, Uri, header};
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
use transport_http::{
    HandshakeCause, HandshakeError, SharedRecorder,
    net::{Connector, PeerUrl},
    tls::{Tls, TlsConnector, TlsSettings},
};
use url::Url;

use super::listing::{is_listing, without_invalid_names};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A request fails if the other side sends or acknowledges nothing for this time.
const INACTIVITY_TIMEOUT: Duration = Duration::from_secs(30);
/// Minimum supported upload speed, in bytes per second. It determines how long to wait for a response, because the
/// server sends nothing until it has received the whole body.
const MIN_UPLOAD_RATE: u64 = 70_000;
/// Additional time allowed for the server to complete a multipart upload.
const MULTIPART_COMPLETION_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout for a request and its response, which may share a slow link with other requests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
/// How long an idle connection remains eligible for reuse. This is shorter than the idle timeout of servers.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: usize = 16 << 20;

type Connection = SendRequest<HttpRequestBody>;
type BoxError = Box<dyn Error + Send + Sync>;

/// Opens connections, with TLS for `https`.
pub(super) struct Dialer {
    network: Arc<dyn Connector>,
    trusted_ca_file: Option<PathBuf>,
    /// Loaded lazily and retried until it succeeds, because the CA file may appear after startup.
    tls_connector: Mutex<Option<Arc<dyn Connector>>>,
}

impl Dialer {
    pub(super) fn new(network: Arc<dyn Connector>, trusted_ca_file: Option<PathBuf>) -> Dialer {
        Dialer {
            network,
            trusted_ca_file,
            tls_connector: Mutex::default(),
        }
    }

    fn connector_for(&self, url: &PeerUrl) -> Result<Arc<dyn Connector>, BoxError> {
        if !url.is_https() {
            return Ok(self.network.clone());
        }
        let tls_connector = &mut *self.tls_connector.lock();
        if let Some(connector) = tls_connector {
            return Ok(connector.clone());
        }
        let settings = TlsSettings {
            trusted_ca_file: self.trusted_ca_file.clone(),
            ..TlsSettings::default()
        };
        let tls = Tls::load(settings, &SharedRecorder::default())?;
        let connector = Arc::new(TlsConnector::over(self.network.clone(), tls));
        Ok(tls_connector.insert(connector).clone())
    }

    async fn dial(&self, url: &PeerUrl) -> Result<Connection, HttpError> {
        let invalid_request =
            |error: &dyn fmt::Display| http_error(HttpErrorKind::InvalidRequest, url, error);
        let connect_error =
            |error: &dyn fmt::Display| http_error(HttpErrorKind::Connect, url, error);
        let network = self
            .connector_for(url)
            .map_err(|error| invalid_request(&error))?;
        let dial_result = network.dial(url, INACTIVITY_TIMEOUT).await;
        let handshake = dial_result.map_err(|error| connect_error(&error))?;
        let io = handshake.await.map_err(|error| {
            let failure = error
                .get_ref()
                .and_then(|inner| inner.downcast_ref::<HandshakeError>());
            match failure.map(|failure| failure.cause) {
                // These handshake failures are transient. A load balancer causes them while its backends restart.
                None | Some(HandshakeCause::Closed | HandshakeCause::Timeout) => {
                    connect_error(&error)
                }
                Some(_) => invalid_request(&error),
            }
        })?;
        let handshake = http1::handshake(TokioIo::new(io)).await;
        let (connection, driver) = handshake.map_err(|error| connect_error(&error))?;
        // The task exits when the connection closes or the bucket's runtime shuts down. Its errors surface through the
        // request.
        tokio::spawn(driver);
        Ok(connection)
    }
}

/// An HTTP client.
#[derive(Clone)]
pub(super) struct Client {
    dialer: Arc<Dialer>,
    /// The idle connection pool, which never exceeds the peak number of concurrent requests. `None` if keep-alive is
    /// disabled.
    idle: Option<Arc<Mutex<Vec<IdleConnection>>>>,
}

struct IdleConnection {
    url: PeerUrl,
    idle_since: Instant,
    connection: Connection,
}

impl Client {
    pub(super) fn new(dialer: Arc<Dialer>, keep_alive: bool) -> Client {
        let idle = keep_alive.then(Arc::default);
        Client { dialer, idle }
    }

    fn take_idle(&self, url: &PeerUrl) -> Option<Connection> {
        let idle = &mut *self.idle.as_ref()?.lock();
        idle.retain(|idle| {
            idle.idle_since.elapsed() < POOL_IDLE_TIMEOUT && !idle.connection.is_closed()
        });
        let position = idle.iter().rposition(|idle| idle.url == *url)?;
        Some(idle.remove(position).connection)
    }

    async fn connection(&self, url: &PeerUrl) -> Result<Connection, HttpError> {
        if let Some(mut connection) = self.take_idle(url)
            && connection.ready().await.is_ok()
        {
            return Ok(connection);
        }
        self.dialer.dial(url).await
    }
}

#[async_trait]
impl HttpService for Client {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let uri = request.uri();
        let origin = uri.scheme_str().zip(uri.authority());
        let url = origin.and_then(|(scheme, host)| parse_origin(&format!("{scheme}://{host}")));
        // Omit the URL from the error, because it may contain a token.
        let url = url.ok_or_else(|| {
            let reason = "the URL must be http:// or https://, with a host";
            HttpError::new(HttpErrorKind::InvalidRequest, io::Error::other(reason))
        })?;
        let connection = timeout(CONNECT_TIMEOUT, self.connection(&url)).await;
        let reason = "the connection has timed out";
        let mut connection =
            connection.map_err(|_| http_error(HttpErrorKind::Connect, &url, &reason))??;
        let response = with_timeout(REQUEST_TIMEOUT, exchange(&mut connection, request)).await;
        let response = response.flatten().map_err(|error| {
            if error.is::<ResponseTimeout>() {
                http_error(HttpErrorKind::Timeout, &url, &error)
            } else {
                http_error(HttpErrorKind::Request, &url, &error)
            }
        })?;
        if let Some(idle) = &self.idle {
            idle.lock().push(IdleConnection {
                url,
                idle_since: Instant::now(),
                connection,
            });
        }
        Ok(response)
    }
}

async fn exchange(
    connection: &mut Connection,
    mut request: HttpRequest,
) -> Result<HttpResponse, BoxError> {
    // The signature covers the host as written in the URL, without a default port.
    let uri = request.uri().clone();
    let host = HeaderValue::from_str(uri.authority().map_or("", |host| host.as_str()))?;
    request.headers_mut().insert(header::HOST, host);
    *request.uri_mut() = (uri.path_and_query().cloned().map(Uri::from)).unwrap_or_default();
    let bytes = request.body().content_length() as u64;
    let mut inactivity_timeout = INACTIVITY_TIMEOUT;
    if request.method() == Method::POST && bytes > 0 {
        inactivity_timeout += MULTIPART_COMPLETION_TIMEOUT;
    }
    let upload_time = Duration::from_secs(bytes / MIN_UPLOAD_RATE);
    let response = with_timeout(
        inactivity_timeout + upload_time,
        connection.send_request(request),
    )
    .await??;
    let (mut head, body) = response.into_parts();
    let mut body = Limited::new(body, MAX_RESPONSE_BYTES);
    let mut content = Vec::new();
    while let Some(frame) = with_timeout(inactivity_timeout, body.frame()).await? {
        content.extend_from_slice(&frame?.into_data().unwrap_or_default());
    }
    if head.status.is_success() && uri.query().is_some_and(is_listing) {
        content = without_invalid_names(&String::from_utf8_lossy(&content)).into();
        head.headers.remove(header::CONTENT_LENGTH);
    }
    let body = Full::from(content).map_err(|never| match never {});
    Ok(Response::from_parts(head, HttpResponseBody::new(body)))
}

#[derive(Debug, thiserror::Error)]
#[error("no response within {}", duration::format(*.0))]
struct ResponseTimeout(Duration);

async fn with_timeout<T>(limit: Duration, work: impl Future<Output = T>) -> Result<T, BoxError> {
    (timeout(limit, work).await).map_err(|_| ResponseTimeout(limit).into())
}

fn http_error(kind: HttpErrorKind, url: &PeerUrl, reason: &dyn fmt::Display) -> HttpError {
    HttpError::new(kind, io::Error::other(format!("{url}: {reason}")))
}

/// Parses `http://host` or `https://host`, with or without a port.
pub(super) fn parse_origin(origin: &str) -> Option<PeerUrl> {
    let url = Url::parse(origin).ok()?;
    let is_origin = url.as_str() == url.origin().ascii_serialization() + "/";
    let port = url.port_or_known_default().filter(|_| is_origin)?;
    PeerUrl::parse(&format!("{}://{}:{port}", url.scheme(), url.host_str()?)).ok()
}

impl HttpConnector for Client {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt, duplex},
        time::sleep,
    };

    use super::*;

    /// Requests a response whose chunks each arrive after the given number of seconds. Returns the outcome and the
    /// elapsed seconds.
    async fn get(chunks: &'static [(u64, &'static str)]) -> (Result<(), String>, u64) {
        let (client_io, mut server_io) = duplex(1000);
        tokio::spawn(async move {
            server_io.read_u8().await.unwrap();
            for (seconds, chunk) in chunks {
                sleep(Duration::from_secs(*seconds)).await;
                server_io.write_all(chunk.as_bytes()).await.unwrap();
            }
            std::future::pending::<()>().await;
        });
        let (mut connection, driver) = http1::handshake(TokioIo::new(client_io)).await.unwrap();
        tokio::spawn(driver);
        let started = Instant::now();
        let response = exchange(&mut connection, HttpRequest::new(HttpRequestBody::empty())).await;
        let outcome = response.map(drop).map_err(|error| error.to_string());
        (outcome, started.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn inactivity_times_out_a_request_but_a_slow_response_does_not() {
        const HEAD: &str = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n";
        let timed_out = Err("no response within 30s".to_owned());
        assert_eq!(get(&[]).await, (timed_out.clone(), 30));
        assert_eq!(get(&[(1, HEAD), (1, "a")]).await, (timed_out, 32));
        assert_eq!(get(&[(29, HEAD), (29, "a"), (29, "b")]).await, (Ok(()), 87));
    }
}
