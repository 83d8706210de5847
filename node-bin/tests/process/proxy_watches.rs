//! Tests of the `grpc-proxy` features beyond request forwarding: watch coalescing, namespaces and registration.

use std::time::Duration;

use kvstore::{
    methods::Method,
    pb::{
        etcdserverpb::{
            MemberListRequest, RangeRequest, WatchCancelRequest, WatchCreateRequest,
            WatchProgressRequest, WatchRequest, WatchResponse, watch_request::RequestUnion,
        },
        v3lockpb::LockRequest,
    },
};
use node_client::{Client, Error, Rpc, Watch};
use prost::Message;
use rustix::process::Signal;
use testkit::request;
use tokio::time::timeout;

use crate::{
    client::{client, client_for_user, enable_auth, next_events, ports},
    cluster::Cluster,
    member::{MemberProcess, WAIT_TIMEOUT, eventually},
    proxies::spawn_proxy,
    proxy_faults::{as_root, invalidate_tokens},
};

/// Starts a gRPC proxy, and returns it with a client.
pub(crate) fn start_grpc_proxy(member_ports: &[u16], flags: &[&str]) -> (MemberProcess, Client) {
    let mut proxy = spawn_proxy("grpc-proxy", member_ports, flags);
    proxy.wait_for_log("started gRPC proxy");
    let client = client([proxy.ports.client]);
    (proxy, client)
}

fn watcher_count(member: &MemberProcess) -> f64 {
    member.metric("etcd_debugging_mvcc_watcher_total").unwrap()
}

pub(crate) fn watch_request(start_revision: i64) -> WatchCreateRequest {
    request::watch("k", "", start_revision)
}

/// A watch stream that is never reopened automatically.
pub(crate) struct RawWatch(Rpc);

impl RawWatch {
    fn encode(request: RequestUnion) -> Vec<u8> {
        let request_union = Some(request);
        WatchRequest { request_union }.encode_to_vec()
    }

    pub(crate) async fn open(client: &Client, request: WatchCreateRequest) -> RawWatch {
        let first = RawWatch::encode(RequestUnion::CreateRequest(request));
        let mut stream = RawWatch(
            client
                .duplex(WatchRequest::PATH, first.into())
                .await
                .unwrap(),
        );
        assert!(stream.next().await.unwrap().created);
        stream
    }

    async fn send_request(&mut self, request: RequestUnion) -> WatchResponse {
        self.0
            .requests
            .send(&RawWatch::encode(request))
            .await
            .unwrap();
        self.next().await.unwrap()
    }

    pub(crate) async fn next(&mut self) -> Result<WatchResponse, Error> {
        let next = timeout(WAIT_TIMEOUT, self.0.responses.next())
            .await
            .unwrap();
        next.map(Option::unwrap)
    }

