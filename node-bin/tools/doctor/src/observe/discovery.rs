//! Discovers the members of a cluster and the client URLs at which they can be reached.
//!
//! Invariant: passwords and tokens are sent only to the endpoints that the user specified, and to advertised member
//! URLs on which nobody else can read them. `--cluster` specifies all advertised URLs.

use std::{net::IpAddr, slice};

use futures_util::future::join_all;
use kvstore::pb::etcdserverpb::{self as pb, MemberListResponse};
use node_checks::text::printable;
use node_cli::{
    ToolError,
    client::{Connection, per_endpoint_clients},
    password::Input,
};
use node_client::{Client, Error};
use transport_http::net::PeerUrl;

use super::{MAX_REASON_CHARS, MEMBER_LIST_REQUEST, Observer, RESPONSE_TIMEOUT, reason};

pub(super) struct Target {
    pub member: pb::Member,
    /// The specified endpoints at which the member responded, such as a forwarded port.
    pub specified: Vec<Route>,
    /// The member's other URLs, which are tried only if the specified endpoints fail.
    pub advertised: Vec<Route>,
    /// The URL from `--metrics-urls` that serves this member's metrics.
    pub metrics: Option<PeerUrl>,
}

/// One client URL of a member, with a client for it.
#[derive(Clone)]
pub(super) struct Route {
    pub url: PeerUrl,
    pub client: Client,
    /// Whether the client uses the password or token from the command line, if any.
    pub is_trusted: bool,
}

/// Whether a URL refers to the local machine.
pub(super) fn is_local(url: &PeerUrl) -> bool {
    let host = url.host().trim_end_matches('.').to_ascii_lowercase();
    let address = host.parse().map(|address: IpAddr| address.to_canonical());
    url.socket().is_some()
        || host.rsplit('.').next() == Some("localhost")
        || address.is_ok_and(|address| address.is_loopback() || address.is_unspecified())
}

/// Whether credentials intended for these endpoints may be sent to a URL that a member advertises. An `http` URL must be
/// listed, because the endpoints may lead through a tunnel that it bypasses.
fn is_trusted(url: &PeerUrl, endpoints: &[PeerUrl]) -> bool {
    let is_as_secure = |endpoint: &PeerUrl| {
        (url.is_https() || !endpoint.is_https()) && (is_local(endpoint) || !is_local(url))
    };
    let is_private = url.is_https() || url.socket().is_some();
    endpoints.contains(url) || (is_private && endpoints.iter().all(is_as_secure))
}

