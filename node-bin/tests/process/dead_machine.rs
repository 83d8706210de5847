//! Tests that watches and leases leave a member that has gone silent, and only such a member.

use std::time::Duration;

use kvstore::pb::{etcdserverpb::RangeRequest, v3lockpb::LockRequest};
use node_client::{Client, Watch};
use rustix::process::Signal;
use testkit::request;
use tokio::time::sleep;

use crate::{
    client::{client, config, next_events, ports},
    cluster::Cluster,
    member::{MemberProcess, WAIT_TIMEOUT, eventually},
    proxy_watches::{RawWatch, start_grpc_proxy, watch_request},
};

/// Starts three members, with a follower first.
fn start(cluster: &Cluster) -> Vec<MemberProcess> {
    let mut members = cluster.start_leader_first();
    members.reverse();
    members
}

fn has_watcher(member: &MemberProcess) -> bool {
    member.metric("etcd_debugging_mvcc_watcher_total") > Some(0.0)
}

#[tokio::test]
async fn an_idle_watch_stays_while_all_members_are_silent_and_leaves_the_only_one_that_is() {
    let cluster = Cluster::new(3, &["--election-timeout=3000"]);
    let members = start(&cluster);
    let mut config = config(ports(&members[..1]));
    config.keepalive_time = 100 * WAIT_TIMEOUT;
    let watcher = Client::new(config).unwrap();
    let mut watch = Watch::new(&watcher, watch_request(0));
    watch.created().await.unwrap();
    let set_endpoints =
        |members| watcher.set_endpoints(&crate::client::config(ports(members)).endpoints);
    set_endpoints(&members[..2]).unwrap();

    members[..2].iter().for_each(MemberProcess::pause);
    tokio::select! {
        response = watch.next() => panic!("{response:?}"),
        () = sleep(Duration::from_secs(4)) => {}
    }
    members[0].signal(Signal::CONT);
    client(ports(&members[2..])).put("k", "1").await.unwrap();
    assert_eq!(next_events(&mut watch).await, ["k=1"]);
    let streams = "grpc_server_started_total{grpc_method=\"Watch\",grpc_service=\"etcdserverpb.Watch\",grpc_type=\"bidi_stream\"}";
    assert_eq!(members[0].metric(streams), Some(1.0));

    members[0].pause();
    members[1].signal(Signal::CONT);
    client(ports(&members[2..])).put("k", "2").await.unwrap();
    assert_eq!(next_events(&mut watch).await, ["k=2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_proxy_moves_a_watch_without_a_gap_and_does_not_resend_a_waiting_lock_request() {
    let cluster = Cluster::new(3, &["--election-timeout=3000"]);
    let members = start(&cluster);
    let (_proxy, through_proxy) = start_grpc_proxy(&ports(&members), &[]);
    let mut stream = RawWatch::open(&through_proxy, watch_request(0)).await;
    let silent = members.iter().position(has_watcher).unwrap();
    let healthy = &members[(silent + 1) % 3];
    let direct = client([healthy.ports.client]);
    let leases = [
        direct.lease(600).await.unwrap(),
        direct.lease(600).await.unwrap(),
    ];
    let [holder, waiter] = leases.each_ref().map(|lease| LockRequest {
        name: "lock".into(),
        lease: lease.id(),
    });
    direct.call(holder).await.unwrap();
    let patient = through_proxy.with_timeout(100 * WAIT_TIMEOUT);
    let lock_request = tokio::spawn(async move { patient.call(waiter).await });
    let contenders = RangeRequest {
        count_only: true,
        ..request::range("lock/", "lock0")
    };
    while direct.call(contenders.clone()).await.unwrap().count < 2 {
        sleep(Duration::from_millis(20)).await;
    }

    let first = direct.put("k", "").await.unwrap();
    members[silent].pause();
    let last = direct.put("k", "").await.unwrap();
    stream.expect_revisions(first, last).await;
    let others = || {
        members
            .iter()
            .filter(|member| member.pid() != members[silent].pid())
    };
    eventually("moved", || others().any(has_watcher));
    let locks = "grpc_server_started_total{grpc_method=\"Lock\",grpc_service=\"v3lockpb.Lock\",grpc_type=\"unary\"}";
    assert_eq!(
        others()
            .filter_map(|member| member.metric(locks))
            .sum::<f64>(),
        1.0
    );
    assert!(!lock_request.is_finished());
}
