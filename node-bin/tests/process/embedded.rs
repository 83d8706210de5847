//! Tests of members embedded in this process, and of the in-process client, which needs no socket.

use std::{path::Path, thread, time::Duration};

use futures_util::StreamExt;
use kvstore::{
    ApplyError,
    pb::etcdserverpb::{
        AuthEnableRequest, AuthEnableResponse, AuthRoleAddRequest, AuthRoleAddResponse,
        AuthUserAddResponse, AuthUserGrantRoleResponse, LeaseGrantRequest, LeaseKeepAliveRequest,
        LeaseRevokeRequest, LeaseTimeToLiveRequest, MemberListRequest, WatchCreateRequest,
        WatchResponse,
    },
};
use node_bin::Member;
use node_embed::{EmbedError, LoadError, LocalClient, ResponseStream, ServerError};
use testkit::{free_port, request, scrape};

use crate::member::{WAIT_TIMEOUT, get};

pub(crate) async fn with_deadline<T>(future: impl Future<Output = T>) -> T {
    let future = tokio::time::timeout(WAIT_TIMEOUT, future);
    future.await.expect("not done in time")
}

fn watch_request(key: &'static str) -> WatchCreateRequest {
    request::watch(key, "", 0)
}

async fn read_value(client: &LocalClient, key: &'static str) -> String {
    let kvs = client.range(request::get(key)).await.unwrap().kvs;
    String::from_utf8(kvs[0].value.to_vec()).unwrap()
}

/// The values in the next response of a watch.
async fn next_watch_values(responses: &mut ResponseStream<WatchResponse>) -> Vec<String> {
    let response = with_deadline(responses.next()).await.unwrap().unwrap();
    let values = response.events.into_iter().map(|event| event.kv.unwrap());
    let values = values.map(|kv| String::from_utf8(kv.value.to_vec()).unwrap());
    values.collect()
}

/// Starts a sole member without any ports, and waits until it is ready.
async fn start_sole_member(dir: &Path) -> Member {
    let member = Member::builder().name("m").data_dir(dir).start().await;
    let member = member.unwrap();
    with_deadline(member.ready()).await.unwrap();
    member
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_in_one_process_survive_the_stop_of_one() {
    let dir = tempfile::tempdir().unwrap();
    let cluster =
        ["n1", "n2", "n3"].map(|name| (name, format!("http://127.0.0.1:{}", free_port())));
    let start = |index: usize| {
        let (name, url) = &cluster[index];
        let member = Member::builder()
            .name(name)
            .data_dir(dir.path().join(name))
            .listen_peer_urls([url])
            .initial_cluster(cluster.iter().map(|(name, url)| (name, url)));
        // Spawning checks that the future is `Send`.
        tokio::spawn(member.start())
    };
    let mut members = Vec::new();
    for index in 0..cluster.len() {
        members.push(start(index).await.unwrap().unwrap());
    }
    for member in &members {
        with_deadline(member.ready()).await.unwrap();
    }
    let [first, second] = [0, 1].map(|index: usize| members[index].client());

    let mut events = second.watch(watch_request("k")).await.unwrap();
    first.put(request::put("k", "1")).await.unwrap();
    assert_eq!(next_watch_values(&mut events).await, ["1"]);
    for member in &members {
        assert_eq!(read_value(&member.client(), "k").await, "1");
    }
    let list = first.member_list(MemberListRequest::default()).await;
    assert_eq!(list.unwrap().members.len(), 3);

    let third_member = members.pop().unwrap();
    let third = third_member.client();
    with_deadline(third_member.stop()).await.unwrap();
    assert_eq!(
        third.put(request::put("k", "x")).await,
        Err(ServerError::Stopped)
    );
    first.put(request::put("k", "2")).await.unwrap();
    assert_eq!(next_watch_values(&mut events).await, ["2"]);

    // `third` still exists, but it must not keep the files locked.
    let restarted_member = start(2).await.unwrap().unwrap();
    with_deadline(restarted_member.ready()).await.unwrap();
    assert_eq!(read_value(&restarted_member.client(), "k").await, "2");
    members.push(restarted_member);
    for member in members {
        with_deadline(member.stop()).await.unwrap();
    }
}

/// The runtime of this test has one thread, which serves the clients of all members.
#[tokio::test]
async fn raft_and_the_peer_port_keep_running_while_client_threads_block() {
    let dir = tempfile::tempdir().unwrap();
    let ports = [(); 3].map(|()| free_port());
    let cluster = ports.map(|port| (port, format!("http://127.0.0.1:{port}")));
    let mut members = Vec::new();
    for (name, url) in &cluster {
        let member = Member::builder()
            .name(name)
            .data_dir(dir.path().join(name.to_string()))
            .listen_peer_urls([url])
            .initial_cluster(cluster.iter().map(|(name, url)| (name, url)));
        members.push(member.start().await.unwrap());
    }
    for member in &members {
        with_deadline(member.ready()).await.unwrap();
    }
    let client = members[0].client();
    let term = client.status().await.unwrap().raft_term;
    // Three election timeouts.
    for _ in 0..30 {
        for port in ports {
            assert_eq!(get(port, "/members").0, 200);
        }
        thread::sleep(Duration::from_millis(100));
    }
    client.put(request::put("k", "v")).await.unwrap();
    assert_eq!(client.status().await.unwrap().raft_term, term);
    let metrics = members[0].metrics().render();
    let ticks = scrape::value(&metrics, "raft_node_tick_delay_seconds_count");
    assert!(ticks >= 20.0, "{ticks}");
    for member in members {
        with_deadline(member.stop()).await.unwrap();
    }
}

#[test]
fn a_member_stops_with_its_runtime() {
    let dir = tempfile::tempdir().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let member = start_sole_member(dir.path()).await;
        member.client().put(request::put("k", "v")).await.unwrap();
    });
    drop(runtime);
    tokio::runtime::Runtime::new()
        .unwrap()
        .block_on(with_deadline(async {
            // The threads of the first member may still hold its files.
            let member = loop {
                match Member::builder()
                    .name("m")
                    .data_dir(dir.path())
                    .start()
                    .await
                {
                    Ok(member) => break member,
                    Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
                }
            };
            member.ready().await.unwrap();
            assert_eq!(read_value(&member.client(), "k").await, "v");
            member.stop().await.unwrap();
        }));
}

