//! What the other side of a handshake has said about itself. The log names it if the handshake fails.

use std::cell::RefCell;

tokio::task_local! {
    /// Set while [`HandshakeFailures::watch`](super::handshakes::HandshakeFailures::watch) runs.
    static INTRODUCTION: RefCell<Introduction>;
}

/// The names in a TLS handshake. Empty without TLS.
#[derive(Clone, Debug, Default)]
pub struct Introduction {
    /// The host name that the other side wants to reach.
    pub server_name: String,
    /// The addresses in its certificate, if it has shown one.
    pub ip_addresses: Option<Vec<String>>,
    /// The DNS names in its certificate, if it has shown one.
    pub dns_names: Option<Vec<String>>,
}

impl Introduction {
    /// Adds to the introduction of the current handshake, if there is one that would be logged.
    pub fn add(change: impl FnOnce(&mut Introduction)) {
        let _ = INTRODUCTION.try_with(|introduction| change(&mut introduction.borrow_mut()));
    }

    /// Runs a handshake that may [`add`](Self::add) to its introduction.
    pub(crate) async fn scope<T>(handshake: impl Future<Output = T>) -> T {
        INTRODUCTION.scope(RefCell::default(), handshake).await
    }

    /// The introduction of the current handshake. Empty outside of one.
    pub(crate) fn take() -> Introduction {
        INTRODUCTION.try_with(RefCell::take).unwrap_or_default()
    }
}
