//! `auth`, `user` and `role`.

use std::io;

use bytes::Bytes;
use kvstore::{
    ApplyError,
    pb::{
        authpb::{Permission, UserAddOptions, permission::Type},
        etcdserverpb::{
            AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
            AuthRoleGetRequest, AuthRoleGrantPermissionRequest, AuthRoleListRequest,
            AuthRoleRevokePermissionRequest, AuthStatusRequest, AuthUserAddRequest,
            AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGetRequest,
            AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest,
        },
    },
};
use node_cli::{
    client::is_status,
    password::{Input, password},
};
use node_client::keys::{OPEN_END, prefix_end};

use super::{
    Arguments, Context, Failure, Outcome,
    options::{Switch, Text},
    print,
};

const ROOT: &str = "root";

pub(crate) async fn enable(cx: Context) -> Outcome {
    match cx.cluster.call(AuthEnableRequest {}).await {
        Err(error) if is_status(&error, ApplyError::RootRoleNotExist) => {
            let [name, user, role] = [ROOT; 3].map(Bytes::from);
            // The role may exist already.
            let _ = cx.cluster.call(AuthRoleAddRequest { name }).await;
            let grant = AuthUserGrantRoleRequest { user, role };
            cx.cluster.call(grant).await?;
            cx.cluster.call(AuthEnableRequest {}).await?
        }
        enabled => enabled?,
    };
    print("Authentication Enabled\n")
}

pub(crate) async fn disable(cx: Context) -> Outcome {
    cx.cluster.call(AuthDisableRequest {}).await?;
    print("Authentication Disabled\n")
}

pub(crate) async fn status(cx: Context) -> Outcome {
    cx.call(AuthStatusRequest {}, |status| {
        let is_on = status.enabled;
        let revision = status.auth_revision;
        format!("Authentication Status: {is_on}\nAuthRevision: {revision}\n")
    })
    .await
}

pub(crate) async fn add_user(cx: Context) -> Outcome {
    let given = cx.given.text(0);
    let no_password = cx.given.is(Switch::NoPassword);
    let option = cx.given.option(Text::NewUserPassword);
    let (name, password) = match given.split_once(':') {
        _ if no_password => (&*given, String::new()),
        _ if !option.is_empty() => (&*given, option.to_owned()),
        Some(("", _)) => return Err(Failure::arguments("empty user name is not allowed")),
        Some((name, password)) => (name, password.to_owned()),
        None => (&*given, new_password(&cx.given, &given)?),
    };
    let request = AuthUserAddRequest {
        name: name.to_owned().into(),
        password: password.into(),
        options: Some(UserAddOptions { no_password }),
        ..AuthUserAddRequest::default()
    };
    let done = format!("User {name} created\n");
    cx.call(request, |_| done).await
}

pub(crate) async fn change_password(cx: Context) -> Outcome {
    let request = AuthUserChangePasswordRequest {
        name: cx.given.word(0),
        password: new_password(&cx.given, &cx.given.text(0))?.into(),
        ..AuthUserChangePasswordRequest::default()
    };
    cx.call(request, |_| "Password updated\n").await
}

/// Prompts for a password twice, or reads it once without prompting.
fn new_password(given: &Arguments, user: &str) -> Outcome<String> {
    if !given.is(Switch::Interactive) {
        let mut line = String::new();
        let read = io::stdin().read_line(&mut line);
        read.map_err(|error| Failure::arguments(error.to_string()))?;
        return Ok(line.split_whitespace().next().unwrap_or_default().into());
    }
    let ask = |prompt: &str| {
        password(prompt, Input::Unused)
            .map_err(|error| Failure::arguments(format!("failed to ask password: {error}")))
    };
    let first = ask(&format!("Password of {user}: "))?;
    if first.is_empty() {
        return Err(Failure::arguments("empty password"));
    }
    match ask(&format!("Type password of {user} again for confirmation: "))? {
        second if second == first => Ok(first),
        _ => Err(Failure::arguments("given passwords are different")),
    }
}

pub(crate) async fn delete_user(cx: Context) -> Outcome {
    let name = cx.given.word(0);
    let text = cx.given.text(0);
    let done = format!("User {text} deleted\n");
    cx.call(AuthUserDeleteRequest { name }, |_| done).await
}

pub(crate) async fn get_user(cx: Context) -> Outcome {
    let name = cx.given.word(0);
    let text = cx.given.text(0);
    let request = AuthUserGetRequest { name };
    if cx.given.is(Switch::Detail) {
        let user = cx.cluster.call(request).await?;
        print(format!("User: {text}\n"))?;
        for role in user.roles {
            print("\n")?;
            print_role(&cx, role).await?;
        }
        return Ok(());
    }
    cx.call(request, |user| {
        let roles = user.roles.iter().map(|role| String::from_utf8_lossy(role));
        let roles: String = roles.map(|role| format!(" {role}")).collect();
        format!("User: {text}\nRoles:{roles}\n")
    })
    .await
}

pub(crate) async fn list_users(cx: Context) -> Outcome {
    cx.call(AuthUserListRequest {}, |found| lines(&found.users))
        .await
}

fn lines(names: &[Bytes]) -> Vec<u8> {
    let lines = names.iter().map(|name| [name, &b"\n"[..]].concat());
    lines.flatten().collect()
}

