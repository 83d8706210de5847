//! `node-client` against members that hang, end, or have no leader.

use std::{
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
    member::{DEADLINE, MemberProcess, eventually, get, url},
    proxy_watches::started,
};

pub(crate) fn config(ports: impl IntoIterator<Item = u16>) -> Config {
    let endpoints: Vec<String> = ports.into_iter().map(url).collect();
    let mut config = Config::new(&endpoints.join(","));
    config.timeout = DEADLINE;
    config
}

pub(crate) fn client(ports: impl IntoIterator<Item = u16>) -> Client {
    Client::new(config(ports)).unwrap()
}

/// A client of a user that [`enable_auth`] has added.
pub(crate) fn client_of(name: &str, port: u16) -> Client {
    let mut config = config([port]);
    config.user = Some(User::new(name, "secret"));
    Client::new(config).unwrap()
}

pub(crate) fn ports(members: &[MemberProcess]) -> Vec<u16> {
    members.iter().map(|member| member.ports.client).collect()
}

/// The next events of a watch as `key=value`. Trouble that may pass is waited out.
pub(crate) async fn events(watch: &mut Watch) -> Vec<String> {
    let next = async {
        loop {
            match watch.next().await {
                Err(error) if error.is_transient() => {}
                next => return next.unwrap(),
            }
        }
    };
    let events = timeout(DEADLINE, next).await.expect("no event").events;
    let pairs = events.into_iter().filter_map(|event| event.kv);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    pairs
        .map(|pair| format!("{}={}", text(&pair.key), text(&pair.value)))
        .collect()
}

/// Turns authentication on, with `root:secret` and the user `nobody:secret`, who may do nothing.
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

