//! Finds the members of a new cluster through the v3 discovery service, which is another etcd cluster (etcd:
//! etcdserver/api/v3discovery/discovery.go).
//!
//! Each member puts its name and URLs under a key of its own, and waits until there are enough. Invariant: the members
//! that registered first form the cluster, so that all of them find the same list.

use std::time::Duration;

use kvstore::pb::{
    etcdserverpb::{
        AuthenticateRequest, PutRequest, PutResponse, RangeRequest, RangeResponse,
        WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion,
    },
    mvccpb::KeyValue,
};
use node_client::{CallError, ClientOptions, GrpcClient, endpoint};
use node_config::{cluster::InitialCluster, discovery::DiscoveryService};
use transport_core::MemberId;
use transport_http::{UrlError, tls::TlsError};

/// First and longest pause after the service could not be used. The pauses double.
const PAUSES: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(256));

/// Why a member cannot join a cluster through the discovery service. The texts begin as etcd's.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// An endpoint is no valid URL.
    #[error("--discovery-endpoints: {0}")]
    Endpoint(#[from] UrlError),
    /// The certificate files for the service are invalid.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The discovery service does not know how many members the cluster has.
    #[error(
        "failed to join discovery cluster (discovery: size key not found); put the number of members at {0} in the \
         discovery service"
    )]
    NoSize(String),
    /// The number of members is invalid.
    #[error(
        "failed to join discovery cluster (discovery: size key is bad); the value of {0} must be the number of members"
    )]
    BadSize(String),
    /// Enough other members have registered.
    #[error(
        "failed to join discovery cluster (discovery: cluster is full); add this member to the running cluster, or use \
         another --discovery-token for a new one"
    )]
    Full,
    /// Another member has registered an invalid URL.
    #[error("failed to join discovery cluster (discovery: invalid peer URL in {0})")]
    BadUrl(String),
}

/// Why an attempt has ended.
enum Failure {
    /// The service cannot be used now.
    Retry(CallError),
    Final(RegistryError),
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Tls(error) => Failure::Final(error.into()),
            error => Failure::Retry(error),
        }
    }
}

impl From<RegistryError> for Failure {
    fn from(error: RegistryError) -> Self {
        Failure::Final(error)
    }
}

/// Registers this member and waits for the others. `own` is its part of the list, as in `--initial-cluster`. Tries again
/// without end while the service cannot be reached.
pub(crate) async fn join(
    service: &DiscoveryService,
    id: MemberId,
    own: &str,
) -> Result<InitialCluster, RegistryError> {
    let folder = format!("/_etcd/registry/{}", service.token);
    let registration = Registration {
        service,
        size_key: format!("{folder}/_config/size"),
        key: format!("{folder}/members/{id}"),
        folder,
        own,
    };
    let mut pause = PAUSES.0;
    loop {
        match registration.attempt(&mut pause).await {
            Ok(cluster) => return Ok(cluster),
            Err(Failure::Final(error)) => return Err(error),
            Err(Failure::Retry(error)) => {
                tracing::warn!(%error, backoff = ?pause, "retry connecting to discovery service");
                tokio::time::sleep(pause).await;
                pause = (2 * pause).min(PAUSES.1);
            }
        }
    }
}

/// This member at the service.
struct Registration<'a> {
    service: &'a DiscoveryService,
    folder: String,
    size_key: String,
    key: String,
    own: &'a str,
}

