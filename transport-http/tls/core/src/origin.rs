//! Checks that an incoming connection's source address matches the subject alternative names (SANs) in its certificate.
//!
//! etcd: client/pkg/transport/listener_tls.go, `checkCertSAN`.

use std::{
    io,
    net::IpAddr,
    sync::{Arc, Weak},
};

use futures_util::{StreamExt, stream};
use go_fmt::quoted;
use parking_lot::Mutex;
use transport_http_net::{
    BoxFuture, HandshakeCause, HandshakeError,
    internal::{Resolver, reverse_lookup},
};

use super::{certificate::CertificateNames, error::NEEDS_FEATURE};

/// Maximum number of concurrent DNS lookups for one certificate. Further lookups wait.
const MAX_LOOKUPS: usize = 8;

/// Looks up the names of an address.
type ReverseLookup = dyn Fn(IpAddr) -> BoxFuture<'static, io::Result<Vec<String>>> + Send + Sync;

/// Compares the address of a connection with the names in its certificate.
pub(super) struct SanChecker {
    forward: Resolver,
    reverse: Box<ReverseLookup>,
    /// The origins that DNS has confirmed. Each lasts as long as a connection from it is open.
    confirmed: Mutex<Vec<Weak<Origin>>>,
}

/// A source address and the DNS names in its certificate, one of which matched the address.
#[derive(Debug)]
pub(super) struct Origin {
    remote: IpAddr,
    names: Vec<String>,
}

impl SanChecker {
    /// Creates a checker that follows the system's name resolution settings.
    pub(super) fn system() -> SanChecker {
        SanChecker {
            forward: Resolver::default(),
            reverse: Box::new(|address| Box::pin(reverse_lookup(address))),
            confirmed: Mutex::default(),
        }
    }

    /// Fails if the certificate has SANs and none of them matches `remote`.
    ///
    /// A DNS name matches if a reverse lookup of `remote` returns it, or if it resolves to `remote`. Such a match
    /// returns an [`Origin`], and is not looked up again while that is held. Otherwise a peer whose Raft stream is open
    /// could not send any other request while the name server is down.
    pub(super) async fn check(
        &self,
        names: &CertificateNames,
        remote: IpAddr,
    ) -> Result<Option<Arc<Origin>>, HandshakeError> {
        let remote = remote.to_canonical();
        if names.ips.contains(&remote) || (names.ips.is_empty() && names.dns.is_empty()) {
            return Ok(None);
        }
        let reject = |message| Err(HandshakeError::new(HandshakeCause::Name, message));
        if names.dns.is_empty() {
            let valid_ips: Vec<String> = names.ips.iter().map(IpAddr::to_string).collect();
            return reject(format!(
                "x509: certificate is valid for {}, not {remote}",
                valid_ips.join(", ")
            ));
        }
        if let Some(origin) = self.find_confirmed(remote, &names.dns) {
            return Ok(Some(origin));
        }
        match self.resolves(remote, &names.dns).await {
            Ok(true) => Ok(Some(self.confirm(remote, &names.dns))),
            Ok(false) => reject(mismatch_message(remote, &names.dns)),
            Err(error) => reject(format!(
                "{} ({error})",
                mismatch_message(remote, &names.dns)
            )),
        }
    }

    fn find_confirmed(&self, remote: IpAddr, names: &[String]) -> Option<Arc<Origin>> {
        let confirmed = self.confirmed.lock();
        let mut live_origins = confirmed.iter().filter_map(Weak::upgrade);
        live_origins.find(|origin| origin.remote == remote && origin.names == names)
    }

    fn confirm(&self, remote: IpAddr, names: &[String]) -> Arc<Origin> {
        let names = names.to_vec();
        let origin = Arc::new(Origin { remote, names });
        let mut confirmed = self.confirmed.lock();
        confirmed.retain(|origin| origin.strong_count() > 0);
        confirmed.push(Arc::downgrade(&origin));
        origin
    }

    /// Runs the reverse and forward lookups concurrently, so that one slow lookup does not use up the handshake
    /// timeout.
    async fn resolves(&self, remote: IpAddr, names: &[String]) -> io::Result<bool> {
        let reverse: BoxFuture<'_, io::Result<bool>> = Box::pin(async move {
            let hostnames = (self.reverse)(remote).await?;
            let is_listed = |hostname: &String| {
                let hostname = hostname.trim_end_matches('.');
                names.iter().any(|name| matches(name, hostname))
            };
            Ok(hostnames.iter().any(is_listed))
        });
        let mut lookups = vec![reverse];
        for name in names.iter().filter(|name| !name.starts_with("*.")) {
            lookups.push(Box::pin(async move {
                Ok(self.forward.resolve(name).await?.contains(&remote))
            }));
        }
        let mut results = stream::iter(lookups).buffer_unordered(MAX_LOOKUPS);
        let mut outcome = Ok(false);
        while let Some(result) = results.next().await {
            match result {
                Ok(true) => return Ok(true),
                Ok(false) => {}
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }
}

/// A wildcard matches any number of labels, as in etcd.
fn matches(pattern: &str, hostname: &str) -> bool {
    match pattern
        .strip_prefix('*')
        .filter(|rest| rest.starts_with('.'))
    {
        Some(rest) => hostname.ends_with(rest),
        None => hostname == pattern,
    }
}

