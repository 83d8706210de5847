//! Tests of the Watch service over sockets. The rules of watchers are tested in kvstore.

use std::time::Duration;

use futures_util::stream;
use kvstore::pb::{
    authpb::{UserAddOptions, permission::Type},
    etcdserverpb::{
        AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
        AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserAddResponse,
        AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserRevokeRoleRequest,
        InternalRaftRequest, RequestHeader, WatchCancelRequest, WatchCreateRequest,
        WatchProgressRequest, WatchRequest, WatchResponse, watch_request::RequestUnion,
    },
    v3electionpb::{LeaderRequest, LeaderResponse},
};
use node_member_core::backend::ServerBackend;
use testkit::{internal, request};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, Streaming};

use super::{
    Client, Server,
    auth::{add_user, grant, grant_permission},
    backend::{CLUSTER, MEMBER, TERM},
    login::server_with_signed_tokens,
};

const TIMEOUT: Duration = Duration::from_secs(20);

struct WatchClient {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl WatchClient {
    async fn open(client: &Client) -> WatchClient {
        let (requests, request_rx) = mpsc::channel(16);
        let mut grpc =
            tonic::client::Grpc::new(client.channel.clone()).max_decoding_message_size(usize::MAX);
        grpc.ready().await.unwrap();
        let path = "/etcdserverpb.Watch/Watch".parse().unwrap();
        let codec = tonic_prost::ProstCodec::<WatchRequest, WatchResponse>::default();
        let mut request = Request::new(ReceiverStream::new(request_rx));
        for (key, value) in &client.metadata {
            request.metadata_mut().insert(*key, value.parse().unwrap());
        }
        let response = grpc.streaming(request, path, codec).await.unwrap();
        WatchClient {
            requests,
            responses: response.into_inner(),
        }
    }

    async fn request(&self, union: RequestUnion) {
        let request = WatchRequest {
            request_union: Some(union),
        };
        self.requests.send(request).await.unwrap();
    }

    async fn create(&mut self, request: WatchCreateRequest) -> WatchResponse {
        self.request(RequestUnion::CreateRequest(request)).await;
        let created = self.next().await;
        assert!(created.created);
        created
    }

    async fn message(&mut self) -> Result<Option<WatchResponse>, Status> {
        let message = timeout(TIMEOUT, self.responses.message());
        message.await.expect("nothing came")
    }

