//! Tests of `node-client` locks and elections under failures. The leases outlive the tests, and are not renewed during
//! them.

use std::{
    assert_matches, future::poll_fn, pin::pin, sync::atomic::Ordering::SeqCst, time::Duration,
};

use futures_util::FutureExt;
use kvstore::pb::etcdserverpb::{
    AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, LeaseRevokeRequest,
};
use node_client::{Client, Error};
use rustix::process::Signal;
use tokio::time::timeout;

use crate::{
    client::{
        client, client_connected_to_first, client_for_user, config, enable_auth, lossy_relay,
        ports, wait_for_retries,
    },
    client_operations::{client_and_member, compact},
    cluster::Cluster,
    member::WAIT_TIMEOUT,
};

const TTL: i64 = 3600;
const SHORT_WAIT: Duration = Duration::from_millis(300);

async fn assert_pending(future: impl Future) {
    assert!(timeout(SHORT_WAIT, future).await.is_err());
}

async fn assert_lock_becomes_free(client: &Client, name: &'static str) {
    let next = timeout(WAIT_TIMEOUT, client.lock(name, TTL)).await;
    drop(next.expect("a key is left").unwrap());
}

#[tokio::test]
async fn lock_cleanup_survives_an_outage() {
    let cluster = Cluster::new(1, &[]);
    let members = cluster.start();
    let long_timeout_client = client(ports(&members));
    let short_timeout_client = long_timeout_client.with_timeout(Duration::from_secs(5));
    let lock = short_timeout_client.lock("held", TTL).await.unwrap();
    let waiter = short_timeout_client
        .contend("waiting", "", TTL)
        .await
        .unwrap();
    drop((members, waiter));
    lock.leave().await.unwrap_err();
    // Keep the member down for longer than the timeout of one more request.
    let port = cluster.ports[0].client;
    let retries = move || wait_for_retries(port, Duration::from_millis(5500));
    tokio::task::spawn_blocking(retries).await.unwrap();
    let _member = cluster.restart(0);
    assert_lock_becomes_free(&long_timeout_client, "held").await;
    assert_lock_becomes_free(&long_timeout_client, "waiting").await;
}

#[tokio::test]
async fn lock_cleanup_and_loss_detection_fail_over_from_a_hung_member() {
    let cluster = Cluster::new(3, &["--election-timeout=3000"]);
    let mut members = cluster.start_leader_first();
    members.reverse();
    let ports = ports(&members);
    let acquire = async |name| {
        // Without keepalive pings, only a request can detect that the member hangs.
        let mut config = config([ports[0]]);
        config.timeout = Duration::from_secs(3);
        config.keepalive_time = 100 * WAIT_TIMEOUT;
        let client = Client::new(config).unwrap();
        let lock = client.lock(name, TTL).await.unwrap();
        let all_endpoints = crate::client::config(ports.clone()).endpoints;
        client.set_endpoints(&all_endpoints).unwrap();
        lock
    };
    let released_lock = acquire("left").await;
    let revoked_lock = acquire("revoked").await;
    let mut lock_lost = pin!(revoked_lock.lost());
    assert_pending(&mut lock_lost).await;
    members[0].signal(Signal::STOP);
    assert!(released_lock.leave().now_or_never().is_none());
    let other_client = client([ports[2]]);
    let id = revoked_lock.key().lease;
    other_client.call(LeaseRevokeRequest { id }).await.unwrap();
    timeout(WAIT_TIMEOUT, lock_lost).await.unwrap();
    assert_lock_becomes_free(&other_client, "left").await;
}

#[tokio::test]
async fn a_lock_is_acquired_despite_a_leader_change() {
    let cluster = Cluster::new(3, &[]);
    let mut members = cluster.start_leader_first();
    let client = client_connected_to_first(&ports(&members[1..])).await;
    // The follower forwards the first proposal to the dead leader.
    members.remove(0);
    assert_lock_becomes_free(&client.with_timeout(Duration::from_secs(2)), "l").await;
}

