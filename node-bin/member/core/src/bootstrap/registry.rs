//! Finds the members of a new cluster through the v3 discovery service, which is another etcd cluster (etcd:
//! etcdserver/api/v3discovery/discovery.go).
//!
//! Each member writes its name and URLs to its own key, then waits until enough members have registered. Invariant: the
//! members that registered first form the cluster, so they all arrive at the same list.

use std::time::Duration;

use go_fmt::duration;
use kvstore::pb::{
    etcdserverpb::{RangeRequest, WatchCreateRequest},
    mvccpb::KeyValue,
};
use node_client::{Client, Config, Error, User, Watch, keys};
use node_config::{cluster::InitialCluster, discovery::DiscoveryService};
use tokio::time::{sleep, timeout};
use transport_core::MemberId;
use transport_http::{UrlError, tls::TlsError};

/// Initial and maximum delay of the exponential backoff when the service is unavailable.
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(256));

/// Why a member cannot join a cluster through the discovery service. The messages start with etcd's wording.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// An endpoint is not a valid URL.
    #[error("--discovery-endpoints: {0}")]
    Endpoint(#[from] UrlError),
    /// The certificate files for the service are invalid.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The cluster size is not set in the discovery service.
    #[error(
        "failed to join discovery cluster (discovery: size key not found); put the number of members at {0} in the \
         discovery service"
    )]
    NoSize(String),
    /// The cluster size is invalid.
    #[error(
        "failed to join discovery cluster (discovery: size key is bad); the value of {0} must be the number of members"
    )]
    BadSize(String),
    /// The cluster is full, because enough other members have already registered.
    #[error(
        "failed to join discovery cluster (discovery: cluster is full); add this member to the running cluster, or use \
         another --discovery-token for a new one"
    )]
    Full,
    /// Another member has registered an invalid URL.
    #[error("failed to join discovery cluster (discovery: invalid peer URL in {0})")]
    BadUrl(String),
}

/// Why a discovery attempt failed.
enum Failure {
    /// The service is temporarily unavailable.
    Retry(Error),
    Fatal(RegistryError),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Tls(error) => Failure::Fatal(error.into()),
            Error::Endpoint(error) => Failure::Fatal(error.into()),
            error => Failure::Retry(error),
        }
    }
}

impl From<RegistryError> for Failure {
    fn from(error: RegistryError) -> Self {
        Failure::Fatal(error)
    }
}

/// Registers this member and waits for the others. `local_entry` is its entry in `--initial-cluster` format. Retries
/// indefinitely while the service is unreachable.
pub(crate) async fn join(
    service: &DiscoveryService,
    id: MemberId,
    local_entry: &str,
) -> Result<InitialCluster, RegistryError> {
    let prefix = format!("/_etcd/registry/{}", service.token);
    let registration = Registration {
        client: new_client(service)?,
        request_timeout: service.request_timeout,
        size_key: format!("{prefix}/_config/size"),
        key: format!("{prefix}/members/{id}"),
        members_prefix: format!("{prefix}/members/"),
        local_entry,
    };
    let mut backoff = BACKOFF_RANGE.0;
    loop {
        match registration.attempt(&mut backoff).await {
            Ok(cluster) => return Ok(cluster),
            Err(Failure::Fatal(error)) => return Err(error),
            Err(Failure::Retry(error)) => {
                let error = error.cause();
                tracing::warn!(%error, backoff = %duration::format(backoff), "retry connecting to discovery service");
                sleep(backoff).await;
                backoff = (2 * backoff).min(BACKOFF_RANGE.1);
            }
        }
    }
}

/// Creates a client for the service. Client-side retries are disabled, because [`join`] retries and logs each failure.
fn new_client(service: &DiscoveryService) -> Result<Client, RegistryError> {
    let (name, password) = match service.user.split_once(':') {
        Some((name, password)) if service.password.is_empty() => (name, password),
        _ => (&*service.user, &*service.password),
    };
    let mut config = Config::new(&service.endpoints.join(","));
    config.user = (!name.is_empty()).then(|| User::new(name, password));
    config.tls = service.tls.clone();
    config.is_secure = service.is_secure;
    config.set_time_flags([
        service.dial_timeout,
        service.keepalive_time,
        service.keepalive_timeout,
    ]);
    config.timeout = config.dial_timeout + service.request_timeout;
    match Client::new(config) {
        Ok(client) => Ok(client.with_retry_timeout(Duration::ZERO)),
        Err(Error::Endpoint(error)) => Err(error.into()),
        Err(_) => Err(UrlError::None.into()),
    }
}

