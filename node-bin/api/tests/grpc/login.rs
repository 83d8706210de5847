//! Tests of login and of the lifetime of tokens.

use std::{sync::atomic::Ordering::SeqCst, time::SystemTime};

use futures_util::FutureExt;
use kvstore::{
    ApplyError::{AuthFailed, AuthOldRevision, InvalidAuthToken},
    pb::{
        authpb::{UserAddOptions, permission::Type},
        etcdserverpb::*,
    },
};
use node_api::grpc::error::ServerError;
use node_auth::{Tokens, jwt::Claims};
use node_member_core::backend::ServerBackend;
use prost::Message;
use testkit::request;

use super::{
    Server,
    auth::{Credentials, add_user, grant_permission, rejected},
};

#[tokio::test]
async fn password_change_user_delete_and_auth_disable_revoke_simple_tokens() {
    let server = Server::with_users("simple").await;
    let root = server.log_in("root", "root").await.unwrap();
    let admin = |method: &'static str, request: Vec<u8>| {
        let server = &server;
        let method = format!("etcdserverpb.Auth/{method}");
        let root = root.clone();
        async move { server.call_raw(&root, &method, request).await.unwrap() }
    };
    let user_credentials = server.log_in("u", "u").await.unwrap();
    let (prefix, index) = user_credentials
        .token
        .as_ref()
        .unwrap()
        .split_once('.')
        .unwrap();
    assert_eq!(
        (prefix.len(), index),
        (16, &*(server.member.applied_index() - 1).to_string())
    );
    admin(
        "RoleGrantPermission",
        grant_permission(Type::Read, "q", "").encode_to_vec(),
    )
    .await;
    assert!(server.get(&user_credentials).await.is_ok());
    let change = AuthUserChangePasswordRequest {
        name: "u".into(),
        password: "new".into(),
        ..Default::default()
    };
    admin("UserChangePassword", change.encode_to_vec()).await;
    assert_eq!(
        server.get(&user_credentials).await,
        rejected(InvalidAuthToken)
    );
    assert_eq!(server.log_in("u", "u").await.err(), Some(AuthFailed.into()));

    let user_credentials = server.log_in("u", "new").await.unwrap();
    assert!(server.get(&user_credentials).await.is_ok());
    admin(
        "UserDelete",
        AuthUserDeleteRequest { name: "u".into() }.encode_to_vec(),
    )
    .await;
    assert_eq!(
        server.get(&user_credentials).await,
        rejected(InvalidAuthToken)
    );

    admin("AuthDisable", vec![]).await;
    // Tokens are not checked while auth is off.
    assert!(server.get(&user_credentials).await.is_ok());
    server
        .call_as(
            &user_credentials,
            "etcdserverpb.Auth/AuthEnable",
            AuthEnableRequest {},
        )
        .await
        .unwrap();
    assert_eq!(server.get(&root).await, rejected(InvalidAuthToken));
    server.stop().await;
}

#[tokio::test]
async fn a_token_with_a_future_index_is_rejected_immediately() {
    let server = Server::with_users("simple").await;
    let reads = server.member.reads.load(SeqCst);
    let client = Credentials {
        token: Some("aaa.99999999".into()),
        common_name: None,
    };
    let put = server.call_as(&client, "etcdserverpb.KV/Put", request::put("w", ""));
    assert_eq!(put.now_or_never(), Some(rejected(InvalidAuthToken)));
    assert_eq!(server.member.reads.load(SeqCst), reads + 1);
    server.stop().await;
}

#[tokio::test]
async fn signed_tokens_are_valid_until_the_auth_revision_changes() {
    let server = server_with_signed_tokens().await;
    let user_credentials = server.log_in("u", "u").await;
    let root = server.log_in("root", "root").await;
    let user_credentials = user_credentials.unwrap();
    let root = root.unwrap();
    let put = |client| server.call_as(client, "etcdserverpb.KV/Put", request::put("w", ""));
    assert!(server.get(&user_credentials).await.is_ok() && put(&user_credentials).await.is_ok());
    let role = AuthRoleAddRequest {
        name: "more".into(),
    };
    server
        .call_as(&root, "etcdserverpb.Auth/RoleAdd", role)
        .await
        .unwrap();
    assert_eq!(
        server.get(&user_credentials).await,
        rejected(AuthOldRevision)
    );
    assert_eq!(put(&user_credentials).await, rejected(AuthOldRevision));
    // These methods need a user or an administrator, but no permission for a key.
    let status = server.call_as(
        &user_credentials,
        "etcdserverpb.Maintenance/Status",
        StatusRequest {},
    );
    assert!(status.await.is_ok());
    let list = server.call_as(&root, "etcdserverpb.Auth/UserList", AuthUserListRequest {});
    assert!(list.await.is_ok());
    assert!(
        server
            .get(&server.log_in("u", "u").await.unwrap())
            .await
            .is_ok()
    );
    server.stop().await;
}

pub(crate) async fn server_with_signed_tokens() -> Server {
    let key = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../member/auth/tests/fixtures/jwt/ec256.pem"
    );
    Server::with_users(&format!("jwt,sign-method=ES256,priv-key={key}")).await
}

