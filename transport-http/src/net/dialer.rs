//! Opens connections to peers.

use std::{sync::Arc, time::Duration};

use futures_util::TryFutureExt;
use http::HeaderMap;
use tokio::time::timeout;
use transport_http_net::{UrlError, internal::race};

use super::{
    Connector, PeerUrl,
    http_connection::{HttpConnection, deadline_error},
    url_picker::UrlPicker,
    write_deadline::WriteDeadline,
};
use crate::error::ClientError;

/// Timeout for the TLS handshake on an open connection (the same as in etcd: client/pkg/transport/transport.go).
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The default value of [`Dialer::read_bytes`].
pub(crate) const READ_BYTES: usize = 16 << 10;

/// A connector and the timeouts for its connections.
#[derive(Clone)]
pub(crate) struct Dialer {
    pub(crate) connector: Arc<dyn Connector>,
    pub(crate) dial_timeout: Duration,
    pub(crate) write_timeout: Duration,
    pub(crate) user_timeout: Duration,
    /// Maximum space that hyper reserves for one read. Its buffer can grow to twice this size and never shrinks.
    pub(crate) read_bytes: usize,
    /// The application's headers, which are added to every request.
    pub(crate) headers: Arc<HeaderMap>,
}

impl Dialer {
    /// Connects to one of the peer's URLs, trying the current URL first. The first URL that accepts a connection
    /// becomes the current one. If all fail, the picker advances to the next URL. Cancel-safe: dropping the future
    /// closes any connections it has opened.
    pub(crate) async fn connect_any(
        &self,
        picker: &UrlPicker,
    ) -> Result<HttpConnection, ClientError> {
        self.connect_any_inspecting(picker, |_| {}).await
    }

    /// Like [`connect_any`](Self::connect_any), but also passes the error of each failed URL to `inspect`.
    pub(crate) async fn connect_any_inspecting(
        &self,
        picker: &UrlPicker,
        inspect: impl Fn(&ClientError),
    ) -> Result<HttpConnection, ClientError> {
        let urls = picker.candidates();
        let attempts = urls
            .iter()
            .map(|url| self.connect(url).inspect_err(&inspect))
            .collect();
        // A picker always has a URL.
        let no_urls = || Err(UrlError::None.into());
        let result = race(attempts).await.unwrap_or_else(no_urls);
        match &result {
            Ok(connection) => picker.prefer(connection.url()),
            Err(_) => picker.mark_unreachable(&urls[0]),
        }
        result
    }

    /// Connects to one URL. Cancel-safe like [`connect_any`](Self::connect_any).
    pub(crate) async fn connect(&self, url: &Arc<PeerUrl>) -> Result<HttpConnection, ClientError> {
        let connect_error = |source| ClientError::Connect {
            url: url.to_string(),
            source,
        };
        let connecting = self.connector.dial(url, self.user_timeout);
        let handshake = timeout(self.dial_timeout, connecting)
            .await
            .map_err(|_| deadline_error(url, "connection", self.dial_timeout))?
            .map_err(connect_error)?;
        let io = timeout(HANDSHAKE_TIMEOUT, handshake)
            .await
            .map_err(|_| deadline_error(url, "TLS handshake", HANDSHAKE_TIMEOUT))?
            .map_err(connect_error)?;
        let io = WriteDeadline::new(io, self.write_timeout);
        HttpConnection::new(
            Arc::clone(url),
            io,
            self.read_bytes,
            Arc::clone(&self.headers),
        )
        .await
    }
}
