//! The auth rules, tested through log entries and the resulting rows.

mod checks;

use std::assert_matches;

use prost::Message;

use super::*;
use crate::{
    backend::{Backend, memory::MemoryBackend},
    error::ApplyError::{self, *},
    operation::Operation,
    pb::{
        authpb::{Permission, UserAddOptions, permission::Type},
        etcdserverpb::*,
    },
    request::Request,
    response::Response,
};

type Outcome = Result<Response, ApplyError>;

/// A store and the backend that receives its rows.
#[derive(Default)]
struct Fixture {
    auth: AuthStore,
    backend: MemoryBackend,
}

impl Fixture {
    fn new() -> Fixture {
        let mut fixture = Fixture::default();
        let mut batch = Batch::default();
        fixture.auth.ensure_initialised(&mut batch);
        fixture.backend.commit(&batch).unwrap();
        fixture
    }

    /// Two users: root with all permissions, and u with role r, which may write [a, c) and read b.
    fn with_auth_enabled() -> Fixture {
        let mut fixture = Fixture::new();
        for name in ["root", "u"] {
            fixture.apply_ok(user_add(name));
        }
        fixture.apply_ok(grant_role("root", "root"));
        fixture.apply_ok(role_add("r"));
        fixture.apply_ok(grant_permission("r", "a", "c", Type::Write));
        fixture.apply_ok(grant_permission("r", "b", "", Type::Read));
        fixture.apply_ok(grant_role("u", "r"));
        fixture.apply_ok(enable());
        fixture
    }

    fn apply(&mut self, request: InternalRaftRequest) -> Outcome {
        let mut batch = Batch::default();
        let id = request.header.as_ref().map_or(0, |header| header.id);
        let request = Request::new(request).unwrap();
        let outcome = self.auth.apply(9, id, &request, 42, &mut batch);
        if outcome.is_err() {
            assert!(
                batch.is_empty(),
                "a refused request wrote rows: {request:?}"
            );
        }
        self.backend.commit(&batch).unwrap();
        outcome
    }

    fn apply_ok(&mut self, request: InternalRaftRequest) -> Response {
        self.apply(request).unwrap()
    }

    /// The state as loaded from the backend.
    fn reloaded(&self) -> AuthStore {
        AuthStore::load(&*self.backend.view().unwrap()).unwrap()
    }

    fn check(
        &self,
        username: &str,
        revision: u64,
        request: InternalRaftRequest,
    ) -> Result<(), ApplyError> {
        let user = identity(username, revision);
        let request = Request::new(request).unwrap();
        let lease_keys = |lease| match lease {
            7 => vec![Bytes::from_static(b"b")],
            8 => vec![Bytes::from_static(b"b"), Bytes::from_static(b"x")],
            _ => Vec::new(),
        };
        self.auth
            .check(&user, &Operation::from(&request), &lease_keys)
    }
}

fn identity(username: &str, auth_revision: u64) -> Identity {
    Identity {
        username: username.to_owned().into(),
        auth_revision,
    }
}

fn request(fill: impl FnOnce(&mut InternalRaftRequest)) -> InternalRaftRequest {
    let mut request = InternalRaftRequest {
        id: 77,
        ..Default::default()
    };
    fill(&mut request);
    request
}

fn user_add(name: &str) -> InternalRaftRequest {
    request(|r| {
        r.auth_user_add = Some(AuthUserAddRequest {
            name: name.to_owned().into(),
            hashed_password: "JDJhJA==".into(),
            ..Default::default()
        })
    })
}

fn user_delete(name: &str) -> InternalRaftRequest {
    let name = name.to_owned().into();
    request(|r| r.auth_user_delete = Some(AuthUserDeleteRequest { name }))
}

fn role_add(name: &str) -> InternalRaftRequest {
    let name = name.to_owned().into();
    request(|r| r.auth_role_add = Some(AuthRoleAddRequest { name }))
}

