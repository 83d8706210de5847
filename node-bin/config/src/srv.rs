//! DNS discovery: finds the members of a new cluster in the SRV records (RFC 2782) of a domain (etcd:
//! client/pkg/srv/srv.go, `GetCluster`).
//!
//! SRV records contain hosts and ports, but no member names. At startup, only the local member needs its real name. It
//! recognizes its own record as the one that resolves to the same address as one of its advertised URLs.

use std::{collections::BTreeSet, net::SocketAddr};

use go_fmt::{quoted, quoted_list};
use node_go::url;
use transport_http_net::internal::Dns;

use crate::{
    Url,
    cluster::{ClusterError, InitialCluster, Resolver},
    discovery::DnsDiscovery,
};

/// The URL schemes and SRV service names for peer URLs.
pub const PEERS: Services = [("https", "etcd-server-ssl"), ("http", "etcd-server")];
/// The URL schemes and SRV service names for client URLs.
pub const CLIENTS: Services = [("https", "etcd-client-ssl"), ("http", "etcd-client")];

type Services = [(&'static str, &'static str); 2];

/// An error in DNS discovery. The messages match etcd's.
#[derive(Debug, thiserror::Error)]
pub enum SrvError {
    /// The lookup failed or returned no records.
    #[error("error setting up initial cluster: error querying DNS SRV records for {0}")]
    Lookup(String),
    /// No record resolves to this member.
    #[error(
        "error setting up initial cluster: cannot find local etcd member {} in SRV records {found}; one of them \
         must resolve to an address in --initial-advertise-peer-urls={advertised}{reason}", quoted(.name))]
    LocalMissing {
        /// The name of this member.
        name: String,
        /// The peer URLs in the records.
        found: String,
        /// The URLs of this member.
        advertised: String,
        /// Further details on why no record matched, such as a URL scheme mismatch.
        reason: String,
    },
    /// A record has an invalid host.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
}

/// Looks up the records of both services.
pub async fn lookup(dns: &DnsDiscovery, services: Services) -> Result<Vec<Url>, SrvError> {
    let resolver = dns.server.map_or_else(Dns::system, Dns::with_server);
    let suffix = match &*dns.service_name {
        "" => String::new(),
        name => format!("-{name}"),
    };
    let mut urls = Vec::new();
    let mut errors = Vec::new();
    for (scheme, service) in services {
        let name = format!("_{service}{suffix}._tcp.{}", dns.domain);
        let lookup_result = resolver.services(&name).await;
        let error = lookup_result.as_ref().err().map(ToString::to_string);
        let records = lookup_result.unwrap_or_default();
        let mut service_urls: Vec<Url> = records
            .iter()
            .filter_map(|(host, port)| format!("{scheme}://{host}:{port}").parse().ok())
            .collect();
        service_urls.sort();
        service_urls.dedup();
        tracing::info!(
            service_scheme = scheme,
            service_name = format!("{service}{suffix}"),
            discovery_srv = dns.domain,
            found_cluster = %quoted_list(url::strings(&service_urls)),
            error,
            "get cluster for {service} SRV"
        );
        errors.extend(error.map(|error| format!("{name}: {error}")));
        urls.extend(service_urls);
    }
    if urls.is_empty() {
        return Err(SrvError::Lookup(errors.join(", ")));
    }
    Ok(urls)
}

/// Builds the initial cluster, using `name` for this member's URL and numbers as the names of the others. May block.
pub fn initial_cluster(
    name: &str,
    advertised: &[Url],
    record_urls: &[Url],
    resolver: &impl Resolver,
) -> Result<InitialCluster, SrvError> {
    let mut reason = String::new();
    let mut addresses = |url: &Url| {
        let result = resolver.resolve(url.address());
        result.unwrap_or_else(|error| {
            reason += &format!("; {url}: {error}");
            BTreeSet::new()
        })
    };
    let local = advertised.iter().filter(|url| !url.is_unix());
    let local: Vec<_> = local.map(|url| (url, addresses(url))).collect();
    let records = record_urls.iter().map(|url| (url, addresses(url)));
    let records: Vec<_> = records.collect();

    let mut numbers = (0..).map(|number: u64| number.to_string());
    let mut list = Vec::new();
    for (url, record_addresses) in &records {
        let is_local = |(_, local_addresses): &&(&Url, BTreeSet<SocketAddr>)| {
            !local_addresses.is_disjoint(record_addresses)
        };
        let member = match local.iter().find(is_local) {
            Some((local_url, _)) if local_url.scheme() != url.scheme() => {
                reason += &format!(
                    "; bootstrap at {url} from DNS has scheme mismatch with expected peer {local_url}"
                );
                continue;
            }
            Some(_) => Some(name.to_owned()),
            // Other members are named by number. Skip a number that happens to be this member's name.
            None => numbers.find(|number| number != name),
        };
        let node = format!("{}={url}", member.unwrap_or_default());
        tracing::info!(node, "got bootstrap from DNS for etcd-server");
        list.push(node);
    }
    let cluster = InitialCluster::parse(&list.join(","))?;
    if cluster.verify_join(name).is_err() {
        return Err(SrvError::LocalMissing {
            name: name.to_owned(),
            found: records
                .iter()
                .map(|(url, _)| url.to_string())
                .collect::<Vec<_>>()
                .join(","),
            advertised: url::strings(advertised).join(","),
            reason,
        });
    }
    Ok(cluster)
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    /// Resolves host `aN` to 10.0.0.N, and `name` to the same address as `a1`.
    struct FakeResolver;

    impl Resolver for FakeResolver {
        fn resolve(&self, host_port: &str) -> io::Result<BTreeSet<SocketAddr>> {
            let address = host_port.replace("name", "a1").replace('a', "10.0.0.");
            let address = address.parse().map_err(|_| io::Error::other("unknown"))?;
            Ok(BTreeSet::from([address]))
        }

        fn pause(&self) -> bool {
            false
        }
    }

    fn discover(advertised: &str, record_urls: &str) -> Result<String, String> {
        let parse_urls = |text| Url::parse_list(text).unwrap();
        let cluster = initial_cluster(
            "0",
            &parse_urls(advertised),
            &parse_urls(record_urls),
            &FakeResolver,
        );
        cluster
            .map(|cluster| cluster.to_string())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn the_record_with_a_local_address_gets_the_local_member_name() {
        let record_urls = "http://a1:1,http://a2:1,https://a3:1,http://a1:2";
        for advertised in ["http://name:1", "http://10.0.0.1:1"] {
            assert_eq!(
                discover(advertised, record_urls).unwrap(),
                "0=http://a1:1,1=http://a1:2,2=http://a2:1,3=https://a3:1"
            );
        }
    }

    #[test]
    fn the_error_explains_why_the_local_member_was_not_found() {
        for (advertised, record_urls, reason) in [
            (
                "http://name:1",
                "http://a2:1",
                "cannot find local etcd member \"0\" in SRV records",
            ),
            (
                "http://name:1",
                "http://a2:1,http://x:1",
                "http://x:1: unknown",
            ),
            (
                "http://name:1",
                "https://a1:1",
                "has scheme mismatch with expected peer http://name:1",
            ),
        ] {
            let error = discover(advertised, record_urls).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }
}
