//! A DNS stub resolver that follows the rules of resolv.conf(5), as Go's resolver and glibc's do.
//!
//! The `domain` crate performs the exchange with each server. Its server selection is not used, because it prefers the
//! fastest server, which may be a public one that cannot resolve private names.
//!
//! Invariants: a server is queried only after the servers listed before it have failed to respond. A name is reported
//! as missing only after every search domain has been tried, regardless of how many dots the name contains.

mod resolv_conf;
#[cfg(test)]
pub(crate) mod tests;

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use domain::{
    base::{Name, Rtype, iana::Rcode},
    rdata::{A, Aaaa, Ptr, Srv},
    resolv::{
        StubResolver,
        stub::{
            Answer,
            conf::{ResolvConf, ResolvOptions, ServerConf, Transport},
        },
    },
};

pub use self::resolv_conf::system_settings;

/// Maximum number of name servers (`MAXNS` in the C library).
const SERVERS_MAX: usize = 3;
/// Maximum number of rounds through the name servers (`RES_MAXRETRY`).
const ATTEMPTS_MAX: usize = 5;

/// A DNS client. It caches nothing, so create one per lookup to pick up changed settings.
#[derive(Debug)]
pub struct Dns {
    servers: Vec<StubResolver>,
    options: ResolvOptions,
}

impl Dns {
    /// Uses the settings in `/etc/resolv.conf`. Blocks.
    pub fn system() -> Dns {
        Dns::new(system_settings())
    }

    /// Uses only this server, and no search domains.
    pub fn with_server(address: SocketAddr) -> Dns {
        let mut settings = ResolvConf::new();
        let server = ServerConf::new(address, Transport::UdpTcp);
        settings.servers.push(server);
        Dns::new(settings)
    }

    fn new(ResolvConf { servers, options }: ResolvConf) -> Dns {
        let servers = servers.into_iter().take(SERVERS_MAX).map(|server| {
            let (servers, options) = (vec![server], options.clone());
            StubResolver::from_conf(ResolvConf { servers, options })
        });
        Dns {
            servers: servers.collect(),
            options,
        }
    }

    /// Resolves a host's addresses, IPv4 first. The lookup succeeds if either address family does, because some servers
    /// mishandle the other.
    pub async fn addresses(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        self.search(host, |name| async move {
            let (v4, v6) =
                tokio::join!(self.query(&name, Rtype::A), self.query(&name, Rtype::AAAA));
            let mut found = Vec::new();
            // The answer section holds the CNAME chain, followed by the addresses of the canonical name.
            for section in [&v4, &v6]
                .into_iter()
                .flatten()
                .flat_map(|answer| answer.answer())
            {
                let v4 = section.limit_to_in::<A>().flatten();
                found.extend(v4.map(|record| IpAddr::from(record.data().addr())));
                let v6 = section.limit_to_in::<Aaaa>().flatten();
                found.extend(v6.map(|record| IpAddr::from(record.data().addr())));
            }
            if found.is_empty() {
                v4.and(v6)?;
            }
            Ok(found)
        })
        .await
    }

    /// The host and port of each SRV record.
    pub async fn services(&self, service: &str) -> io::Result<Vec<(String, u16)>> {
        self.search(service, |name| async move {
            let answer = self.query(&name, Rtype::SRV).await?;
            let section = answer.answer().map_err(io::Error::other)?;
            let records = section.limit_to_in::<Srv<_>>().map(|record| {
                let record = record.map_err(io::Error::other)?.into_data();
                Ok((record.target().to_string(), record.port()))
            });
            records.collect()
        })
        .await
    }

    /// Performs a reverse lookup. Returns an empty list if the address has no names.
    pub async fn names(&self, address: IpAddr) -> io::Result<Vec<String>> {
        let name = Name::reverse_from_addr(address).map_err(io::Error::other)?;
        let answer = match self.query(&name, Rtype::PTR).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            answer => answer?,
        };
        let section = answer.answer().map_err(io::Error::other)?;
        let records = section.limit_to_in::<Ptr<_>>().flatten();
        let names = records.map(|record| record.data().ptrdname().to_string());
        Ok(names.collect())
    }

    /// Looks up `name` with and without each search domain, until a lookup returns records. If none does, returns the
    /// error from the lookup of the unmodified name.
    async fn search<T, F>(
        &self,
        name: &str,
        records: impl Fn(Name<Vec<u8>>) -> F,
    ) -> io::Result<Vec<T>>
    where
        F: Future<Output = io::Result<Vec<T>>>,
    {
        let mut failure = not_found("no such host");
        for candidate in self.candidates(name) {
            // Appending a search domain can make the name too long for DNS. Skip such names.
            let Ok(parsed) = Name::vec_from_str(&candidate) else {
                continue;
            };
            let error = match records(parsed).await {
                Ok(found) if found.is_empty() => not_found("DNS has no such records"),
                Ok(found) => return Ok(found),
                Err(error) => error,
            };
            if candidate == name {
                failure = error;
            }
        }
        Err(failure)
    }

    /// The names to try, in order. `ndots` only decides whether the name itself comes first or last.
    fn candidates(&self, name: &str) -> Vec<String> {
        let domains = self.options.search.as_slice().iter();
        let domains = domains.filter(|domain| !domain.is_root() && !name.ends_with('.'));
        let mut names: Vec<_> = domains.map(|domain| format!("{name}.{domain}")).collect();
        let is_first = name.matches('.').count() >= self.options.ndots;
        names.insert(if is_first { 0 } else { names.len() }, name.to_owned());
        names
    }

    /// Asks the servers in turn until one gives a definite response. The error is `NotFound` if the name does not exist.
    async fn query(&self, name: &Name<Vec<u8>>, kind: Rtype) -> io::Result<Answer> {
        let mut failure = io::Error::other("no name server is configured");
        for _ in 0..self.options.attempts.clamp(1, ATTEMPTS_MAX) {
            for server in &self.servers {
                failure = match server.query((name, kind)).await {
                    Ok(answer) => match answer.header().rcode() {
                        Rcode::NXDOMAIN => return Err(not_found("no such host")),
                        Rcode::NOERROR if is_referral(&answer) => {
                            io::Error::other("the name server does not offer recursion")
                        }
                        Rcode::NOERROR => return Ok(answer),
                        code => io::Error::other(format!("the name server responded with {code}")),
                    },
                    Err(error) => error,
                };
            }
        }
        Err(failure)
    }
}

/// Whether an empty response comes from a server that is neither authoritative nor recursive, and is therefore
/// inconclusive.
fn is_referral(answer: &Answer) -> bool {
    answer.header_counts().ancount() == 0 && !answer.header().aa() && !answer.header().ra()
}

fn not_found(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, reason)
}
