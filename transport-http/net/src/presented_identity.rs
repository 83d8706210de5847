//! The identity that the other side presented during a handshake, which is logged if the handshake fails.

use std::cell::RefCell;

tokio::task_local! {
    /// Set while [`HandshakeFailures::watch`](super::handshakes::HandshakeFailures::watch) runs.
    static PRESENTED_IDENTITY: RefCell<Introduction>;
}

/// The names presented in a TLS handshake. Empty without TLS.
#[derive(Clone, Debug, Default)]
pub struct Introduction {
    /// The server name (SNI) that the other side requested.
    pub server_name: String,
    /// The IP addresses in its certificate, if it presented one.
    pub ip_addresses: Option<Vec<String>>,
    /// The DNS names in its certificate, if it presented one.
    pub dns_names: Option<Vec<String>>,
}

impl Introduction {
    /// Applies `change` to the names recorded for the current handshake. Does nothing if the task is not running inside
    /// [`scope`](Self::scope).
    pub fn add(change: impl FnOnce(&mut Introduction)) {
        let _ = PRESENTED_IDENTITY.try_with(|identity| change(&mut identity.borrow_mut()));
    }

    /// Runs a handshake in a scope where it can record names with [`add`](Self::add).
    pub(crate) async fn scope<T>(handshake: impl Future<Output = T>) -> T {
        PRESENTED_IDENTITY
            .scope(RefCell::default(), handshake)
            .await
    }

    /// Takes the names recorded for the current handshake. Returns empty names outside a handshake.
    pub(crate) fn take() -> Introduction {
        PRESENTED_IDENTITY
            .try_with(RefCell::take)
            .unwrap_or_default()
    }
}