/// A client that is connected to the first port. With all endpoints at once, it may connect to one that speaks sooner.
pub(crate) async fn at_first(ports: &[u16]) -> Client {
    let client = client([ports[0]]);
    client.call(StatusRequest {}).await.unwrap();
    let all = config(ports.iter().copied()).endpoints;
    assert!(client.set_endpoints(&all).unwrap());
    client
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_and_renewals_leave_a_member_that_hangs() {
    let cluster = Cluster::new(3, &["--election-timeout=3000"]);
    let mut members = cluster.start_leader_first();
    members.reverse();
    let ports = ports(&members);
    let connected = at_first(&ports).await;
    let hurried = at_first(&ports).await;
    let (mut proxy, proxied) = started(&ports[..1], &["--endpoints-auto-sync-interval=100ms"]);
    let lease = connected.lease(24).await.unwrap();
    let of_proxied = proxied.lease(24).await.unwrap();
    proxy.until("set etcd endpoints by autoSync");
    let put = request::leased_put("k", "", lease.id());
    connected.call(put).await.unwrap();
    members[0].pause();
    let fresh = client(ports);
    fresh.get("k").await.unwrap();
    // This lease is never renewed. By the time it expires, the other two would have expired as well.
    let unrenewed = fresh.lease(24).await.unwrap().id();
    let put = request::leased_put("unrenewed", "", unrenewed);
    fresh.call(put).await.unwrap();
    let mut expiry = fresh.watch_prefix("unrenewed").await.unwrap();
    let unanswered = hurried.with_timeout(Duration::from_secs(2)).get("k").await;
    assert!(
        matches!(unanswered, Err(Error::Timeout(_))),
        "{unanswered:?}"
    );
    let soon = hurried.with_timeout(Duration::from_secs(9));
    soon.get("k").await.unwrap();
    assert_eq!(events(&mut expiry).await, ["unrenewed="]);
    assert!(!lease.has_ended() && !of_proxied.has_ended());
    assert!(connected.get("k").await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_a_leader_is_left_by_all_calls_that_need_one() {
    let cluster = Cluster::new(2, &[]);
    let data = tempfile::tempdir().unwrap();
    let mut alone = cluster.start();
    alone.pop();
    let has_leader = || alone[0].metric("etcd_server_has_leader") != Some(0.0);
    eventually("without a leader", || !has_leader());
    let well = MemberProcess::alone(data.path(), &[]);
    let both = async || at_first(&[alone[0].ports.client, well.ports.client]).await;
    assert_eq!(both().await.call(StatusRequest {}).await.unwrap().leader, 0);
    let mut watch = both().await.watch_prefix("k").await.unwrap();
    both().await.put("k", "v").await.unwrap();
    assert_eq!(events(&mut watch).await, ["k=v"]);
    let only = client(ports(&alone)).with_timeout(Duration::from_secs(5));
    assert!(
        only.watch_prefix("k")
            .await
            .is_err_and(|error| error.is_leaderless())
    );
}

/// Takes over a stopped member's port, and closes every connection until clients have retried for longer than `time`.
pub(crate) fn wait_for_retries(port: u16, time: Duration) {
    let listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
    listener.set_nonblocking(true).unwrap();
    let mut first = None;
    eventually("retried for long enough", || {
        listener.accept().is_ok() && first.get_or_insert_with(Instant::now).elapsed() > time
    });
}

/// Passes connections to a port. While the flag is set, it closes one in place of passing a response.
pub(crate) fn lossy_relay(to: u16) -> (Relay, Arc<AtomicBool>) {
    let loses = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&loses);
    let gate = move |_| {
        let loses = Arc::clone(&flag);
        // Shorter ones acknowledge settings and pings.
        async move |step: Step<'_>| !matches!(step, Step::Response(bytes) if bytes.len() > 40 && loses.swap(false, SeqCst))
    };
    (Relay::start(0, to, gate).unwrap(), loses)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_whose_answer_is_lost_is_repeated_and_a_write_is_not() {
    let member = MemberProcess::fresh(&[]);
    let (relay, loses) = lossy_relay(member.ports.client);
    let client = client([relay.port]);
    client.put("k", "1").await.unwrap();
    loses.store(true, SeqCst);
    assert!(matches!(client.put("k", "2").await, Err(Error::Broken(_))));
    assert_eq!(client.get("k").await.unwrap().unwrap().version, 2);
    loses.store(true, SeqCst);
    assert_eq!(client.get("k").await.unwrap().unwrap().value, "2");
    assert!(!loses.load(SeqCst));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_and_a_watch_outlast_a_restart_and_the_start_of_authentication() {
    let cluster = Cluster::new(1, &["--bcrypt-cost=4"]);
    let members = cluster.start();
    let mut config = config(ports(&members));
    config.user = Some(User::new("root", "secret"));
    let client = Client::new(config.clone()).unwrap();
    let mut watch = client.watch_prefix("k").await.unwrap();
    enable_auth(&client).await;
    client.put("k", "1").await.unwrap();
    assert_eq!(events(&mut watch).await, ["k=1"]);
    drop(members);
    let _member = cluster.restart(0);
    let other = Client::new(config.clone()).unwrap();
    other.put("k", "2").await.unwrap();
    assert_eq!(events(&mut watch).await, ["k=2"]);
    config.user = Some(User::new("root", "wrong"));
    let refused = Client::new(config).unwrap().get("k").await;
    assert!(matches!(refused, Err(Error::Login(_))));
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_that_nobody_reads_hold_up_no_other_call() {
    let member = MemberProcess::fresh(&["--max-concurrent-streams=4"]);
    let client = client([member.ports.client]);
    let mut unread = Vec::new();
    for _ in 0..7 {
        unread.push(client.watch_prefix("k").await.unwrap());
    }
    for _ in 0..4 {
        client.put("k", vec![b'v'; 1 << 20]).await.unwrap();
    }
    assert_eq!(client.get("k").await.unwrap().unwrap().version, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn contenders_take_turns_and_learn_that_they_have_lost() {
    let member = MemberProcess::fresh(&[]);
    let client = client([member.ports.client]);
    let mut observer = client.observe("e");
    let mut winner = async || observer.next().await.unwrap().1.value;
    let first = client.contend("e", "first", 60).await.unwrap();
    let second = client.contend("e", "second", 60).await.unwrap();
    first.turn().await.unwrap();
    assert_eq!(winner().await, "first");
    assert!(
        timeout(Duration::from_millis(200), second.turn())
            .await
            .is_err()
    );
    first.proclaim("still").await.unwrap();
    assert_eq!(winner().await, "still");
    first.leave().await.unwrap();
    second.turn().await.unwrap();
    assert_eq!(winner().await, "second");
    client.delete(second.key().key.clone()).await.unwrap();
    timeout(DEADLINE, second.lost()).await.unwrap();
    assert!(matches!(second.proclaim("late").await, Err(Error::Expired)));
    second.leave().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_and_a_write_through_the_proxy_wait_for_a_member_that_is_down() {
    let cluster = Cluster::new(1, &[]);
    let members = cluster.start();
    let direct = client(ports(&members));
    let (_proxy, proxied) = started(&ports(&members), &[]);
    drop(members);
    let deadline = ("grpc-timeout".parse().unwrap(), "30S".parse().unwrap());
    let proxied = proxied.with_metadata([deadline].into_iter().collect());
    let lease = tokio::spawn(async move { direct.lease(6).await });
    let put = tokio::spawn(async move { proxied.put("k", "v").await });
    // The outage has to outlast both the lease's TTL and the proxy's dial timeout.
    sleep(Duration::from_secs(6)).await;
    assert!(!lease.is_finished() && !put.is_finished());
    let _member = cluster.restart(0);
    assert!(!lease.await.unwrap().unwrap().has_ended());
    put.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn renewals_at_one_endpoint_share_a_stream_that_ends_in_order() {
    let member = MemberProcess::fresh(&[]);
    let (_proxy, proxied) = started(&[member.ports.client], &[]);
    let direct = client([member.ports.client]);
    let count = |name: &str, more: &str| {
        let series = format!("grpc_server_{name}_total{{grpc_method=\"LeaseKeepAlive\"{more}}}");
        testkit::scrape::sum(&get(member.ports.metrics, "/metrics").1, &series)
    };
    let leases = tokio::try_join!(direct.lease(15), proxied.lease(15)).unwrap();
    eventually("renewed twice", || count("msg_sent", "") >= Some(4.0));
    assert_eq!(count("started", ""), Some(2.0));
    drop(leases);
    let ended = || count("handled", ",grpc_code=\"OK\"");
    eventually("closed", || ended() > Some(0.0));
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_and_overlapping_renewals_use_the_open_stream_if_no_other_can_open() {
    static DRAINS: AtomicBool = AtomicBool::new(false);
    static HEDGES: AtomicBool = AtomicBool::new(false);
    let member = MemberProcess::fresh(&[]);
    let gate = async |step: Step<'_>| {
        if matches!(step, Step::Connect) && DRAINS.load(SeqCst) {
            HEDGES.store(true, SeqCst);
            std::future::pending::<()>().await;
        }
        true
    };
    let relay = Relay::start(0, member.ports.client, move |_| gate).unwrap();
    let (_proxy, proxied) = started(&[relay.port], &[]);
    let call = proxied.duplex("/etcdserverpb.Lease/LeaseKeepAlive", Default::default());
    let mut call = call.await.unwrap();
    call.responses.next_encoded().await.unwrap().unwrap();
    DRAINS.store(true, SeqCst);
    member.signal(Signal::STOP);
    for id in 1..3000 {
        let request = LeaseKeepAliveRequest { id }.encode_to_vec();
        call.requests.send(&request).await.unwrap();
    }
    eventually("hedged", || HEDGES.load(SeqCst));
    member.signal(Signal::CONT);
    for id in 1..3000 {
        let renewed = call.responses.next::<LeaseKeepAliveResponse>().await;
        assert_eq!(renewed.unwrap().unwrap().id, id);
    }
}