fn role_delete(role: &str) -> InternalRaftRequest {
    let role = role.to_owned().into();
    request(|r| r.auth_role_delete = Some(AuthRoleDeleteRequest { role }))
}

fn grant_role(user: &str, role: &str) -> InternalRaftRequest {
    let user = user.to_owned().into();
    let role = role.to_owned().into();
    request(|r| r.auth_user_grant_role = Some(AuthUserGrantRoleRequest { user, role }))
}

fn revoke_role(name: &str, role: &str) -> InternalRaftRequest {
    let name = name.to_owned().into();
    let role = role.to_owned().into();
    request(|r| r.auth_user_revoke_role = Some(AuthUserRevokeRoleRequest { name, role }))
}

fn grant_permission(
    role: &str,
    key: &'static str,
    end: &'static str,
    kind: Type,
) -> InternalRaftRequest {
    let perm = Permission {
        perm_type: kind as i32,
        key: key.into(),
        range_end: end.into(),
    };
    request(|r| {
        r.auth_role_grant_permission = Some(AuthRoleGrantPermissionRequest {
            name: role.to_owned().into(),
            perm: Some(perm),
        })
    })
}

fn revoke_permission(role: &str, key: &'static str, end: &'static str) -> InternalRaftRequest {
    request(|r| {
        r.auth_role_revoke_permission = Some(AuthRoleRevokePermissionRequest {
            role: role.to_owned().into(),
            key: key.into(),
            range_end: end.into(),
        })
    })
}

fn enable() -> InternalRaftRequest {
    request(|r| r.auth_enable = Some(AuthEnableRequest {}))
}

fn disable() -> InternalRaftRequest {
    request(|r| r.auth_disable = Some(AuthDisableRequest {}))
}

fn change_password(name: &str, hashed: &str) -> InternalRaftRequest {
    request(|r| {
        r.auth_user_change_password = Some(AuthUserChangePasswordRequest {
            name: name.to_owned().into(),
            hashed_password: hashed.to_owned().into(),
            ..Default::default()
        })
    })
}

fn authenticate(name: &str) -> InternalRaftRequest {
    request(|r| {
        r.authenticate = Some(InternalAuthenticateRequest {
            name: name.to_owned().into(),
            simple_token: "abcdefghijklmnop".into(),
            ..Default::default()
        })
    })
}

#[test]
fn auth_revisions_match_etcd() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.auth.revision(), 1);
    for change in [
        user_add("root"),
        user_add("u"),
        role_add("r"),
        grant_permission("r", "a", "", Type::Read),
        grant_role("u", "r"),
        grant_role("root", "root"),
    ] {
        fixture.apply_ok(change);
    }
    assert_eq!(fixture.auth.revision(), 7);
    fixture.apply_ok(enable());
    fixture.apply_ok(enable());
    assert_eq!((fixture.auth.revision(), fixture.auth.enabled()), (7, true));
    fixture.apply_ok(disable());
    fixture.apply_ok(disable());
    assert_eq!(
        (fixture.auth.revision(), fixture.auth.enabled()),
        (8, false)
    );
    let loaded = fixture.reloaded();
    assert_eq!((loaded.revision(), loaded.enabled()), (8, false));
}

