//! Table-driven tests of the permission checks.

use testkit::request::{self, op, range};

use super::*;

fn put(key: &'static str, lease: i64, prev_kv: bool) -> PutRequest {
    PutRequest {
        key: key.into(),
        lease,
        prev_kv,
        ..Default::default()
    }
}

fn delete(key: &'static str, end: &'static str, prev_kv: bool) -> DeleteRangeRequest {
    DeleteRangeRequest {
        prev_kv,
        ..request::delete(key, end)
    }
}

#[test]
fn each_request_type_requires_the_right_key_permissions() {
    use request_op::Request::*;
    let fixture = Fixture::with_auth_enabled();
    let revision = fixture.auth.revision();
    let txn = |compare: &[&'static str], success: Vec<RequestOp>, failure: Vec<RequestOp>| {
        let compare = compare.iter().map(|key| Compare {
            key: Bytes::from(*key),
            ..Default::default()
        });
        request(|r| {
            r.txn = Some(TxnRequest {
                compare: compare.collect(),
                success,
                failure,
            })
        })
    };
    let nested = |op| {
        RequestTxn(TxnRequest {
            failure: vec![op],
            ..Default::default()
        })
    };
    // User u may write [a, c) and read b. (request, whether u is permitted)
    let cases = [
        (request(|r| r.put = Some(put("a", 0, false))), true),
        (request(|r| r.put = Some(put("a", 0, true))), false),
        (request(|r| r.put = Some(put("b", 0, true))), true),
        (request(|r| r.put = Some(put("c", 0, false))), false),
        (request(|r| r.put = Some(put("a", 7, false))), true),
        (request(|r| r.put = Some(put("a", 8, false))), false),
        (request(|r| r.put = Some(put("a", 9, false))), true),
        (request(|r| r.range = Some(range("b", ""))), true),
        (request(|r| r.range = Some(range("a", ""))), false),
        (request(|r| r.range = Some(range("b", "c"))), false),
        (
            request(|r| r.delete_range = Some(delete("a", "c", false))),
            true,
        ),
        (
            request(|r| r.delete_range = Some(delete("a", "d", false))),
            false,
        ),
        (
            request(|r| r.delete_range = Some(delete("a", "c", true))),
            false,
        ),
        (
            request(|r| r.delete_range = Some(delete("b", "", true))),
            true,
        ),
        (
            request(|r| r.lease_revoke = Some(LeaseRevokeRequest { id: 7 })),
            true,
        ),
        (
            request(|r| r.lease_revoke = Some(LeaseRevokeRequest { id: 8 })),
            false,
        ),
        (txn(&["b"], vec![op(put("a", 0, false))], vec![]), true),
        (txn(&["a"], vec![], vec![]), false),
        (
            txn(&[], vec![op(range("b", ""))], vec![op(range("a", ""))]),
            false,
        ),
        (txn(&[], vec![op(delete("a", "c", true))], vec![]), false),
        (
            txn(&[], vec![op(nested(op(put("a", 0, false))))], vec![]),
            true,
        ),
        (
            txn(&[], vec![op(nested(op(put("x", 0, false))))], vec![]),
            false,
        ),
        (
            txn(&[], vec![op(nested(op(put("a", 8, false))))], vec![]),
            false,
        ),
        (txn(&[], vec![RequestOp { request: None }], vec![]), true),
        // These requests are not checked at apply time.
        (
            request(|r| r.compaction = Some(CompactionRequest::default())),
            true,
        ),
        (
            request(|r| r.lease_grant = Some(LeaseGrantRequest::default())),
            true,
        ),
        (
            request(|r| r.lease_checkpoint = Some(LeaseCheckpointRequest::default())),
            true,
        ),
        (request(|r| r.alarm = Some(AlarmRequest::default())), true),
        (authenticate("u"), true),
    ];
    for (request, permitted) in cases {
        let outcome = fixture.check("u", revision, request.clone());
        let expected = if permitted {
            Ok(())
        } else {
            Err(PermissionDenied)
        };
        assert_eq!(outcome, expected, "{request:?}");
        assert_eq!(fixture.check("root", revision, request), Ok(()));
    }
}

