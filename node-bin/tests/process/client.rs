//! Tests of `node-client` against members that hang, exit, or have no leader.

use std::{
    assert_matches,
    net::TcpListener,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use kvstore::pb::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    StatusRequest,
};
use node_client::{Client, Config, Error, User, Watch};
use prost::Message;
use rustix::process::Signal;
use testkit::{
    relay::{Relay, Step},
    request,
};
use tokio::time::{sleep, timeout};

use crate::{
    cluster::Cluster,
    member::{MemberProcess, WAIT_TIMEOUT, eventually, get, url},
    proxy_watches::start_grpc_proxy,
};

pub(crate) fn config(ports: impl IntoIterator<Item = u16>) -> Config {
    let endpoints: Vec<String> = ports.into_iter().map(url).collect();
    let mut config = Config::new(&endpoints.join(","));
    config.timeout = WAIT_TIMEOUT;
    config
}

pub(crate) fn client(ports: impl IntoIterator<Item = u16>) -> Client {
    Client::new(config(ports)).unwrap()
}

/// Returns a client that logs in as a user added by [`enable_auth`].
pub(crate) fn client_for_user(name: &str, port: u16) -> Client {
    let mut config = config([port]);
    config.user = Some(User::new(name, "secret"));
    Client::new(config).unwrap()
}

pub(crate) fn ports(members: &[MemberProcess]) -> Vec<u16> {
    members.iter().map(|member| member.ports.client).collect()
}

/// Returns the next events of a watch as `key=value`. Retries on transient errors.
pub(crate) async fn next_events(watch: &mut Watch) -> Vec<String> {
    let next = async {
        loop {
            match watch.next().await {
                Err(error) if error.is_transient() => {}
                next => return next.unwrap(),
            }
        }
    };
    let events = timeout(WAIT_TIMEOUT, next).await.expect("no event").events;
    let pairs = events.into_iter().filter_map(|event| event.kv);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    pairs
        .map(|pair| format!("{}={}", text(&pair.key), text(&pair.value)))
        .collect()
}

/// Enables authentication, with the users `root:secret` and `nobody:secret`. The latter has no permissions.
pub(crate) async fn enable_auth(client: &Client) {
    for name in ["root", "nobody"] {
        let user = request::add_user(name, "secret");
        client.call(user).await.unwrap();
    }
    let role = AuthRoleAddRequest {
        name: "root".into(),
    };
    client.call(role).await.unwrap();
    let grant = request::grant_role("root", "root");
    client.call(grant).await.unwrap();
    client.call(AuthEnableRequest {}).await.unwrap();
}