fn mismatch_message(remote: IpAddr, names: &[String]) -> String {
    let has_wildcard = names.iter().any(|name| name.starts_with("*."));
    let advice = if has_wildcard && !cfg!(feature = "reverse-dns") {
        format!("; a wildcard is checked by reverse DNS, which {NEEDS_FEATURE}")
    } else {
        String::new()
    };
    let names: Vec<String> = names.iter().map(quoted).collect();
    format!(
        "tls: \"{remote}\" does not match any of DNSNames [{}]{advice}",
        names.join(" ")
    )
}

#[cfg(all(test, feature = "reverse-dns"))]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    const REMOTE: &str = "10.0.0.7";

    async fn check(
        ips: &[&str],
        dns: &[&str],
        reverse: &'static [&'static str],
    ) -> Result<(), String> {
        let forward = Resolver::new(|host| match host {
            "m7.example" => Ok(vec!["10.0.0.9".parse().unwrap(), REMOTE.parse().unwrap()]),
            "m8.example" => Ok(vec!["10.0.0.8".parse().unwrap()]),
            _ => Err(io::Error::other("no such host")),
        });
        let checker = SanChecker {
            forward,
            reverse: Box::new(move |_| {
                let names = reverse.iter().map(ToString::to_string);
                Box::pin(ready(Ok(names.collect())))
            }),
            confirmed: Mutex::default(),
        };
        let names = CertificateNames {
            common_name: String::new(),
            dns: dns.iter().map(ToString::to_string).collect(),
            ips: ips.iter().map(|ip| ip.parse().unwrap()).collect(),
        };
        let remote = format!("::ffff:{REMOTE}").parse().unwrap();
        let result = checker.check(&names, remote).await;
        result.map(drop).map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn one_san_that_matches_the_client_address_is_enough() {
        for (ips, dns, reverse) in [
            (&[][..], &[][..], &[][..]),
            (&["10.0.0.1", REMOTE], &["elsewhere"], &[]),
            (&["10.0.0.1"], &["m7.example"], &[]),
            (&[], &["m8.example", "m7.example"], &[]),
            (&[], &["a.b.example"], &["a.b.example."]),
            (&[], &["*.example"], &["a.b.example."]),
            (&[], &["c.example"], &["a.b.example.", "c.example."]),
        ] {
            assert_eq!(check(ips, dns, reverse).await, Ok(()), "{ips:?} {dns:?}");
        }
    }

    #[tokio::test]
    async fn a_certificate_without_a_match_is_rejected_with_etcds_message() {
        let cases = [
            (
                &["10.0.0.1", "::1"][..],
                &[][..],
                &[][..],
                "x509: certificate is valid for 10.0.0.1, ::1, not 10.0.0.7",
            ),
            (
                &[],
                &["m8.example"],
                &["other.example"],
                "tls: \"10.0.0.7\" does not match any of DNSNames [\"m8.example\"]",
            ),
            (
                &["10.0.0.1"],
                &["*.example", "unknown"],
                &["example"],
                "tls: \"10.0.0.7\" does not match any of DNSNames [\"*.example\" \"unknown\"] (no such host)",
            ),
        ];
        for (ips, dns, reverse, message) in cases {
            assert_eq!(check(ips, dns, reverse).await, Err(message.to_owned()));
        }
    }

    #[tokio::test]
    async fn a_hanging_reverse_lookup_does_not_block_the_forward_lookup() {
        let names = |name: &str| CertificateNames {
            dns: vec![name.into()],
            ..CertificateNames::default()
        };
        let remote = REMOTE.parse().unwrap();
        let checker = SanChecker {
            forward: Resolver::new(move |_| Ok(vec![remote])),
            reverse: Box::new(|_| Box::pin(pending())),
            confirmed: Mutex::default(),
        };
        assert!(checker.check(&names("m7.example"), remote).await.is_ok());
    }

    #[tokio::test]
    async fn a_verified_client_address_is_cached_only_while_its_connection_is_open() {
        let names = |name: &str| CertificateNames {
            dns: vec![name.into()],
            ..CertificateNames::default()
        };
        // The name server goes down after its first response.
        let record = Mutex::new(Some(vec!["m7.example.".to_owned()]));
        let checker = SanChecker {
            forward: Resolver::new(|_| Err(io::Error::other("down"))),
            reverse: Box::new(move |_| {
                let response = record.lock().take();
                Box::pin(ready(response.ok_or_else(|| io::Error::other("down"))))
            }),
            confirmed: Mutex::default(),
        };
        let member_names = names("m7.example");
        let remote = REMOTE.parse().unwrap();
        let stream = checker.check(&member_names, remote).await.unwrap();
        assert!(checker.check(&member_names, remote).await.is_ok());
        let other_address = "10.0.0.8".parse().unwrap();
        assert!(checker.check(&member_names, other_address).await.is_err());
        assert!(checker.check(&names("m8.example"), remote).await.is_err());
        drop(stream);
        assert!(checker.check(&member_names, remote).await.is_err());
    }
}
