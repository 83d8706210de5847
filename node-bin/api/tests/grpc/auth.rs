//! Tests of the permissions that each method requires while auth is enabled.

use std::assert_matches;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use kvstore::{
    ApplyError::{self, AuthFailed, InvalidAuthToken, NoSpace, PermissionDenied, UserEmpty},
    pb::{
        authpb::{Permission, permission::Type},
        etcdserverpb::{request_op::Request, *},
    },
};
use node_api::grpc::{
    client_context::{ClientContext, ClientInfo},
    error::ServerError,
    frames::{PREFIX_BYTES, RequestMessages},
    methods::METHODS,
    metrics::RpcType,
    rpc::Reply,
};
use prost::Message;
use testkit::{
    internal,
    request::{self, txn},
};

use super::{Server, server_options, service_options};

/// How a client identifies itself.
#[derive(Clone, Default)]
pub(crate) struct Credentials {
    pub token: Option<String>,
    pub common_name: Option<&'static str>,
}

pub(crate) type Outcome = Result<Bytes, ServerError>;

pub(crate) fn rejected(error: ApplyError) -> Outcome {
    Err(ServerError::Apply(error))
}

impl Server {
    /// Calls `package.Service/Method` with an encoded request.
    pub(crate) async fn call_raw(
        &self,
        client: &Credentials,
        method: &str,
        request: Vec<u8>,
    ) -> Outcome {
        let connection = ClientInfo {
            remote: ([127, 0, 0, 1], 9).into(),
            is_secure: client.common_name.is_some(),
            common_name: client.common_name.map(Into::into),
        };
        let token = client.token.iter();
        let metadata = token.map(|token| {
            (
                http::HeaderName::from_static("token"),
                token.parse().unwrap(),
            )
        });
        let mut context = ClientContext::new(connection, metadata.collect()).unwrap();
        let messages = stream::iter([Ok(request.into())]).boxed();
        let mut requests = RequestMessages::Messages(messages);
        let path = format!("/{method}");
        let reply = self.services.call(&path, &mut context, &mut requests);
        match reply.await? {
            Reply::One(response) => Ok(response.slice(PREFIX_BYTES..)),
            Reply::Stream(_) => panic!("{method} answers with a stream"),
        }
    }

    pub(crate) async fn call_as(
        &self,
        client: &Credentials,
        method: &str,
        request: impl Message,
    ) -> Outcome {
        self.call_raw(client, method, request.encode_to_vec()).await
    }

    pub(crate) async fn log_in(
        &self,
        name: &str,
        password: &str,
    ) -> Result<Credentials, ServerError> {
        let request = request::authenticate(name, password);
        let anonymous = Credentials::default();
        let response = self.call_as(&anonymous, "etcdserverpb.Auth/Authenticate", request);
        let response = AuthenticateResponse::decode(response.await?).unwrap();
        Ok(Credentials {
            token: Some(String::from_utf8(response.token.to_vec()).unwrap()),
            common_name: None,
        })
    }

    /// Reads a key for which user u has read permission.
    pub(crate) async fn get(&self, client: &Credentials) -> Outcome {
        self.call_as(client, "etcdserverpb.KV/Range", request::get("r"))
            .await
    }

    /// Starts a server with the users root and u, whose passwords equal their names. u may read [r, s) and write [w,
    /// x).
    pub(crate) async fn with_users(tokens: &str) -> Server {
        let server = Server::with_auth_token(tokens, service_options(), server_options()).await;
        let requests = [
            ("UserAdd", add_user("root").encode_to_vec()),
            ("UserAdd", add_user("u").encode_to_vec()),
            (
                "RoleAdd",
                AuthRoleAddRequest { name: "r".into() }.encode_to_vec(),
            ),
            (
                "RoleGrantPermission",
                grant_permission(Type::Read, "r", "s").encode_to_vec(),
            ),
            (
                "RoleGrantPermission",
                grant_permission(Type::Write, "w", "x").encode_to_vec(),
            ),
            ("UserGrantRole", grant("u", "r").encode_to_vec()),
            ("UserGrantRole", grant("root", "root").encode_to_vec()),
            ("AuthEnable", vec![]),
        ];
        for (method, request) in requests {
            let method = format!("etcdserverpb.Auth/{method}");
            let outcome = server
                .call_raw(&Credentials::default(), &method, request)
                .await;
            outcome.unwrap_or_else(|error| panic!("{method}: {error}"));
        }
        server
    }
}

pub(crate) fn add_user(name: &'static str) -> AuthUserAddRequest {
    request::add_user(name, name)
}