/// Returns a client that is connected to the first port. If it were given all endpoints from the start, it might
/// connect to one that responds sooner.
pub(crate) async fn client_connected_to_first(ports: &[u16]) -> Client {
    let client = client([ports[0]]);
    client.call(StatusRequest {}).await.unwrap();
    let all_endpoints = config(ports.iter().copied()).endpoints;
    assert!(client.set_endpoints(&all_endpoints).unwrap());
    client
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_and_renewals_fail_over_from_a_hung_member() {
    let cluster = Cluster::new(3, &["--election-timeout=3000"]);
    let mut members = cluster.start_leader_first();
    members.reverse();
    let ports = ports(&members);
    let lease_client = client_connected_to_first(&ports).await;
    let timeout_client = client_connected_to_first(&ports).await;
    let (mut proxy, proxy_client) =
        start_grpc_proxy(&ports[..1], &["--endpoints-auto-sync-interval=100ms"]);
    let lease = lease_client.lease(24).await.unwrap();
    let proxied_lease = proxy_client.lease(24).await.unwrap();
    proxy.wait_for_log("set etcd endpoints by autoSync");
    let put = request::leased_put("k", "", lease.id());
    lease_client.call(put).await.unwrap();
    members[0].pause();
    let new_client = client(ports);
    new_client.get("k").await.unwrap();
    // This lease is never renewed. By the time it expires, the other two would have expired as well.
    let unrenewed_id = new_client.lease(24).await.unwrap().id();
    let put = request::leased_put("unrenewed", "", unrenewed_id);
    new_client.call(put).await.unwrap();
    let mut expiry = new_client.watch_prefix("unrenewed").await.unwrap();
    let result = timeout_client
        .with_timeout(Duration::from_secs(2))
        .get("k")
        .await;
    assert_matches!(result, Err(Error::Timeout(_)));
    let retry_client = timeout_client.with_timeout(Duration::from_secs(9));
    retry_client.get("k").await.unwrap();
    assert_eq!(next_events(&mut expiry).await, ["unrenewed="]);
    assert!(!lease.is_expired() && !proxied_lease.is_expired());
    assert!(lease_client.get("k").await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_that_need_a_leader_fail_over_from_a_leaderless_member() {
    let cluster = Cluster::new(2, &[]);
    let data_dir = tempfile::tempdir().unwrap();
    let mut leaderless = cluster.start();
    leaderless.pop();
    let has_leader = || leaderless[0].metric("etcd_server_has_leader") != Some(0.0);
    eventually("without a leader", || !has_leader());
    let healthy = MemberProcess::start_single(data_dir.path(), &[]);
    let client_for_both = async || {
        client_connected_to_first(&[leaderless[0].ports.client, healthy.ports.client]).await
    };
    assert_eq!(
        client_for_both()
            .await
            .call(StatusRequest {})
            .await
            .unwrap()
            .leader,
        0
    );
    let mut watch = client_for_both().await.watch_prefix("k").await.unwrap();
    client_for_both().await.put("k", "v").await.unwrap();
    assert_eq!(next_events(&mut watch).await, ["k=v"]);
    let leaderless_client = client(ports(&leaderless)).with_timeout(Duration::from_secs(5));
    assert!(
        leaderless_client
            .watch_prefix("k")
            .await
            .is_err_and(|error| error.is_leaderless())
    );
}

/// Takes over a stopped member's port, and closes every connection until clients have retried for longer than
/// `duration`.
pub(crate) fn wait_for_retries(port: u16, duration: Duration) {
    let listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
    listener.set_nonblocking(true).unwrap();
    let mut first_attempt = None;
    eventually("retried for long enough", || {
        listener.accept().is_ok()
            && first_attempt.get_or_insert_with(Instant::now).elapsed() > duration
    });
}

/// Forwards connections to a port. If the flag is set, it clears the flag and closes the connection instead of
/// forwarding the next response.
pub(crate) fn lossy_relay(target_port: u16) -> (Relay, Arc<AtomicBool>) {
    let drop_response = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&drop_response);
    let gate = move |_| {
        let drop_response = Arc::clone(&flag);
        // Shorter messages only acknowledge settings and pings.
        async move |step: Step<'_>| !matches!(step, Step::Response(bytes) if bytes.len() > 40 && drop_response.swap(false, SeqCst))
    };
    (Relay::start(0, target_port, gate).unwrap(), drop_response)
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_lost_response_a_read_is_retried_but_a_write_is_not() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let (relay, drop_response) = lossy_relay(member.ports.client);
    let client = client([relay.port]);
    client.put("k", "1").await.unwrap();
    drop_response.store(true, SeqCst);
    assert_matches!(client.put("k", "2").await, Err(Error::Broken(_)));
    assert_eq!(client.get("k").await.unwrap().unwrap().version, 2);
    drop_response.store(true, SeqCst);
    assert_eq!(client.get("k").await.unwrap().unwrap().value, "2");
    assert!(!drop_response.load(SeqCst));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_and_a_watch_survive_enabling_auth_and_a_restart() {
    let cluster = Cluster::new(1, &["--bcrypt-cost=4"]);
    let members = cluster.start();
    let mut config = config(ports(&members));
    config.user = Some(User::new("root", "secret"));
    let client = Client::new(config.clone()).unwrap();
    let mut watch = client.watch_prefix("k").await.unwrap();
    enable_auth(&client).await;
    client.put("k", "1").await.unwrap();
    assert_eq!(next_events(&mut watch).await, ["k=1"]);
    drop(members);
    let _member = cluster.restart(0);
    let other_client = Client::new(config.clone()).unwrap();
    other_client.put("k", "2").await.unwrap();
    assert_eq!(next_events(&mut watch).await, ["k=2"]);
    config.user = Some(User::new("root", "wrong"));
    let result = Client::new(config).unwrap().get("k").await;
    assert_matches!(result, Err(Error::Login(_)));
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_watches_do_not_block_other_requests() {
    let member = MemberProcess::start_in_temp_dir(&["--max-concurrent-streams=4"]);
    let client = client([member.ports.client]);
    let mut unread_watches = Vec::new();
    for _ in 0..7 {
        unread_watches.push(client.watch_prefix("k").await.unwrap());
    }
    for _ in 0..4 {
        client.put("k", vec![b'v'; 1 << 20]).await.unwrap();
    }
    assert_eq!(client.get("k").await.unwrap().unwrap().version, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn election_candidates_win_in_order_and_detect_lost_leadership() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let client = client([member.ports.client]);
    let mut observer = client.observe("e");
    let mut winner = async || observer.next().await.unwrap().1.value;
    let first = client.contend("e", "first", 60).await.unwrap();
    let second = client.contend("e", "second", 60).await.unwrap();
    first.acquire().await.unwrap();
    assert_eq!(winner().await, "first");
    assert!(
        timeout(Duration::from_millis(200), second.acquire())
            .await
            .is_err()
    );
    first.proclaim("still").await.unwrap();
    assert_eq!(winner().await, "still");
    first.leave().await.unwrap();
    second.acquire().await.unwrap();
    assert_eq!(winner().await, "second");
    client.delete(second.key().key.clone()).await.unwrap();
    timeout(WAIT_TIMEOUT, second.lost()).await.unwrap();
    assert_matches!(second.proclaim("late").await, Err(Error::Expired));
    second.leave().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_and_a_write_through_the_proxy_wait_for_a_member_that_is_down() {
    let cluster = Cluster::new(1, &[]);
    let members = cluster.start();
    let direct_client = client(ports(&members));
    let (_proxy, proxy_client) = start_grpc_proxy(&ports(&members), &[]);
    drop(members);
    let deadline = ("grpc-timeout".parse().unwrap(), "30S".parse().unwrap());
    let proxy_client = proxy_client.with_metadata([deadline].into_iter().collect());
    let lease = tokio::spawn(async move { direct_client.lease(6).await });
    let put = tokio::spawn(async move { proxy_client.put("k", "v").await });
    // The outage has to outlast both the lease's TTL and the proxy's dial timeout.
    sleep(Duration::from_secs(6)).await;
    assert!(!lease.is_finished() && !put.is_finished());
    let _member = cluster.restart(0);
    assert!(!lease.await.unwrap().unwrap().is_expired());
    put.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn renewals_at_one_endpoint_share_a_stream_that_closes_cleanly() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let (_proxy, proxy_client) = start_grpc_proxy(&[member.ports.client], &[]);
    let direct_client = client([member.ports.client]);
    let count = |name: &str, extra_labels: &str| {
        let series =
            format!("grpc_server_{name}_total{{grpc_method=\"LeaseKeepAlive\"{extra_labels}}}");
        testkit::scrape::sum(&get(member.ports.metrics, "/metrics").1, &series)
    };
    let leases = tokio::try_join!(direct_client.lease(15), proxy_client.lease(15)).unwrap();
    eventually("renewed twice", || count("msg_sent", "") >= Some(4.0));
    assert_eq!(count("started", ""), Some(2.0));
    drop(leases);
    let closed_streams = || count("handled", ",grpc_code=\"OK\"");
    eventually("closed", || closed_streams() > Some(0.0));
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_renewals_stay_on_the_open_stream_if_a_hedged_connection_hangs() {
    static IS_DRAINING: AtomicBool = AtomicBool::new(false);
    static HAS_HEDGED: AtomicBool = AtomicBool::new(false);
    let member = MemberProcess::start_in_temp_dir(&[]);
    let gate = async |step: Step<'_>| {
        if matches!(step, Step::Connect) && IS_DRAINING.load(SeqCst) {
            HAS_HEDGED.store(true, SeqCst);
            std::future::pending::<()>().await;
        }
        true
    };
    let relay = Relay::start(0, member.ports.client, move |_| gate).unwrap();
    let (_proxy, proxy_client) = start_grpc_proxy(&[relay.port], &[]);
    let stream = proxy_client.duplex("/etcdserverpb.Lease/LeaseKeepAlive", Default::default());
    let mut stream = stream.await.unwrap();
    stream.responses.next_encoded().await.unwrap().unwrap();
    IS_DRAINING.store(true, SeqCst);
    member.signal(Signal::STOP);
    for id in 1..3000 {
        let request = LeaseKeepAliveRequest { id }.encode_to_vec();
        stream.requests.send(&request).await.unwrap();
    }
    eventually("hedged", || HAS_HEDGED.load(SeqCst));
    member.signal(Signal::CONT);
    for id in 1..3000 {
        let response = stream.responses.next::<LeaseKeepAliveResponse>().await;
        assert_eq!(response.unwrap().unwrap().id, id);
    }
}
