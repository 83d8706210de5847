//! What `grpc-proxy` does beyond passing calls on: joined watches, namespaces and registration.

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
use node_client::{Call, Client, Error, Watch};
use prost::Message;
use rustix::process::Signal;
use testkit::request;
use tokio::time::timeout;

use crate::{
    client::{client, client_of, enable_auth, events, ports},
    cluster::Cluster,
    member::{DEADLINE, MemberProcess, eventually},
    proxies::proxy,
    proxy_faults::{as_root, end_tokens},
};

/// A gRPC proxy, and a client of it.
pub(crate) fn started(members: &[u16], flags: &[&str]) -> (MemberProcess, Client) {
    let mut proxy = proxy("grpc-proxy", members, flags);
    proxy.until("started gRPC proxy");
    let client = client([proxy.ports.client]);
    (proxy, client)
}

fn watchers_of(member: &MemberProcess) -> f64 {
    member.metric("etcd_debugging_mvcc_watcher_total").unwrap()
}

pub(crate) fn of_key(start_revision: i64) -> WatchCreateRequest {
    request::watch("k", "", start_revision)
}

/// A watch stream that nothing opens again.
pub(crate) struct Plain(Call);

impl Plain {
    fn encoded(request: RequestUnion) -> Vec<u8> {
        let request_union = Some(request);
        WatchRequest { request_union }.encode_to_vec()
    }

    pub(crate) async fn open(client: &Client, request: WatchCreateRequest) -> Plain {
        let first = Plain::encoded(RequestUnion::CreateRequest(request));
        let mut stream = Plain(
            client
                .duplex(WatchRequest::PATH, first.into())
                .await
                .unwrap(),
        );
        assert!(stream.next().await.unwrap().created);
        stream
    }

    async fn ask(&mut self, request: RequestUnion) -> WatchResponse {
        self.0
            .requests
            .send(&Plain::encoded(request))
            .await
            .unwrap();
        self.next().await.unwrap()
    }

    pub(crate) async fn next(&mut self) -> Result<WatchResponse, Error> {
        let next = timeout(DEADLINE, self.0.responses.next()).await.unwrap();
        next.map(Option::unwrap)
    }

