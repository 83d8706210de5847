//! Permissions of all methods while auth is on.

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
    call::Reply,
    caller::{Caller, ClientInfo},
    error::ServerError,
    frames::{PREFIX_BYTES, RequestMessages},
    methods::METHODS,
    metrics::Flow,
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

pub(crate) fn refused(error: ApplyError) -> Outcome {
    Err(ServerError::Apply(error))
}

impl Server {
    /// Calls `package.Service/Method` with an encoded request.
    pub(crate) async fn raw(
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
        let mut caller = Caller::new(connection, metadata.collect()).unwrap();
        let messages = stream::iter([Ok(request.into())]).boxed();
        let mut requests = RequestMessages::Messages(messages);
        let path = format!("/{method}");
        let reply = self.services.call(&path, &mut caller, &mut requests);
        match reply.await? {
            Reply::One(response) => Ok(response.slice(PREFIX_BYTES..)),
            Reply::Stream(_) => panic!("{method} answers with a stream"),
        }
    }

    pub(crate) async fn by(
        &self,
        client: &Credentials,
        method: &str,
        request: impl Message,
    ) -> Outcome {
        self.raw(client, method, request.encode_to_vec()).await
    }

    pub(crate) async fn log_in(
        &self,
        name: &str,
        password: &str,
    ) -> Result<Credentials, ServerError> {
        let request = request::authenticate(name, password);
        let nobody = Credentials::default();
        let response = self.by(&nobody, "etcdserverpb.Auth/Authenticate", request);
        let response = AuthenticateResponse::decode(response.await?).unwrap();
        Ok(Credentials {
            token: Some(String::from_utf8(response.token.to_vec()).unwrap()),
            common_name: None,
        })
    }

    /// Reads a key for which user u has read permission.
    pub(crate) async fn get(&self, client: &Credentials) -> Outcome {
        self.by(client, "etcdserverpb.KV/Range", request::get("r"))
            .await
    }

    /// A server with the users root and u; their passwords are their names. u may read [r, s) and write [w, x).
    pub(crate) async fn with_users(tokens: &str) -> Server {
        let server = Server::issuing(tokens, service_options(), server_options()).await;
        let requests = [
            ("UserAdd", user("root").encode_to_vec()),
            ("UserAdd", user("u").encode_to_vec()),
            (
                "RoleAdd",
                AuthRoleAddRequest { name: "r".into() }.encode_to_vec(),
            ),
            (
                "RoleGrantPermission",
                permit(Type::Read, "r", "s").encode_to_vec(),
            ),
            (
                "RoleGrantPermission",
                permit(Type::Write, "w", "x").encode_to_vec(),
            ),
            ("UserGrantRole", grant("u", "r").encode_to_vec()),
            ("UserGrantRole", grant("root", "root").encode_to_vec()),
            ("AuthEnable", vec![]),
        ];
        for (method, request) in requests {
            let method = format!("etcdserverpb.Auth/{method}");
            let outcome = server.raw(&Credentials::default(), &method, request).await;
            outcome.unwrap_or_else(|error| panic!("{method}: {error}"));
        }
        server
    }
}

pub(crate) fn user(name: &'static str) -> AuthUserAddRequest {
    request::add_user(name, name)
}

pub(crate) fn grant(user: &'static str, role: &'static str) -> AuthUserGrantRoleRequest {
    request::grant_role(user, role)
}

pub(crate) fn permit(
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
    for (path, flow) in METHODS {
        if *flow != Flow::Unary || path.starts_with("/grpc.health.") {
            continue;
        }
        let outcome = server
            .raw(&Credentials::default(), &path[1..], vec![])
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
                assert!(matches!(outcome, Err(ServerError::Other(_))), "{path}");
                continue;
            }
            // Methods that are not implemented.
            _ if matches!(outcome, Err(ServerError::Grpc(..))) => continue,
            _ => UserEmpty,
        };
        assert_eq!(outcome, refused(expected), "{path}");
    }
    server.stop().await;
}

/// Who may call a method.
#[derive(Clone, Copy, PartialEq)]
enum For {
    AnyUser,
    /// User u, for its own keys, name and role.
    User,
    Admin,
}

/// Leases with a key that u may read, a key that u may write, and no keys.
const READABLE: i64 = 1;
const WRITABLE: i64 = 2;
const EMPTY: i64 = 3;