/// This member's registration with the discovery service.
struct Registration<'a> {
    client: Client,
    request_timeout: Duration,
    /// The prefix of the members' keys.
    members_prefix: String,
    size_key: String,
    key: String,
    local_entry: &'a str,
}

impl Registration<'_> {
    async fn attempt(&self, backoff: &mut Duration) -> Result<InitialCluster, Failure> {
        loop {
            let size = self.size().await?;
            let (members, revision) = self.members().await?;
            *backoff = BACKOFF_RANGE.0;
            let initial_members = &members[..size.min(members.len())];
            let local_registration = initial_members.iter().find(|member| member.key == self.key);
            if local_registration.is_none() && members.len() >= size {
                return Err(RegistryError::Full.into());
            }
            if local_registration.is_none_or(|member| member.value != self.local_entry) {
                self.register().await?;
            } else if initial_members.len() == size {
                return Ok(build_cluster(initial_members)?);
            } else {
                let cluster_size = size;
                let found_peers = initial_members.len();
                tracing::info!(
                    cluster_size,
                    found_peers,
                    "waiting for peers from discovery service"
                );
                self.wait_for_change(revision).await?;
            }
        }
    }

    /// Reads the expected size of the new cluster.
    async fn size(&self) -> Result<usize, Failure> {
        let Some(kv) = self.client.get(self.size_key.clone()).await? else {
            return Err(RegistryError::NoSize(self.size_key.clone()).into());
        };
        let size = std::str::from_utf8(&kv.value).ok();
        let size = size.and_then(|size| size.parse().ok());
        let size = size.filter(|size| *size > 0);
        size.ok_or_else(|| RegistryError::BadSize(self.size_key.clone()).into())
    }

    /// Returns the registered members in registration order, and the revision at which they were read.
    async fn members(&self) -> Result<(Vec<KeyValue>, i64), Failure> {
        let (key, range_end) = keys::prefix(self.members_prefix.as_bytes());
        let request = RangeRequest {
            key,
            range_end,
            ..RangeRequest::default()
        };
        let response = self.client.call(request).await?;
        let revision = response.header.unwrap_or_default().revision;
        let mut members = response.kvs;
        members.retain(|member| member.value.contains(&b'='));
        members.sort_by_key(|member| member.create_revision);
        Ok((members, revision))
    }

    async fn register(&self) -> Result<(), Error> {
        self.client
            .put(self.key.clone(), self.local_entry.to_owned())
            .await?;
        let member_key = &self.key;
        let member_info = self.local_entry;
        tracing::info!(
            member_key,
            member_info,
            "register member itself successfully"
        );
        Ok(())
    }

    /// Waits until a member registers after `revision`. Also returns after the request timeout, in case the watch is
    /// stuck.
    async fn wait_for_change(&self, revision: i64) -> Result<(), Error> {
        let (key, range_end) = keys::prefix(self.members_prefix.as_bytes());
        let request = WatchCreateRequest {
            key,
            range_end,
            start_revision: revision + 1,
            ..WatchCreateRequest::default()
        };
        match timeout(
            self.request_timeout,
            Watch::new(&self.client, request).next(),
        )
        .await
        {
            // Back off, so that a rejected watch is not retried in a tight loop.
            Ok(Ok(response)) if response.canceled => sleep(BACKOFF_RANGE.0).await,
            Ok(response) => drop(response?),
            Err(_) => {}
        }
        Ok(())
    }
}

/// Builds the initial cluster from the registered members.
fn build_cluster(members: &[KeyValue]) -> Result<InitialCluster, RegistryError> {
    let parts = members
        .iter()
        .map(|member| String::from_utf8_lossy(&member.value));
    let list = parts.collect::<Vec<_>>().join(",");
    let cluster = InitialCluster::parse(&list).map_err(|_| RegistryError::BadUrl(list.clone()))?;
    tracing::info!(cluster = list, "discovery joined cluster successfully");
    Ok(cluster)
}