impl<'a> Observer<'a> {
    /// Requests the member list from each endpoint. If the lists differ, the one with the highest term wins. If no
    /// endpoint returns a list, the endpoints are treated as the members.
    pub(crate) async fn find_members(
        connection: &'a Connection,
        metrics_urls: Vec<PeerUrl>,
        trusts_advertised: bool,
    ) -> Result<Observer<'a>, ToolError> {
        let mut observer = Observer::list(connection, trusts_advertised).await?;
        observer.match_metrics(metrics_urls).await;
        Ok(observer)
    }

    async fn list(
        connection: &'a Connection,
        trusts_advertised: bool,
    ) -> Result<Observer<'a>, ToolError> {
        let client = connection.client(RESPONSE_TIMEOUT, Input::Unused)?;
        let mut specified = Vec::new();
        for (endpoint, client) in per_endpoint_clients(&client, connection.endpoints())? {
            specified.push(Route {
                url: connection.url(&endpoint)?,
                client,
                is_trusted: true,
            });
        }
        let responses = join_all(
            specified
                .iter()
                .map(|route| route.client.call(MEMBER_LIST_REQUEST)),
        )
        .await;
        let mut observer = Observer {
            connector: connection.connector("http/1.1")?,
            connection,
            targets: Vec::new(),
            foreign_endpoints: Vec::new(),
            unlisted_reason: None,
            unused_url_reasons: Vec::new(),
        };
        let rank = |list: &&MemberListResponse| {
            let term = list.header.unwrap_or_default().raft_term;
            (term, list.members.len())
        };
        // Ignore the member list of a gRPC proxy. A proxy lists itself as the member, without a peer URL.
        let is_from_member = |list: &&MemberListResponse| {
            list.members
                .iter()
                .any(|member| !member.peer_urls.is_empty())
        };
        let Some(list) = responses
            .iter()
            .flatten()
            .filter(is_from_member)
            .max_by_key(rank)
        else {
            if responses.iter().any(Result::is_ok) {
                let message = "the endpoint is a gRPC proxy, which hides the members; pass a member in `--endpoints`";
                return Err(ToolError::Other(message.into()));
            }
            let errors: Vec<_> = responses.into_iter().filter_map(Result::err).collect();
            return observer.with_endpoints_only(specified, &errors).await;
        };

        let anonymous_client = connection
            .anonymous()
            .client(RESPONSE_TIMEOUT, Input::Unused)?;
        let endpoints: Vec<_> = specified.iter().map(|route| route.url.clone()).collect();
        let route = |advertised: &String| {
            let url = connection.url(advertised).ok()?;
            let is_trusted = trusts_advertised || is_trusted(&url, &endpoints);
            let client = if is_trusted {
                &client
            } else {
                &anonymous_client
            };
            Some(Route {
                client: client.with_endpoints(slice::from_ref(advertised)).ok()?,
                url,
                is_trusted,
            })
        };
        for member in list.members.iter().cloned() {
            let mut advertised_routes: Vec<_> =
                member.client_urls.iter().filter_map(route).collect();
            advertised_routes.sort_by_key(|route| !route.is_trusted);
            observer.targets.push(Target {
                member,
                specified: Vec::new(),
                advertised: advertised_routes,
                metrics: None,
            });
        }
        let cluster_id = list.header.unwrap_or_default().cluster_id;
        for (route, response) in specified.into_iter().zip(&responses) {
            let response = match response {
                Ok(response) if !is_from_member(&response) => {
                    observer
                        .unused_url_reasons
                        .push(format!("{} in `--endpoints` is a gRPC proxy", route.url));
                    continue;
                }
                Ok(response) => response,
                Err(error) => {
                    let mut routes = observer
                        .targets
                        .iter()
                        .flat_map(|target| &target.advertised);
                    if routes.all(|candidate| candidate.url != route.url) {
                        observer.unused_url_reasons.push(format!(
                            "{} in `--endpoints`: {}",
                            route.url,
                            reason(error)
                        ));
                    }
                    continue;
                }
            };
            let header = response.header.unwrap_or_default();
            let is_responder = |target: &&mut Target| {
                header.cluster_id == cluster_id && target.member.id == header.member_id
            };
            match observer.targets.iter_mut().find(is_responder) {
                Some(target) => {
                    target
                        .advertised
                        .retain(|candidate| candidate.url != route.url);
                    target.specified.push(route);
                }
                None => observer.foreign_endpoints.push(route),
            }
        }
        Ok(observer)
    }

    /// Treats the endpoints as the members. `errors` explains why none of them returned the member list.
    async fn with_endpoints_only(
        mut self,
        specified: Vec<Route>,
        errors: &[Error],
    ) -> Result<Observer<'a>, ToolError> {
        let mut reasons: Vec<_> = errors
            .iter()
            .map(|error| printable(error.cause().to_string(), MAX_REASON_CHARS))
            .collect();
        reasons.dedup();
        let reasons = reasons.join("; ");
        let hint = if reasons.contains("expired") {
            ". Renew that certificate: the member's `--cert-file`, or this command's `--cert` if the message \
                 above contains `remote error`. With kubeadm, `kubeadm certs check-expiration` lists them"
        } else if reasons.contains("unknown authority") {
            ". Pass the cluster's CA certificate in `--cacert`"
        } else if reasons.contains("tls:") {
            ""
        } else if reasons.contains("connection refused") {
            ". Check that the member is running, and that `--endpoints` is its client URL"
        } else if reasons.contains("no response") || reasons.contains("deadline") {
            ". After starting, an etcd member serves no clients until it reaches a quorum. Check its log: a peer \
                 certificate may have expired"
        } else {
            ""
        };
        let failure = ToolError::Other(format!(
            "cannot query any member, so the cluster's health is unknown: {reasons}{hint}"
        ));
        // Give up if authentication failed, or if no endpoint accepted a connection. Further requests would fail in the
        // same way.
        let is_connect_error = |error: &Error| matches!(error.cause(), Error::Connect { .. });
        if errors.iter().any(|error| matches!(error, Error::Login(_)))
            || errors.iter().all(is_connect_error)
        {
            return Err(failure);
        }
        let observations = join_all(
            specified
                .iter()
                .map(|route| self.observe_route(route, None, &[])),
        )
        .await;
        let ids = observations
            .into_iter()
            .map(|observation| u64::from_str_radix(&observation.ok()?.scrape.reading.id?, 16).ok());
        let ids: Vec<_> = ids.collect();
        if ids.iter().all(Option::is_none) {
            return Err(failure);
        }
        for (route, id) in specified.into_iter().zip(ids) {
            if self
                .targets
                .iter()
                .all(|target| Some(target.member.id) != id)
            {
                self.targets.push(Target {
                    member: pb::Member {
                        id: id.unwrap_or_default(),
                        name: route.url.authority().into(),
                        ..pb::Member::default()
                    },
                    specified: vec![route],
                    advertised: Vec::new(),
                    metrics: None,
                });
            }
        }
        let advice = if reasons.contains("not supported for learner") {
            "Learners do not serve the member list, so add a voter to `--endpoints`."
        } else if self.connection.has_user() {
            "Password authentication needs a leader. Until one is elected, list all members in `--endpoints`."
        } else {
            "If authentication is enabled, pass `--user`. Password authentication needs a leader; without one, list \
             all members in `--endpoints`."
        };
        self.unlisted_reason = Some(format!(
            "The member list could not be read: {reasons}. {advice}"
        ));
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_sent_only_to_listed_or_private_urls() {
        for (endpoints, advertised, expected) in [
            ("https://a:1", "https://b:1", true),
            ("https://a:1", "http://a:2", false),
            ("https://a:1,http://c:1", "http://b:1", false),
            ("https://a:1,http://c:1", "http://c:1", true),
            ("http://a:1", "http://b:1", false),
            ("http://a:1", "https://b:1", true),
            ("http://127.0.0.1:1", "http://b:1", false),
            ("http://127.0.0.1:1", "unix://socket:1", true),
            ("http://a:1", "http://localhost:1", false),
            ("http://a:1", "http://LocalHost.:1", false),
            ("http://a:1", "http://0.0.0.0:1", false),
            ("http://a:1", "http://[::ffff:127.0.0.1]:1", false),
            ("http://a:1", "unix://socket:1", false),
            ("https://a:1", "https://[::1]:1", false),
            ("http://127.0.0.1:1", "http://localhost:2", false),
            ("https://127.0.0.1:1", "https://b:1", true),
        ] {
            let url = |text| PeerUrl::parse(text).unwrap();
            let specified: Vec<_> = endpoints.split(',').map(url).collect();
            let actual = is_trusted(&url(advertised), &specified);
            assert_eq!(actual, expected, "{advertised} after {endpoints}");
        }
    }
}
