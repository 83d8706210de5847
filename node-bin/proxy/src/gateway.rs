//! `gateway start`: a TCP proxy that forwards connections to the members of a cluster (etcd:
//! server/proxy/tcpproxy/userspace.go).
//!
//! The gateway does not inspect traffic, so TLS passes through unchanged.
//!
//! Invariant: an unreachable member is tried only as a last resort until `--retry-delay` has elapsed.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use clap::Args;
use go_fmt::{quoted, quoted_list};
use node_api::client_port::tune;
use node_go::{duration, list, url::unescape_zone};
use node_host::listen::listen_on;
use parking_lot::Mutex;
use tokio::{
    io::copy_bidirectional_with_sizes,
    net::TcpStream,
    time::{sleep, timeout},
};
use transport_http_net::TcpConnector;

use crate::{ProxyError, flags::log_ignored, notify_ready};

/// Timeout for connecting to a member.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after `accept` fails, for example because there are too many open files.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Buffer size for each direction of a connection.
const BUFFER_BYTES: usize = 32 << 10;

#[derive(Args)]
pub struct Gateway {
    /// Address to listen on
    #[arg(long, default_value = "127.0.0.1:23790")]
    listen_addr: String,
    /// Comma-separated list of member addresses
    #[arg(long, default_value = "127.0.0.1:2379")]
    endpoints: Vec<String>,
    /// How long to avoid a member after failing to connect to it
    #[arg(long, value_parser = duration::flag, default_value = "1m")]
    retry_delay: Duration,
    /// Has no effect. etcd uses it only to verify endpoints from `--discovery-srv`, which is not supported
    #[arg(long, hide = true)]
    trusted_ca_file: Option<String>,
}

impl Gateway {
    /// Forwards connections until the process exits.
    pub async fn serve(self) -> Result<(), ProxyError> {
        if (self.trusted_ca_file.as_ref()).is_some_and(|file| !file.is_empty()) {
            let reason = "the gateway passes TLS through without verifying certificates";
            log_ignored("trusted-ca-file", reason);
        }
        let mut members = Vec::new();
        let endpoints = node_client::endpoint::split(&list::items(&self.endpoints));
        for endpoint in &endpoints {
            let address = parse_address(endpoint).ok_or_else(|| {
                ProxyError::Flag(format!("error parsing endpoint {}", quoted(endpoint)))
            })?;
            if address == self.listen_addr {
                let message = format!("the endpoint {endpoint} is the gateway itself");
                return Err(ProxyError::Flag(message));
            }
            members.push(Member {
                address,
                failed_at: Mutex::default(),
            });
        }
        let listener = listen_on(&self.listen_addr)?;
        tracing::info!(endpoints = %quoted_list(&endpoints), "ready to proxy client requests");
        notify_ready();
        let members = Arc::new(Members {
            members,
            connector: TcpConnector::default(),
            retry_delay: self.retry_delay,
            next: AtomicUsize::new(0),
        });
        loop {
            match listener.accept().await {
                Ok((client, _)) => {
                    let members = Arc::clone(&members);
                    tokio::spawn(async move {
                        if let Err(error) = members.forward(client).await {
                            tracing::debug!(%error, "a connection ended");
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "accepting client connections failed");
                    sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    }
}

/// Extracts `host:port` from an endpoint, which may be a URL.
fn parse_address(endpoint: &str) -> Option<String> {
    let endpoint = endpoint.trim().trim_end_matches('/');
    let address = ["http://", "https://"]
        .iter()
        .find_map(|scheme| endpoint.strip_prefix(scheme));
    let address = address.map_or_else(|| endpoint.into(), unescape_zone);
    let (_, port) = address.rsplit_once(':')?;
    port.parse::<u16>().is_ok().then_some(address)
}

struct Member {
    address: String,
    /// When the last connection attempt failed. Cleared after a successful one.
    failed_at: Mutex<Option<Instant>>,
}

struct Members {
    members: Vec<Member>,
    connector: TcpConnector,
    retry_delay: Duration,
    /// Connection counter for round-robin balancing.
    next: AtomicUsize,
}

impl Members {
    async fn forward(&self, mut client: TcpStream) -> io::Result<()> {
        let mut member = self.connect().await?;
        for socket in [&client, &member] {
            tune(socket)?;
        }
        copy_bidirectional_with_sizes(&mut client, &mut member, BUFFER_BYTES, BUFFER_BYTES)
            .await
            .map(drop)
    }

    /// Connects to the next reachable member.
    async fn connect(&self) -> io::Result<TcpStream> {
        let (before, after) = self
            .members
            .split_at(self.next.fetch_add(1, Ordering::Relaxed) % self.members.len());
        let (alive, failed): (Vec<&Member>, Vec<&Member>) =
            after.iter().chain(before).partition(|member| {
                let failed_at = *member.failed_at.lock();
                failed_at.is_none_or(|instant| instant.elapsed() >= self.retry_delay)
            });
        for member in alive.into_iter().chain(failed) {
            let address = &member.address;
            let result = timeout(DIAL_TIMEOUT, self.connector.connect_to_address(address)).await;
            match result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                Ok(stream) => {
                    if member.failed_at.lock().take().is_some() {
                        tracing::info!(address, "activated");
                    }
                    return Ok(stream);
                }
                Err(error) => {
                    *member.failed_at.lock() = Some(Instant::now());
                    tracing::warn!(
                        address, interval = %duration::format(self.retry_delay), %error,
                        "deactivated endpoint"
                    );
                }
            }
        }
        Err(io::Error::other("no member can be reached"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_needs_a_port() {
        for (endpoint, expected) in [
            ("10.0.0.1:2379", Some("10.0.0.1:2379")),
            ("https://m1.example:2379/", Some("m1.example:2379")),
            ("http://[::1]:2379", Some("[::1]:2379")),
            ("http://[fe80::1%25eth0]:2379", Some("[fe80::1%eth0]:2379")),
            ("[fe80::1%251]:2379", Some("[fe80::1%251]:2379")),
            ("10.0.0.1", None),
            ("http://[::1]", None),
        ] {
            assert_eq!(parse_address(endpoint).as_deref(), expected, "{endpoint}");
        }
    }
}
