//! Tracks the members that the proxy connects to, and provides the member list that clients see: either this proxy or
//! all registered proxies (etcd: proxy/grpcproxy/register.go, cluster.go).

use std::{future::pending, time::Duration};

use bytes::Bytes;
use go_fmt::quoted_list;
use kvstore::pb::etcdserverpb::{
    Member, MemberListRequest, MemberListResponse, PutRequest, RangeRequest,
};
use node_client::{Client, Error, keys::prefix_end};
use rustix::system::uname;
use serde_json::{Value, json};
use tokio::time::sleep;

/// Timeout for the proxy's own requests, as in etcd.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before retrying a failed registration.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// How proxies are advertised to clients.
pub(super) struct Advertisement {
    pub(super) url: String,
    /// The key prefix under which proxies register, and the TTL of a registration in seconds.
    pub(super) resolver: Option<(Bytes, i64)>,
}

impl Advertisement {
    /// Lists the proxies as if they were cluster members.
    pub(super) async fn list(&self, cluster: &Client) -> Result<MemberListResponse, Error> {
        let member = |name: &str, url: &str| Member {
            name: name.into(),
            client_urls: vec![url.into()],
            ..Member::default()
        };
        let parse_registration = |value: &[u8]| {
            let entry: Value = serde_json::from_slice(value).ok()?;
            let metadata: Value = serde_json::from_str(entry["Metadata"].as_str()?).ok()?;
            Some(member(metadata["name"].as_str()?, entry["Addr"].as_str()?))
        };
        let members = match &self.resolver {
            None => vec![member(&host_name(), &self.url)],
            Some((prefix, _)) => {
                // Use a serializable read, because a member also serves its member list without a quorum.
                let request = RangeRequest {
                    key: prefix.clone(),
                    range_end: prefix_end(prefix),
                    serializable: true,
                    ..RangeRequest::default()
                };
                let entries = cluster
                    .with_timeout(REQUEST_TIMEOUT)
                    .call(request)
                    .await?
                    .kvs;
                entries
                    .iter()
                    .filter_map(|entry| parse_registration(&entry.value))
                    .collect()
            }
        };
        Ok(MemberListResponse {
            members,
            ..MemberListResponse::default()
        })
    }

    /// Keeps this proxy registered, if a resolver prefix is configured.
    pub(super) async fn register(&self, cluster: &Client) {
        let Some((prefix, ttl)) = &self.resolver else {
            return pending().await;
        };
        let cluster = cluster.with_timeout(REQUEST_TIMEOUT);
        let metadata = json!({ "name": host_name() }).to_string();
        let entry = json!({ "Op": 0, "Addr": self.url, "Metadata": metadata }).to_string();
        loop {
            let registration = async {
                let lease = cluster.lease(*ttl).await?;
                let put = PutRequest {
                    key: [prefix, self.url.as_bytes()].concat().into(),
                    value: entry.clone().into(),
                    lease: lease.id(),
                    ..PutRequest::default()
                };
                cluster.call(put).await.map(|_| lease)
            };
            match registration.await {
                Ok(lease) => {
                    tracing::info!(
                        addr = self.url,
                        lease_ttl = ttl,
                        "registered session with lease"
                    );
                    lease.expired().await;
                    tracing::warn!("this proxy's registration lease expired; registering again");
                }
                Err(error) => {
                    tracing::warn!(error = %error.cause(), "failed to register this proxy")
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

fn host_name() -> String {
    uname().nodename().to_string_lossy().into_owned()
}

/// Periodically refreshes the endpoints from the cluster's member list (etcd: client/v3/client.go, `autoSync`).
pub(super) async fn auto_sync(cluster: &Client, interval: Duration) {
    if interval.is_zero() {
        return pending().await;
    }
    loop {
        sleep(interval).await;
        if let Err(error) = sync(&cluster.with_timeout(REQUEST_TIMEOUT)).await {
            tracing::info!(error = %error.cause(), "Auto sync endpoints failed.");
        }
    }
}

async fn sync(cluster: &Client) -> Result<(), Error> {
    let members = cluster
        .call(MemberListRequest { linearizable: true })
        .await?
        .members;
    // Skip members that have not started yet (they have no name) and learners, which reject most requests.
    let ready_members = members
        .into_iter()
        .filter(|member| !member.name.is_empty() && !member.is_learner);
    let endpoints: Vec<String> = ready_members
        .flat_map(|member| member.client_urls)
        .collect();
    if cluster.set_endpoints(&endpoints)? {
        tracing::info!(endpoints = %quoted_list(&endpoints), "set etcd endpoints by autoSync");
    }
    Ok(())
}