#[test]
fn invalid_auth_requests_are_rejected() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.apply(enable()), Err(RootUserNotExist));
    fixture.apply_ok(user_add("root"));
    assert_eq!(fixture.apply(enable()), Err(RootRoleNotExist));
    fixture.apply_ok(grant_role("root", "root"));
    fixture.apply_ok(role_add("root"));
    fixture.apply_ok(role_add("r"));
    let cases = [
        (user_add(""), UserEmpty),
        (user_add("root"), UserExists),
        (user_delete("x"), UserNotFound),
        (change_password("x", ""), UserNotFound),
        (change_password("root", "%%"), NoPasswordUser),
        (grant_role("x", "r"), UserNotFound),
        (grant_role("root", "x"), RoleNotFound),
        (revoke_role("x", "r"), UserNotFound),
        (revoke_role("root", "r"), RoleNotGranted),
        (role_add(""), RoleEmpty),
        (role_add("r"), RoleExists),
        (role_delete("x"), RoleNotFound),
        (grant_permission("x", "a", "", Type::Read), RoleNotFound),
        (
            grant_permission("r", "", "", Type::Read),
            InvalidAuthManagement,
        ),
        (
            grant_permission("r", "b", "a", Type::Read),
            InvalidAuthManagement,
        ),
        (revoke_permission("x", "a", ""), RoleNotFound),
        (revoke_permission("r", "a", ""), PermissionNotGranted),
        (authenticate("root"), AuthNotEnabled),
        (
            request(|r| r.auth_user_get = Some(AuthUserGetRequest { name: "x".into() })),
            UserNotFound,
        ),
        (
            request(|r| r.auth_role_get = Some(AuthRoleGetRequest { role: "x".into() })),
            RoleNotFound,
        ),
        (
            request(|r| {
                let name = "r".into();
                let perm = None;
                r.auth_role_grant_permission = Some(AuthRoleGrantPermissionRequest { name, perm })
            }),
            PermissionNotGiven,
        ),
    ];
    let revision = fixture.auth.revision();
    for (request, error) in cases {
        assert_eq!(fixture.apply(request.clone()), Err(error), "{request:?}");
    }
    fixture.apply_ok(enable());
    for request in [
        user_delete("root"),
        role_delete("root"),
        revoke_role("root", "root"),
    ] {
        assert_eq!(fixture.apply(request), Err(InvalidAuthManagement));
    }
    assert_eq!(fixture.apply(authenticate("x")), Err(AuthFailed));
    assert_eq!(fixture.auth.revision(), revision);
    fixture.apply_ok(disable());
    for request in [
        revoke_role("root", "root"),
        role_delete("root"),
        user_delete("root"),
    ] {
        fixture.apply_ok(request);
    }
}

#[test]
fn auth_rows_match_etcd() {
    let mut fixture = Fixture::new();
    fixture.apply_ok(user_add("u"));
    fixture.apply_ok(role_add("r"));
    fixture.apply_ok(grant_permission("r", "k", "", Type::Readwrite));
    fixture.apply_ok(grant_role("u", "r"));
    let view = fixture.backend.view().unwrap();
    let row = |bucket, key: &str| view.get(bucket, key.as_bytes()).unwrap();
    let user = b"\x0a\x01u\x12\x04$2a$\x1a\x01r\x22\x00";
    assert_eq!(row(Bucket::AuthUsers, "u").as_deref(), Some(&user[..]));
    let role = b"\x0a\x01r\x12\x05\x08\x02\x12\x01k";
    assert_eq!(row(Bucket::AuthRoles, "r").as_deref(), Some(&role[..]));
    assert_eq!(
        row(Bucket::Auth, "authRevision"),
        Some(5u64.to_be_bytes().to_vec())
    );
    assert_eq!(row(Bucket::Auth, "authEnabled"), None);
}

#[test]
fn lists_are_sorted_and_a_repeated_grant_changes_nothing() {
    let mut fixture = Fixture::new();
    for name in ["v", "root", "u"] {
        fixture.apply_ok(user_add(name));
    }
    for name in ["s", "r"] {
        fixture.apply_ok(role_add(name));
        fixture.apply_ok(grant_role("u", name));
    }
    let revision = fixture.auth.revision();
    fixture.apply_ok(grant_role("u", "r"));
    assert_eq!(fixture.auth.revision(), revision);
    let Response::AuthUserGet(user) = fixture.apply_ok(request(|r| {
        r.auth_user_get = Some(AuthUserGetRequest { name: "u".into() })
    })) else {
        panic!("another response")
    };
    assert_eq!(user.roles, ["r", "s"]);
    assert_eq!(user.header.unwrap().revision, 42);
    let Response::AuthUserList(list) =
        fixture.apply_ok(request(|r| r.auth_user_list = Some(AuthUserListRequest {})))
    else {
        panic!("another response")
    };
    assert_eq!(list.users, ["root", "u", "v"]);
    fixture.apply_ok(role_delete("r"));
    assert_eq!(fixture.auth.user("u").unwrap().roles, ["s"]);
    assert_eq!(fixture.reloaded().user("u").unwrap().roles, ["s"]);
}