#[tokio::test]
async fn a_txn_that_reads_and_writes_is_proposed_at_an_auth_revision_that_was_checked() {
    let server = server_with_signed_tokens().await;
    let Tokens::Jwt(signer) = &*server.member.authentication.tokens else {
        unreachable!()
    };
    let current = server.member.reader().auth().revision();
    for (revision, linearizable_reads) in [(current, 0), (current + 100, 1)] {
        let claims = Claims {
            username: "u".into(),
            revision,
        };
        let client = Credentials {
            token: signer.sign(&claims, SystemTime::now()),
            common_name: None,
        };
        let txn = request::txn([
            request_op::Request::RequestRange(request::get("r")),
            request_op::Request::RequestPut(request::put("w", "")),
        ]);
        let reads_before = server.member.reads.load(SeqCst);
        server
            .call_as(&client, "etcdserverpb.KV/Txn", txn)
            .await
            .unwrap();
        let entry = InternalRaftRequest::decode(server.member.last_entry()).unwrap();
        assert_eq!(entry.header.unwrap().auth_revision, current);
        assert_eq!(
            server.member.reads.load(SeqCst) - reads_before,
            linearizable_reads
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn a_new_password_revokes_only_the_signed_tokens_of_its_user() {
    let server = server_with_signed_tokens().await;
    let root = server.log_in("root", "root").await.unwrap();
    let change_password = |name: &'static str| {
        let request = AuthUserChangePasswordRequest {
            name: name.into(),
            password: "new".into(),
            ..Default::default()
        };
        server.call_as(&root, "etcdserverpb.Auth/UserChangePassword", request)
    };
    // Each of these calls raises the auth revision.
    for name in ["u", "u", "root"] {
        change_password(name).await.unwrap();
    }
    assert_eq!(change_password("root").await, rejected(InvalidAuthToken));
    let list_users =
        |client| server.call_as(client, "etcdserverpb.Auth/UserList", AuthUserListRequest {});
    assert_eq!(list_users(&root).await, rejected(InvalidAuthToken));
    let new_root = server.log_in("root", "new").await.unwrap();
    assert!(list_users(&new_root).await.is_ok());
    server.stop().await;
}

#[tokio::test]
async fn authentication_errors_match_etcd() {
    let server = Server::start().await;
    let error_message =
        |outcome: Result<Credentials, ServerError>| outcome.err().unwrap().to_string();
    let not_enabled = error_message(server.log_in("u", "u").await);
    assert_eq!(not_enabled, "etcdserver: authentication is not enabled");
    server.stop().await;

    let server = Server::with_users("simple").await;
    let root = server.log_in("root", "root").await.unwrap();
    let no_password_user = AuthUserAddRequest {
        options: Some(UserAddOptions { no_password: true }),
        ..request::add_user("cert", "left out")
    };
    server
        .call_as(&root, "etcdserverpb.Auth/UserAdd", no_password_user)
        .await
        .unwrap();
    let auth_failed = "etcdserver: authentication failed, invalid user ID or password";
    for (name, password, text) in [
        ("u", "x", auth_failed),
        ("u", "", auth_failed),
        ("nobody", "x", auth_failed),
        (
            "cert",
            "x",
            "auth: authentication failed, password was given for no password user",
        ),
    ] {
        assert_eq!(
            error_message(server.log_in(name, password).await),
            text,
            "{name}"
        );
    }
    server.stop().await;

    let server = Server::with_users("").await;
    assert_eq!(
        error_message(server.log_in("u", "u").await),
        "auth: invalid auth options"
    );
    server.stop().await;
}

/// Members running 3.4 ignore the hash and would store the hash of an empty password.
#[tokio::test]
async fn plaintext_passwords_are_in_the_raft_log_only_at_cluster_version_3_4() {
    for (version, is_logged) in [(None, false), (Some("3.4.0"), true), (Some("3.6.0"), false)] {
        let server = Server::start().await;
        if let Some(version) = version {
            server.member.set_cluster_version(version);
        }
        server
            .call_as(
                &Credentials::default(),
                "etcdserverpb.Auth/UserAdd",
                add_user("secret"),
            )
            .await
            .unwrap();
        let entry = server.member.last_entry();
        let password = InternalRaftRequest::decode(entry)
            .unwrap()
            .auth_user_add
            .unwrap()
            .password;
        assert_eq!(!password.is_empty(), is_logged, "{version:?}");
        server.stop().await;
    }
}

/// A restore lowers the auth revision, so a token from before it seems to come from a member that is ahead.
#[tokio::test]
async fn a_signed_token_from_a_later_auth_revision_needs_the_current_password() {
    let [ahead, restored] = [
        server_with_signed_tokens().await,
        server_with_signed_tokens().await,
    ];
    let root = ahead.log_in("root", "root").await.unwrap();
    let request = AuthUserChangePasswordRequest {
        name: "root".into(),
        password: "new".into(),
        ..Default::default()
    };
    ahead
        .call_as(&root, "etcdserverpb.Auth/UserChangePassword", request)
        .await
        .unwrap();
    let stale = ahead.log_in("root", "new").await.unwrap();
    let current = restored.log_in("root", "root").await.unwrap();
    let list_users =
        |client| restored.call_as(client, "etcdserverpb.Auth/UserList", AuthUserListRequest {});
    assert_eq!(list_users(&stale).await, rejected(InvalidAuthToken));
    assert!(list_users(&current).await.is_ok());
    ahead.stop().await;
    restored.stop().await;
}
