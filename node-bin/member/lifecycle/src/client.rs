//! Queries the other members, and changes the membership through their client ports.
//!
//! The client API is the same for etcd and node-bin, and it enforces authentication and `--strict-reconfig-check`.
//! Invariant: a password is only sent over verified TLS or to a host in `--initial-cluster`, because the URLs may come
//! from an untrusted source.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    fs, io,
    mem::take,
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use http::StatusCode;
use kvstore::{
    ApplyError,
    membership::Member,
    pb::{
        etcdserverpb::{
            AlarmRequest, AuthUserListRequest, MemberAddRequest, MemberListRequest, StatusRequest,
            alarm_request::AlarmAction,
        },
        methods::Method,
    },
};
use node_client::{Client, Error, User};
use node_config::{
    Config, Url,
    cluster::{InitialCluster, SystemResolver, same_urls},
    healing::HealingConfig,
    url,
};
use node_member_core::{
    bootstrap::{
        boot::blocking,
        join::{self, RemoteCluster},
    },
    error::ServerError,
    peers::{
        endpoints::{CLUSTER_ID, NODE_BIN_PATH},
        peer_client::{HttpGet, PeerClient},
    },
};
use raft_node::Fault;
use transport_core::{ClusterId, MemberId};
use transport_http::net::Connector;

use super::{
    context::Context,
    data_dir::HealingRecord,
    error::HealError,
    view::{ClusterView, MemberStatus, RpcError, has_started},
};

/// Why a request to the cluster has not succeeded yet.
#[derive(Debug, thiserror::Error)]
pub(super) enum ChangeError {
    #[error("waiting for another member to respond on its client URL")]
    NoMember,
    #[error("retrying the {0} request, which failed at {text}", text = .1.message)]
    Failed(&'static str, RpcError),
}

/// A client for the other members.
pub(super) struct ClusterClient {
    peers: PeerClient,
    settings: HealingConfig,
    /// The connector for client ports, if the members use an in-process network instead of sockets.
    network: Option<Arc<dyn Connector>>,
    config: Arc<Config>,
    dial_timeout: Duration,
}

/// Checks that the files named by the self-heal flags are usable.
pub(super) fn check_files(settings: &HealingConfig) -> Result<(), HealError> {
    read_user(settings)?;
    if settings.tls.cert_file.is_some() || settings.tls.trusted_ca_file.is_some() {
        let mut client = node_client::Config::new("");
        client.tls = settings.tls.clone();
        client.tls_connector("h2")?;
    }
    Ok(())
}

/// Reads the credentials. This happens on every use, because the password may change while the member runs.
fn read_user(settings: &HealingConfig) -> Result<Option<User>, HealError> {
    let Some(path) = &settings.user_file else {
        return Ok(None);
    };
    let parse = |text: String| {
        let parts = text.trim_end_matches(['\r', '\n']).split_once(':');
        let user = parts.map(|(name, password)| Some(User::new(name, password)));
        user.ok_or_else(|| io::Error::other("the file must contain user:password"))
    };
    fs::read_to_string(path)
        .and_then(parse)
        .map_err(|source| HealError::File {
            action: "read",
            path: path.clone(),
            source,
        })
}

impl ClusterClient {
    /// Creates a client that dials peer ports with `connector`.
    pub(super) fn new(cx: &Context, connector: Arc<dyn Connector>) -> ClusterClient {
        let config = &cx.config;
        let client =
            transport_http::client::Client::with_connector(connector, config.peer_dial_timeout());
        ClusterClient {
            peers: PeerClient::new(client, None),
            settings: cx.settings.clone(),
            network: Some(cx.network.clone()).filter(|network| !network.uses_sockets()),
            config: config.clone(),
            dial_timeout: config.peer_dial_timeout(),
        }
    }

    pub(super) fn peers(&self) -> &PeerClient {
        &self.peers
    }

