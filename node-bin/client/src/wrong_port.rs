//! Diagnoses an endpoint that accepts connections but does not serve gRPC, usually because of a wrong port or scheme.

use std::{io, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};
use transport_http_net::{Connector, HandshakeCause, HandshakeError, PeerUrl};

/// Timeout for the probe. It is short, because it delays the error.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// A request that only a peer port serves. It has no side effects and carries no credentials.
const PROBE: &[u8] = b"GET /raft/probing HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";

/// Whether the server hung up during the TLS handshake. A server that uses TLS would send an alert instead.
pub(crate) fn is_tls_hangup(error: &io::Error) -> bool {
    handshake_cause(error) == Some(HandshakeCause::Closed)
}

/// Whether the server rejected this client with an alert during the TLS handshake.
pub(crate) fn is_tls_rejection(error: &io::Error) -> bool {
    handshake_cause(error) == Some(HandshakeCause::Refused)
}

fn handshake_cause(error: &io::Error) -> Option<HandshakeCause> {
    Some(error.get_ref()?.downcast_ref::<HandshakeError>()?.cause)
}

/// Adds the likely cause to the `reason` why an HTTP/2 handshake failed. A peer port and a TLS port both close the
/// connection without a response, so it takes an HTTP/1 request to tell them apart.
pub(crate) async fn explain(reason: String, connector: &dyn Connector, url: &PeerUrl) -> String {
    match timeout(PROBE_TIMEOUT, probe(connector, url)).await {
        Ok(Some(cause)) => format!("{reason}; {cause}"),
        _ => reason,
    }
}

async fn probe(connector: &dyn Connector, url: &PeerUrl) -> Option<&'static str> {
    let mut io = connector.connect(url, PROBE_TIMEOUT).await.ok()?;
    io.write_all(PROBE).await.ok()?;
    io.flush().await.ok()?;
    let mut status = [0; b"HTTP/1.1 200".len()];
    let is_closed = io.read_exact(&mut status).await.is_err();
    match &status {
        b"HTTP/1.1 200" => {
            Some("this looks like a peer port, so use the member's client port (2379 by default)")
        }
        b"HTTP/1.1 404" => Some(
            "this port serves HTTP but not gRPC, so use one of the member's --listen-client-urls",
        ),
        _ if is_closed && !url.is_https() => {
            Some("the server probably requires TLS, so try https:// and its CA certificate")
        }
        _ => None,
    }
}