    /// Reads events up to revision `last`, and checks that each revision from `first` on arrives exactly once.
    pub(crate) async fn expect_revisions(&mut self, first: i64, last: i64) {
        let mut revisions = Vec::new();
        while revisions.last() != Some(&last) {
            let events = self.next().await.unwrap().events;
            revisions.extend(
                events
                    .into_iter()
                    .map(|event| event.kv.unwrap().mod_revision),
            );
        }
        assert_eq!(revisions, Vec::from_iter(first..=last));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn identical_watches_are_coalesced_and_each_gets_its_own_revisions() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let (_proxy, client) = start_grpc_proxy(&[member.ports.client], &[]);
    let writer = client.clone();
    let writes = tokio::spawn(async move {
        for _ in 2..=200 {
            writer.put("k", "v").await.unwrap();
        }
    });
    let mut streams = Vec::new();
    for first in (2..200).step_by(7) {
        streams.push((first, RawWatch::open(&client, watch_request(first)).await));
    }
    writes.await.unwrap();
    client.put("k", "last").await.unwrap();
    for (first, stream) in &mut streams {
        stream.expect_revisions(*first, 201).await;
    }
    eventually("joined", || watcher_count(&member) == 1.0);
    drop(streams);
    eventually("ended", || watcher_count(&member) == 0.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_ids_and_progress_match_a_member_and_the_stream_survives_its_restart() {
    let cluster = Cluster::new(1, &[]);
    let members = cluster.start();
    let (_proxy, client) = start_grpc_proxy(&ports(&members), &[]);
    let mut stream = RawWatch::open(&client, watch_request(0)).await;
    let revision = client.put("other", "v").await.unwrap();
    let mut request_progress = async || {
        let response = stream.send_request(RequestUnion::ProgressRequest(WatchProgressRequest {}));
        let response = response.await;
        (response.watch_id, response.header.unwrap().revision)
    };
    // The first response may be to a progress request that the proxy sent before the put.
    let first = request_progress().await;
    assert!(first == (-1, revision) || request_progress().await == (-1, revision));
    let create = |watch_id| {
        RequestUnion::CreateRequest(WatchCreateRequest {
            watch_id,
            ..watch_request(0)
        })
    };
    assert_eq!(stream.send_request(create(1)).await.watch_id, 1);
    assert!(
        stream
            .send_request(create(1))
            .await
            .cancel_reason
            .contains("duplicate")
    );
    assert_eq!(stream.send_request(create(0)).await.watch_id, 2);
    for watch_id in [1, 2] {
        let response = stream
            .send_request(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }))
            .await;
        assert!(response.canceled && response.watch_id == watch_id);
    }
    drop(members);
    let _member = cluster.restart(0);
    let revision = client.put("k", "v").await.unwrap();
    stream.expect_revisions(revision, revision).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_client_delays_no_other_watcher_and_loses_no_events() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let (_proxy, client) = start_grpc_proxy(&[member.ports.client], &[]);
    let [mut fast_watch, mut slow_watch] = [
        RawWatch::open(&client, watch_request(0)).await,
        RawWatch::open(&client, watch_request(0)).await,
    ];
    let distinct_request = WatchCreateRequest {
        range_end: "l".into(),
        ..watch_request(0)
    };
    let mut slow_uncoalesced = RawWatch::open(&client, distinct_request).await;
    for revision in 2..=17 {
        client.put("k", vec![0; 1 << 20]).await.unwrap();
        fast_watch.expect_revisions(revision, revision).await;
    }
    slow_uncoalesced.expect_revisions(2, 17).await;
    slow_watch.expect_revisions(2, 17).await;
    client.put("k", "v").await.unwrap();
    for watch in [&mut fast_watch, &mut slow_watch] {
        watch.expect_revisions(18, 18).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watcher_is_not_coalesced_into_a_watch_that_its_user_may_not_read() {
    let member = MemberProcess::start_in_temp_dir(&["--bcrypt-cost=4"]);
    let (proxy, anonymous) = start_grpc_proxy(&[member.ports.client], &[]);
    // This watch was allowed when it started, and has the same credentials as later anonymous ones.
    let _early = anonymous.watch_prefix("k").await.unwrap();
    enable_auth(&anonymous).await;
    let [root, nobody] = ["root", "nobody"].map(|name| client_for_user(name, proxy.ports.client));
    let mut allowed_watch = root.watch_prefix("k").await.unwrap();
    for denied_client in [nobody, anonymous] {
        let error = denied_client.watch_prefix("k").await.unwrap_err();
        assert!(error.to_string().contains("etcdserver: "), "{error}");
    }
    root.put("k", "v").await.unwrap();
    assert_eq!(next_events(&mut allowed_watch).await, ["k=v"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_namespaced_proxy_shows_only_its_keys_and_lists_proxies_as_members() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let flags = [
        "--namespace=n/",
        "--resolver-prefix=proxies",
        "--resolver-ttl=60",
        "--advertise-client-url=a:1",
    ];
    let (mut proxy, namespaced_client) = start_grpc_proxy(&[member.ports.client], &flags);
    proxy.wait_for_log("registered session with lease");
    let proxies = namespaced_client
        .call(MemberListRequest::default())
        .await
        .unwrap()
        .members;
    assert_eq!(proxies[0].client_urls, ["a:1"]);
    let direct_client = client([member.ports.client]);
    let mut watch: Watch = namespaced_client.watch_prefix("").await.unwrap();
    for (client, key) in [
        (&direct_client, "a"),
        (&direct_client, "z"),
        (&namespaced_client, "k"),
    ] {
        client.put(key, "v").await.unwrap();
    }
    assert_eq!(next_events(&mut watch).await, ["k=v"]);
    let lease = namespaced_client.lease(60).await.unwrap();
    let lock = LockRequest {
        name: "l".into(),
        lease: lease.id(),
    };
    let lock_key = namespaced_client.call(lock).await.unwrap().key;
    let keys = async |client: &Client| {
        let kvs = client.get_prefix("").await.unwrap().into_iter();
        Vec::from_iter(kvs.map(|pair| String::from_utf8(pair.key.into()).unwrap()))
    };
    let lock_key = String::from_utf8(lock_key.into()).unwrap();
    assert_eq!(
        keys(&namespaced_client).await,
        ["k", &lock_key, "proxies/a:1"]
    );
    assert_eq!(
        keys(&direct_client).await,
        ["a", "n/k", &format!("n/{lock_key}"), "n/proxies/a:1", "z"]
    );
    let empty_key_result = namespaced_client
        .with_timeout(Duration::from_secs(9))
        .call(RangeRequest::default())
        .await;
    assert_eq!(
        empty_key_result.unwrap_err().to_string(),
        "etcdserver: key is not provided"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_reauthenticates_if_its_watch_cannot_resume_with_its_token() {
    let cluster = Cluster::new(1, &["--bcrypt-cost=4"]);
    let members = cluster.start();
    let (proxy, anonymous) = start_grpc_proxy(&ports(&members), &[]);
    enable_auth(&anonymous).await;
    let root = || client_for_user("root", proxy.ports.client);
    let mut watch = root().watch_prefix("k").await.unwrap();
    drop(members);
    proxy.signal(Signal::STOP);
    let _member = cluster.restart(0);
    // The member has restored the token from its log.
    invalidate_tokens(&as_root(&client([cluster.ports[0].client]), "token").await).await;
    proxy.signal(Signal::CONT);
    root().put("k", "v").await.unwrap();
    assert_eq!(next_events(&mut watch).await, ["k=v"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn enabling_auth_cancels_the_anonymous_watchers_that_share_an_upstream_watch() {
    let member = MemberProcess::start_in_temp_dir(&["--bcrypt-cost=4"]);
    let (proxy, anonymous) = start_grpc_proxy(&[member.ports.client], &[]);
    let first = RawWatch::open(&anonymous, watch_request(0)).await;
    let second = RawWatch::open(&anonymous, watch_request(0)).await;
    enable_auth(&anonymous).await;
    let root = client_for_user("root", proxy.ports.client);
    root.put("k", "secret").await.unwrap();
    for mut stream in [first, second] {
        let response = stream.next().await.unwrap();
        assert!(
            response.canceled && response.events.is_empty(),
            "{response:?}"
        );
        assert!(response.cancel_reason.contains("permission denied"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn many_watchers_of_one_stream_all_get_a_large_event() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let (_proxy, client) = start_grpc_proxy(&[member.ports.client], &[]);
    let mut stream = RawWatch::open(&client, watch_request(0)).await;
    for _ in 1..12 {
        stream
            .send_request(RequestUnion::CreateRequest(watch_request(0)))
            .await;
    }
    client.put("k", vec![0; 1 << 20]).await.unwrap();
    for _ in 0..12 {
        stream.expect_revisions(2, 2).await;
    }
}
