//! A DNS stub resolver that behaves like Go's (net/dnsclient_unix.go).
//!
//! Invariants: a server is queried only after the one before it has failed or timed out, and a negative response is
//! final. A name is reported as missing only after every search domain has been tried, regardless of how many dots the
//! name contains.
//!
//! The `domain` crate only encodes and decodes messages. Its resolver prefers the fastest server, which may be a public
//! one that cannot resolve private names. `hickory-resolver` 0.26 does not fit either:
//!
//! - All servers share one deadline, so when they are queried in order, a silent server uses up the time of the next.
//! - It does not try the next server after REFUSED, and its unconnected UDP sockets miss "port unreachable".
//! - It ignores `single-request`, `use-vc`, `rotate` and `nsswitch.conf`, and does not sort addresses by RFC 6724.
//! - It rejects a hosts file that is not UTF-8, and a `resolv.conf` without a name server.

mod exchange;
pub(crate) mod fuzzing;
mod name;
mod resolv_conf;
mod response;
#[cfg(test)]
mod tests;

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::atomic::{AtomicUsize, Ordering},
};

use domain::base::{Name, Rtype};

pub(crate) use self::{exchange::connect_udp, name::is_domain_name};
use self::{resolv_conf::Settings, response::Answer};

/// Counts the process's queries for `options rotate`.
static ROTATION: AtomicUsize = AtomicUsize::new(0);

/// A DNS client. It caches nothing, so create one per lookup to pick up changed settings.
#[derive(Debug)]
pub struct Dns {
    settings: Settings,
}

impl Dns {
    /// Uses the settings in `/etc/resolv.conf`. Blocks.
    pub fn system() -> Dns {
        let settings = Settings::system();
        Dns { settings }
    }

    /// Uses only this server, and no search domains.
    pub fn with_server(address: SocketAddr) -> Dns {
        let mut settings = Settings::parse("", "");
        settings.servers = vec![address];
        Dns { settings }
    }

    /// Resolves a host's addresses, IPv4 first. The lookup succeeds if either address family does, because some servers
    /// mishandle the other.
    pub async fn addresses(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        self.search(host, |name| async move {
            let lookup_family = async |kind| self.query(&name, kind).await?.addresses();
            let families = if self.settings.single_request {
                (
                    lookup_family(Rtype::A).await,
                    lookup_family(Rtype::AAAA).await,
                )
            } else {
                tokio::join!(lookup_family(Rtype::A), lookup_family(Rtype::AAAA))
            };
            match families {
                (Ok(v4), Ok(v6)) => Ok([v4, v6].concat()),
                (v4, v6) => v6.or(v4),
            }
        })
        .await
    }

    /// The host and port of each SRV record.
    pub async fn services(&self, service: &str) -> io::Result<Vec<(String, u16)>> {
        let query = |name| async move { self.query(&name, Rtype::SRV).await };
        self.search(service, query).await?.services()
    }

    /// Performs a reverse lookup. Returns an empty list if the address has no names.
    pub async fn names(&self, address: IpAddr) -> io::Result<Vec<String>> {
        let mut name =
            Name::<Vec<u8>>::reverse_from_addr(address.to_canonical()).map_err(io::Error::other)?;
        // Other resolvers send hexadecimal digits in lower case, and simple servers may rely on that.
        name.make_canonical();
        match self.query(&name, Rtype::PTR).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            answer => answer?.names(),
        }
    }

    /// Looks up `name` with and without each search domain, until a lookup succeeds. If none does, returns the error for
    /// the unmodified name.
    async fn search<T, F>(&self, name: &str, lookup: impl Fn(Name<Vec<u8>>) -> F) -> io::Result<T>
    where
        F: Future<Output = io::Result<T>>,
    {
        let mut lookup_error = no_such_host();
        for candidate in name::candidates(name, &self.settings) {
            // A search domain can make the name invalid, for example too long.
            let Some(encoded) = name::encode(&candidate) else {
                continue;
            };
            match lookup(encoded).await {
                Ok(result) => return Ok(result),
                Err(error) if candidate == name => lookup_error = error,
                Err(_) => {}
            }
        }
        Err(lookup_error)
    }

    /// Asks the servers in turn until one gives a definite response. The error is `NotFound` if the name does not exist
    /// or has no records of this type.
    async fn query(&self, name: &Name<Vec<u8>>, kind: Rtype) -> io::Result<Answer> {
        let settings = &self.settings;
        let count = self.settings.servers.len();
        let first = if settings.rotate {
            ROTATION.fetch_add(1, Ordering::Relaxed) % count
        } else {
            0
        };
        let servers = settings.servers.iter().cycle().skip(first);
        let mut last_error = no_such_host();
        for &server in servers.take(count * settings.attempts) {
            let response = exchange::exchange(server, name, kind, settings).await;
            match response.and_then(|response| Answer::from_response(response, kind)) {
                Ok(answer) => return answer.ok_or_else(no_such_host),
                Err(error) => {
                    last_error =
                        io::Error::new(error.kind(), format!("name server {server}: {error}"))
                }
            }
        }
        Err(last_error)
    }
}

pub(crate) fn no_such_host() -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, "no such host")
}