impl Registration<'_> {
    async fn attempt(&self, pause: &mut Duration) -> Result<InitialCluster, Failure> {
        let mut client = self.connect().await?;
        loop {
            let size = self.size(&mut client).await?;
            let (members, revision) = self.members(&mut client).await?;
            *pause = PAUSES.0;
            let first = &members[..size.min(members.len())];
            let registered = first.iter().find(|member| member.key == self.key);
            if registered.is_none() && members.len() >= size {
                return Err(RegistryError::Full.into());
            }
            if registered.is_none_or(|member| member.value != self.own) {
                self.register(&mut client).await?;
            } else if first.len() == size {
                return Ok(cluster(first)?);
            } else {
                let (cluster_size, found_peers) = (size, first.len());
                tracing::info!(
                    cluster_size,
                    found_peers,
                    "waiting for peers from discovery service"
                );
                self.changed(&mut client, revision).await?;
            }
        }
    }

    /// Connects to the first endpoint that answers.
    async fn connect(&self) -> Result<GrpcClient, Failure> {
        let service = self.service;
        let user = match service.user.split_once(':') {
            Some((name, password)) if service.password.is_empty() => (name, password),
            _ => (&*service.user, &*service.password),
        };
        let user = Some(user).filter(|(name, _)| !name.is_empty());
        let user = user.map(|(name, password)| AuthenticateRequest {
            name: name.to_owned().into(),
            password: password.to_owned().into(),
        });
        let options = ClientOptions {
            tls: service.tls.clone(),
            dial_timeout: service.dial_timeout,
            response_timeout: service.request_timeout,
            keepalive_time: service.keepalive_time,
            keepalive_timeout: service.keepalive_timeout,
            token: None,
        };
        let mut failed = CallError::Refused("there is no endpoint".into());
        for given in &service.endpoints {
            let url = endpoint(given, service.is_secure).map_err(RegistryError::from)?;
            match GrpcClient::connect(options.clone(), &url, user.clone()).await {
                Ok(client) => return Ok(client),
                Err(error) => failed = error,
            }
        }
        Err(failed.into())
    }

    /// The number of members that the new cluster shall have.
    async fn size(&self, client: &mut GrpcClient) -> Result<usize, Failure> {
        let request = RangeRequest {
            key: self.size_key.clone().into(),
            ..RangeRequest::default()
        };
        let found: RangeResponse = client.unary("/etcdserverpb.KV/Range", request).await?;
        let Some(found) = found.kvs.first() else {
            return Err(RegistryError::NoSize(self.size_key.clone()).into());
        };
        let size = std::str::from_utf8(&found.value).ok();
        let size = size.and_then(|size| size.parse().ok());
        let size = size.filter(|size| *size > 0);
        size.ok_or_else(|| RegistryError::BadSize(self.size_key.clone()).into())
    }

    /// The registered members, the first one first, and the revision at which they were read.
    async fn members(&self, client: &mut GrpcClient) -> Result<(Vec<KeyValue>, i64), Failure> {
        let request = RangeRequest {
            key: format!("{}/members/", self.folder).into(),
            range_end: format!("{}/members0", self.folder).into(),
            ..RangeRequest::default()
        };
        let found: RangeResponse = client.unary("/etcdserverpb.KV/Range", request).await?;
        let revision = found.header.unwrap_or_default().revision;
        let mut members = found.kvs;
        members.retain(|member| member.value.contains(&b'='));
        members.sort_by_key(|member| member.create_revision);
        Ok((members, revision))
    }

    async fn register(&self, client: &mut GrpcClient) -> Result<(), CallError> {
        let request = PutRequest {
            key: self.key.clone().into(),
            value: self.own.to_owned().into(),
            ..PutRequest::default()
        };
        let _: PutResponse = client.unary("/etcdserverpb.KV/Put", request).await?;
        let (member_key, member_info) = (&self.key, self.own);
        tracing::info!(
            member_key,
            member_info,
            "register member itself successfully"
        );
        Ok(())
    }

    /// Waits until a member registers after `revision`, or until the request timeout, which finds a watch that hangs.
    async fn changed(&self, client: &mut GrpcClient, revision: i64) -> Result<(), CallError> {
        let create = WatchCreateRequest {
            key: format!("{}/members/", self.folder).into(),
            range_end: format!("{}/members0", self.folder).into(),
            start_revision: revision + 1,
            ..WatchCreateRequest::default()
        };
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        let watch = "/etcdserverpb.Watch/Watch";
        let mut responses = client.open_stream(watch, request).await?;
        loop {
            match client.next::<WatchResponse>(&mut responses).await {
                Ok(Some(response)) if response.events.is_empty() && !response.canceled => {}
                Ok(_) | Err(CallError::Silent(_)) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }
}

/// The list of the registered members.
fn cluster(members: &[KeyValue]) -> Result<InitialCluster, RegistryError> {
    let parts = members
        .iter()
        .map(|member| String::from_utf8_lossy(&member.value));
    let list = parts.collect::<Vec<_>>().join(",");
    let cluster = InitialCluster::parse(&list).map_err(|_| RegistryError::BadUrl(list.clone()))?;
    tracing::info!(cluster = list, "discovery joined cluster successfully");
    Ok(cluster)
}