    /// Reads events up to a revision. They must be those from `first` on, each once.
    pub(crate) async fn expect(&mut self, first: i64, last: i64) {
        let mut seen = Vec::new();
        while seen.last() != Some(&last) {
            let events = self.next().await.unwrap().events;
            seen.extend(
                events
                    .into_iter()
                    .map(|event| event.kv.unwrap().mod_revision),
            );
        }
        assert_eq!(seen, Vec::from_iter(first..=last));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn equal_watches_become_one_and_each_gets_its_own_revisions() {
    let member = MemberProcess::fresh(&[]);
    let (_proxy, client) = started(&[member.ports.client], &[]);
    let writer = client.clone();
    let writes = tokio::spawn(async move {
        for _ in 2..=200 {
            writer.put("k", "v").await.unwrap();
        }
    });
    let mut streams = Vec::new();
    for first in (2..200).step_by(7) {
        streams.push((first, Plain::open(&client, of_key(first)).await));
    }
    writes.await.unwrap();
    client.put("k", "last").await.unwrap();
    for (first, stream) in &mut streams {
        stream.expect(*first, 201).await;
    }
    eventually("joined", || watchers_of(&member) == 1.0);
    drop(streams);
    eventually("ended", || watchers_of(&member) == 0.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_has_ids_and_reports_as_at_a_member_and_outlasts_its_restart() {
    let cluster = Cluster::new(1, &[]);
    let members = cluster.start();
    let (_proxy, client) = started(&ports(&members), &[]);
    let mut stream = Plain::open(&client, of_key(0)).await;
    let revision = client.put("other", "v").await.unwrap();
    let mut report = async || {
        let report = stream.ask(RequestUnion::ProgressRequest(WatchProgressRequest {}));
        let report = report.await;
        (report.watch_id, report.header.unwrap().revision)
    };
    // The first may be one that the proxy has asked for before the put.
    let first = report().await;
    assert!(first == (-1, revision) || report().await == (-1, revision));
    let create = |watch_id| {
        RequestUnion::CreateRequest(WatchCreateRequest {
            watch_id,
            ..of_key(0)
        })
    };
    assert_eq!(stream.ask(create(1)).await.watch_id, 1);
    assert!(
        stream
            .ask(create(1))
            .await
            .cancel_reason
            .contains("duplicate")
    );
    assert_eq!(stream.ask(create(0)).await.watch_id, 2);
    for watch_id in [1, 2] {
        let ended = stream
            .ask(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }))
            .await;
        assert!(ended.canceled && ended.watch_id == watch_id);
    }
    drop(members);
    let _member = cluster.restart(0);
    let revision = client.put("k", "v").await.unwrap();
    stream.expect(revision, revision).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_reads_nothing_delays_nobody_and_loses_nothing() {
    let member = MemberProcess::fresh(&[]);
    let (_proxy, client) = started(&[member.ports.client], &[]);
    let [mut fast, mut slow] = [
        Plain::open(&client, of_key(0)).await,
        Plain::open(&client, of_key(0)).await,
    ];
    let own = WatchCreateRequest {
        range_end: "l".into(),
        ..of_key(0)
    };
    let mut slow_alone = Plain::open(&client, own).await;
    for revision in 2..=17 {
        client.put("k", vec![0; 1 << 20]).await.unwrap();
        fast.expect(revision, revision).await;
    }
    slow_alone.expect(2, 17).await;
    slow.expect(2, 17).await;
    client.put("k", "v").await.unwrap();
    for watch in [&mut fast, &mut slow] {
        watch.expect(18, 18).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watcher_joins_nothing_that_its_user_may_not_read() {
    let member = MemberProcess::fresh(&["--bcrypt-cost=4"]);
    let (proxy, anonymous) = started(&[member.ports.client], &[]);
    // It was allowed when it began, and has the same credentials as later ones without a user.
    let _early = anonymous.watch_prefix("k").await.unwrap();
    enable_auth(&anonymous).await;
    let [root, nobody] = ["root", "nobody"].map(|name| client_of(name, proxy.ports.client));
    let mut allowed = root.watch_prefix("k").await.unwrap();
    for other in [nobody, anonymous] {
        let refused = other.watch_prefix("k").await.unwrap_err();
        assert!(refused.to_string().contains("etcdserver: "), "{refused}");
    }
    root.put("k", "v").await.unwrap();
    assert_eq!(events(&mut allowed).await, ["k=v"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_of_a_namespace_see_only_its_keys_and_its_proxies() {
    let member = MemberProcess::fresh(&[]);
    let flags = [
        "--namespace=n/",
        "--resolver-prefix=proxies",
        "--resolver-ttl=60",
        "--advertise-client-url=a:1",
    ];
    let (mut proxy, inside) = started(&[member.ports.client], &flags);
    proxy.until("registered session with lease");
    let listed = inside
        .call(MemberListRequest::default())
        .await
        .unwrap()
        .members;
    assert_eq!(listed[0].client_urls, ["a:1"]);
    let outside = client([member.ports.client]);
    let mut watch: Watch = inside.watch_prefix("").await.unwrap();
    for (client, key) in [(&outside, "a"), (&outside, "z"), (&inside, "k")] {
        client.put(key, "v").await.unwrap();
    }
    assert_eq!(events(&mut watch).await, ["k=v"]);
    let lease = inside.lease(60).await.unwrap();
    let lock = LockRequest {
        name: "l".into(),
        lease: lease.id(),
    };
    let held = inside.call(lock).await.unwrap().key;
    let keys = async |client: &Client| {
        let found = client.get_prefix("").await.unwrap().into_iter();
        Vec::from_iter(found.map(|pair| String::from_utf8(pair.key.into()).unwrap()))
    };
    let held = String::from_utf8(held.into()).unwrap();
    assert_eq!(keys(&inside).await, ["k", &held, "proxies/a:1"]);
    assert_eq!(
        keys(&outside).await,
        ["a", "n/k", &format!("n/{held}"), "n/proxies/a:1", "z"]
    );
    let nothing = inside
        .with_timeout(Duration::from_secs(9))
        .call(RangeRequest::default())
        .await;
    assert_eq!(
        nothing.unwrap_err().to_string(),
        "etcdserver: key is not provided"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_logs_in_again_if_its_watch_cannot_go_on_with_its_token() {
    let cluster = Cluster::new(1, &["--bcrypt-cost=4"]);
    let members = cluster.start();
    let (proxy, anonymous) = started(&ports(&members), &[]);
    enable_auth(&anonymous).await;
    let root = || client_of("root", proxy.ports.client);
    let mut watch = root().watch_prefix("k").await.unwrap();
    drop(members);
    proxy.signal(Signal::STOP);
    let _member = cluster.restart(0);
    // The member has restored the token from its log.
    end_tokens(&as_root(&client([cluster.ports[0].client]), "token").await).await;
    proxy.signal(Signal::CONT);
    root().put("k", "v").await.unwrap();
    assert_eq!(events(&mut watch).await, ["k=v"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn many_watchers_of_one_stream_all_get_a_large_event() {
    let member = MemberProcess::fresh(&[]);
    let (_proxy, client) = started(&[member.ports.client], &[]);
    let mut stream = Plain::open(&client, of_key(0)).await;
    for _ in 1..12 {
        stream.ask(RequestUnion::CreateRequest(of_key(0))).await;
    }
    client.put("k", vec![0; 1 << 20]).await.unwrap();
    for _ in 0..12 {
        stream.expect(2, 2).await;
    }
}