#[test]
fn access_depends_on_user_auth_revision_and_root_role() {
    let mut fixture = Fixture::with_auth_enabled();
    let revision = fixture.auth.revision();
    let write = || request(|r| r.put = Some(put("a", 0, false)));
    let list = || request(|r| r.auth_user_list = Some(AuthUserListRequest {}));
    let user = |name: &str| {
        let name = name.to_owned().into();
        request(|r| r.auth_user_get = Some(AuthUserGetRequest { name }))
    };
    let role = |role: &str| {
        let role = role.to_owned().into();
        request(|r| r.auth_role_get = Some(AuthRoleGetRequest { role }))
    };
    // (name, auth revision, request, expected)
    let cases = [
        ("u", revision, write(), Ok(())),
        ("u", revision + 1, write(), Ok(())),
        ("u", revision - 1, write(), Err(AuthOldRevision)),
        ("u", 0, write(), Err(UserEmpty)),
        ("", revision, write(), Err(PermissionDenied)),
        ("x", revision, write(), Err(PermissionDenied)),
        ("root", revision - 1, write(), Err(AuthOldRevision)),
        // Auth requests ignore the auth revision.
        ("root", 1, list(), Ok(())),
        ("root", 0, list(), Ok(())),
        ("u", revision, list(), Err(PermissionDenied)),
        ("x", revision, list(), Err(UserNotFound)),
        ("", 0, list(), Err(UserEmpty)),
        ("u", revision, user("u"), Ok(())),
        ("u", revision, user("root"), Err(PermissionDenied)),
        ("root", revision, user("u"), Ok(())),
        ("u", revision, role("r"), Ok(())),
        ("u", revision, role("other"), Err(PermissionDenied)),
        ("", 0, role("r"), Err(UserEmpty)),
        ("root", revision, role("other"), Ok(())),
    ];
    for (name, revision, request, expected) in cases {
        assert_eq!(
            fixture.check(name, revision, request.clone()),
            expected,
            "{name} {request:?}"
        );
    }
    let admin_only = [
        enable(),
        disable(),
        user_add("x"),
        user_delete("x"),
        change_password("x", ""),
        grant_role("x", "r"),
        revoke_role("x", "r"),
        role_add("x"),
        role_delete("x"),
        grant_permission("r", "a", "", Type::Read),
        revoke_permission("r", "a", ""),
        list(),
        request(|r| r.auth_role_list = Some(AuthRoleListRequest {})),
        request(|r| r.auth_status = Some(AuthStatusRequest {})),
    ];
    for request in &admin_only {
        assert_eq!(
            fixture.check("u", revision, request.clone()),
            Err(PermissionDenied),
            "{request:?}"
        );
        assert_eq!(fixture.check("root", revision, request.clone()), Ok(()));
    }
    let user = |name, revision| fixture.auth.check_user(&identity(name, revision));
    assert_eq!(user("", 0), Err(UserEmpty));
    // A certificate with an empty common name counts as a user.
    assert_eq!((user("", revision), user("u", 0)), (Ok(()), Ok(())));
    fixture.apply_ok(disable());
    for request in admin_only {
        assert_eq!(fixture.check("", 0, request), Ok(()));
    }
}

#[test]
fn permission_changes_apply_immediately_but_not_to_an_earlier_auth_store_clone() {
    let mut fixture = Fixture::with_auth_enabled();
    let before = fixture.auth.clone();
    let can_read = |auth: &AuthStore| {
        let b = Bytes::from_static(b"b");
        let no_range_end = Bytes::new();
        let user = identity("u", auth.revision());
        auth.check_range(&user, Access::Read, &b, &no_range_end)
            .is_ok()
    };
    assert!(can_read(&fixture.auth));
    fixture.apply_ok(revoke_permission("r", "b", ""));
    assert!(!can_read(&fixture.auth) && can_read(&before));
    fixture.apply_ok(grant_permission("r", "b", "", Type::Read));
    assert!(can_read(&fixture.auth) && can_read(&fixture.reloaded()));
    fixture.apply_ok(revoke_role("u", "r"));
    assert!(!can_read(&fixture.auth));
    fixture.apply_ok(grant_role("u", "r"));
    fixture.apply_ok(role_delete("r"));
    assert!(!can_read(&fixture.auth));
    fixture.apply_ok(user_delete("u"));
    assert!(!can_read(&fixture.auth) && can_read(&before));
}

#[test]
fn lease_access_requires_permission_on_all_attached_keys() {
    let fixture = Fixture::with_auth_enabled();
    let revision = fixture.auth.revision();
    let check = |user: &Identity, access, keys: &[&'static str]| {
        let keys: Vec<Bytes> = keys.iter().map(|key| Bytes::from(*key)).collect();
        fixture.auth.check_keys(user, access, keys.iter())
    };
    let u = identity("u", revision);
    for (access, keys, expected) in [
        (Access::Read, &["b"][..], Ok(())),
        (Access::Read, &["b", "a"], Err(PermissionDenied)),
        (Access::Write, &["a", "b"], Ok(())),
        (Access::Write, &["a", "c"], Err(PermissionDenied)),
        (Access::Write, &[], Ok(())),
    ] {
        assert_eq!(check(&u, access, keys), expected, "{access:?} {keys:?}");
    }
    let stale_user = identity("u", revision - 1);
    assert_eq!(
        check(&stale_user, Access::Read, &["b"]),
        Err(AuthOldRevision)
    );
    let root = identity("root", revision - 1);
    assert_eq!(check(&root, Access::Read, &["x"]), Ok(()));
}
