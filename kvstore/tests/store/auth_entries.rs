//! Tests of users and roles as encoded by etcd members.

use std::sync::Arc;

use bytes::Bytes;
use kvstore::{
    Store,
    backend::{Backend, Bucket, memory::MemoryBackend},
    pb::etcdserverpb::{AuthRoleAddRequest, AuthUserGetRequest, AuthUserGrantRoleRequest},
};
use testkit::internal;

use crate::common::{TestStore, config};

/// Members up to 3.6 accept such names from any client while auth is disabled.
#[test]
fn user_and_role_names_need_not_be_utf8() {
    let backend = Arc::new(MemoryBackend::default());
    let mut test_store = TestStore::with_backend(backend.clone());
    let user = Bytes::from_static(b"\xffu");
    let role = Bytes::from_static(b"r\xc0\x80");
    // An etcd 3.6 member logs a user addition as the header followed by {name, hashed password}.
    let user_add_entry = b"\xa2\x06\x02\x08\x07\xe2\x44\x0e\x0a\x02\xffu\x22\x08JDJhJA==";
    let applied = test_store
        .try_apply_bytes(Bytes::from_static(user_add_entry))
        .unwrap();
    assert!(applied.outcome.is_ok(), "{:?}", applied.outcome);
    test_store.apply_ok(internal!(
        auth_role_add = AuthRoleAddRequest { name: role.clone() }
    ));
    test_store.apply_ok(internal!(
        auth_user_grant_role = AuthUserGrantRoleRequest {
            user: user.clone(),
            role: role.clone(),
        }
    ));
    test_store.apply_ok(internal!(
        auth_user_get = AuthUserGetRequest { name: user.clone() }
    ));
    test_store.store.close().unwrap();

    let row = backend.view().unwrap().get(Bucket::AuthUsers, &user);
    let expected = b"\x0a\x02\xffu\x12\x04$2a$\x1a\x03r\xc0\x80\x22\x00";
    assert_eq!(row.unwrap().unwrap(), expected);
    let reopened = Store::open_on(config(), backend).unwrap();
    let auth = reopened.reader().auth();
    assert_eq!(auth.user(&user).unwrap().roles, [role]);
}