pub(crate) async fn grant_role(cx: Context) -> Outcome {
    let [user, role] = [0, 1].map(|at| cx.given.text(at));
    let done = format!("Role {role} is granted to user {user}\n");
    let user = cx.given.word(0);
    let role = cx.given.word(1);
    cx.call(AuthUserGrantRoleRequest { user, role }, |_| done)
        .await
}

pub(crate) async fn revoke_role(cx: Context) -> Outcome {
    let [user, role] = [0, 1].map(|at| cx.given.text(at));
    let done = format!("Role {role} is revoked from user {user}\n");
    let name = cx.given.word(0);
    let role = cx.given.word(1);
    cx.call(AuthUserRevokeRoleRequest { name, role }, |_| done)
        .await
}

pub(crate) async fn add_role(cx: Context) -> Outcome {
    let name = cx.given.word(0);
    let text = cx.given.text(0);
    let done = format!("Role {text} created\n");
    cx.call(AuthRoleAddRequest { name }, |_| done).await
}

pub(crate) async fn delete_role(cx: Context) -> Outcome {
    let role = cx.given.word(0);
    let text = cx.given.text(0);
    let done = format!("Role {text} deleted\n");
    cx.call(AuthRoleDeleteRequest { role }, |_| done).await
}

pub(crate) async fn list_roles(cx: Context) -> Outcome {
    cx.call(AuthRoleListRequest {}, |found| lines(&found.roles))
        .await
}

pub(crate) async fn get_role(cx: Context) -> Outcome {
    let role = cx.given.word(0);
    print_role(&cx, role).await
}

async fn print_role(cx: &Context, role: Bytes) -> Outcome {
    let name = String::from_utf8_lossy(&role).into_owned();
    cx.call(AuthRoleGetRequest { role }, |found| {
        let part = |heading: &str, other: Type| {
            let text = format!("KV {heading}:\n");
            if name == ROOT && found.perm.is_empty() {
                return text + "\t[, <open ended>\n";
            }
            let permitted = found.perm.iter().filter(|one| one.perm_type() != other);
            permitted.fold(text, |text, permission| text + &keys(permission))
        };
        let read = part("Read", Type::Write);
        let write = part("Write", Type::Read);
        format!("Role {name}\n{read}{write}")
    })
    .await
}

/// Formats the key range of a permission on one line.
fn keys(permission: &Permission) -> String {
    let [key, end] =
        [&permission.key, &permission.range_end].map(|key| String::from_utf8_lossy(key));
    let range = match &*end {
        "" => return format!("\t{key}\n"),
        "\0" => format!("[{key}, <open ended>"),
        _ => format!("[{key}, {end})"),
    };
    let is_prefix = !key.is_empty() && prefix_end(&permission.key) == permission.range_end;
    match is_prefix {
        true => format!("\t{range} (prefix {key})\n"),
        false => format!("\t{range}\n"),
    }
}

pub(crate) async fn grant_permission(cx: Context) -> Outcome {
    let kind = match &*cx.given.text(1).to_uppercase() {
        "READ" => Type::Read,
        "WRITE" => Type::Write,
        "READWRITE" => Type::Readwrite,
        _ => {
            let text = format!("invalid permission type: {}", cx.given.text(1));
            return Err(Failure::arguments(text));
        }
    };
    let name = cx.given.word(0);
    let text = cx.given.text(0);
    let (key, range_end) = permitted(&cx.given, 2)?;
    let perm = Some(Permission {
        perm_type: kind.into(),
        key,
        range_end,
    });
    let done = format!("Role {text} updated\n");
    cx.call(AuthRoleGrantPermissionRequest { name, perm }, |_| done)
        .await
}

pub(crate) async fn revoke_permission(cx: Context) -> Outcome {
    let role = cx.given.word(0);
    let name = cx.given.text(0);
    let first = cx.given.text(1);
    let (key, range_end) = permitted(&cx.given, 1)?;
    let keys = match &*String::from_utf8_lossy(&range_end) {
        "" => format!("key {first}"),
        "\0" => format!("range [{first}, <open ended>"),
        end => format!("range [{first}, {end})"),
    };
    let request = AuthRoleRevokePermissionRequest {
        role,
        key,
        range_end,
    };
    let done = format!("Permission of {keys} is revoked from role {name}\n");
    cx.call(request, |_| done).await
}

/// Parses the key range of a permission from the arguments starting at index `at`.
fn permitted(given: &Arguments, at: usize) -> Outcome<(Bytes, Bytes)> {
    let prefix = given.is(Switch::Prefix);
    let from_key = given.is(Switch::FromKey);
    let key = given.word(at);
    let end = given.words.get(at + 1);
    let open = Bytes::from(OPEN_END);
    match end {
        _ if prefix && from_key => Err(Failure::arguments(
            "--from-key and --prefix flags are mutually exclusive",
        )),
        // The server does not accept an empty key.
        _ if key.is_empty() && (prefix || from_key) => Ok((open.clone(), open)),
        _ if key.is_empty() => Ok((open, Bytes::new())),
        Some(_) if prefix || from_key => {
            let option = if prefix { "prefix" } else { "from-key" };
            Err(Failure::arguments(format!(
                "unexpected endkey argument with --{option} flag"
            )))
        }
        _ if from_key => Ok((key, open)),
        _ if prefix => Ok((key.clone(), prefix_end(&key))),
        end => Ok((key, end.cloned().unwrap_or_default())),
    }
}
