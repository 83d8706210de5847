//! The settings of a client.

use std::{fmt, sync::Arc, time::Duration};

use http::HeaderValue;
use transport_core::metrics::SharedRecorder;
use transport_http_net::Connector;
use transport_http_tls_core::{Tls, TlsConnector, TlsError, TlsSettings};

use crate::endpoint;

/// Go's server closes a connection that is pinged much more often.
const PING_INTERVAL: Duration = Duration::from_secs(10);

/// The settings of a [`Client`](crate::Client). Begin with [`Config::new`] and change what you need.
#[derive(Clone)]
#[non_exhaustive]
pub struct Config {
    /// The members, in the order in which they are tried.
    pub endpoints: Vec<String>,
    /// The certificates. Without a CA file, those of the system verify a member.
    pub tls: TlsSettings,
    /// Whether an endpoint without a scheme uses TLS, although `tls` names no certificate.
    pub is_secure: bool,
    /// Who logs in. That is left out while the cluster has authentication turned off.
    pub user: Option<User>,
    /// A token, in place of a user.
    pub token: Option<HeaderValue>,
    /// Time for a member to accept a connection and to speak on it; 2 s.
    pub dial_timeout: Duration,
    /// Time for a call with all its attempts; 5 s.
    pub timeout: Duration,
    /// Silence during a call after which a member is pinged; 10 s. Go's server allows no less than 5 s.
    pub keepalive_time: Duration,
    /// Time for the answer to a ping; 10 s.
    pub keepalive_timeout: Duration,
    /// Largest request in bytes; 2 MiB.
    pub request_bytes_max: usize,
    /// Largest response in bytes; 2 GiB.
    pub response_bytes_max: usize,
    /// Bytes of a response that a member may send before they are read; 2 MiB, which is also the most.
    pub response_window: u32,
    /// Opens the connections, in place of TCP and `tls`.
    pub connector: Option<Arc<dyn Connector>>,
}

impl Config {
    /// The defaults for these endpoints, such as `"10.0.0.1:2379,10.0.0.2:2379"`.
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

    /// Sets the files of `--cacert`, `--cert` and `--key`, and `--insecure-skip-tls-verify`. An empty path counts as none,
    /// as in scripts with unset variables.
    pub fn set_tls_flags(&mut self, files: [&Option<String>; 3], skips_verify: bool) {
        let given = |file: &Option<String>| file.clone().filter(|path| !path.is_empty());
        [
            self.tls.trusted_ca_file,
            self.tls.cert_file,
            self.tls.key_file,
        ] = files.map(|file| given(file).map(Into::into));
        self.tls.self_signed = skips_verify;
    }

    /// Sets the times for connecting, between pings and for their answer. As in etcd's flags, 0 means "not set", and pings
    /// are at least 10 s apart.
    pub fn set_time_flags(&mut self, given: [Duration; 3]) {
        let times = [
            &mut self.dial_timeout,
            &mut self.keepalive_time,
            &mut self.keepalive_timeout,
        ];
        for (time, given) in times.into_iter().zip(given) {
            if !given.is_zero() {
                *time = given;
            }
        }
        self.keepalive_time = self.keepalive_time.max(PING_INTERVAL);
    }

    /// Whether an endpoint without a scheme uses TLS.
    pub fn prefers_tls(&self) -> bool {
        let tls = &self.tls;
        self.is_secure || tls.self_signed || tls.trusted_ca_file.is_some() || !tls.is_empty()
    }

    /// The TLS settings for a protocol such as `h2`. Go's server refuses gRPC from a client that does not offer it.
    pub fn tls_for(&self, protocol: &str) -> TlsSettings {
        TlsSettings {
            protocols: vec![protocol.into()],
            ..self.tls.clone()
        }
    }

    /// A connector for a protocol, with these certificates.
    ///
    /// # Errors
    /// If their files are invalid.
    pub fn tls_connector(&self, protocol: &str) -> Result<TlsConnector, TlsError> {
        Tls::load(self.tls_for(protocol), &SharedRecorder::default()).map(TlsConnector::new)
    }
}

/// A user of the cluster.
#[derive(Clone)]
pub struct User {
    pub(crate) name: String,
    pub(crate) password: String,
}

impl User {
    /// The user with this name and password.
    pub fn new(name: impl Into<String>, password: impl Into<String>) -> User {
        User {
            name: name.into(),
            password: password.into(),
        }
    }
}

impl fmt::Debug for User {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut user = out.debug_struct("User");
        user.field("name", &self.name).finish_non_exhaustive()
    }
}