fn matrix() -> Vec<(For, &'static str, Vec<u8>)> {
    use For::{Admin, AnyUser, User};
    let prev_kv = |key| request::with_prev_kv(request::put(key, ""));
    let alarm = |action| AlarmRequest {
        action: action as i32,
        ..Default::default()
    };
    let name = |name: &'static str| AuthUserGetRequest { name: name.into() };
    let role = |role: &'static str| AuthRoleGetRequest { role: role.into() };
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
        User "Auth/UserGet" name("u");
        Admin "Auth/UserGet" name("root");
        Admin "Auth/UserGet" name("nobody");
        User "Auth/RoleGet" role("r");
        Admin "Auth/RoleGet" role("other");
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
async fn permissions_are_those_of_etcd() {
    let server = Server::with_users("simple").await;
    let u = server.log_in("u", "u").await;
    let root = server.log_in("root", "root").await;
    let u = u.unwrap();
    let root = root.unwrap();
    let stranger = Credentials {
        token: Some("abcdefghijklmnop.1".into()),
        common_name: Some("root"),
    };
    for (id, key) in [(READABLE, Some("r")), (WRITABLE, Some("w")), (EMPTY, None)] {
        let grant = LeaseGrantRequest { id, ttl: 1000 };
        let granted = server.by(&root, "etcdserverpb.Lease/LeaseGrant", grant);
        granted.await.unwrap();
        if let Some(key) = key {
            let put = request::leased_put(key, "", id);
            let attached = server.by(&root, "etcdserverpb.KV/Put", put);
            attached.await.unwrap();
        }
    }
    for (who, method, request) in matrix() {
        let context = format!("{method} {request:?}");
        let call = async |client: &Credentials| server.raw(client, method, request.clone()).await;
        let proposed = server.member.status_applied();
        assert_eq!(
            call(&Credentials::default()).await,
            refused(UserEmpty),
            "{context}"
        );
        assert_eq!(
            call(&stranger).await,
            refused(InvalidAuthToken),
            "{context}"
        );
        let by_u = call(&u).await;
        if who == For::Admin {
            assert_eq!(by_u, refused(PermissionDenied), "{context}");
            assert_eq!(server.member.status_applied(), proposed, "{context}");
        } else {
            assert!(by_u.is_ok(), "{context}: {by_u:?}");
        }
        let by_root = call(&root).await;
        for refusal in [UserEmpty, PermissionDenied, InvalidAuthToken] {
            // `UserAdd` refuses an empty user name with the same text.
            if method != "etcdserverpb.Auth/UserAdd" {
                assert_ne!(by_root, refused(refusal), "{context}");
            }
        }
    }
    server.stop().await;
}

#[tokio::test]
async fn from_3_7_on_everybody_may_ask_whether_auth_is_enabled() {
    let server = Server::with_users("simple").await;
    let ask = async || {
        let nobody = Credentials::default();
        let method = "etcdserverpb.Auth/AuthStatus";
        server.raw(&nobody, method, Vec::new()).await
    };
    server.member.set_cluster_version("3.6.0");
    assert_eq!(ask().await, refused(UserEmpty));
    server.member.set_cluster_version("3.7.0");
    let status = AuthStatusResponse::decode(ask().await.unwrap()).unwrap();
    assert!(status.enabled);
    server.stop().await;
}

/// Members of 3.5 do not check permissions at apply while an alarm is active, so the members' data would differ.
#[tokio::test]
async fn a_denied_request_is_not_proposed_while_an_alarm_is_active() {
    let server = Server::with_users("simple").await;
    let u = server.log_in("u", "u").await.unwrap();
    let alarm = request::alarm(alarm_request::AlarmAction::Activate, 1, AlarmType::Nospace);
    let raise = internal!(alarm = alarm);
    server.member.apply(raise).unwrap();
    let applied = server.member.status_applied();
    for (client, method, request, error) in [
        (
            &u,
            "KV/DeleteRange",
            delete("r", false).encode_to_vec(),
            PermissionDenied,
        ),
        (&u, "KV/Put", request::put("w", "").encode_to_vec(), NoSpace),
        (
            &u,
            "Auth/UserAdd",
            user("new").encode_to_vec(),
            PermissionDenied,
        ),
        (
            &Credentials::default(),
            "Auth/UserAdd",
            user("new").encode_to_vec(),
            UserEmpty,
        ),
    ] {
        let outcome = server
            .raw(client, &format!("etcdserverpb.{method}"), request)
            .await;
        assert_eq!(outcome, refused(error), "{method}");
        assert_eq!(server.member.status_applied(), applied, "{method}");
    }
    // Deleting is allowed during the alarm, because it frees space.
    let allowed = server.by(&u, "etcdserverpb.KV/DeleteRange", delete("w", false));
    assert!(allowed.await.is_ok());
    server.stop().await;
}

#[tokio::test]
async fn a_token_takes_precedence_over_a_certificate() {
    let server = Server::with_users("simple").await;
    let named = |common_name| Credentials {
        token: None,
        common_name: Some(common_name),
    };
    assert!(server.get(&named("u")).await.is_ok() && server.get(&named("root")).await.is_ok());
    assert_eq!(server.get(&named("x")).await, refused(PermissionDenied));
    assert_eq!(server.get(&named("")).await, refused(PermissionDenied));
    let both = Credentials {
        common_name: Some("root"),
        ..server.log_in("u", "u").await.unwrap()
    };
    let list = server.by(&both, "etcdserverpb.Auth/UserList", AuthUserListRequest {});
    assert_eq!(list.await, refused(PermissionDenied));
    server.stop().await;
}

#[tokio::test]
async fn auth_headers_have_the_revision_of_the_keys() {
    let server = Server::start().await;
    let added = server
        .by(
            &Credentials::default(),
            "etcdserverpb.Auth/UserAdd",
            user("u"),
        )
        .await;
    let header = AuthUserAddResponse::decode(added.unwrap())
        .unwrap()
        .header
        .unwrap();
    assert_eq!(
        (header.revision, header.raft_term),
        (1, super::backend::TERM)
    );
    server.stop().await;
}
