//! The discovery flags (etcd: server/embed/config.go, `Validate`).
//!
//! Only a new member uses them. One that has its data finds the others there. Invariant: the error texts are etcd's.

use std::{net::SocketAddr, time::Duration};

use transport_http::tls::TlsSettings;

use super::{LoadError, invalid, settings::Settings, table::NO_V2};

/// How a new member finds the others without `--initial-cluster`.
#[derive(Clone, Debug)]
pub enum Discovery {
    /// In another etcd cluster, where they register.
    Service(Box<DiscoveryService>),
    /// In the SRV records of a domain.
    Dns(DnsDiscovery),
    /// This flag does not tell how, for this reason. It is accepted because a member that has its data ignores it.
    Unusable(&'static str, &'static str),
}

/// The settings of the v3 discovery service.
#[derive(Clone, Debug)]
pub struct DiscoveryService {
    /// Names the new cluster.
    pub token: String,
    /// URLs of the service's members. The scheme may be missing.
    pub endpoints: Vec<String>,
    /// Whether endpoints without a scheme use TLS.
    pub is_secure: bool,
    /// The certificates for the service.
    pub tls: TlsSettings,
    /// The user at the service; empty without a login.
    pub user: String,
    /// The password of that user.
    pub password: String,
    /// Time for connecting.
    pub dial_timeout: Duration,
    /// Time for a request.
    pub request_timeout: Duration,
    /// Interval of pings.
    pub keepalive_time: Duration,
    /// Time for the response to a ping.
    pub keepalive_timeout: Duration,
}

/// The settings of DNS discovery.
#[derive(Clone, Debug)]
pub struct DnsDiscovery {
    /// The domain with the records.
    pub domain: String,
    /// Follows the name of the service; may be empty.
    pub service_name: String,
    /// The name server; `None` for those of the system.
    pub server: Option<SocketAddr>,
}

/// The flags that name a discovery service.
const SERVICES: [&str; 3] = ["discovery", "discovery-srv", "discovery-endpoints"];

/// Flags of the v3 discovery service that exclude those of v2.
const V3: [&str; 7] = [
    "discovery-endpoints",
    "discovery-token",
    "discovery-cert",
    "discovery-key",
    "discovery-cacert",
    "discovery-user",
    "discovery-password",
];

/// Checks the flags. Returns what replaces `--initial-cluster`, if anything does.
pub(super) fn read(settings: &Settings) -> Result<Option<Discovery>, LoadError> {
    let is_set = |name: &&'static str| match *name {
        "discovery-endpoints" => settings.is_given(name),
        name => !settings.text_or_default(name).is_empty(),
    };
    if settings.text_or_default("discovery-fallback") == "proxy" {
        return invalid(
            "v2 proxy is deprecated, and --discovery-fallback can't be configured as \"proxy\"",
        );
    }
    let has_list = !settings.text("initial-cluster").is_empty();
    let services = SERVICES.iter().copied().filter(|name| is_set(name));
    if services.clone().count() + usize::from(has_list) > 1 {
        return invalid(
            "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \"discovery\", \
             \"discovery-endpoints\" or \"discovery-srv\"",
        );
    }
    if is_set(&"discovery-proxy") && V3.iter().any(is_set) {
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
    let first = first.filter(|_| !settings.is_given("initial-cluster"));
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
                        "--discovery-srv-server {text:?} must be address:port, as 127.0.0.1:53"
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