    /// Fetches the cluster ID and member list from each of these peer URLs that responds.
    pub(super) async fn fetch_member_lists(
        &self,
        urls: &[String],
    ) -> impl Iterator<Item = RemoteCluster> + use<> {
        let query = |url| join::fetch_cluster(&self.peers, url, self.dial_timeout);
        let queries: Vec<_> = urls.iter().map(String::as_str).map(query).collect();
        join_all(queries).await.into_iter().flatten()
    }

    /// Returns the peer URLs that did not identify themselves as empty. With a `cluster`, they must also agree to
    /// bootstrap it.
    pub(super) async fn non_empty_urls(
        &self,
        urls: &[String],
        cluster: Option<ClusterId>,
    ) -> Vec<String> {
        let query = |url: String| async move {
            let response = self
                .peers
                .get(&format!("{url}{NODE_BIN_PATH}"), self.dial_timeout)
                .await;
            let is_empty = response.is_ok_and(|response| {
                let id = response.headers().get(CLUSTER_ID);
                match cluster {
                    Some(cluster) => {
                        response.status() == StatusCode::NO_CONTENT
                            && id.is_some_and(|id| *id == cluster.to_string())
                    }
                    None => {
                        [StatusCode::NO_CONTENT, StatusCode::CONFLICT].contains(&response.status())
                    }
                }
            });
            (!is_empty).then_some(url)
        };
        let queries: Vec<_> = urls.iter().cloned().map(query).collect();
        join_all(queries).await.into_iter().flatten().collect()
    }

    /// Fetches the member lists from `urls`, then from the members named in those lists, and merges the results. Some
    /// lists may be stale. Also returns the URLs that responded as members of `cluster`.
    pub(super) async fn members(
        &self,
        cluster: ClusterId,
        urls: Vec<String>,
    ) -> (Vec<Member>, Vec<String>) {
        let query = |url: String| async move {
            let list = join::fetch_cluster(&self.peers, &url, self.dial_timeout).await?;
            (list.id == cluster).then_some((url, list.members))
        };
        let mut members_by_id = BTreeMap::new();
        let mut sources = Vec::new();
        let mut queried = BTreeSet::new();
        let mut next_urls = urls;
        for _ in 0..2 {
            next_urls.retain(|url| queried.insert(url.clone()));
            let queries: Vec<_> = take(&mut next_urls).into_iter().map(query).collect();
            for (url, members) in join_all(queries).await.into_iter().flatten() {
                sources.push(url);
                for member in members {
                    next_urls.extend(member.peer_urls.clone());
                    if has_started(&member) || !members_by_id.contains_key(&member.id) {
                        members_by_id.insert(member.id, member);
                    }
                }
            }
        }
        (members_by_id.into_values().collect(), sources)
    }

    /// Filters `members` down to those that have a WAL and respond, because startup would otherwise wait for each
    /// unresponsive member. The transport learns about the omitted members later.
    pub(super) async fn filter_responsive(&self, members: Vec<Member>) -> Vec<Member> {
        let query = |member: Member| async {
            self.fetch_member_lists(&member.peer_urls)
                .await
                .next()
                .map(|_| member)
        };
        let queries: Vec<_> = members.into_iter().map(query).collect();
        join_all(queries).await.into_iter().flatten().collect()
    }

    /// Returns the members that match this member's name and peer URLs. An added member has no name until it starts.
    pub(super) async fn filter_matching_local(
        &self,
        members: &[Member],
    ) -> Result<Vec<Member>, HealError> {
        let mut members = members.to_vec();
        let config = self.config.clone();
        let local_urls = url::strings(&config.advertise_peer_urls);
        let is_local = move |member: &Member| {
            (member.name == config.name || (member.name.is_empty() && !has_started(member)))
                && same_urls(&member.peer_urls, &local_urls, &SystemResolver::once()).is_ok()
        };
        Ok(blocking(move || members.extract_if(.., |member| is_local(member)).collect()).await?)
    }

