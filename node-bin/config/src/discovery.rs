//! Validates the discovery flags (etcd: server/embed/config.go, `Validate`).
//!
//! Only a new member uses discovery. An initialized member reads the membership from its data directory.
//!
//! Invariant: the error messages match etcd's.

use std::{net::SocketAddr, time::Duration};

use go_fmt::quoted;
use transport_http::tls::TlsSettings;

use super::{LoadError, invalid, settings::Settings, table::NO_V2};

/// How a new member discovers its peers when `--initial-cluster` is not used.
#[derive(Clone, Debug)]
pub enum Discovery {
    /// Through another etcd cluster, in which the members register.
    Service(Box<DiscoveryService>),
    /// Through the SRV records of a domain.
    Dns(DnsDiscovery),
    /// A discovery flag that cannot be used, and the reason. The flag is not rejected during parsing, because a member
    /// that already has a data directory ignores it.
    Unusable(&'static str, &'static str),
}

/// The settings of the v3 discovery service.
#[derive(Clone, Debug)]
pub struct DiscoveryService {
    /// The token that identifies the new cluster.
    pub token: String,
    /// The endpoints of the discovery service. The URL scheme is optional.
    pub endpoints: Vec<String>,
    /// Whether endpoints without a scheme use TLS.
    pub is_secure: bool,
    /// TLS settings for connecting to the service.
    pub tls: TlsSettings,
    /// The user to authenticate as. Empty if authentication is not used.
    pub user: String,
    /// The user's password.
    pub password: String,
    /// Timeout for connecting.
    pub dial_timeout: Duration,
    /// Timeout for each request.
    pub request_timeout: Duration,
    /// Interval between keepalive pings.
    pub keepalive_time: Duration,
    /// Timeout for a ping to be acknowledged.
    pub keepalive_timeout: Duration,
}

/// The settings of DNS discovery.
#[derive(Clone, Debug)]
pub struct DnsDiscovery {
    /// The domain to query for SRV records.
    pub domain: String,
    /// Suffix of the service name. May be empty.
    pub service_name: String,
    /// The name server to query, or `None` to use the system's.
    pub server: Option<SocketAddr>,
}

/// The flags that select a discovery mechanism.
const DISCOVERY_FLAGS: [&str; 3] = ["discovery", "discovery-srv", "discovery-endpoints"];

/// The v3 discovery flags that conflict with v2 discovery.
const V3_FLAGS: [&str; 7] = [
    "discovery-endpoints",
    "discovery-token",
    "discovery-cert",
    "discovery-key",
    "discovery-cacert",
    "discovery-user",
    "discovery-password",
];

/// Validates the discovery flags and returns the mechanism that replaces `--initial-cluster`, if any.
pub(super) fn read(settings: &Settings) -> Result<Option<Discovery>, LoadError> {
    let is_set = |name: &&'static str| match *name {
        "discovery-endpoints" => settings.is_specified(name),
        name => !settings.text_or_default(name).is_empty(),
    };
    if settings.text_or_default("discovery-fallback") == "proxy" {
        return invalid(
            "v2 proxy is deprecated, and --discovery-fallback can't be configured as \"proxy\"",
        );
    }
    let has_initial_cluster = !settings.text("initial-cluster").is_empty();
    let services = DISCOVERY_FLAGS.iter().copied().filter(|name| is_set(name));
    if services.clone().count() + usize::from(has_initial_cluster) > 1 {
        return invalid(
            "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \"discovery\", \
             \"discovery-endpoints\" or \"discovery-srv\"",
        );
    }
    if is_set(&"discovery-proxy") && V3_FLAGS.iter().any(is_set) {
        return invalid(
            "both v2 discovery settings (discovery, discovery-proxy) and v3 discovery settings (discovery-token, \
             discovery-endpoints, discovery-cert, discovery-key, discovery-cacert, discovery-user, \
             discovery-password) are set",
        );
    }
    if is_set(&"discovery-token") != is_set(&"discovery-endpoints") {
        return invalid("both --discovery-token and --discovery-endpoints must be set");
    }
    let endpoints: Vec<String> = settings.get("discovery-endpoints");
    let is_empty = |endpoint: &String| endpoint.trim().is_empty();
    if is_set(&"discovery-endpoints") && endpoints.iter().any(is_empty) {
        return invalid("--discovery-endpoints must not contain empty endpoints");
    }
    let name = Some("discovery-srv-name").filter(is_set);
    let first = services.chain(name).next();
    let first = first.filter(|_| !settings.is_specified("initial-cluster"));
    first.map(|flag| discovery(settings, flag)).transpose()
}

fn discovery(settings: &Settings, flag: &'static str) -> Result<Discovery, LoadError> {
    match flag {
        "discovery-endpoints" => Ok(Discovery::Service(Box::new(service(settings)))),
        "discovery-srv" => {
            let server = match settings.text("discovery-srv-server") {
                "" => None,
                text => Some(text.parse().map_err(|_| {
                    LoadError::Invalid(format!(
                        "--discovery-srv-server {} must be address:port, such as 127.0.0.1:53",
                        quoted(text)
                    ))
                })?),
            };
            Ok(Discovery::Dns(DnsDiscovery {
                domain: settings.text(flag).into(),
                service_name: settings.text("discovery-srv-name").into(),
                server,
            }))
        }
        "discovery" => Ok(Discovery::Unusable(flag, NO_V2)),
        _ => Ok(Discovery::Unusable(
            flag,
            "it has no effect without --discovery-srv",
        )),
    }
}

fn service(settings: &Settings) -> DiscoveryService {
    let tls = TlsSettings {
        cert_file: settings.path("discovery-cert"),
        key_file: settings.path("discovery-key"),
        trusted_ca_file: settings.path("discovery-cacert"),
        self_signed: settings.get("discovery-insecure-skip-tls-verify"),
        ..TlsSettings::default()
    };
    let is_insecure: bool = settings.get("discovery-insecure-transport");
    DiscoveryService {
        token: settings.text("discovery-token").into(),
        endpoints: settings.get("discovery-endpoints"),
        is_secure: !is_insecure
            || !tls.is_empty()
            || tls.trusted_ca_file.is_some()
            || tls.self_signed,
        tls,
        user: settings.text("discovery-user").into(),
        password: settings.text("discovery-password").into(),
        dial_timeout: settings.duration("discovery-dial-timeout"),
        request_timeout: settings.duration("discovery-request-timeout"),
        keepalive_time: settings.duration("discovery-keepalive-time"),
        keepalive_timeout: settings.duration("discovery-keepalive-timeout"),
    }
}