#[tokio::test]
async fn a_lock_is_acquired_only_once_if_a_response_is_lost() {
    let (direct_client, member) = client_and_member();
    let (relay, drop_response) = lossy_relay(member.ports.client);
    let client = client([relay.port]);
    // Each round drops the response to a later step.
    for step in 1.. {
        client.get("k").await.unwrap();
        let mut acquisition = pin!(client.try_lock("l", TTL));
        let mut polls = 0;
        let result = poll_fn(|cx| {
            let poll = acquisition.poll_unpin(cx);
            polls += 1;
            drop_response.fetch_or(polls == step && poll.is_pending(), SeqCst);
            poll
        });
        let lock = result.await.unwrap().unwrap();
        drop_response.store(false, SeqCst);
        let queue = direct_client.get_prefix("l/").await.unwrap();
        assert_matches!(&queue[..], [only] if only.key == lock.key().key);
        lock.leave().await.unwrap();
        if polls <= step {
            break;
        }
    }
}

#[tokio::test]
async fn a_lock_fails_with_the_cause_if_no_member_can_be_reached() {
    let (_, member) = client_and_member();
    let mut config = config([member.ports.client]);
    config.endpoints[0] = config.endpoints[0].replace("http:", "https:");
    config.timeout = Duration::from_secs(3);
    let client = Client::new(config).unwrap();
    let result = timeout(WAIT_TIMEOUT / 2, client.lock("l", TTL))
        .await
        .unwrap();
    let text = result.unwrap_err().to_string();
    let expected_prefix = "context deadline exceeded: cannot connect to https://";
    assert!(text.starts_with(expected_prefix), "{text}");
}

#[tokio::test]
async fn an_if_held_txn_succeeds_for_the_lock_holder_but_not_for_a_waiter() {
    let (client, _member) = client_and_member();
    let client = client.with_namespace("n/");
    let first = client.contend("l", "", TTL).await.unwrap();
    let second = client.contend("l", "", TTL).await.unwrap();
    let holds_lock = async |lock| client.txn().if_held(lock).commit().await.unwrap().succeeded;
    assert_pending(second.acquire()).await;
    assert!(holds_lock(&first).await && !holds_lock(&second).await);
    client.delete(first.key().key.clone()).await.unwrap();
    assert!(!holds_lock(&first).await && holds_lock(&second).await);
}

#[tokio::test]
async fn any_key_under_the_prefix_blocks_a_lock_and_deleting_a_waiter_key_fails_it() {
    let (client, _member) = client_and_member();
    client.put("jobs/1", "").await.unwrap();
    let waiter = client.contend("jobs", "", TTL).await.unwrap();
    let mut acquisition = pin!(waiter.acquire());
    assert_pending(&mut acquisition).await;
    client.delete(waiter.key().key.clone()).await.unwrap();
    let result = timeout(WAIT_TIMEOUT, acquisition).await.unwrap();
    assert_matches!(result, Err(Error::Expired));
}

#[tokio::test]
async fn a_holder_without_permission_detects_that_its_key_is_deleted() {
    let (anonymous, member) = client_and_member();
    enable_auth(&anonymous).await;
    let [root, holder] = ["root", "nobody"].map(|name| client_for_user(name, member.ports.client));
    let [user, role] = ["nobody", "root"].map(Into::into);
    root.call(AuthUserGrantRoleRequest { user, role })
        .await
        .unwrap();
    let lock = holder.lock("l", TTL).await.unwrap();
    let [name, role] = ["nobody", "root"].map(Into::into);
    root.call(AuthUserRevokeRoleRequest { name, role })
        .await
        .unwrap();
    let mut lock_lost = pin!(lock.lost());
    assert_pending(&mut lock_lost).await;
    root.delete(lock.key().key.clone()).await.unwrap();
    timeout(WAIT_TIMEOUT, lock_lost).await.unwrap();
}

#[tokio::test]
async fn an_election_observer_does_not_report_the_same_leader_again_after_a_compaction() {
    let (client, _member) = client_and_member();
    let winner = client.contend("e", "old", TTL).await.unwrap();
    let mut observer = client.observe("e");
    assert_eq!(observer.next().await.unwrap().1.value, "old");
    compact(&client).await;
    assert_pending(observer.next()).await;
    winner.proclaim("new").await.unwrap();
    assert_eq!(observer.next().await.unwrap().1.value, "new");
}
