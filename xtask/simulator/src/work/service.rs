//! Clients that show which requests are served during a fault. They wait only briefly for each member.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use kvstore::{
    methods::Method,
    pb::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, RangeRequest},
};
use node_api::grpc::error::{Result, ServerError};
use testkit::request;
use tokio::time::sleep;

use super::keys::{put_request, random_key};
use crate::{
    client::{Client, query_readiness},
    cluster::Cluster,
    history::{FailedAttempt, Probe},
    system,
};

/// The timeout of each attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval between two renewals.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The TTL of a renewed lease. Even on the fastest clock, it outlasts `RENEWAL_INTERVAL`, three election timeouts, and
/// one timed-out attempt per unavailable member (at most a minority).
const TTL_SECS: i64 = 8;

/// Puts or reads a key.
pub async fn put_or_read(client: &mut Client, writes: bool) {
    // The history records the responses.
    if writes {
        drop(
            send_with_failover(client, |client| {
                let key = random_key(client);
                put_request(client, key, 0)
            })
            .await,
        )
    } else {
        drop(send_with_failover(client, read_request).await)
    }
}

/// Keeps a lease alive for `duration`.
pub async fn renew(mut client: Client, duration: Duration) {
    let client = &mut client;
    let end = system::now() + duration;
    let Ok(lease) = send_with_failover(client, |_| LeaseGrantRequest {
        id: 0,
        ttl: TTL_SECS,
    })
    .await
    else {
        return;
    };
    while system::now() < end {
        match send_with_failover(client, |_| LeaseKeepAliveRequest { id: lease.id }).await {
            Ok(response) if response.ttl <= 0 => break,
            Ok(_) => sleep(RENEWAL_INTERVAL).await,
            // The client has logged in again.
            Err(_) => {}
        }
    }
    let renewed_lease = (lease.id, system::now());
    client
        .cluster
        .journal
        .lock()
        .history
        .renewed_leases
        .push(renewed_lease);
}

/// Sends a request to one member after another until one serves it. A rejection by the store also counts as a response.
async fn send_with_failover<M: Method<Response: Clone>>(
    client: &mut Client,
    make_request: impl Fn(&mut Client) -> M,
) -> Result<M::Response> {
    client.timeout = ATTEMPT_TIMEOUT;
    client.is_flaky = false;
    client.is_round_robin = true;
    let mut failed_attempts = Vec::new();
    loop {
        let member = client.member;
        let sent_at = system::now();
        let request = make_request(client);
        match client.call(request).await {
            Err(error) if !matches!(error, ServerError::Apply(_)) => {
                failed_attempts.push(FailedAttempt {
                    member,
                    time: sent_at..system::now(),
                    method: M::PATH,
                    error,
                })
            }
            response => {
                client
                    .cluster
                    .journal
                    .lock()
                    .history
                    .retried_requests
                    .push(failed_attempts);
                return response;
            }
        }
    }
}

/// Probes all members concurrently.
pub async fn probe_all(cluster: &Arc<Cluster>) {
    let members = cluster.machine_ids().into_iter();
    join_all(members.map(|member| probe(cluster, member))).await;
}

async fn probe(cluster: &Arc<Cluster>, member: usize) {
    let client = &mut Client::new(cluster.clone(), rand::random());
    client.member = member;
    client.timeout = ATTEMPT_TIMEOUT;
    client.is_flaky = false;
    let sent_at = system::now();
    let request = read_request(client);
    let is_ready = query_readiness(client).await.ok();
    let error = match is_ready {
        Some(true) => client.call(request).await.err(),
        _ => None,
    };
    let read_error = error.filter(|error| !matches!(error, ServerError::Apply(_)));
    let time = sent_at..system::now();
    let probe = Probe {
        member,
        time,
        is_ready,
        read_error,
    };
    cluster.journal.lock().history.probes.push(probe);
}

fn read_request(client: &mut Client) -> RangeRequest {
    request::get(random_key(client))
}
