//! Watches of `node-client` that resume at another member, or at a cluster with another history.

use std::time::Duration;

use kvstore::pb::etcdserverpb::StatusRequest;
use node_client::{Client, Error, Watch};
use rustix::process::Signal;
use testkit::request;
use tokio::time::timeout;

use crate::{
    client::{client, config, events, ports},
    client_tasks::{compact, served},
    cluster::Cluster,
    member::{DEADLINE, MemberProcess},
};

fn from(client: &Client, start_revision: i64) -> Watch {
    let request = request::watch("k", "", start_revision);
    Watch::new(client, request)
}

async fn divergence(watch: &mut Watch) -> String {
    match timeout(DEADLINE, watch.next()).await.unwrap() {
        Err(Error::Diverged(cause)) => cause,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_watch_fails_for_good_when_the_revision_went_back() {
    let cluster = Cluster::new(1, &[]);
    let members = cluster.start();
    let client = client(ports(&members));
    let revision = client.put("k", "lost").await.unwrap();
    let mut watch = client.watch_prefix("k").await.unwrap();
    let mut of_go = from(&client, 0).resume_as_go();
    of_go.created().await.unwrap();
    drop(members);
    std::fs::remove_dir_all(cluster.path(0)).unwrap();
    let _members = cluster.start();
    let cause = divergence(&mut watch).await;
    assert!(cause.contains(&format!("from {revision} to 1")), "{cause}");
    of_go.pause();
    of_go.created().await.unwrap();
    for value in ["skipped", "new"] {
        client.put("k", value).await.unwrap();
    }
    assert_eq!(divergence(&mut watch).await, cause);
    assert_eq!(events(&mut of_go).await, ["k=new"]);
}

#[tokio::test]
async fn a_watch_fails_at_another_cluster() {
    let (client, _first) = served();
    let (other, second) = served();
    let mut watch = client.watch_prefix("k").await.unwrap();
    other.put("k", "foreign").await.unwrap();
    let endpoints = config([second.ports.client]).endpoints;
    client.set_endpoints(&endpoints).unwrap();
    watch.pause();
    assert!(divergence(&mut watch).await.contains("cluster ID"));
}

#[cfg(feature = "failpoints")]
#[tokio::test]
async fn a_watch_resumes_at_a_member_that_lags() {
    let cluster = Cluster::new(3, &[]);
    let mut members = cluster.start();
    members.pop();
    let mut slow = cluster.command(2);
    slow.env("GOFAIL_FAILPOINTS", "beforeApplyOneEntryNormal=sleep(300)");
    let mut slow = MemberProcess::spawn(slow, cluster.ports[2]);
    slow.until(crate::member::SERVING);
    let client = client([members[0].ports.client]);
    for _ in 0..5 {
        client.put("other", "").await.unwrap();
    }
    let mut watch = client.watch_prefix("k").await.unwrap();
    let endpoints = config([slow.ports.client]).endpoints;
    client.set_endpoints(&endpoints).unwrap();
    watch.pause();
    watch.created().await.unwrap();
    client.put("k", "v").await.unwrap();
    assert_eq!(events(&mut watch).await, ["k=v"]);
}

#[tokio::test]
async fn a_watch_of_a_future_revision_resumes() {
    let (client, _member) = served();
    let mut watch = from(&client, 3);
    for value in ["early", "due"] {
        watch.pause();
        watch.created().await.unwrap();
        client.put("k", value).await.unwrap();
    }
    assert_eq!(events(&mut watch).await, ["k=due"]);
}

#[tokio::test]
async fn a_watch_follows_the_calls_that_leave_a_member_that_hangs() {
    let cluster = Cluster::new(3, &["--election-timeout=3000"]);
    let mut members = cluster.start_leader_first();
    members.reverse();
    // Without pings, only a call can find that the member hangs.
    let mut first = config(ports(&members[..1]));
    first.keepalive_time = 100 * DEADLINE;
    let client = Client::new(first).unwrap();
    let mut watch = client.watch_prefix("k").await.unwrap();
    let all = config(ports(&members)).endpoints;
    client.set_endpoints(&all).unwrap();
    members[0].signal(Signal::STOP);
    let hurried = client.with_timeout(Duration::from_secs(2));
    // The member may answer until the signal has reached it.
    while hurried.call(StatusRequest {}).await.is_ok() {}
    client.put("k", "v").await.unwrap();
    assert_eq!(events(&mut watch).await, ["k=v"]);
}

#[tokio::test]
async fn an_idle_list_and_watch_resumes_after_a_compaction() {
    let member = MemberProcess::fresh(&["--watch-progress-notify-interval=200ms"]);
    let client = client([member.ports.client]);
    let (_, mut watch) = client.list_and_watch("idle").await.unwrap();
    let revision = compact(&client).await;
    while watch.next_revision() <= revision {
        timeout(DEADLINE, watch.next()).await.unwrap().unwrap();
    }
    watch.pause();
    client.put("idle", "v").await.unwrap();
    assert_eq!(events(&mut watch).await, ["idle=v"]);
}