pub(crate) fn grant(user: &'static str, role: &'static str) -> AuthUserGrantRoleRequest {
    request::grant_role(user, role)
}

pub(crate) fn grant_permission(
    kind: Type,
    key: &'static str,
    end: &'static str,
) -> AuthRoleGrantPermissionRequest {
    AuthRoleGrantPermissionRequest {
        name: "r".into(),
        perm: Some(Permission {
            perm_type: kind as i32,
            key: key.into(),
            range_end: end.into(),
        }),
    }
}

fn delete(key: &'static str, prev_kv: bool) -> DeleteRangeRequest {
    DeleteRangeRequest {
        prev_kv,
        ..request::delete(key, "")
    }
}

#[tokio::test]
async fn almost_every_method_needs_a_user() {
    let server = Server::with_users("simple").await;
    for (path, rpc_type) in METHODS {
        if *rpc_type != RpcType::Unary || path.starts_with("/grpc.health.") {
            continue;
        }
        let outcome = server
            .call_raw(&Credentials::default(), &path[1..], vec![])
            .await;
        let expected = match *path {
            "/etcdserverpb.Auth/Authenticate" => AuthFailed,
            // Any user may read its own entry; the empty user has none.
            "/etcdserverpb.Auth/UserGet" => ApplyError::UserNotFound,
            // An empty transaction needs no permission.
            "/etcdserverpb.KV/Txn" => {
                assert!(outcome.is_ok());
                continue;
            }
            // Requests are validated first.
            "/etcdserverpb.KV/Put" | "/etcdserverpb.KV/Range" | "/etcdserverpb.KV/DeleteRange" => {
                ApplyError::EmptyKey
            }
            "/etcdserverpb.Cluster/MemberAdd" | "/etcdserverpb.Cluster/MemberUpdate" => {
                ApplyError::MemberBadUrls
            }
            // These services return errors without a code.
            "/v3lockpb.Lock/Lock"
            | "/v3electionpb.Election/Campaign"
            | "/v3electionpb.Election/Leader" => {
                assert_eq!(outcome, Err(ServerError::Other(UserEmpty.to_string())));
                continue;
            }
            "/v3lockpb.Lock/Unlock"
            | "/v3electionpb.Election/Proclaim"
            | "/v3electionpb.Election/Resign" => {
                assert_matches!(outcome, Err(ServerError::Other(_)), "{path}");
                continue;
            }
            // Methods that are not implemented.
            _ if matches!(outcome, Err(ServerError::Grpc(..))) => continue,
            _ => UserEmpty,
        };
        assert_eq!(outcome, rejected(expected), "{path}");
    }
    server.stop().await;
}

/// Who may call a method.
#[derive(Clone, Copy, PartialEq)]
enum AllowedFor {
    AnyUser,
    /// User u, for its own keys, name and role.
    User,
    Admin,
}

/// Leases with a key that u may read, a key that u may write, and no keys.
const READABLE: i64 = 1;
const WRITABLE: i64 = 2;
const EMPTY: i64 = 3;