    /// Fetches each member's status, and then the current member list from a voter.
    pub(super) async fn fetch_view(&self, cluster: ClusterId, members: Vec<Member>) -> ClusterView {
        let queries: Vec<_> = members
            .iter()
            .map(|member| self.status(cluster, member))
            .collect();
        let mut view = ClusterView::default();
        for response in join_all(queries).await {
            match response {
                Ok(response) => view.statuses.push(response),
                Err(error) => view.error = view.error.max(error),
            }
        }
        // Prefer the leader. A follower would forward the request, and the identity of a user who authenticated with a
        // certificate would be lost on the way.
        view.statuses
            .sort_by_key(|response| (response.leader != response.id, response.is_learner));
        view.members = members;
        if view
            .statuses
            .first()
            .is_some_and(|first| first.leader.0 != 0)
        {
            let url = &view.statuses[0].url;
            let request = MemberListRequest { linearizable: true };
            let response = self
                .send_once(url, request, self.config.request_timeout())
                .await;
            if let Ok(response) = response.map_err(|error| view.error = Some(error)) {
                let member = |member: kvstore::pb::etcdserverpb::Member| Member {
                    id: MemberId(member.id),
                    peer_urls: member.peer_urls,
                    is_learner: member.is_learner,
                    name: member.name,
                    client_urls: member.client_urls,
                };
                view.members = response.members.into_iter().map(member).collect();
                view.is_current = true;
            }
        }
        view
    }

    async fn status(
        &self,
        cluster: ClusterId,
        member: &Member,
    ) -> Result<MemberStatus, Option<RpcError>> {
        let mut last_error = None;
        for url in &member.client_urls {
            let status = match self
                .send_once(url, StatusRequest {}, self.dial_timeout)
                .await
            {
                Ok(status) => status,
                Err(error) => {
                    last_error = Some(error);
                    continue;
                }
            };
            // A URL such as `localhost` can lead to a different member.
            let header = status.header.unwrap_or_default();
            if (header.cluster_id, header.member_id) == (cluster.0, member.id.0) {
                return Ok(MemberStatus {
                    id: member.id,
                    url: url.clone(),
                    leader: MemberId(status.leader),
                    is_learner: status.is_learner,
                    has_fault: (status.errors.iter()).any(|text| {
                        let is_match =
                            |fault: &Fault| ServerError::from(*fault).to_string() == *text;
                        Fault::ALL.iter().any(is_match)
                    }),
                    database_bytes: status.db_size.try_into().unwrap_or(0),
                });
            }
        }
        Err(last_error)
    }

    /// Checks that the configured user has the root role, using a read that requires it.
    pub(super) async fn check_root(&self, view: &ClusterView) -> Result<(), ChangeError> {
        let response = self.send_to_leader(view, AuthUserListRequest {}).await;
        response.map(drop)
    }

    pub(super) async fn add_learner(
        &self,
        view: &ClusterView,
        record: &HealingRecord,
    ) -> Result<(), ChangeError> {
        self.clear_alarms(view, MemberId(record.old_id)).await?;
        let peer_urls = record.peer_urls.clone();
        let is_learner = true;
        (self
            .send_to_leader(
                view,
                MemberAddRequest {
                    peer_urls,
                    is_learner,
                },
            )
            .await)
            .map(drop)
    }

    async fn clear_alarms(
        &self,
        view: &ClusterView,
        member_id: MemberId,
    ) -> Result<(), ChangeError> {
        let alarms = self
            .send_to_leader(view, AlarmRequest::default())
            .await?
            .alarms;
        let member_alarms = || alarms.iter().filter(|alarm| alarm.member_id == member_id.0);
        // When the last NOSPACE alarm or the last CORRUPT alarm is cleared, etcd 3.5 stops enforcing both types. It
        // would then apply puts that other members reject.
        if member_alarms().any(|alarm| alarms.iter().any(|other| other.alarm != alarm.alarm)) {
            tracing::warn!(old_id = %member_id, "healing: the old member's alarms were not cleared, because NOSPACE and CORRUPT are both active; \
                resolve them, and run `etcdctl alarm disarm`");
            return Ok(());
        }
        for alarm in member_alarms() {
            let request = AlarmRequest {
                action: AlarmAction::Deactivate as i32,
                member_id: alarm.member_id,
                alarm: alarm.alarm,
            };
            self.send_to_leader(view, request).await?;
        }
        Ok(())
    }

