//! Client and server TLS handshakes.
//!
//! Invariant: a connection is returned only if it has passed all checks.

use std::{
    fmt, io,
    net::IpAddr,
    sync::Arc,
    time::{Duration, SystemTime},
};

use rustls::{pki_types::ServerName, server};
use tokio::net::TcpListener;
use tokio_rustls::{LazyConfigAcceptor, client::TlsStream};
use transport_http_net::{
    Accepted, Acceptor, BoxFuture, BoxIo, Connector, Dialled, HandshakeCause, HandshakeError,
    PeerUrl, TcpConnector, internal::Introduction,
};

use super::{
    alert::AlertingStream,
    certificate::CertificateNames,
    chain::Purpose,
    fields::ParsedCertificate,
    open_connections::CheckedStream,
    rejection::{parse_failure, run_handshake},
    reload::Tls,
    sessions::resumable,
    validity::{ValidityPeriod, capture_presented_validity},
};

/// Opens connections to peers. It uses TLS for https URLs only.
#[derive(Clone)]
pub struct TlsConnector {
    inner: Arc<dyn Connector>,
    tls: Tls,
}

impl TlsConnector {
    /// Uses TLS over TCP.
    pub fn new(tls: Tls) -> Self {
        TlsConnector::over(Arc::new(TcpConnector::default()), tls)
    }

    /// Creates a connector that adds TLS to the connections opened by `inner`. Each URL is passed to `inner` with its
    /// non-TLS scheme.
    pub fn over(inner: Arc<dyn Connector>, tls: Tls) -> Self {
        TlsConnector { inner, tls }
    }

    /// Performs a handshake with `url` and returns the expiry time of its certificate. The caller is responsible for
    /// the timeout.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Connector::connect`].
    pub async fn certificate_end(
        &self,
        url: &PeerUrl,
        user_timeout: Duration,
    ) -> io::Result<SystemTime> {
        let io = self.inner.connect(&url.to_plain(), user_timeout).await?;
        let stream = self
            .tls
            .handshake(io, url)
            .await
            .map_err(io::Error::other)?;
        let presented = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let validity = presented
            .first()
            .and_then(|leaf| ParsedCertificate::read(leaf).ok()?.validity());
        let [_, not_after] = validity
            .ok_or_else(|| io::Error::other("cannot read the certificate's expiry time"))?;
        Ok(SystemTime::UNIX_EPOCH + Duration::from_secs(not_after.as_secs()))
    }

    /// Returns the validity period of the certificate that `url` presents, even if the handshake then fails. The
    /// certificate may be untrusted. The caller is responsible for the timeout.
    pub async fn peer_certificate_validity(
        &self,
        url: &PeerUrl,
        user_timeout: Duration,
    ) -> Option<ValidityPeriod> {
        let io = self.inner.connect(&url.to_plain(), user_timeout).await;
        capture_presented_validity(self.tls.handshake(io.ok()?, url)).await
    }

    /// Returns the connector's own TLS configuration.
    pub fn tls(&self) -> &Tls {
        &self.tls
    }
}

impl Connector for TlsConnector {
    fn connect<'a>(
        &'a self,
        url: &'a PeerUrl,
        user_timeout: Duration,
    ) -> BoxFuture<'a, io::Result<BoxIo>> {
        Box::pin(async move { self.dial(url, user_timeout).await?.await })
    }

    fn dial<'a>(
        &'a self,
        url: &'a PeerUrl,
        user_timeout: Duration,
    ) -> BoxFuture<'a, io::Result<Dialled<'a>>> {
        if !url.is_https() {
            return self.inner.dial(url, user_timeout);
        }
        Box::pin(async move {
            let io = self.inner.connect(&url.to_plain(), user_timeout).await?;
            Ok(Box::pin(async move {
                self.tls.connect(io, url).await.map_err(|error| {
                    self.tls.dial_failures().dialed(url, &error);
                    io::Error::other(error)
                })
            }) as Dialled<'a>)
        })
    }
}

impl fmt::Debug for TlsConnector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TlsConnector").field(&self.tls).finish()
    }
}

