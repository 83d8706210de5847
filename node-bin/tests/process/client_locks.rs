//! Locks and elections of `node-client` on a bad day. The leases last longer than the tests, and are not renewed in them.

use std::{future::poll_fn, pin::pin, sync::atomic::Ordering::SeqCst, time::Duration};

use futures_util::FutureExt;
use kvstore::pb::etcdserverpb::{
    AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, LeaseRevokeRequest,
};
use node_client::{Client, Error};
use rustix::process::Signal;
use tokio::time::timeout;

use crate::{
    client::{
        at_first, client, client_of, config, enable_auth, lossy_relay, ports, wait_for_retries,
    },
    client_tasks::{compact, served},
    cluster::Cluster,
    member::DEADLINE,
};

const TTL: i64 = 3600;
const MOMENT: Duration = Duration::from_millis(300);

async fn assert_pending(future: impl Future) {
    assert!(timeout(MOMENT, future).await.is_err());
}

async fn assert_becomes_free(client: &Client, name: &'static str) {
    let next = timeout(DEADLINE, client.lock(name, TTL)).await;
    drop(next.expect("a key is left").unwrap());
}

#[tokio::test]
async fn cleanup_outlasts_an_outage() {
    let cluster = Cluster::new(1, &[]);
    let members = cluster.start();
    let patient = client(ports(&members));
    let hurried = patient.with_timeout(Duration::from_secs(5));
    let held = hurried.lock("held", TTL).await.unwrap();
    let waiting = hurried.contend("waiting", "", TTL).await.unwrap();
    drop((members, waiting));
    held.leave().await.unwrap_err();
    // Longer than one more call.
    let port = cluster.ports[0].client;
    let retries = move || wait_for_retries(port, Duration::from_millis(5500));
    tokio::task::spawn_blocking(retries).await.unwrap();
    let _member = cluster.restart(0);
    assert_becomes_free(&patient, "held").await;
    assert_becomes_free(&patient, "waiting").await;
}

#[tokio::test]
async fn cleanup_and_lost_leave_a_member_that_hangs() {
    let cluster = Cluster::new(3, &["--election-timeout=3000"]);
    let mut members = cluster.start_leader_first();
    members.reverse();
    let ports = ports(&members);
    let hold = async |name| {
        // Without pings, only a call can find that the member hangs.
        let mut config = config([ports[0]]);
        config.timeout = Duration::from_secs(3);
        config.keepalive_time = 100 * DEADLINE;
        let client = Client::new(config).unwrap();
        let held = client.lock(name, TTL).await.unwrap();
        let all = crate::client::config(ports.clone()).endpoints;
        client.set_endpoints(&all).unwrap();
        held
    };
    let left = hold("left").await;
    let revoked = hold("revoked").await;
    let mut lost = pin!(revoked.lost());
    assert_pending(&mut lost).await;
    members[0].signal(Signal::STOP);
    assert!(left.leave().now_or_never().is_none());
    let other = client([ports[2]]);
    let id = revoked.key().lease;
    other.call(LeaseRevokeRequest { id }).await.unwrap();
    timeout(DEADLINE, lost).await.unwrap();
    assert_becomes_free(&other, "left").await;
}

#[tokio::test]
async fn a_lock_waits_out_a_leader_change() {
    let cluster = Cluster::new(3, &[]);
    let mut members = cluster.start_leader_first();
    let client = at_first(&ports(&members[1..])).await;
    // The follower forwards the first proposal to the dead leader.
    members.remove(0);
    assert_becomes_free(&client.with_timeout(Duration::from_secs(2)), "l").await;
}

#[tokio::test]
async fn a_lock_whose_answer_is_lost_is_taken_once() {
    let (direct, member) = served();
    let (relay, loses) = lossy_relay(member.ports.client);
    let client = client([relay.port]);
    // Each round loses the answer of a later step.
    for step in 1.. {
        client.get("k").await.unwrap();
        let mut taking = pin!(client.try_lock("l", TTL));
        let mut polls = 0;
        let taken = poll_fn(|cx| {
            let poll = taking.poll_unpin(cx);
            polls += 1;
            loses.fetch_or(polls == step && poll.is_pending(), SeqCst);
            poll
        });
        let held = taken.await.unwrap().unwrap();
        loses.store(false, SeqCst);
        let queue = direct.get_prefix("l/").await.unwrap();
        assert!(matches!(&queue[..], [only] if only.key == held.key().key));
        held.leave().await.unwrap();
        if polls <= step {
            break;
        }
    }
}

#[tokio::test]
async fn a_lock_fails_with_the_cause_if_no_member_can_be_reached() {
    let (_, member) = served();
    let mut config = config([member.ports.client]);
    config.endpoints[0] = config.endpoints[0].replace("http:", "https:");
    config.timeout = Duration::from_secs(3);
    let client = Client::new(config).unwrap();
    let failed = timeout(DEADLINE / 2, client.lock("l", TTL)).await.unwrap();
    let text = failed.unwrap_err().to_string();
    let begin = "context deadline exceeded: cannot connect to https://";
    assert!(text.starts_with(begin), "{text}");
}

#[tokio::test]
async fn a_waiter_does_not_hold_the_lock() {
    let (client, _member) = served();
    let client = client.with_namespace("n/");
    let first = client.contend("l", "", TTL).await.unwrap();
    let second = client.contend("l", "", TTL).await.unwrap();
    let holds = async |lock| client.txn().if_held(lock).commit().await.unwrap().succeeded;
    assert_pending(second.turn()).await;
    assert!(holds(&first).await && !holds(&second).await);
    client.delete(first.key().key.clone()).await.unwrap();
    assert!(!holds(&first).await && holds(&second).await);
}

#[tokio::test]
async fn a_plain_key_blocks_a_lock_and_a_waiter_fails_when_its_key_is_deleted() {
    let (client, _member) = served();
    client.put("jobs/1", "").await.unwrap();
    let waiter = client.contend("jobs", "", TTL).await.unwrap();
    let mut turn = pin!(waiter.turn());
    assert_pending(&mut turn).await;
    client.delete(waiter.key().key.clone()).await.unwrap();
    let turn = timeout(DEADLINE, turn).await.unwrap();
    assert!(matches!(turn, Err(Error::Expired)), "{turn:?}");
}

#[tokio::test]
async fn a_holder_without_permission_learns_that_its_key_is_deleted() {
    let (anonymous, member) = served();
    enable_auth(&anonymous).await;
    let [root, holder] = ["root", "nobody"].map(|name| client_of(name, member.ports.client));
    let [user, role] = ["nobody", "root"].map(Into::into);
    root.call(AuthUserGrantRoleRequest { user, role })
        .await
        .unwrap();
    let held = holder.lock("l", TTL).await.unwrap();
    let [name, role] = ["nobody", "root"].map(Into::into);
    root.call(AuthUserRevokeRoleRequest { name, role })
        .await
        .unwrap();
    let mut lost = pin!(held.lost());
    assert_pending(&mut lost).await;
    root.delete(held.key().key.clone()).await.unwrap();
    timeout(DEADLINE, lost).await.unwrap();
}

#[tokio::test]
async fn an_observer_does_not_repeat_a_winner_after_a_compaction() {
    let (client, _member) = served();
    let winner = client.contend("e", "old", TTL).await.unwrap();
    let mut observer = client.observe("e");
    assert_eq!(observer.next().await.unwrap().1.value, "old");
    compact(&client).await;
    assert_pending(observer.next()).await;
    winner.proclaim("new").await.unwrap();
    assert_eq!(observer.next().await.unwrap().1.value, "new");
}