fn permission_matrix() -> Vec<(AllowedFor, &'static str, Vec<u8>)> {
    use AllowedFor::{Admin, AnyUser, User};
    let prev_kv = |key| request::with_prev_kv(request::put(key, ""));
    let alarm = |action| AlarmRequest {
        action: action as i32,
        ..Default::default()
    };
    let user_get = |user_get: &'static str| AuthUserGetRequest {
        name: user_get.into(),
    };
    let role_get = |role_get: &'static str| AuthRoleGetRequest {
        role: role_get.into(),
    };
    let secret_read = txn(vec![
        Request::RequestPut(request::put("w", "")),
        Request::RequestRange(request::get("x")),
    ]);
    macro_rules! rows {
        ($($who:ident $method:literal $request:expr;)*) => {
            vec![$(($who, concat!("etcdserverpb.", $method), $request.encode_to_vec())),*]
        };
    }
    let attach = |key, lease| request::leased_put(key, "", lease);
    let time_to_live = |id, keys| LeaseTimeToLiveRequest { id, keys };
    let revoke = |id| LeaseRevokeRequest { id };
    rows! {
        AnyUser "Lease/LeaseGrant" LeaseGrantRequest::default();
        AnyUser "Lease/LeaseTimeToLive" time_to_live(WRITABLE, false);
        User "Lease/LeaseTimeToLive" time_to_live(READABLE, true);
        Admin "Lease/LeaseTimeToLive" time_to_live(WRITABLE, true);
        Admin "Lease/LeaseLeases" LeaseLeasesRequest::default();
        User "KV/Put" attach("w", WRITABLE);
        Admin "KV/Put" attach("w", READABLE);
        Admin "Lease/LeaseRevoke" revoke(READABLE);
        User "Lease/LeaseRevoke" revoke(EMPTY);
        User "KV/Range" request::get("r");
        Admin "KV/Range" request::get("w");
        User "KV/Put" request::put("w", "");
        Admin "KV/Put" request::put("r", "");
        Admin "KV/Put" prev_kv("w");
        User "KV/DeleteRange" delete("w", false);
        Admin "KV/DeleteRange" delete("w", true);
        User "KV/Txn" txn(vec![Request::RequestRange(request::get("r"))]);
        Admin "KV/Txn" txn(vec![Request::RequestRange(request::get("x"))]);
        Admin "KV/Txn" secret_read;
        Admin "KV/Compact" CompactionRequest::default();
        AnyUser "Cluster/MemberList" MemberListRequest::default();
        Admin "Cluster/MemberRemove" MemberRemoveRequest::default();
        Admin "Cluster/MemberPromote" MemberPromoteRequest::default();
        AnyUser "Maintenance/Status" StatusRequest::default();
        AnyUser "Maintenance/Alarm" alarm(alarm_request::AlarmAction::Get);
        Admin "Maintenance/Alarm" alarm(alarm_request::AlarmAction::Activate);
        Admin "Maintenance/Alarm" alarm(alarm_request::AlarmAction::Deactivate);
        Admin "Maintenance/Hash" HashRequest::default();
        Admin "Maintenance/HashKV" HashKvRequest::default();
        Admin "Maintenance/MoveLeader" MoveLeaderRequest::default();
        User "Auth/UserGet" user_get("u");
        Admin "Auth/UserGet" user_get("root");
        Admin "Auth/UserGet" user_get("nobody");
        User "Auth/RoleGet" role_get("r");
        Admin "Auth/RoleGet" role_get("other");
        Admin "Auth/AuthStatus" AuthStatusRequest::default();
        Admin "Auth/UserList" AuthUserListRequest::default();
        Admin "Auth/RoleList" AuthRoleListRequest::default();
        Admin "Auth/UserAdd" AuthUserAddRequest::default();
        Admin "Auth/UserDelete" AuthUserDeleteRequest::default();
        Admin "Auth/UserChangePassword" AuthUserChangePasswordRequest::default();
        Admin "Auth/UserGrantRole" AuthUserGrantRoleRequest::default();
        Admin "Auth/UserRevokeRole" AuthUserRevokeRoleRequest::default();
        Admin "Auth/RoleAdd" AuthRoleAddRequest::default();
        Admin "Auth/RoleDelete" AuthRoleDeleteRequest::default();
        Admin "Auth/RoleGrantPermission" AuthRoleGrantPermissionRequest::default();
        Admin "Auth/RoleRevokePermission" AuthRoleRevokePermissionRequest::default();
        Admin "Auth/AuthEnable" AuthEnableRequest::default();
    }
}

#[tokio::test]
async fn required_permissions_match_etcd() {
    let server = Server::with_users("simple").await;
    let user = server.log_in("u", "u").await;
    let root = server.log_in("root", "root").await;
    let user = user.unwrap();
    let root = root.unwrap();
    let invalid_token = Credentials {
        token: Some("abcdefghijklmnop.1".into()),
        common_name: Some("root"),
    };
    for (id, key) in [(READABLE, Some("r")), (WRITABLE, Some("w")), (EMPTY, None)] {
        let grant = LeaseGrantRequest { id, ttl: 1000 };
        let grant_rpc = server.call_as(&root, "etcdserverpb.Lease/LeaseGrant", grant);
        grant_rpc.await.unwrap();
        if let Some(key) = key {
            let put = request::leased_put(key, "", id);
            let put_rpc = server.call_as(&root, "etcdserverpb.KV/Put", put);
            put_rpc.await.unwrap();
        }
    }
    for (allowed_for, method, request) in permission_matrix() {
        let context = format!("{method} {request:?}");
        let call =
            async |client: &Credentials| server.call_raw(client, method, request.clone()).await;
        let applied_index = server.member.applied_index();
        assert_eq!(
            call(&Credentials::default()).await,
            rejected(UserEmpty),
            "{context}"
        );
        assert_eq!(
            call(&invalid_token).await,
            rejected(InvalidAuthToken),
            "{context}"
        );
        let user_outcome = call(&user).await;
        if allowed_for == AllowedFor::Admin {
            assert_eq!(user_outcome, rejected(PermissionDenied), "{context}");
            assert_eq!(server.member.applied_index(), applied_index, "{context}");
        } else {
            assert!(user_outcome.is_ok(), "{context}: {user_outcome:?}");
        }
        let root_outcome = call(&root).await;
        for rejection in [UserEmpty, PermissionDenied, InvalidAuthToken] {
            // `UserAdd` rejects an empty user name with the same error message.
            if method != "etcdserverpb.Auth/UserAdd" {
                assert_ne!(root_outcome, rejected(rejection), "{context}");
            }
        }
    }
    server.stop().await;
}

