//! Counts and logs connections that failed before their first request.

use std::{fmt, net::SocketAddr, sync::OnceLock};

use go_fmt::quoted_list;
use tracing::field;
use transport_core::metrics::{Counter, SharedRecorder};

use super::{log_limiter::LogGate, presented_identity::Introduction};
use crate::error::{HandshakeCause, HandshakeError};

transport_core::declare_metrics! {
    pub METRICS;
    FAILURES = Counter Count "rafthttp_handshake_failures_total" [side, cause],
        "Number of peer and client connections that failed before their first request, by side and cause.",
        "An increase with any cause other than `closed` indicates a bad certificate or the wrong URL scheme.";
}

/// The failure causes that a monitoring alert covers. Their series are initialised to 0, because a rate query would
/// otherwise miss the first failure.
const ALERTED_CAUSES: [HandshakeCause; 4] = [
    HandshakeCause::UnknownAuthority,
    HandshakeCause::Expired,
    HandshakeCause::Revoked,
    HandshakeCause::Name,
];

/// Which side of a connection this member was.
#[derive(Clone, Copy, Debug)]
pub enum Side {
    /// This member accepted a peer's connection.
    Accept,
    /// This member dialed a peer.
    Dial,
    /// This member accepted a client's connection.
    Client,
}

impl Side {
    fn name(self) -> &'static str {
        match self {
            Side::Accept => "accept",
            Side::Dial => "dial",
            Side::Client => "client",
        }
    }
}

/// Counts failed handshakes by cause, and logs at most one line per cause every few seconds.
pub struct HandshakeFailures {
    side: Side,
    recorder: SharedRecorder,
    /// One counter per cause. A counter is registered on its first failure, or at startup if the cause is in
    /// [`ALERTED_CAUSES`].
    counters: [OnceLock<Counter>; HandshakeCause::ALL.len()],
    log_limiters: [LogGate; HandshakeCause::ALL.len()],
}

impl HandshakeFailures {
    #[doc(hidden)]
    pub fn new(recorder: SharedRecorder, side: Side) -> Self {
        let failures = HandshakeFailures {
            side,
            recorder,
            counters: Default::default(),
            log_limiters: Default::default(),
        };
        for cause in ALERTED_CAUSES {
            failures.counter(cause).increment(0);
        }
        failures
    }

    /// Creates a failure tracker for a client port.
    pub fn of_clients(recorder: SharedRecorder) -> Self {
        HandshakeFailures::new(recorder, Side::Client)
    }

    /// Runs the handshake of an incoming connection. On failure, logs the remote address and the names it presented.
    pub async fn watch<T>(
        &self,
        remote: SocketAddr,
        handshake: impl Future<Output = Result<T, HandshakeError>>,
    ) -> Result<T, HandshakeError> {
        let logged_handshake = async {
            let result = handshake.await;
            result.inspect_err(|error| self.rejected(remote, error))
        };
        Introduction::scope(logged_handshake).await
    }

    /// Records an incoming connection that was rejected.
    pub fn rejected(&self, remote: SocketAddr, error: &HandshakeError) {
        let identity = Introduction::take();
        let suppressed = self.record(error.cause);
        let endpoint = match self.side {
            Side::Client => "client",
            Side::Accept | Side::Dial => "peer",
        };
        // A TCP health check closes its connection without sending a request, and etcd does not log that either.
        // Evictions are logged by `ConnectionLimit`.
        if matches!(
            error.cause,
            HandshakeCause::Closed | HandshakeCause::Evicted
        ) {
            tracing::debug!("remote-addr" = %remote, error = %error, "rejected connection on {endpoint} endpoint");
        } else if let Some(suppressed) = suppressed {
            tracing::warn!(
                "remote-addr" = %remote,
                "server-name" = identity.server_name,
                "ip-addresses" = identity.ip_addresses.as_ref().map(|list| field::display(quoted_list(list))),
                "dns-names" = identity.dns_names.as_ref().map(|list| field::display(quoted_list(list))),
                cause = error.cause.as_str(),
                error = %error,
                "held-back" = suppressed,
                "rejected connection on {endpoint} endpoint"
            );
        }
    }

    /// Records a failed TLS handshake with a peer that this member dialed.
    #[doc(hidden)]
    pub fn dialed(&self, url: &dyn fmt::Display, error: &HandshakeError) {
        if let Some(suppressed) = self.record(error.cause) {
            tracing::warn!(
                url = %url,
                cause = error.cause.as_str(),
                error = %error,
                "held-back" = suppressed,
                "TLS handshake with a peer failed"
            );
        }
    }

    /// Counts a failure, and returns the result of [`LogGate::open`] for its cause.
    fn record(&self, cause: HandshakeCause) -> Option<u64> {
        self.counter(cause).increment(1);
        self.log_limiters[cause as usize].open()
    }

    fn counter(&self, cause: HandshakeCause) -> &Counter {
        // `ALL` lists the causes in declaration order.
        self.counters[cause as usize].get_or_init(|| {
            let labels = [("side", self.side.name()), ("cause", cause.as_str())];
            FAILURES.counter(&self.recorder, &labels)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handshake_failure_causes_are_listed_in_declaration_order() {
        for (index, cause) in HandshakeCause::ALL.into_iter().enumerate() {
            assert_eq!(cause as usize, index);
        }
    }
}
