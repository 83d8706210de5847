//! Client configuration.

use std::{fmt, sync::Arc, time::Duration};

use http::HeaderValue;
use transport_core::metrics::SharedRecorder;
use transport_http_net::Connector;
use transport_http_tls_core::{Tls, TlsConnector, TlsError, TlsSettings};

use crate::endpoint;

/// Default and minimum keepalive interval. etcd closes connections that ping much more often than this.
const PING_INTERVAL: Duration = Duration::from_secs(10);

/// Configuration for a [`Client`](crate::Client). Start with [`Config::new`] and change the fields you need.
#[derive(Clone)]
#[non_exhaustive]
pub struct Config {
    /// The member endpoints, in the order in which they are tried.
    pub endpoints: Vec<String>,
    /// TLS settings. If no CA file is set, members are verified against the system's root certificates.
    pub tls: TlsSettings,
    /// Use TLS for endpoints without a scheme, even if `tls` specifies no certificates.
    pub is_secure: bool,
    /// The user to authenticate as. It is ignored while authentication is disabled in the cluster.
    pub user: Option<User>,
    /// An auth token to use instead of `user`.
    pub token: Option<HeaderValue>,
    /// Timeout for a member to accept a connection and respond on it. Default: 2 s.
    pub dial_timeout: Duration,
    /// Timeout for a request, including all retries. Default: 5 s.
    pub timeout: Duration,
    /// How long a connection with open requests may be silent before the client sends a keepalive ping. Default: 10 s.
    /// etcd requires at least 5 s.
    pub keepalive_time: Duration,
    /// Timeout for the response to a keepalive ping. Default: 10 s.
    pub keepalive_timeout: Duration,
    /// Maximum request size, in bytes. Default: 2 MiB.
    pub request_bytes_max: usize,
    /// Maximum response size, in bytes. Default: 2 GiB.
    pub response_bytes_max: usize,
    /// The flow-control window: how many unread response bytes a member may send on a stream. The default, 2 MiB, is
    /// also the maximum.
    pub response_window: u32,
    /// A custom connector to use instead of TCP and the `tls` settings.
    pub connector: Option<Arc<dyn Connector>>,
}

impl Config {
    /// Creates the default configuration for a comma-separated list of endpoints, such as
    /// `"10.0.0.1:2379,10.0.0.2:2379"`.
    pub fn new(endpoints: &str) -> Config {
        Config {
            endpoints: endpoint::split(&[endpoints]),
            tls: TlsSettings::default(),
            is_secure: false,
            user: None,
            token: None,
            dial_timeout: Duration::from_secs(2),
            timeout: Duration::from_secs(5),
            keepalive_time: PING_INTERVAL,
            keepalive_timeout: Duration::from_secs(10),
            request_bytes_max: 2 << 20,
            response_window: 2 << 20,
            response_bytes_max: i32::MAX as usize,
            connector: None,
        }
    }

    /// Applies the values of `--cacert`, `--cert`, `--key` and `--insecure-skip-tls-verify`. An empty path, as produced
    /// by an unset shell variable, is treated as absent.
    pub fn set_tls_flags(&mut self, files: [&Option<String>; 3], skip_verify: bool) {
        let non_empty = |file: &Option<String>| file.clone().filter(|path| !path.is_empty());
        [
            self.tls.trusted_ca_file,
            self.tls.cert_file,
            self.tls.key_file,
        ] = files.map(|file| non_empty(file).map(Into::into));
        self.tls.self_signed = skip_verify;
    }

    /// Sets the dial timeout, the keepalive interval and the keepalive timeout, in that order. As with etcd's flags, 0
    /// means "not set", and the keepalive interval is raised to at least 10 s.
    pub fn set_time_flags(&mut self, values: [Duration; 3]) {
        let fields = [
            &mut self.dial_timeout,
            &mut self.keepalive_time,
            &mut self.keepalive_timeout,
        ];
        for (field, value) in fields.into_iter().zip(values) {
            if !value.is_zero() {
                *field = value;
            }
        }
        self.keepalive_time = self.keepalive_time.max(PING_INTERVAL);
    }

    /// Whether an endpoint without a scheme uses TLS.
    pub fn prefers_tls(&self) -> bool {
        let tls = &self.tls;
        self.is_secure || tls.self_signed || tls.trusted_ca_file.is_some() || !tls.is_empty()
    }

    /// Returns the TLS settings for an ALPN protocol such as `h2`. etcd rejects gRPC from clients that do not offer
    /// `h2`.
    pub fn tls_for(&self, protocol: &str) -> TlsSettings {
        TlsSettings {
            protocols: vec![protocol.into()],
            ..self.tls.clone()
        }
    }

    /// Creates a TLS connector for an ALPN protocol, using the configured certificates.
    ///
    /// # Errors
    /// Fails if the certificate or key files are invalid.
    pub fn tls_connector(&self, protocol: &str) -> Result<TlsConnector, TlsError> {
        Tls::load(self.tls_for(protocol), &SharedRecorder::default()).map(TlsConnector::new)
    }
}

/// The credentials of an etcd user.
#[derive(Clone)]
pub struct User {
    pub(crate) name: String,
    pub(crate) password: String,
}

impl User {
    /// Creates credentials from a user name and a password.
    pub fn new(name: impl Into<String>, password: impl Into<String>) -> User {
        User {
            name: name.into(),
            password: password.into(),
        }
    }
}

impl fmt::Debug for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut user = f.debug_struct("User");
        user.field("name", &self.name).finish_non_exhaustive()
    }
}