#[tokio::test]
async fn auth_status_needs_no_authentication_since_3_7() {
    let server = Server::with_users("simple").await;
    let auth_status = async || {
        let anonymous = Credentials::default();
        let method = "etcdserverpb.Auth/AuthStatus";
        server.call_raw(&anonymous, method, Vec::new()).await
    };
    server.member.set_cluster_version("3.6.0");
    assert_eq!(auth_status().await, rejected(UserEmpty));
    server.member.set_cluster_version("3.7.0");
    let status = AuthStatusResponse::decode(auth_status().await.unwrap()).unwrap();
    assert!(status.enabled);
    server.stop().await;
}

/// etcd 3.5 members do not check permissions at apply time while an alarm is active, so the members' data would
/// diverge.
#[tokio::test]
async fn a_denied_request_is_not_proposed_while_an_alarm_is_active() {
    let server = Server::with_users("simple").await;
    let user = server.log_in("u", "u").await.unwrap();
    let alarm = request::alarm(alarm_request::AlarmAction::Activate, 1, AlarmType::Nospace);
    let raise_alarm = internal!(alarm = alarm);
    server.member.apply(raise_alarm).unwrap();
    let applied_index = server.member.applied_index();
    for (client, method, request, error) in [
        (
            &user,
            "KV/DeleteRange",
            delete("r", false).encode_to_vec(),
            PermissionDenied,
        ),
        (
            &user,
            "KV/Put",
            request::put("w", "").encode_to_vec(),
            NoSpace,
        ),
        (
            &user,
            "Auth/UserAdd",
            add_user("new").encode_to_vec(),
            PermissionDenied,
        ),
        (
            &Credentials::default(),
            "Auth/UserAdd",
            add_user("new").encode_to_vec(),
            UserEmpty,
        ),
    ] {
        let outcome = server
            .call_raw(client, &format!("etcdserverpb.{method}"), request)
            .await;
        assert_eq!(outcome, rejected(error), "{method}");
        assert_eq!(server.member.applied_index(), applied_index, "{method}");
    }
    // Deleting is allowed during the alarm, because it frees space.
    let allowed_delete = server.call_as(&user, "etcdserverpb.KV/DeleteRange", delete("w", false));
    assert!(allowed_delete.await.is_ok());
    server.stop().await;
}

#[tokio::test]
async fn a_token_takes_precedence_over_a_certificate() {
    let server = Server::with_users("simple").await;
    let with_certificate = |common_name| Credentials {
        token: None,
        common_name: Some(common_name),
    };
    assert!(
        server.get(&with_certificate("u")).await.is_ok()
            && server.get(&with_certificate("root")).await.is_ok()
    );
    assert_eq!(
        server.get(&with_certificate("x")).await,
        rejected(PermissionDenied)
    );
    assert_eq!(
        server.get(&with_certificate("")).await,
        rejected(PermissionDenied)
    );
    let token_and_certificate = Credentials {
        common_name: Some("root"),
        ..server.log_in("u", "u").await.unwrap()
    };
    let list = server.call_as(
        &token_and_certificate,
        "etcdserverpb.Auth/UserList",
        AuthUserListRequest {},
    );
    assert_eq!(list.await, rejected(PermissionDenied));
    server.stop().await;
}

#[tokio::test]
async fn auth_response_headers_carry_the_store_revision() {
    let server = Server::start().await;
    let add_result = server
        .call_as(
            &Credentials::default(),
            "etcdserverpb.Auth/UserAdd",
            add_user("u"),
        )
        .await;
    let header = AuthUserAddResponse::decode(add_result.unwrap())
        .unwrap()
        .header
        .unwrap();
    assert_eq!(
        (header.revision, header.raft_term),
        (1, super::backend::TERM)
    );
    server.stop().await;
}