#[tokio::test]
async fn the_in_process_client_supports_leases_and_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let member = start_sole_member(dir.path()).await;
    let client = member.client();
    let grant = LeaseGrantRequest { ttl: 100, id: 7 };
    assert_eq!(client.lease_grant(grant).await.unwrap().ttl, 100);
    let renewal = client.lease_keep_alive(LeaseKeepAliveRequest { id: 7 });
    assert_eq!(renewal.await.unwrap().ttl, 100);
    let lease = LeaseTimeToLiveRequest { id: 7, keys: false };
    assert_eq!(
        client.lease_time_to_live(lease).await.unwrap().granted_ttl,
        100
    );
    client
        .lease_revoke(LeaseRevokeRequest { id: 7 })
        .await
        .unwrap();
    let revoked_renewal = client.lease_keep_alive(LeaseKeepAliveRequest { id: 7 });
    assert_eq!(revoked_renewal.await.unwrap().ttl, 0);

    for value in ["1", "2"] {
        client.put(request::put("k", value)).await.unwrap();
    }
    let status = client.status().await.unwrap();
    assert_eq!(status.leader, status.header.as_ref().unwrap().member_id);
    let revision = status.header.unwrap().revision;
    let compaction = request::physical_compaction(revision);
    client.compact(compaction).await.unwrap();
    let compacted_watch = WatchCreateRequest {
        start_revision: 1,
        ..watch_request("k")
    };
    let mut events = client.watch(compacted_watch).await.unwrap();
    let last_response = with_deadline(events.next()).await.unwrap().unwrap();
    assert!(last_response.canceled && last_response.compact_revision == revision);
    assert!(with_deadline(events.next()).await.is_none());
    member.stop().await.unwrap();
}

#[tokio::test]
async fn a_request_needs_a_user_if_auth_is_enabled() {
    let dir = tempfile::tempdir().unwrap();
    let member = start_sole_member(dir.path()).await;
    let client = member.client();
    let name = "root";
    let role = "root";
    let user = request::add_user(name, "secret");
    let _: AuthUserAddResponse = client
        .call("/etcdserverpb.Auth/UserAdd", user)
        .await
        .unwrap();
    let role_add = AuthRoleAddRequest { name: role.into() };
    let _: AuthRoleAddResponse = client
        .call("/etcdserverpb.Auth/RoleAdd", role_add)
        .await
        .unwrap();
    let grant = request::grant_role(name, role);
    let _: AuthUserGrantRoleResponse = client
        .call("/etcdserverpb.Auth/UserGrantRole", grant)
        .await
        .unwrap();
    let enable = AuthEnableRequest::default();
    let _: AuthEnableResponse = client
        .call("/etcdserverpb.Auth/AuthEnable", enable)
        .await
        .unwrap();

    let result = client.put(request::put("k", "v")).await;
    assert_eq!(result, Err(ApplyError::UserEmpty.into()));
    let error = client.watch(watch_request("k")).await.err().unwrap();
    assert!(error.to_string().contains("user name is empty"), "{error}");
    let login_error = client.log_in(name, "guess").await.err();
    assert_eq!(login_error, Some(ApplyError::AuthFailed.into()));

    let root = client.log_in(name, "secret").await.unwrap();
    root.put(request::put("k", "v")).await.unwrap();
    drop(root.watch(watch_request("k")).await.unwrap());
    member.stop().await.unwrap();
}

#[tokio::test]
async fn a_watch_closes_when_it_is_dropped_and_when_the_member_stops() {
    let dir = tempfile::tempdir().unwrap();
    let member = start_sole_member(dir.path()).await;
    let client = member.client();
    let metrics = member.metrics().clone();
    let handled_count = |code: &str| {
        let watch = r#"grpc_method="Watch",grpc_service="etcdserverpb.Watch""#;
        let series = format!("grpc_server_handled_total{{{watch},grpc_code=\"{code}\"}}");
        scrape::sum(&metrics.render(), &series).unwrap()
    };
    drop(client.watch(watch_request("k")).await.unwrap());
    // This runtime has one thread, so the watch notices the drop before the next request runs.
    client.status().await.unwrap();
    assert_eq!(
        (handled_count("Canceled"), handled_count("Unavailable")),
        (1.0, 0.0)
    );

    let mut active_watch = client.watch(watch_request("k")).await.unwrap();
    let _unread_watch = client.watch(watch_request("k")).await.unwrap();
    for _ in 0..100 {
        client.put(request::put("k", "v")).await.unwrap();
        next_watch_values(&mut active_watch).await;
    }
    with_deadline(member.stop()).await.unwrap();
    assert_eq!(
        with_deadline(active_watch.next()).await,
        Some(Err(ServerError::Stopped))
    );
    assert_eq!(with_deadline(active_watch.next()).await, None);
}

#[tokio::test]
async fn an_invalid_setting_is_an_error() {
    let result = Member::builder().flag("--nosuch=1").start().await;
    let Err(EmbedError::Config(LoadError::Usage(reason))) = result else {
        panic!("no error about the flag");
    };
    assert_eq!(reason, "flag provided but not defined: -nosuch");
}
