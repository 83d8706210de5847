//! Random Auth service requests over a small set of users, roles and passwords.

use kvstore::pb::{
    authpb::{Permission, UserAddOptions},
    etcdserverpb::{
        AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
        AuthRoleGetRequest, AuthRoleGrantPermissionRequest, AuthRoleListRequest,
        AuthRoleRevokePermissionRequest, AuthStatusRequest, AuthUserAddRequest,
        AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGetRequest,
        AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest,
    },
};
use rand::{RngExt, rngs::SmallRng, seq::IndexedRandom};

use super::{
    keys::{random_key, random_range_end},
    requests::Rpc,
};

/// The name of the superuser and of its role.
pub const ROOT: &str = "root";
/// All user names.
pub const USERS: [&str; 4] = [ROOT, "ann", "bob", "cid"];
/// All roles but root.
const ROLES: [&str; 4] = ["", "r", "s", "t"];
/// Number of permissions per role when auth is enabled. It must stay below twelve: with more, etcd's order of equal
/// keys is undefined.
const INITIAL_PERMISSIONS: usize = 4;
/// All passwords.
pub const PASSWORDS: [&str; 3] = ["x", "y", ""];

/// A random Auth request. Adds and grants are more frequent than removals, so that users have permissions.
pub fn random_request(rng: &mut SmallRng) -> Rpc {
    let name = random_user(rng).into();
    let role = random_role(rng).into();
    match rng.random_range(0..40) {
        0 => AuthEnableRequest {}.into(),
        1 => AuthDisableRequest {}.into(),
        2 => AuthStatusRequest {}.into(),
        3..8 => {
            let name = random_user(rng);
            user_add(rng, name).into()
        }
        8..10 => AuthUserGetRequest { name }.into(),
        10 => AuthUserListRequest {}.into(),
        11 => AuthUserDeleteRequest { name }.into(),
        12..14 => change_password(rng).into(),
        14..20 => AuthUserGrantRoleRequest { user: name, role }.into(),
        20..22 => AuthUserRevokeRoleRequest { name, role }.into(),
        22..26 => AuthRoleAddRequest { name: role }.into(),
        26..28 => AuthRoleGetRequest { role }.into(),
        28 => AuthRoleListRequest {}.into(),
        29 => AuthRoleDeleteRequest { role }.into(),
        30..38 => {
            let role = self::random_role(rng);
            grant_permission(rng, role).into()
        }
        _ => {
            let key = random_key(rng);
            let range_end = random_range_end(rng);
            AuthRoleRevokePermissionRequest {
                role,
                key,
                range_end,
            }
            .into()
        }
    }
}

/// The requests that set up auth. They recreate the roles, grant one to each user, and grant root its role.
pub fn setup_requests(rng: &mut SmallRng) -> Vec<Rpc> {
    let mut requests: Vec<Rpc> = Vec::new();
    for role in &ROLES[1..] {
        requests.push(
            AuthRoleDeleteRequest {
                role: (*role).into(),
            }
            .into(),
        );
        requests.push(
            AuthRoleAddRequest {
                name: (*role).into(),
            }
            .into(),
        );
        let permissions = (0..INITIAL_PERMISSIONS).map(|_| grant_permission(rng, role));
        requests.extend(permissions.map(Rpc::from));
    }
    requests.push(AuthUserDeleteRequest { name: ROOT.into() }.into());
    for name in USERS {
        requests.push(user_add(rng, name).into());
        let user = name.into();
        let role = random_role(rng).into();
        requests.push(AuthUserGrantRoleRequest { user, role }.into());
    }
    let user = ROOT.into();
    let role = ROOT.into();
    requests.push(AuthUserGrantRoleRequest { user, role }.into());
    requests
}

fn one_of(names: &[&'static str], rng: &mut SmallRng) -> &'static str {
    names.choose(rng).copied().unwrap_or_default()
}

/// A random user name. Occasionally it is the empty name, which no user has.
pub fn random_user(rng: &mut SmallRng) -> &'static str {
    if rng.random_ratio(1, 20) {
        ""
    } else {
        one_of(&USERS, rng)
    }
}

fn random_role(rng: &mut SmallRng) -> &'static str {
    if rng.random_ratio(1, 12) {
        ROOT
    } else {
        one_of(&ROLES, rng)
    }
}

/// A random password.
pub fn random_password(rng: &mut SmallRng) -> &'static str {
    one_of(&PASSWORDS, rng)
}

fn grant_permission(rng: &mut SmallRng, role: &'static str) -> AuthRoleGrantPermissionRequest {
    AuthRoleGrantPermissionRequest {
        name: role.into(),
        perm: (!rng.random_ratio(1, 20)).then(|| Permission {
            perm_type: rng.random_range(0..3),
            key: random_key(rng),
            range_end: random_range_end(rng),
        }),
    }
}

/// A request that adds a user. Root always has a password; otherwise nobody could disable auth.
fn user_add(rng: &mut SmallRng, name: &'static str) -> AuthUserAddRequest {
    AuthUserAddRequest {
        name: name.into(),
        password: random_password(rng).into(),
        options: rng.random::<bool>().then(|| UserAddOptions {
            no_password: name != ROOT && rng.random_ratio(1, 4),
        }),
        ..Default::default()
    }
}

/// Changes a password. Root never gets the empty one, because a user with an empty password cannot log in.
fn change_password(rng: &mut SmallRng) -> AuthUserChangePasswordRequest {
    let name = random_user(rng);
    let mut password = random_password(rng);
    if name == ROOT && password.is_empty() {
        password = PASSWORDS[0];
    }
    AuthUserChangePasswordRequest {
        name: name.into(),
        password: password.into(),
        ..Default::default()
    }
}
