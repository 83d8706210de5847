//! Prepares an accepted connection for HTTP: detects the protocol and performs the TLS handshake.
//!
//! Invariant: a listener that has only https URLs never serves plaintext. A client that uses the wrong scheme is
//! rejected, and the reason is logged.

use std::{net::SocketAddr, time::Duration};

use go_fmt::duration;
use node_grpc::client_context::ClientInfo;
use tokio::time::timeout;
use transport_http::{HandshakeCause, HandshakeError, net::BoxIo, tls::Tls};

use super::sniffing::{Protocol, SniffedIo, sniff};

/// Timeout for the TLS handshake (etcd: client/pkg/transport/listener_tls.go, `handshakeTimeout`).
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The URL schemes that a listener serves.
#[derive(Clone, Debug)]
pub enum Security {
    /// Only `http`.
    Plain,
    /// Only `https`.
    Tls(Tls),
    /// Both `http` and `https` on the same address.
    Either(Tls),
}

/// A connection that is ready for HTTP.
pub(super) struct HttpConnection {
    pub(super) io: SniffedIo<BoxIo>,
    pub(super) is_http2: bool,
    pub(super) client: ClientInfo,
}

impl Security {
    /// Prepares a connection for HTTP. The caller sets the overall timeout; the TLS handshake also has its own.
    pub(super) async fn handshake(
        &self,
        io: BoxIo,
        remote: SocketAddr,
    ) -> Result<HttpConnection, HandshakeError> {
        let mut client = ClientInfo {
            remote,
            is_secure: false,
            common_name: None,
        };
        let (mut protocol, mut io) = sniff(io).await.map_err(closed_error)?;
        match (protocol, self) {
            (Protocol::Tls, Security::Tls(tls) | Security::Either(tls)) => {
                let handshake = tls.accept(Box::new(io), remote.ip());
                let connection = timeout(HANDSHAKE_TIMEOUT, handshake).await.map_err(|_| {
                    let message = format!(
                        "no handshake within {}",
                        duration::format(HANDSHAKE_TIMEOUT)
                    );
                    HandshakeError::new(HandshakeCause::Timeout, message)
                })??;
                client.is_secure = true;
                client.common_name = connection.common_name.map(Into::into);
                (protocol, io) = sniff(connection.io).await.map_err(closed_error)?;
            }
            (Protocol::Tls, Security::Plain) => {
                return Err(wrong_scheme(
                    "the client uses https, but this address is served over http",
                ));
            }
            (_, Security::Tls(_)) => {
                return Err(wrong_scheme(
                    "tls: first record does not look like a TLS handshake: \
                     the client uses http, but this address is served over https",
                ));
            }
            (_, Security::Plain | Security::Either(_)) => {}
        }
        if protocol == Protocol::Tls {
            let message = "the client started a second TLS handshake inside a TLS connection";
            return Err(HandshakeError::new(HandshakeCause::Protocol, message));
        }
        Ok(HttpConnection {
            io,
            is_http2: protocol == Protocol::Http2,
            client,
        })
    }
}

fn closed_error(error: std::io::Error) -> HandshakeError {
    HandshakeError::new(HandshakeCause::Closed, error.to_string())
}

fn wrong_scheme(problem: &str) -> HandshakeError {
    HandshakeError::new(
        HandshakeCause::SchemeMismatch,
        format!("{problem}; check the scheme of the client's endpoints"),
    )
}
