//! A client of `grpc-proxy` sees what it sees at a member: with deadlines, with old tokens, and without a quorum.

use std::{convert::Infallible, time::Duration};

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
    proxy_watches::{Plain, of_key, started},
};

fn headers(lines: &[(&str, &str)]) -> HeaderMap {
    let line = |(name, text): &(&str, &str)| (name.parse().unwrap(), text.parse().unwrap());
    HeaderMap::from_iter(lines.iter().map(line))
}

async fn token_of_root(client: &Client) -> String {
    let login = request::authenticate("root", "secret");
    String::from_utf8(client.call(login).await.unwrap().token.into()).unwrap()
}

/// A clone that sends a new token in this header.
pub(crate) async fn as_root(client: &Client, header: &str) -> Client {
    client.with_metadata(headers(&[(header, &token_of_root(client).await)]))
}

/// Makes the tokens of root invalid, as their expiry does.
pub(crate) async fn end_tokens(root: &Client) {
    let change = AuthUserChangePasswordRequest {
        name: "root".into(),
        password: "secret".into(),
        ..Default::default()
    };
    root.call(change).await.unwrap();
    root.get("k").await.unwrap_err();
}

/// A server that refuses each call after the head of the response, as a learner of Go with TLS does.
async fn late_refusals() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let refuse = async |_| {
        let trailers = headers(&[
            ("grpc-status", "9"),
            ("grpc-message", "etcdserver: rpc not supported for learner"),
        ]);
        let frames = stream::iter([Ok::<_, Infallible>(Frame::<Bytes>::trailers(trailers))]);
        Ok::<_, Infallible>(Response::new(StreamBody::new(frames.boxed())))
    };
    tokio::spawn(async move {
        while let Ok((io, _)) = listener.accept().await {
            let server = http2::Builder::new(TokioExecutor::new());
            tokio::spawn(server.serve_connection(TokioIo::new(io), service_fn(refuse)));
        }
    });
    port
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_after_the_head_of_a_response_leads_to_the_next_member() {
    let member = MemberProcess::fresh(&[]);
    let members = [late_refusals().await, member.ports.client];
    // A proxy each, because it stays with the member that has answered.
    let (_one, writer) = started(&members, &[]);
    let (_other, watcher) = started(&members, &[]);
    let writer = writer.with_metadata(headers(&[("grpc-timeout", "30S")]));
    assert_eq!(writer.put("k", "v").await.unwrap(), 2);
    Plain::open(&watcher, of_key(2)).await.expect(2, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_end_at_their_deadline_although_their_client_does_not_cancel_them() {
    let cluster = Cluster::new(1, &[]);
    let members = cluster.start();
    let (_proxy, client) = started(&ports(&members), &[]);
    let within = |timeout| client.with_metadata(headers(&[("grpc-timeout", timeout)]));
    let code = |error| match error {
        Error::Status { code, .. } => code,
        other => panic!("{other:?}"),
    };
    let malformed = within("soon").put("k", "v").await;
    assert_eq!(code(malformed.unwrap_err()), Code::Internal);
    drop(members);
    let put = within("300m").put("k", "late").await;
    assert_eq!(code(put.unwrap_err()), Code::DeadlineExceeded);
    let watch = within("300m").watch_prefix("k").await;
    assert_eq!(code(watch.unwrap_err()), Code::DeadlineExceeded);
    let _member = cluster.restart(0);
    assert_eq!(within("30S").get("k").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_watcher_outlasts_its_token() {
    let member = MemberProcess::fresh(&["--bcrypt-cost=4"]);
    let (_proxy, client) = started(&[member.ports.client], &[]);
    enable_auth(&client).await;
    let old = as_root(&client, "authorization").await;
    let mut fast = Plain::open(&old, of_key(0)).await;
    let mut slow = Plain::open(&old, of_key(0)).await;
    end_tokens(&old).await;
    let root = as_root(&client, "token").await;
    for revision in 2..=17 {
        root.put("k", vec![0; 1 << 20]).await.unwrap();
        fast.expect(revision, revision).await;
    }
    sleep(Duration::from_millis(500)).await;
    slow.expect(2, 17).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_token_is_refused_at_once_in_either_header() {
    let key = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/auth/tests/fixtures/jwt/rsa.pem"
    );
    let tokens = format!("--auth-token=jwt,sign-method=RS256,priv-key={key}");
    let member = MemberProcess::fresh(&["--bcrypt-cost=4", &tokens]);
    let (_proxy, client) = started(&[member.ports.client], &[]);
    enable_auth(&client).await;
    let token = token_of_root(&client).await;
    let old = |header| client.with_metadata(headers(&[(header, &token), ("grpc-timeout", "20S")]));
    let role = AuthRoleAddRequest { name: "new".into() };
    old("token").call(role).await.unwrap();
    for header in ["token", "authorization"] {
        let refused = old(header).put("k", "v").await.unwrap_err().to_string();
        assert_eq!(refused, "etcdserver: revision of auth store is old");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_begin_and_stay_without_a_quorum() {
    let cluster = Cluster::new(2, &["--bcrypt-cost=4"]);
    let mut members = cluster.start();
    let direct = client([members[0].ports.client]);
    let (_proxy, client) = started(&[members[0].ports.client, free_port()], &[]);
    enable_auth(&client).await;
    let old = as_root(&client, "token").await;
    let mut early = Plain::open(&old, of_key(0)).await;
    end_tokens(&old).await;
    let token = token_of_root(&client).await;
    let root = client.with_metadata(headers(&[("token", &token)]));
    let strict = direct.with_metadata(headers(&[("token", &token), ("hasleader", "true")]));
    let mut requires_leader = Plain::open(&strict, request::watch("other", "", 0)).await;
    root.put("k", "1").await.unwrap();
    members.pop();
    let has_leader = || members[0].metric("etcd_server_has_leader") != Some(0.0);
    eventually("without a leader", || !has_leader());
    let mut late = Plain::open(&root, of_key(2)).await;
    late.expect(2, 2).await;
    // The other watches must outlast an outage that is long enough to close this one.
    let closed = requires_leader.next().await.unwrap_err();
    assert_eq!(closed.to_string(), "etcdserver: no leader");
    let _second = cluster.restart(1);
    eventually("with a leader", has_leader);
    root.put("k", "2").await.unwrap();
    early.expect(2, 3).await;
    late.expect(3, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_leaves_a_member_that_is_cut_off() {
    let cluster = Cluster::new(2, &[]);
    let data = tempfile::tempdir().unwrap();
    let mut alone = cluster.start();
    alone.pop();
    // It stands for the majority.
    let well = MemberProcess::alone(data.path(), &[]);
    let (_proxy, proxied) = started(&[alone[0].ports.client, well.ports.client], &[]);
    let mut watch = Plain::open(&proxied, of_key(0)).await;
    client([well.ports.client]).put("k", "v").await.unwrap();
    watch.expect(2, 2).await;
}