/// Accepts TLS connections from peers, over a listening socket or any other acceptor.
#[derive(Debug)]
pub struct TlsAcceptor<A = TcpListener> {
    inner: A,
    tls: Tls,
}

impl<A: Acceptor> TlsAcceptor<A> {
    /// Uses TLS over the connections that `inner` accepts.
    pub fn new(inner: A, tls: Tls) -> Self {
        TlsAcceptor { inner, tls }
    }
}

impl<A: Acceptor> Acceptor for TlsAcceptor<A> {
    async fn accept(&mut self, user_timeout: Duration) -> io::Result<Accepted> {
        let Accepted { remote, handshake } = self.inner.accept_to_wrap(user_timeout).await?;
        let tls = self.tls.clone();
        Ok(Accepted {
            remote,
            handshake: Box::pin(async move {
                let connection = tls.accept(handshake.await?, remote.ip()).await?;
                Ok(connection.io)
            }),
        })
    }
}

/// An accepted connection that has passed all checks.
pub struct SecureConnection {
    /// The decrypted connection.
    pub io: BoxIo,
    /// Common name of the other side's certificate, which may be empty. `None` without
    /// [`TlsSettings::client_cert_auth`](super::TlsSettings::client_cert_auth), because then the certificate does not
    /// authenticate a user.
    pub common_name: Option<String>,
}

impl Tls {
    async fn connect(&self, io: BoxIo, url: &PeerUrl) -> Result<BoxIo, HandshakeError> {
        let generation = self.generation();
        let stream = self.handshake(io, url).await?;
        let chain = stream.get_ref().1.peer_certificates();
        Ok(Box::new(CheckedStream {
            open: self.watch_connection(Purpose::Server, chain, generation),
            io: AlertingStream::new(stream),
            _origin: None,
        }))
    }

    async fn handshake(
        &self,
        io: BoxIo,
        url: &PeerUrl,
    ) -> Result<TlsStream<BoxIo>, HandshakeError> {
        let name = ServerName::try_from(url.host().to_owned()).map_err(|error| {
            HandshakeError::new(
                HandshakeCause::Name,
                format!("{} is not a valid TLS server name: {error}", url.host()),
            )
        })?;
        let config = self.current_configs().await.client.clone();
        let handshake = tokio_rustls::TlsConnector::from(config).connect(name, io);
        let hint = "the URL uses https, but the server does not use TLS on that port";
        run_handshake(handshake, hint).await
    }

    /// Performs the server handshake on an accepted connection. The caller is responsible for the timeout.
    pub async fn accept(
        &self,
        io: BoxIo,
        remote: IpAddr,
    ) -> Result<SecureConnection, HandshakeError> {
        let generation = self.generation();
        let Some(config) = self.current_configs().await.server.clone() else {
            return Err(HandshakeError::new(
                HandshakeCause::BadCertificate,
                "this member has no certificate",
            ));
        };
        let hint = "the peer connected with http, but this member's peer URL uses https";
        let lazy_acceptor = LazyConfigAcceptor::new(server::Acceptor::default(), io);
        let start_handshake = run_handshake(lazy_acceptor, hint).await?;
        Introduction::add(|identity| {
            let name = start_handshake
                .client_hello()
                .server_name()
                .unwrap_or_default()
                .to_owned();
            identity.server_name = name;
        });
        // `into_stream` already processes the hello message, and with it the ticket.
        let stream =
            resumable(async { run_handshake(start_handshake.into_stream(config), hint).await })
                .await?;
        let certificates = stream.get_ref().1.peer_certificates();
        let names = match certificates {
            Some([leaf, ..]) => Some(CertificateNames::read(leaf).map_err(parse_failure)?),
            _ => None,
        };
        let origin = match &names {
            Some(names) if !self.settings().skip_client_san_verification => {
                self.san_checker().check(names, remote).await?
            }
            _ => None,
        };
        Ok(SecureConnection {
            io: Box::new(CheckedStream {
                open: self.watch_connection(Purpose::Client, certificates, generation),
                io: stream,
                _origin: origin,
            }),
            common_name: names
                .filter(|_| self.settings().client_cert_auth)
                .map(|names| names.common_name),
        })
    }
}