#[test]
fn permissions_of_a_role_are_sorted_and_replaced() {
    let mut fixture = Fixture::new();
    fixture.apply_ok(role_add("r"));
    fixture.apply_ok(role_add("root"));
    for (key, end) in [("m", ""), ("a", "c"), ("z", "")] {
        fixture.apply_ok(grant_permission("r", key, end, Type::Read));
    }
    fixture.apply_ok(grant_permission("r", "m", "", Type::Write));
    let get = |fixture: &mut Fixture, role: &str| {
        let role = role.to_owned().into();
        match fixture.apply_ok(request(|r| {
            r.auth_role_get = Some(AuthRoleGetRequest { role })
        })) {
            Response::AuthRoleGet(role) => role.perm,
            other => panic!("{other:?}"),
        }
    };
    let permissions = get(&mut fixture, "r");
    let keys: Vec<_> = permissions
        .iter()
        .map(|permission| &permission.key[..])
        .collect();
    assert_eq!(keys, [b"a", b"m", b"z"]);
    assert_eq!(permissions[1].perm_type, Type::Write as i32);
    fixture.apply_ok(revoke_permission("r", "m", ""));
    assert_eq!(get(&mut fixture, "r").len(), 2);
    let root = get(&mut fixture, "root");
    assert_eq!(
        (&root[0].key[..], &root[0].range_end[..]),
        (&b""[..], &b"\0"[..])
    );
}

#[test]
fn users_without_password_cannot_log_in() {
    let mut fixture = Fixture::with_auth_enabled();
    fixture.apply_ok(request(|r| {
        r.auth_user_add = Some(AuthUserAddRequest {
            name: "cert".into(),
            hashed_password: "JDJhJA==".into(),
            options: Some(UserAddOptions { no_password: true }),
            ..Default::default()
        })
    }));
    assert_eq!(fixture.auth.user("cert").unwrap().password, "");
    assert_eq!(fixture.apply(authenticate("cert")), Err(AuthFailed));
    let Response::Authenticate(response) = fixture.apply_ok(authenticate("u")) else {
        panic!("another response")
    };
    assert_eq!(response.token, "abcdefghijklmnop.8");
}

#[test]
fn updating_a_user_without_options_does_not_add_them() {
    let mut fixture = Fixture::new();
    let user = User {
        name: "old".into(),
        password: "x".into(),
        ..Default::default()
    };
    let mut batch = Batch::default();
    batch.put(Bucket::AuthUsers, "old", user.encode_to_vec());
    fixture.backend.commit(&batch).unwrap();
    fixture.auth = fixture.reloaded();
    fixture.apply_ok(role_add("r"));
    fixture.apply_ok(grant_role("old", "r"));
    assert_eq!(fixture.reloaded().user("old").unwrap().options, None);
}

#[test]
fn corrupt_rows_fail_to_load() {
    for (bucket, key) in [
        (Bucket::AuthUsers, "u"),
        (Bucket::AuthRoles, "r"),
        (Bucket::Auth, "authRevision"),
    ] {
        let backend = MemoryBackend::default();
        let mut batch = Batch::default();
        batch.put(bucket, key, vec![0xff; 3]);
        backend.commit(&batch).unwrap();
        let loaded = AuthStore::load(&*backend.view().unwrap());
        assert_matches!(loaded, Err(BackendError::Damaged(_)));
    }
}
