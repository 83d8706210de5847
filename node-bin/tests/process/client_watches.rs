//! Tests of `node-client` watches that resume on another member, or on a cluster with a different history.

use std::time::Duration;

use kvstore::pb::etcdserverpb::StatusRequest;
use node_client::{Client, Error, Watch};
use rustix::process::Signal;
use testkit::request;
use tokio::time::timeout;

use crate::{
    client::{client, config, next_events, ports},
    client_operations::{client_and_member, compact},
    cluster::Cluster,
    member::{MemberProcess, WAIT_TIMEOUT},
};

fn watch_from(client: &Client, start_revision: i64) -> Watch {
    let request = request::watch("k", "", start_revision);
    Watch::new(client, request)
}

async fn expect_divergence(watch: &mut Watch) -> String {
    match timeout(WAIT_TIMEOUT, watch.next()).await.unwrap() {
        Err(Error::Diverged(cause)) => cause,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_watch_fails_permanently_if_the_revision_goes_backwards() {
    let cluster = Cluster::new(1, &[]);
    let members = cluster.start();
    let client = client(ports(&members));
    let revision = client.put("k", "lost").await.unwrap();
    let mut watch = client.watch_prefix("k").await.unwrap();
    let mut etcd_style_watch = watch_from(&client, 0).resume_like_etcd();
    etcd_style_watch.created().await.unwrap();
    drop(members);
    std::fs::remove_dir_all(cluster.default_data_dir(0)).unwrap();
    let _members = cluster.start();
    let cause = expect_divergence(&mut watch).await;
    assert!(cause.contains(&format!("from {revision} to 1")), "{cause}");
    etcd_style_watch.pause();
    etcd_style_watch.created().await.unwrap();
    for value in ["skipped", "new"] {
        client.put("k", value).await.unwrap();
    }
    assert_eq!(expect_divergence(&mut watch).await, cause);
    assert_eq!(next_events(&mut etcd_style_watch).await, ["k=new"]);
}

#[tokio::test]
async fn a_watch_fails_when_it_resumes_on_a_different_cluster() {
    let (client, _first) = client_and_member();
    let (other_client, second) = client_and_member();
    let mut watch = client.watch_prefix("k").await.unwrap();
    other_client.put("k", "foreign").await.unwrap();
    let endpoints = config([second.ports.client]).endpoints;
    client.set_endpoints(&endpoints).unwrap();
    watch.pause();
    assert!(expect_divergence(&mut watch).await.contains("cluster ID"));
}

#[cfg(feature = "failpoints")]
#[tokio::test]
async fn a_watch_resumes_on_a_lagging_member() {
    let cluster = Cluster::new(3, &[]);
    let mut members = cluster.start();
    members.pop();
    let mut slow_command = cluster.command(2);
    slow_command.env("GOFAIL_FAILPOINTS", "beforeApplyOneEntryNormal=sleep(300)");
    let mut slow_member = MemberProcess::spawn(slow_command, cluster.ports[2]);
    slow_member.wait_for_log(crate::member::SERVING);
    let client = client([members[0].ports.client]);
    for _ in 0..5 {
        client.put("other", "").await.unwrap();
    }
    let mut watch = client.watch_prefix("k").await.unwrap();
    let endpoints = config([slow_member.ports.client]).endpoints;
    client.set_endpoints(&endpoints).unwrap();
    watch.pause();
    watch.created().await.unwrap();
    client.put("k", "v").await.unwrap();
    assert_eq!(next_events(&mut watch).await, ["k=v"]);
}

#[tokio::test]
async fn a_watch_of_a_future_revision_resumes() {
    let (client, _member) = client_and_member();
    let mut watch = watch_from(&client, 3);
    for value in ["early", "due"] {
        watch.pause();
        watch.created().await.unwrap();
        client.put("k", value).await.unwrap();
    }
    assert_eq!(next_events(&mut watch).await, ["k=due"]);
}

#[tokio::test]
async fn a_watch_fails_over_from_a_hung_member_along_with_other_requests() {
    let cluster = Cluster::new(3, &["--election-timeout=3000"]);
    let mut members = cluster.start_leader_first();
    members.reverse();
    // Without keepalive pings, only a request can detect that the member hangs.
    let mut first_member_config = config(ports(&members[..1]));
    first_member_config.keepalive_time = 100 * WAIT_TIMEOUT;
    let client = Client::new(first_member_config).unwrap();
    let mut watch = client.watch_prefix("k").await.unwrap();
    let all_endpoints = config(ports(&members)).endpoints;
    client.set_endpoints(&all_endpoints).unwrap();
    members[0].signal(Signal::STOP);
    let short_timeout_client = client.with_timeout(Duration::from_secs(2));
    // The member may still respond until the signal is delivered.
    while short_timeout_client.call(StatusRequest {}).await.is_ok() {}
    client.put("k", "v").await.unwrap();
    assert_eq!(next_events(&mut watch).await, ["k=v"]);
}

#[tokio::test]
async fn an_idle_list_and_watch_resumes_after_a_compaction() {
    let member = MemberProcess::start_in_temp_dir(&["--watch-progress-notify-interval=200ms"]);
    let client = client([member.ports.client]);
    let (_, mut watch) = client.list_and_watch("idle").await.unwrap();
    let revision = compact(&client).await;
    while watch.next_revision() <= revision {
        timeout(WAIT_TIMEOUT, watch.next()).await.unwrap().unwrap();
    }
    watch.pause();
    client.put("idle", "v").await.unwrap();
    assert_eq!(next_events(&mut watch).await, ["idle=v"]);
}