    async fn next(&mut self) -> WatchResponse {
        self.message().await.unwrap().expect("the stream has ended")
    }
}

fn watch(key: &str, range_end: &str) -> WatchCreateRequest {
    request::watch(key, range_end, 0)
}

fn values(response: &WatchResponse) -> Vec<String> {
    let values = response.events.iter().map(|event| {
        let kv = event.kv.as_ref().unwrap();
        String::from_utf8(kv.value.to_vec()).unwrap()
    });
    values.collect()
}

#[tokio::test]
async fn events_continue_after_the_client_closes_its_request_stream() {
    let (_server, client) = Server::with_client().await;
    let mut watcher = WatchClient::open(&client).await;
    let created = watcher.create(watch("k", "")).await;
    let header = created.header.unwrap();
    assert_eq!(
        (header.cluster_id, header.member_id, header.raft_term),
        (CLUSTER.0, MEMBER.0, TERM)
    );
    let WatchClient {
        requests,
        responses,
    } = watcher;
    drop(requests);
    let mut watcher = WatchClient {
        requests: mpsc::channel(1).0,
        responses,
    };
    for value in ["1", "2"] {
        let put = client.put("k", value).await.unwrap();
        let response = watcher.next().await;
        assert_eq!(values(&response), [value]);
        assert_eq!(response.header, put.header);
    }
}

#[tokio::test]
async fn a_stream_without_watches_stays_open_after_the_last_request() {
    let server = Server::start().await;
    let mut watcher = WatchClient::open(&server.client().await).await;
    watcher.create(watch("k", "")).await;
    let cancel = WatchCancelRequest { watch_id: 0 };
    watcher.request(RequestUnion::CancelRequest(cancel)).await;
    assert!(watcher.next().await.canceled);
    watcher.requests = mpsc::channel(1).0;
    server.stop().await;
    let status = watcher.message().await.unwrap_err();
    assert!(super::is_shutdown_status(&status), "{status:?}");
}

#[tokio::test]
async fn a_large_revision_is_sent_in_fragments_on_request() {
    let (_server, client) = Server::with_client().await;
    for key in ["a", "b", "c", "d"] {
        client.put(key, &"v".repeat(90_000)).await.unwrap();
    }
    let request = |fragment| WatchCreateRequest {
        prev_kv: true,
        fragment,
        ..watch("a", "z")
    };
    let mut unfragmented = WatchClient::open(&client).await;
    unfragmented.create(request(false)).await;
    let mut fragmented = WatchClient::open(&client).await;
    fragmented.create(request(true)).await;
    let delete_rpc = client.call(request::delete("a", "z"));
    assert_eq!(delete_rpc.await.unwrap().deleted, 4);
    let response = unfragmented.next().await;
    assert_eq!((response.events.len(), response.fragment), (4, false));
    let first = fragmented.next().await;
    let second = fragmented.next().await;
    assert_eq!((first.events.len(), first.fragment), (2, true));
    assert_eq!((second.events.len(), second.fragment), (2, false));
}

#[tokio::test]
async fn a_revision_of_megabytes_reaches_each_watcher_of_a_stream_in_order() {
    const KEYS: usize = 30;
    let (_server, client) = Server::with_client().await;
    for key in 0..KEYS {
        client
            .put(&format!("k{key}"), &"v".repeat(90_000))
            .await
            .unwrap();
    }
    let mut watcher = WatchClient::open(&client).await;
    for fragment in [false, false, true] {
        let request = WatchCreateRequest {
            prev_kv: true,
            fragment,
            ..watch("k", "l")
        };
        watcher.create(request).await;
    }
    let delete_rpc = client.call(request::delete("k", "l"));
    assert_eq!(delete_rpc.await.unwrap().deleted, KEYS as i64);
    client.put("k", "later").await.unwrap();
    // The sizes of the previous values, by watcher. The later put has none.
    let mut received = [vec![], vec![], vec![]];
    while received.iter().any(|sizes| sizes.len() <= KEYS) {
        let response = watcher.next().await;
        assert!(!response.fragment || response.watch_id == 2);
        let sizes = response
            .events
            .into_iter()
            .map(|event| event.prev_kv.map(|kv| kv.value.len()));
        received[response.watch_id as usize].extend(sizes);
    }
    let expected = [vec![Some(90_000); KEYS], vec![None]].concat();
    assert!(
        received.iter().all(|sizes| *sizes == expected),
        "{received:?}"
    );
}

#[tokio::test]
async fn progress_is_reported_periodically_and_on_request() {
    let (_server, client) = Server::with_client().await;
    let mut watcher = WatchClient::open(&client).await;
    let with_progress = WatchCreateRequest {
        progress_notify: true,
        ..watch("k", "")
    };
    watcher.create(with_progress).await;
    let put = client.put("other", "v").await.unwrap().header.unwrap();
    loop {
        let progress = watcher.next().await;
        assert_eq!((progress.watch_id, progress.events.len()), (0, 0));
        if progress.header.unwrap().revision == put.revision {
            break;
        }
    }
    let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
    watcher.request(request).await;
    loop {
        let progress = watcher.next().await;
        assert_eq!(progress.header.unwrap().revision, put.revision);
        if progress.watch_id == -1 {
            break;
        }
    }
}

#[tokio::test]
async fn a_slow_client_delays_no_other_and_gets_all_events() {
    const PUTS: usize = 3000;
    let (server, client) = Server::with_client().await;
    let mut slow_watcher = WatchClient::open(&server.client().await).await;
    slow_watcher.create(watch("k", "")).await;
    let mut fast_watcher = WatchClient::open(&client).await;
    fast_watcher.create(watch("k", "")).await;
    let value = "v".repeat(2000);
    for _ in 0..PUTS {
        client.put("k", &value).await.unwrap();
        assert_eq!(fast_watcher.next().await.events.len(), 1);
    }
    let slow_watchers = server.metric("etcd_debugging_mvcc_slow_watcher_total");
    assert_eq!(slow_watchers, 1.0);
    let mut last_revision = 0;
    let mut received = 0;
    while received < PUTS {
        for event in slow_watcher.next().await.events {
            let revision = event.kv.unwrap().mod_revision;
            assert!(revision > last_revision);
            last_revision = revision;
            received += 1;
        }
    }
    let sent = server.metric("etcd_debugging_mvcc_events_total");
    assert_eq!(sent, 2.0 * PUTS as f64);
    assert_eq!(
        server.metric("etcd_debugging_mvcc_pending_events_total"),
        0.0
    );
}

#[tokio::test]
async fn enabling_auth_cancels_an_anonymous_watcher() {
    let (server, client) = Server::with_client().await;
    let mut watcher = WatchClient::open(&client).await;
    watcher.create(watch("k", "")).await;
    enable_auth(&server);
    assert_denied(&watcher.next().await, 0);
    let rejection = watcher.create(watch("k", "")).await;
    assert_eq!((rejection.watch_id, rejection.canceled), (-1, true));
    assert_eq!(
        rejection.cancel_reason,
        "rpc error: code = InvalidArgument desc = etcdserver: user name is empty"
    );
    let mut other = WatchClient::open(&client.with_metadata("token", "what.1")).await;
    assert_eq!(
        other.create(watch("k", "")).await.cancel_reason,
        "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token"
    );
}

fn assert_denied(response: &WatchResponse, watch_id: i64) {
    let reason = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
    assert_eq!(
        (response.watch_id, &*response.cancel_reason),
        (watch_id, reason)
    );
    assert!(response.canceled && !response.created && response.events.is_empty());
}

fn apply_as_root(server: &Server, request: InternalRaftRequest) {
    let header = Some(RequestHeader {
        username: "root".into(),
        auth_revision: server.member.reader().auth().revision(),
        ..Default::default()
    });
    server
        .member
        .apply(InternalRaftRequest { header, ..request })
        .unwrap();
}

/// The changes that take the read permission for [r, s) away from user u.
fn revocations() -> [InternalRaftRequest; 4] {
    [
        internal!(auth_user_delete = AuthUserDeleteRequest { name: "u".into() }),
        internal!(auth_role_delete = AuthRoleDeleteRequest { role: "r".into() }),
        internal!(
            auth_user_revoke_role = AuthUserRevokeRoleRequest {
                name: "u".into(),
                role: "r".into()
            }
        ),
        internal!(
            auth_role_revoke_permission = AuthRoleRevokePermissionRequest {
                role: "r".into(),
                key: "r".into(),
                range_end: "s".into(),
            }
        ),
    ]
}

async fn client_of(server: &Server, user: &str) -> Client {
    let token = server.log_in(user, user).await.unwrap().token.unwrap();
    server.client().await.with_metadata("token", &token)
}

#[tokio::test]
async fn a_watcher_gets_no_event_after_its_user_has_lost_access() {
    for revocation in revocations() {
        let server = Server::with_users("simple").await;
        let mut denied = WatchClient::open(&client_of(&server, "u").await).await;
        let mut root = WatchClient::open(&client_of(&server, "root").await).await;
        denied.create(watch("r", "s")).await;
        root.create(watch("r", "s")).await;
        // Nothing is delivered between these two entries, because the test does not yield.
        apply_as_root(&server, revocation);
        apply_as_root(&server, internal!(put = request::put("r", "secret")));
        assert_denied(&denied.next().await, 0);
        assert_eq!(values(&root.next().await), ["secret"]);
    }
}

#[tokio::test]
async fn only_the_watchers_that_have_lost_access_are_canceled() {
    let server = Server::with_users("simple").await;
    let grant = grant_permission(Type::Read, "t", "\0");
    apply_as_root(&server, internal!(auth_role_grant_permission = grant));
    let mut watcher = WatchClient::open(&client_of(&server, "u").await).await;
    watcher.create(watch("r", "")).await;
    watcher.create(watch("t", "\0")).await;
    // This revokes the stream's token, but not its user's permissions.
    let password = AuthUserChangePasswordRequest {
        name: "u".into(),
        password: "new".into(),
        ..Default::default()
    };
    apply_as_root(&server, internal!(auth_user_change_password = password));
    let [.., revoke_permission] = revocations();
    apply_as_root(&server, revoke_permission);
    assert_denied(&watcher.next().await, 0);
    apply_as_root(&server, internal!(put = request::put("t", "seen")));
    assert_eq!(values(&watcher.next().await), ["seen"]);
}

#[tokio::test]
async fn an_observer_gets_no_leader_after_its_user_has_lost_access() {
    let server = Server::with_users("simple").await;
    apply_as_root(&server, internal!(put = request::put("r/1", "first")));
    let observe = async |user| {
        let request = stream::iter([LeaderRequest { name: "r".into() }]);
        let client = client_of(&server, user).await;
        let leaders = client.open_stream("v3electionpb.Election/Observe", request);
        let mut leaders: Streaming<LeaderResponse> = leaders.await.unwrap();
        assert!(leaders.message().await.unwrap().is_some());
        leaders
    };
    let mut denied = observe("u").await;
    let mut root = observe("root").await;
    let [delete_user, ..] = revocations();
    apply_as_root(&server, delete_user);
    apply_as_root(&server, internal!(put = request::put("r/1", "secret")));
    let error = denied.message().await.unwrap_err();
    assert_eq!(error.message(), "etcdserver: permission denied");
    assert_eq!(
        root.message().await.unwrap().unwrap().kv.unwrap().value,
        "secret"
    );
}

#[tokio::test]
async fn an_unrelated_auth_change_interrupts_no_observer_and_no_lock_waiter() {
    // Longer than the names in the load statistics.
    const NAME: &str = "a-user-whose-name-is-as-long-as-the-common-name-in-a-certificate";
    let server = server_with_signed_tokens().await;
    let root = client_of(&server, "root").await;
    root.call_method::<_, AuthUserAddResponse>("etcdserverpb.Auth/UserAdd", add_user(NAME))
        .await
        .unwrap();
    apply_as_root(
        &server,
        internal!(auth_user_grant_role = grant(NAME, "root")),
    );
    let client = client_of(&server, NAME).await;
    client.grant(1, 100).await.unwrap();
    client.put("l/0", "first").await.unwrap();
    let request = stream::iter([LeaderRequest { name: "l".into() }]);
    let leaders = client.open_stream("v3electionpb.Election/Observe", request);
    let mut leaders: Streaming<LeaderResponse> = leaders.await.unwrap();
    assert_eq!(
        leaders.message().await.unwrap().unwrap().kv.unwrap().key,
        "l/0"
    );
    let waiter = client.wait_for_lock("l", 1).await;
    apply_as_root(
        &server,
        internal!(
            auth_role_add = AuthRoleAddRequest {
                name: "other".into()
            }
        ),
    );
    apply_as_root(
        &server,
        internal!(delete_range = request::delete("l/0", "")),
    );
    assert_eq!(waiter.await.unwrap().unwrap().key, "l/1");
    assert_eq!(
        leaders.message().await.unwrap().unwrap().kv.unwrap().key,
        "l/1"
    );
}

#[tokio::test]
async fn a_user_watches_only_keys_it_may_read() {
    let server = Server::with_users("simple").await;
    let token = server.log_in("u", "u").await.unwrap().token.unwrap();
    let client = server.client().await.with_metadata("token", &token);
    let mut watcher = WatchClient::open(&client).await;
    assert!(!watcher.create(watch("r", "s")).await.canceled);
    for (key, range_end) in [("w", ""), ("r", "t"), ("r", "\0")] {
        assert_eq!(
            watcher.create(watch(key, range_end)).await.cancel_reason,
            "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
        );
    }
}

/// Turns auth on; root is the only user.
fn enable_auth(server: &Server) {
    let root = || "root".into();
    let requests = [
        internal!(
            auth_user_add = AuthUserAddRequest {
                name: root(),
                options: Some(UserAddOptions { no_password: true }),
                ..Default::default()
            }
        ),
        internal!(auth_role_add = AuthRoleAddRequest { name: root() }),
        internal!(auth_user_grant_role = request::grant_role("root", "root")),
        internal!(auth_enable = AuthEnableRequest {}),
    ];
    for request in requests {
        server.member.apply(request).unwrap();
    }
}

#[tokio::test]
async fn shutdown_sends_a_progress_notification_to_a_watcher_behind_the_compaction() {
    let (server, client) = Server::with_client().await;
    let mut watcher = WatchClient::open(&client).await;
    let idle_watch_id = watcher.create(watch("quiet", "")).await.watch_id;
    watcher.create(watch("busy", "")).await;
    client.put("busy", "1").await.unwrap();
    let revision = watcher.next().await.header.unwrap().revision;
    client.call(request::compaction(revision)).await.unwrap();
    server.stop.cancel();
    let progress = watcher.next().await;
    assert_eq!(
        (progress.watch_id, progress.events.len()),
        (idle_watch_id, 0)
    );
    assert_eq!(progress.header.unwrap().revision, revision);
    let status = watcher.message().await.unwrap_err();
    assert!(super::is_shutdown_status(&status), "{status:?}");
    server.stop().await;
}
