//! Clients that show who is served during a fault. They wait only briefly for each member.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use kvstore::{
    methods::Method,
    pb::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, RangeRequest},
};
use node_bin::grpc::error::{Result, ServerError};
use testkit::request;
use tokio::time::sleep;

use super::keys::{key, put};
use crate::{
    client::{Client, ask_readiness},
    cluster::Cluster,
    history::{Miss, Probe},
    system,
};

/// The deadline of each try.
const TIMEOUT: Duration = Duration::from_millis(500);
/// Pause between two renewals.
const RENEWAL_PAUSE: Duration = Duration::from_secs(1);
/// Time to live of a renewed lease. By the fastest clock it covers that pause, three election timeouts, and a try at
/// each member of a minority.
const TTL_S: i64 = 8;

/// Puts or reads a key.
pub async fn put_or_read(client: &mut Client, writes: bool) {
    // The history has their answers.
    match writes {
        true => drop(
            errand(client, |client| {
                let key = key(client);
                put(client, key, 0)
            })
            .await,
        ),
        false => drop(errand(client, read).await),
    }
}

/// Keeps a lease alive for a time.
pub async fn renew(mut client: Client, time: Duration) {
    let client = &mut client;
    let end = system::now() + time;
    let Ok(lease) = errand(client, |_| LeaseGrantRequest { id: 0, ttl: TTL_S }).await else {
        return;
    };
    while system::now() < end {
        match errand(client, |_| LeaseKeepAliveRequest { id: lease.id }).await {
            Ok(renewed) if renewed.ttl <= 0 => break,
            Ok(_) => sleep(RENEWAL_PAUSE).await,
            // The client has logged in again.
            Err(_) => {}
        }
    }
    let renewed = (lease.id, system::now());
    client.cluster.journal.open().history.renewed.push(renewed);
}

/// Takes a request from member to member until one serves it. A refusal by the store is an answer too.
async fn errand<M: Method<Response: Clone>>(
    client: &mut Client,
    request: impl Fn(&mut Client) -> M,
) -> Result<M::Response> {
    client.timeout = TIMEOUT;
    client.is_unlucky = false;
    client.goes_in_order = true;
    let mut misses = Vec::new();
    loop {
        let member = client.member;
        let sent = system::now();
        let request = request(client);
        match client.call(request).await {
            Err(error) if !matches!(error, ServerError::Apply(_)) => misses.push(Miss {
                member,
                time: sent..system::now(),
                method: M::PATH,
                error,
            }),
            answer => {
                client.cluster.journal.open().history.errands.push(misses);
                return answer;
            }
        }
    }
}

/// Probes all members at once.
pub async fn probe_all(cluster: &Arc<Cluster>) {
    let members = cluster.numbers().into_iter();
    join_all(members.map(|member| probe(cluster, member))).await;
}

async fn probe(cluster: &Arc<Cluster>, member: usize) {
    let client = &mut Client::new(cluster.clone(), rand::random());
    client.member = member;
    client.timeout = TIMEOUT;
    client.is_unlucky = false;
    let sent = system::now();
    let request = read(client);
    let is_ready = ask_readiness(client).await.ok();
    let error = match is_ready {
        Some(true) => client.call(request).await.err(),
        _ => None,
    };
    let lie = error.filter(|error| !matches!(error, ServerError::Apply(_)));
    let time = sent..system::now();
    let probe = Probe {
        member,
        time,
        is_ready,
        lie,
    };
    cluster.journal.open().history.probes.push(probe);
}

fn read(client: &mut Client) -> RangeRequest {
    request::get(key(client))
}
