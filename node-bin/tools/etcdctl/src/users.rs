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
    password::{Input, read_password},
};
use node_client::keys::{OPEN_END, prefix_end};

use super::{
    Arguments, Context, Failure, Outcome,
    options::{Switch, Text},
    print,
};

const ROOT: &str = "root";

pub(crate) async fn enable(cx: Context) -> Outcome {
    match cx.client.call(AuthEnableRequest {}).await {
        Err(error) if is_status(&error, ApplyError::RootRoleNotExist) => {
            let [name, user, role] = [ROOT; 3].map(Bytes::from);
            // The role may exist already.
            let _ = cx.client.call(AuthRoleAddRequest { name }).await;
            let grant = AuthUserGrantRoleRequest { user, role };
            cx.client.call(grant).await?;
            cx.client.call(AuthEnableRequest {}).await?
        }
        result => result?,
    };
    print("Authentication Enabled\n")
}

pub(crate) async fn disable(cx: Context) -> Outcome {
    cx.client.call(AuthDisableRequest {}).await?;
    print("Authentication Disabled\n")
}

pub(crate) async fn status(cx: Context) -> Outcome {
    cx.call(AuthStatusRequest {}, |status| {
        let is_enabled = status.enabled;
        let revision = status.auth_revision;
        format!("Authentication Status: {is_enabled}\nAuthRevision: {revision}\n")
    })
    .await
}

pub(crate) async fn add_user(cx: Context) -> Outcome {
    let user_arg = cx.args.positional_text(0);
    let no_password = cx.args.is_set(Switch::NoPassword);
    let password_option = cx.args.option(Text::NewUserPassword);
    let (name, password) = match user_arg.split_once(':') {
        _ if no_password => (&*user_arg, String::new()),
        _ if !password_option.is_empty() => (&*user_arg, password_option.to_owned()),
        Some(("", _)) => return Err(Failure::arguments("empty user name is not allowed")),
        Some((name, password)) => (name, password.to_owned()),
        None => (&*user_arg, read_new_password(&cx.args, &user_arg)?),
    };
    let request = AuthUserAddRequest {
        name: name.to_owned().into(),
        password: password.into(),
        options: Some(UserAddOptions { no_password }),
        ..AuthUserAddRequest::default()
    };
    let message = format!("User {name} created\n");
    cx.call(request, |_| message).await
}

pub(crate) async fn change_password(cx: Context) -> Outcome {
    let request = AuthUserChangePasswordRequest {
        name: cx.args.positional(0),
        password: read_new_password(&cx.args, &cx.args.positional_text(0))?.into(),
        ..AuthUserChangePasswordRequest::default()
    };
    cx.call(request, |_| "Password updated\n").await
}

/// Prompts for a password twice, or reads it once without prompting.
fn read_new_password(args: &Arguments, user: &str) -> Outcome<String> {
    if !args.is_set(Switch::Interactive) {
        let mut line = String::new();
        let read = io::stdin().read_line(&mut line);
        read.map_err(|error| Failure::arguments(error.to_string()))?;
        return Ok(line.split_whitespace().next().unwrap_or_default().into());
    }
    let prompt_password = |prompt: &str| {
        read_password(prompt, Input::Unused)
            .map_err(|error| Failure::arguments(format!("failed to ask password: {error}")))
    };
    let first = prompt_password(&format!("Password of {user}: "))?;
    if first.is_empty() {
        return Err(Failure::arguments("empty password"));
    }
    match prompt_password(&format!("Type password of {user} again for confirmation: "))? {
        second if second == first => Ok(first),
        _ => Err(Failure::arguments("given passwords are different")),
    }
}

pub(crate) async fn delete_user(cx: Context) -> Outcome {
    let name = cx.args.positional(0);
    let display_name = cx.args.positional_text(0);
    let message = format!("User {display_name} deleted\n");
    cx.call(AuthUserDeleteRequest { name }, |_| message).await
}

pub(crate) async fn get_user(cx: Context) -> Outcome {
    let name = cx.args.positional(0);
    let display_name = cx.args.positional_text(0);
    let request = AuthUserGetRequest { name };
    if cx.args.is_set(Switch::Detail) {
        let user = cx.client.call(request).await?;
        print(format!("User: {display_name}\n"))?;
        for role in user.roles {
            print("\n")?;
            print_role(&cx, role).await?;
        }
        return Ok(());
    }
    cx.call(request, |user| {
        let roles = user.roles.iter().map(|role| String::from_utf8_lossy(role));
        let roles: String = roles.map(|role| format!(" {role}")).collect();
        format!("User: {display_name}\nRoles:{roles}\n")
    })
    .await
}

pub(crate) async fn list_users(cx: Context) -> Outcome {
    cx.call(AuthUserListRequest {}, |response| {
        join_lines(&response.users)
    })
    .await
}

fn join_lines(names: &[Bytes]) -> Vec<u8> {
    let lines = names.iter().map(|name| [name, &b"\n"[..]].concat());
    lines.flatten().collect()
}

pub(crate) async fn grant_role(cx: Context) -> Outcome {
    let [user, role] = [0, 1].map(|index| cx.args.positional_text(index));
    let message = format!("Role {role} is granted to user {user}\n");
    let user = cx.args.positional(0);
    let role = cx.args.positional(1);
    cx.call(AuthUserGrantRoleRequest { user, role }, |_| message)
        .await
}