    /// Sends a request to the leader or, if the leader did not respond, to another voter.
    pub(super) async fn send_to_leader<R: Method>(
        &self,
        view: &ClusterView,
        request: R,
    ) -> Result<R::Response, ChangeError> {
        let url = &view.statuses.first().ok_or(ChangeError::NoMember)?.url;
        let method = R::PATH.rsplit('/').next().unwrap_or_default();
        let response = self
            .send_once(url, request, self.config.request_timeout())
            .await;
        response.map_err(|error| ChangeError::Failed(method, error))
    }

    /// Sends a request once, without retries.
    async fn send_once<R: Method>(
        &self,
        url: &str,
        request: R,
        timeout: Duration,
    ) -> Result<R::Response, RpcError> {
        let make_error = |is_auth_failure, error: &dyn Display| RpcError {
            is_auth_failure,
            message: format!("{url}: {error}"),
        };
        let mut config = node_client::Config::new("");
        config.endpoints = vec![url.into()];
        config.tls = self.settings.tls.clone();
        let initial_cluster =
            InitialCluster::parse(&self.config.initial_cluster).unwrap_or_default();
        let is_trusted = may_send_password(
            url,
            config.tls.trusted_ca_file.is_some(),
            &initial_cluster.remote_urls(""),
        );
        if is_trusted {
            config.user = read_user(&self.settings).map_err(|error| make_error(true, &error))?;
        }
        config.connector = self.network.clone();
        config.timeout = self.dial_timeout + timeout;
        config.dial_timeout = self.dial_timeout;
        let client = Client::new(config).map_err(|error| make_error(false, &error))?;
        let response = client
            .with_retry_timeout(Duration::ZERO)
            .call(request)
            .await;
        let advice = if is_trusted || self.settings.user_file.is_none() {
            "--self-heal-user-file or the certificate must name a root user"
        } else {
            "the password was not sent, because the host is not in --initial-cluster and was not verified by \
                 TLS; set --self-heal-cacert"
        };
        response.map_err(|error| match error.cause() {
            cause if is_auth_error(cause) => make_error(true, &format!("{cause}; {advice}")),
            cause => make_error(false, cause),
        })
    }
}

/// Whether the error is an authentication or authorization failure. etcd's API identifies errors by their message.
fn is_auth_error(error: &Error) -> bool {
    let auth_errors = [ApplyError::UserEmpty, ApplyError::PermissionDenied]
        .map(|auth_error| auth_error.to_string());
    matches!(error, Error::Login(_))
        || matches!(error, Error::Status { message, .. } if auth_errors.contains(message))
}

/// Whether the password may be sent to `url`. `has_ca` is true if TLS is verified against a CA from the flags. The
/// system roots are not enough, because anyone can obtain a publicly trusted certificate.
fn may_send_password(url: &str, has_ca: bool, configured_urls: &[String]) -> bool {
    let host = |url: &str| Some(url.parse::<Url>().ok()?.host_port()?.0.to_owned());
    let is_verified = has_ca && url.parse().is_ok_and(|url: Url| url.is_secure());
    is_verified
        || host(url).is_some_and(|target_host| {
            configured_urls
                .iter()
                .any(|url| host(url) == Some(target_host.clone()))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_only_sent_over_verified_tls_or_to_a_configured_host() {
        let configured_urls = ["http://n1:2380".into()];
        for (url, has_ca, expected) in [
            ("http://n1:2379", false, true),
            ("https://n2:2379", true, true),
            ("https://n2:2379", false, false),
            ("http://n2:2379", true, false),
            ("http://n1.example:2379", true, false),
            ("n1", true, false),
        ] {
            assert_eq!(
                may_send_password(url, has_ca, &configured_urls),
                expected,
                "{url}"
            );
        }
    }
}
