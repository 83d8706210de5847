//! Inspects a member's certificates and probes whether it allows unauthenticated access.

use std::collections::BTreeMap;

use kvstore::pb::etcdserverpb::RangeRequest;
use node_checks::Lifetime;
use node_cli::password::Input;
use node_client::Error;
use tokio::time::timeout;
use transport_http::net::PeerUrl;

use super::{
    ANSWER_TIMEOUT, Observer,
    find::{Target, is_local},
};

fn lifetime(begin: u64, end: u64) -> Lifetime {
    let begin = begin as f64;
    let end = end as f64;
    Lifetime { begin, end }
}

impl Observer<'_> {
    /// Returns the validity periods of the certificates specified on the command line, by option name.
    pub(super) async fn own_certificates(&self) -> BTreeMap<String, Lifetime> {
        let all = self.connector.tls().lifetimes().await.into_iter();
        let named = all.map(|(flag, own)| {
            let option = if flag == "cert-file" {
                "cert"
            } else {
                "cacert"
            };
            (option.into(), lifetime(own.begin, own.end))
        });
        named.collect()
    }

    /// Returns the certificates that a member presents in TLS handshakes, keyed by flag name, and whether the list is
    /// complete.
    ///
    /// `tells` is true if the member reports its peer certificate in its metrics, as node-bin does. In that case the
    /// peer port is not probed, because the member would log the probe as a rejected connection.
    pub(super) async fn shown_certificates(
        &self,
        target: &Target,
        client_url: Option<&PeerUrl>,
        tells: bool,
    ) -> (BTreeMap<String, Lifetime>, bool) {
        let first = target.given.iter().chain(&target.own).next();
        let client_url = client_url.or(first.map(|route| &route.url));
        let peer_urls = target.listed.peer_urls.iter();
        let mut peer_urls = peer_urls.filter_map(|url| PeerUrl::parse(url).ok());
        let peer_url = peer_urls.find(PeerUrl::is_https).filter(|_| !tells);
        // From another machine, a loopback URL does not reach the member.
        let is_elsewhere = |peer: &PeerUrl| is_local(peer) && !client_url.is_some_and(is_local);
        let is_hidden = peer_url.as_ref().is_some_and(is_elsewhere);
        let peer_url = peer_url.filter(|_| !is_hidden);
        let show = async |url: Option<&PeerUrl>| {
            let url = url.filter(|url| url.is_https())?;
            let shown = timeout(
                ANSWER_TIMEOUT,
                self.connector.lifetime_at(url, ANSWER_TIMEOUT),
            )
            .await;
            Some(shown.ok().flatten())
        };
        let (client, peer) = tokio::join!(show(client_url), show(peer_url.as_ref()));
        let is_all = !is_hidden && client != Some(None) && peer != Some(None);
        // Peers do not verify the self-signed certificate of `--peer-auto-tls`, so its expiry does no harm.
        let peer = peer.flatten().filter(|peer| !peer.is_self_issued);
        let all = [("cert-file", client.flatten()), ("peer-cert-file", peer)].into_iter();
        let all = all.filter_map(|(flag, one)| Some((flag.into(), lifetime(one?.begin, one?.end))));
        (all.collect(), is_all)
    }

    /// Whether a member advertises a non-local URL at which a client can read without a certificate or user name.
    /// `working` is a URL at which the member has just responded.
    pub(super) async fn probe_anonymous_read(
        &self,
        target: &Target,
        working: &PeerUrl,
    ) -> Option<bool> {
        let is_everywhere = |url: &PeerUrl| matches!(url.host(), "0.0.0.0" | "::");
        let urls = target.listed.client_urls.iter();
        let urls = urls.filter_map(|url| self.connection.url(url).ok());
        let exposed = urls.filter(|url| !is_local(url) || is_everywhere(url));
        // Prefer a plain HTTP URL, which is at least as open to anonymous clients as an HTTPS URL.
        let Some(exposed) = exposed.min_by_key(PeerUrl::is_https) else {
            return Some(false);
        };
        // A member applies the same access rules to all URLs with the same scheme. Probe `working` if its scheme
        // matches, because the member may be reachable only through a forwarded port.
        let is_known = working.is_https() == exposed.is_https();
        let stranger = self
            .connection
            .stranger(if is_known { working } else { &exposed });
        let read = RangeRequest {
            key: "health".into(),
            serializable: true,
            count_only: true,
            ..RangeRequest::default()
        };
        let nobody = stranger.client(ANSWER_TIMEOUT, Input::Unused).ok()?;
        match nobody.call(read).await {
            Ok(_) => Some(true),
            Err(error) => match error.cause() {
                Error::Connect { .. } | Error::Broken(_) => {
                    (is_known && exposed.is_https()).then_some(false)
                }
                _ => (!error.is_transient()).then_some(false),
            },
        }
    }
}
