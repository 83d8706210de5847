//! Inspects a member's certificates and probes whether it allows unauthenticated access.

use std::collections::BTreeMap;

use kvstore::pb::etcdserverpb::RangeRequest;
use node_checks::Validity;
use node_cli::password::Input;
use node_client::Error;
use tokio::time::timeout;
use transport_http::net::PeerUrl;

use super::{
    Observer, RESPONSE_TIMEOUT,
    discovery::{Target, is_local},
};

fn to_validity(not_before: u64, not_after: u64) -> Validity {
    let not_before = not_before as f64;
    let not_after = not_after as f64;
    Validity {
        begin: not_before,
        end: not_after,
    }
}

impl Observer<'_> {
    /// Returns the validity periods of the certificates specified on the command line, by option name.
    pub(super) async fn local_certificates(&self) -> BTreeMap<String, Validity> {
        let certificates = self.connector.tls().validity_periods().await.into_iter();
        let by_option = certificates.map(|(flag, validity)| {
            let option = if flag == "cert-file" {
                "cert"
            } else {
                "cacert"
            };
            (
                option.into(),
                to_validity(validity.not_before, validity.not_after),
            )
        });
        by_option.collect()
    }

    /// Returns the certificates that a member presents in TLS handshakes, keyed by flag name, and whether the list is
    /// complete.
    ///
    /// `reports_certificates` is true if the member reports its peer certificate in its metrics, as node-bin does. In that case the
    /// peer port is not probed, because the member would log the probe as a rejected connection.
    pub(super) async fn presented_certificates(
        &self,
        target: &Target,
        client_url: Option<&PeerUrl>,
        reports_certificates: bool,
    ) -> (BTreeMap<String, Validity>, bool) {
        let first = target.specified.iter().chain(&target.advertised).next();
        let client_url = client_url.or(first.map(|route| &route.url));
        let peer_urls = target.member.peer_urls.iter();
        let mut peer_urls = peer_urls.filter_map(|url| PeerUrl::parse(url).ok());
        let peer_url = peer_urls
            .find(PeerUrl::is_https)
            .filter(|_| !reports_certificates);
        // From another machine, a loopback URL does not reach the member.
        let is_unreachable = |peer: &PeerUrl| is_local(peer) && !client_url.is_some_and(is_local);
        let is_hidden = peer_url.as_ref().is_some_and(is_unreachable);
        let peer_url = peer_url.filter(|_| !is_hidden);
        let fetch_certificate = async |url: Option<&PeerUrl>| {
            let url = url.filter(|url| url.is_https())?;
            let presented = timeout(
                RESPONSE_TIMEOUT,
                self.connector
                    .peer_certificate_validity(url, RESPONSE_TIMEOUT),
            )
            .await;
            Some(presented.ok().flatten())
        };
        let (client, peer) = tokio::join!(
            fetch_certificate(client_url),
            fetch_certificate(peer_url.as_ref())
        );
        let is_complete = !is_hidden && client != Some(None) && peer != Some(None);
        // Peers do not verify the self-signed certificate of `--peer-auto-tls`, so its expiry does no harm.
        let peer = peer.flatten().filter(|peer| !peer.is_self_issued);
        let certificates = [("cert-file", client.flatten()), ("peer-cert-file", peer)].into_iter();
        let certificates = certificates.filter_map(|(flag, validity)| {
            Some((
                flag.into(),
                to_validity(validity?.not_before, validity?.not_after),
            ))
        });
        (certificates.collect(), is_complete)
    }

    /// Whether a member advertises a non-local URL at which a client can read without a certificate or user name.
    /// `working_url` is a URL at which the member has just responded.
    pub(super) async fn probe_anonymous_read(
        &self,
        target: &Target,
        working_url: &PeerUrl,
    ) -> Option<bool> {
        let is_wildcard = |url: &PeerUrl| matches!(url.host(), "0.0.0.0" | "::");
        let urls = target.member.client_urls.iter();
        let urls = urls.filter_map(|url| self.connection.url(url).ok());
        let exposed = urls.filter(|url| !is_local(url) || is_wildcard(url));
        // Prefer a plain HTTP URL, which is at least as open to anonymous clients as an HTTPS URL.
        let Some(exposed) = exposed.min_by_key(PeerUrl::is_https) else {
            return Some(false);
        };
        // A member applies the same access rules to all URLs with the same scheme. Probe `working_url` if its scheme
        // matches, because the member may be reachable only through a forwarded port.
        let has_same_scheme = working_url.is_https() == exposed.is_https();
        let anonymous_connection = self.connection.without_credentials(if has_same_scheme {
            working_url
        } else {
            &exposed
        });
        let read = RangeRequest {
            key: "health".into(),
            serializable: true,
            count_only: true,
            ..RangeRequest::default()
        };
        let anonymous_client = anonymous_connection
            .client(RESPONSE_TIMEOUT, Input::Unused)
            .ok()?;
        match anonymous_client.call(read).await {
            Ok(_) => Some(true),
            Err(error) => match error.cause() {
                Error::Connect { .. } | Error::Broken(_) => {
                    (has_same_scheme && exposed.is_https()).then_some(false)
                }
                _ => (!error.is_transient()).then_some(false),
            },
        }
    }
}
