//! Tests that a client of `grpc-proxy` sees the same behaviour as a client of a member: with deadlines, with stale
//! tokens, and without a quorum.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{HeaderMap, Response};
use http_body::Frame;
use http_body_util::StreamBody;
use hyper::{server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kvstore::pb::etcdserverpb::{AuthRoleAddRequest, AuthUserChangePasswordRequest};
use node_client::{Client, Code, Error};
use testkit::{free_port, request};
use tokio::{net::TcpListener, time::sleep};

use crate::{
    client::{client, enable_auth, ports},
    cluster::Cluster,
    member::{MemberProcess, eventually},
    proxy_watches::{RawWatch, start_grpc_proxy, watch_request},
};

fn headers(lines: &[(&str, &str)]) -> HeaderMap {
    let line = |(name, text): &(&str, &str)| (name.parse().unwrap(), text.parse().unwrap());
    HeaderMap::from_iter(lines.iter().map(line))
}

async fn root_token(client: &Client) -> String {
    let login = request::authenticate("root", "secret");
    String::from_utf8(client.call(login).await.unwrap().token.into()).unwrap()
}

/// A clone of the client that sends a new root token in this header.
pub(crate) async fn as_root(client: &Client, header: &str) -> Client {
    client.with_metadata(headers(&[(header, &root_token(client).await)]))
}

/// Invalidates the tokens of root, as if they had expired.
pub(crate) async fn invalidate_tokens(root: &Client) {
    let change = AuthUserChangePasswordRequest {
        name: "root".into(),
        password: "secret".into(),
        ..Default::default()
    };
    root.call(change).await.unwrap();
    root.get("k").await.unwrap_err();
}

/// Starts a server that rejects each request after sending the response headers, as an etcd learner with TLS does.
async fn spawn_late_rejecting_server() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let reject = async |_| {
        let trailers = headers(&[
            ("grpc-status", "9"),
            ("grpc-message", "etcdserver: rpc not supported for learner"),
        ]);
        let frames = stream::iter([Ok::<_, !>(Frame::<Bytes>::trailers(trailers))]);
        Ok::<_, !>(Response::new(StreamBody::new(frames.boxed())))
    };
    tokio::spawn(async move {
        while let Ok((io, _)) = listener.accept().await {
            let server = http2::Builder::new(TokioExecutor::new());
            tokio::spawn(server.serve_connection(TokioIo::new(io), service_fn(reject)));
        }
    });
    port
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejection_after_the_response_headers_fails_over_to_the_next_member() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let members = [spawn_late_rejecting_server().await, member.ports.client];
    // One proxy each, because a proxy sticks to the member that last responded.
    let (_writer_proxy, writer) = start_grpc_proxy(&members, &[]);
    let (_watcher_proxy, watcher) = start_grpc_proxy(&members, &[]);
    let writer = writer.with_metadata(headers(&[("grpc-timeout", "30S")]));
    assert_eq!(writer.put("k", "v").await.unwrap(), 2);
    RawWatch::open(&watcher, watch_request(2))
        .await
        .expect_revisions(2, 2)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_time_out_at_their_deadline_even_if_the_client_does_not_cancel() {
    let cluster = Cluster::new(1, &[]);
    let members = cluster.start();
    let (_proxy, client) = start_grpc_proxy(&ports(&members), &[]);
    let with_timeout = |timeout| client.with_metadata(headers(&[("grpc-timeout", timeout)]));
    let code = |error| match error {
        Error::Status { code, .. } => code,
        other => panic!("{other:?}"),
    };
    let malformed_result = with_timeout("soon").put("k", "v").await;
    assert_eq!(code(malformed_result.unwrap_err()), Code::Internal);
    drop(members);
    let put = with_timeout("300m").put("k", "late").await;
    assert_eq!(code(put.unwrap_err()), Code::DeadlineExceeded);
    let watch = with_timeout("300m").watch_prefix("k").await;
    assert_eq!(code(watch.unwrap_err()), Code::DeadlineExceeded);
    let _member = cluster.restart(0);
    assert_eq!(with_timeout("30S").get("k").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_watcher_keeps_receiving_events_after_its_token_is_invalidated() {
    let member = MemberProcess::start_in_temp_dir(&["--bcrypt-cost=4"]);
    let (_proxy, client) = start_grpc_proxy(&[member.ports.client], &[]);
    enable_auth(&client).await;
    let stale_client = as_root(&client, "authorization").await;
    let mut fast_watch = RawWatch::open(&stale_client, watch_request(0)).await;
    let mut slow_watch = RawWatch::open(&stale_client, watch_request(0)).await;
    invalidate_tokens(&stale_client).await;
    let root = as_root(&client, "token").await;
    for revision in 2..=17 {
        root.put("k", vec![0; 1 << 20]).await.unwrap();
        fast_watch.expect_revisions(revision, revision).await;
    }
    sleep(Duration::from_millis(500)).await;
    slow_watch.expect_revisions(2, 17).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_token_is_rejected_immediately_in_either_header() {
    let key = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/member/auth/tests/fixtures/jwt/rsa.pem"
    );
    let token_flag = format!("--auth-token=jwt,sign-method=RS256,priv-key={key}");
    let member = MemberProcess::start_in_temp_dir(&["--bcrypt-cost=4", &token_flag]);
    let (_proxy, client) = start_grpc_proxy(&[member.ports.client], &[]);
    enable_auth(&client).await;
    let token = root_token(&client).await;
    let stale_client =
        |header| client.with_metadata(headers(&[(header, &token), ("grpc-timeout", "20S")]));
    let role = AuthRoleAddRequest { name: "new".into() };
    stale_client("token").call(role).await.unwrap();
    for header in ["token", "authorization"] {
        let error = stale_client(header)
            .put("k", "v")
            .await
            .unwrap_err()
            .to_string();
        assert_eq!(error, "etcdserver: revision of auth store is old");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_start_and_stay_open_without_a_quorum() {
    let cluster = Cluster::new(2, &["--bcrypt-cost=4"]);
    let mut members = cluster.start();
    let direct_client = client([members[0].ports.client]);
    let (_proxy, client) = start_grpc_proxy(&[members[0].ports.client, free_port()], &[]);
    enable_auth(&client).await;
    let stale_client = as_root(&client, "token").await;
    let mut early_watch = RawWatch::open(&stale_client, watch_request(0)).await;
    invalidate_tokens(&stale_client).await;
    let token = root_token(&client).await;
    let root = client.with_metadata(headers(&[("token", &token)]));
    let require_leader_client =
        direct_client.with_metadata(headers(&[("token", &token), ("hasleader", "true")]));
    let mut require_leader_watch =
        RawWatch::open(&require_leader_client, request::watch("other", "", 0)).await;
    root.put("k", "1").await.unwrap();
    members.pop();
    let has_leader = || members[0].metric("etcd_server_has_leader") != Some(0.0);
    eventually("without a leader", || !has_leader());
    let mut late_watch = RawWatch::open(&root, watch_request(2)).await;
    late_watch.expect_revisions(2, 2).await;
    // The other watches must outlast an outage that is long enough to close this one.
    let close_error = require_leader_watch.next().await.unwrap_err();
    assert_eq!(close_error.to_string(), "etcdserver: no leader");
    let _second = cluster.restart(1);
    eventually("with a leader", has_leader);
    root.put("k", "2").await.unwrap();
    early_watch.expect_revisions(2, 3).await;
    late_watch.expect_revisions(3, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_fails_over_from_a_partitioned_member() {
    let cluster = Cluster::new(2, &[]);
    let data_dir = tempfile::tempdir().unwrap();
    let mut minority = cluster.start();
    minority.pop();
    // This member stands in for the majority.
    let healthy_member = MemberProcess::start_single(data_dir.path(), &[]);
    let (_proxy, proxy_client) = start_grpc_proxy(
        &[minority[0].ports.client, healthy_member.ports.client],
        &[],
    );
    let mut watch = RawWatch::open(&proxy_client, watch_request(0)).await;
    client([healthy_member.ports.client])
        .put("k", "v")
        .await
        .unwrap();
    watch.expect_revisions(2, 2).await;
}
