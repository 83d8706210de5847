//! Random calls of the Auth service, with few users, roles and passwords.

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
use rand::{Rng, rngs::SmallRng, seq::IndexedRandom};

use super::{
    calls::Call,
    keys::{key, range_end},
};

/// The user with all permissions, and its role.
pub const ROOT: &str = "root";
/// All user names.
pub const ALL: [&str; 4] = [ROOT, "ann", "bob", "cid"];
/// All roles but root.
const ROLES: [&str; 4] = ["", "r", "s", "t"];
/// Number of permissions of a role when auth is turned on. It must stay below twelve: with more, the order of equal
/// keys is undefined in Go.
const FIRST_PERMISSIONS: usize = 4;
/// All passwords.
pub const PASSWORDS: [&str; 3] = ["x", "y", ""];

/// A random call of the Auth service. It adds and grants more often than it removes, so that users have permissions.
pub fn call(random: &mut SmallRng) -> Call {
    let name = user(random).into();
    let role = role(random).into();
    match random.random_range(0..40) {
        0 => AuthEnableRequest {}.into(),
        1 => AuthDisableRequest {}.into(),
        2 => AuthStatusRequest {}.into(),
        3..8 => {
            let name = user(random);
            user_add(random, name).into()
        }
        8..10 => AuthUserGetRequest { name }.into(),
        10 => AuthUserListRequest {}.into(),
        11 => AuthUserDeleteRequest { name }.into(),
        12..14 => change_password(random).into(),
        14..20 => AuthUserGrantRoleRequest { user: name, role }.into(),
        20..22 => AuthUserRevokeRoleRequest { name, role }.into(),
        22..26 => AuthRoleAddRequest { name: role }.into(),
        26..28 => AuthRoleGetRequest { role }.into(),
        28 => AuthRoleListRequest {}.into(),
        29 => AuthRoleDeleteRequest { role }.into(),
        30..38 => {
            let role = self::role(random);
            grant_permission(random, role).into()
        }
        _ => {
            let key = key(random);
            let range_end = range_end(random);
            AuthRoleRevokePermissionRequest {
                role,
                key,
                range_end,
            }
            .into()
        }
    }
}

/// The calls that prepare auth. They recreate the roles, give some to each user, and give root its role.
pub fn first_calls(random: &mut SmallRng) -> Vec<Call> {
    let mut calls: Vec<Call> = Vec::new();
    for role in &ROLES[1..] {
        calls.push(
            AuthRoleDeleteRequest {
                role: (*role).into(),
            }
            .into(),
        );
        calls.push(
            AuthRoleAddRequest {
                name: (*role).into(),
            }
            .into(),
        );
        let permissions = (0..FIRST_PERMISSIONS).map(|_| grant_permission(random, role));
        calls.extend(permissions.map(Call::from));
    }
    calls.push(AuthUserDeleteRequest { name: ROOT.into() }.into());
    for name in ALL {
        calls.push(user_add(random, name).into());
        let user = name.into();
        let role = role(random).into();
        calls.push(AuthUserGrantRoleRequest { user, role }.into());
    }
    let user = ROOT.into();
    let role = ROOT.into();
    calls.push(AuthUserGrantRoleRequest { user, role }.into());
    calls
}

fn one_of(names: &[&'static str], random: &mut SmallRng) -> &'static str {
    names.choose(random).copied().unwrap_or_default()
}

/// A random user name, rarely the empty one, which no user has.
pub fn user(random: &mut SmallRng) -> &'static str {
    if random.random_ratio(1, 20) {
        ""
    } else {
        one_of(&ALL, random)
    }
}

fn role(random: &mut SmallRng) -> &'static str {
    if random.random_ratio(1, 12) {
        ROOT
    } else {
        one_of(&ROLES, random)
    }
}

/// A random password.
pub fn password(random: &mut SmallRng) -> &'static str {
    one_of(&PASSWORDS, random)
}

fn grant_permission(random: &mut SmallRng, role: &'static str) -> AuthRoleGrantPermissionRequest {
    AuthRoleGrantPermissionRequest {
        name: role.into(),
        perm: (!random.random_ratio(1, 20)).then(|| Permission {
            perm_type: random.random_range(0..3),
            key: key(random),
            range_end: range_end(random),
        }),
    }
}

/// Adds a user. Root always has a password; otherwise no user could turn auth off.
fn user_add(random: &mut SmallRng, name: &'static str) -> AuthUserAddRequest {
    AuthUserAddRequest {
        name: name.into(),
        password: password(random).into(),
        options: random.random::<bool>().then(|| UserAddOptions {
            no_password: name != ROOT && random.random_ratio(1, 4),
        }),
        ..Default::default()
    }
}

/// Changes a password. Root never gets the empty one, because a user with an empty password cannot log in.
fn change_password(random: &mut SmallRng) -> AuthUserChangePasswordRequest {
    let name = user(random);
    let mut password = password(random);
    if name == ROOT && password.is_empty() {
        password = PASSWORDS[0];
    }
    AuthUserChangePasswordRequest {
        name: name.into(),
        password: password.into(),
        ..Default::default()
    }
}