pub(crate) async fn revoke_role(cx: Context) -> Outcome {
    let [user, role] = [0, 1].map(|index| cx.args.positional_text(index));
    let message = format!("Role {role} is revoked from user {user}\n");
    let name = cx.args.positional(0);
    let role = cx.args.positional(1);
    cx.call(AuthUserRevokeRoleRequest { name, role }, |_| message)
        .await
}

pub(crate) async fn add_role(cx: Context) -> Outcome {
    let name = cx.args.positional(0);
    let display_name = cx.args.positional_text(0);
    let message = format!("Role {display_name} created\n");
    cx.call(AuthRoleAddRequest { name }, |_| message).await
}

pub(crate) async fn delete_role(cx: Context) -> Outcome {
    let role = cx.args.positional(0);
    let display_name = cx.args.positional_text(0);
    let message = format!("Role {display_name} deleted\n");
    cx.call(AuthRoleDeleteRequest { role }, |_| message).await
}

pub(crate) async fn list_roles(cx: Context) -> Outcome {
    cx.call(AuthRoleListRequest {}, |response| {
        join_lines(&response.roles)
    })
    .await
}

pub(crate) async fn get_role(cx: Context) -> Outcome {
    let role = cx.args.positional(0);
    print_role(&cx, role).await
}

async fn print_role(cx: &Context, role: Bytes) -> Outcome {
    let name = String::from_utf8_lossy(&role).into_owned();
    cx.call(AuthRoleGetRequest { role }, |response| {
        let section = |heading: &str, excluded_type: Type| {
            let text = format!("KV {heading}:\n");
            if name == ROOT && response.perm.is_empty() {
                return text + "\t[, <open ended>\n";
            }
            let permitted = response
                .perm
                .iter()
                .filter(|permission| permission.perm_type() != excluded_type);
            permitted.fold(text, |text, permission| {
                text + &format_key_range(permission)
            })
        };
        let read = section("Read", Type::Write);
        let write = section("Write", Type::Read);
        format!("Role {name}\n{read}{write}")
    })
    .await
}

/// Formats the key range of a permission on one line.
fn format_key_range(permission: &Permission) -> String {
    let [key, end] =
        [&permission.key, &permission.range_end].map(|key| String::from_utf8_lossy(key));
    let range = match &*end {
        "" => return format!("\t{key}\n"),
        "\0" => format!("[{key}, <open ended>"),
        _ => format!("[{key}, {end})"),
    };
    let is_prefix = !key.is_empty() && prefix_end(&permission.key) == permission.range_end;
    if is_prefix {
        format!("\t{range} (prefix {key})\n")
    } else {
        format!("\t{range}\n")
    }
}

pub(crate) async fn grant_permission(cx: Context) -> Outcome {
    let kind = match &*cx.args.positional_text(1).to_uppercase() {
        "READ" => Type::Read,
        "WRITE" => Type::Write,
        "READWRITE" => Type::Readwrite,
        _ => {
            let message = format!("invalid permission type: {}", cx.args.positional_text(1));
            return Err(Failure::arguments(message));
        }
    };
    let name = cx.args.positional(0);
    let display_name = cx.args.positional_text(0);
    let (key, range_end) = parse_key_range(&cx.args, 2)?;
    let perm = Some(Permission {
        perm_type: kind.into(),
        key,
        range_end,
    });
    let message = format!("Role {display_name} updated\n");
    cx.call(AuthRoleGrantPermissionRequest { name, perm }, |_| message)
        .await
}

pub(crate) async fn revoke_permission(cx: Context) -> Outcome {
    let role = cx.args.positional(0);
    let name = cx.args.positional_text(0);
    let start_key = cx.args.positional_text(1);
    let (key, range_end) = parse_key_range(&cx.args, 1)?;
    let keys = match &*String::from_utf8_lossy(&range_end) {
        "" => format!("key {start_key}"),
        "\0" => format!("range [{start_key}, <open ended>"),
        end => format!("range [{start_key}, {end})"),
    };
    let request = AuthRoleRevokePermissionRequest {
        role,
        key,
        range_end,
    };
    let message = format!("Permission of {keys} is revoked from role {name}\n");
    cx.call(request, |_| message).await
}

/// Parses the key range of a permission from the arguments, starting at `index`.
fn parse_key_range(args: &Arguments, index: usize) -> Outcome<(Bytes, Bytes)> {
    let prefix = args.is_set(Switch::Prefix);
    let from_key = args.is_set(Switch::FromKey);
    let key = args.positional(index);
    let end = args.positionals.get(index + 1);
    let open_end = Bytes::from(OPEN_END);
    match end {
        _ if prefix && from_key => Err(Failure::arguments(
            "--from-key and --prefix flags are mutually exclusive",
        )),
        // The server does not accept an empty key.
        _ if key.is_empty() && (prefix || from_key) => Ok((open_end.clone(), open_end)),
        _ if key.is_empty() => Ok((open_end, Bytes::new())),
        Some(_) if prefix || from_key => {
            let option = if prefix { "prefix" } else { "from-key" };
            Err(Failure::arguments(format!(
                "unexpected endkey argument with --{option} flag"
            )))
        }
        _ if from_key => Ok((key, open_end)),
        _ if prefix => Ok((key.clone(), prefix_end(&key))),
        end => Ok((key, end.cloned().unwrap_or_default())),
    }
}
