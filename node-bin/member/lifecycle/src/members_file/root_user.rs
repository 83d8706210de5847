//! `--initial-root-password-file`: enables authentication before this member serves its first client.
//!
//! Invariant: a member with this flag starts to serve without authentication only if an administrator has disabled it
//! in this cluster.
//!
//! The setup runs in a cluster that has never had authentication, and in a new one, whose snapshot may have had it. A
//! cluster is new for as long as no member has published its client URLs, and members publish only after this setup.
//! Both conditions hold until the last step, so any member can resume the setup, and it never runs again.

use std::path::Path;

use bytes::Bytes;
use kvstore::{
    Request,
    auth::{AuthStore, Identity},
    pb::etcdserverpb::{
        AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserDeleteRequest,
        AuthUserGrantRoleRequest,
    },
};
use node_member_core::{backend::ServerBackend, error::ServerError, server::RunningMember};

use crate::{list::read_file, view::has_started};

const ROOT: Bytes = Bytes::from_static(b"root");
/// The longest password that bcrypt supports.
const MAX_PASSWORD_BYTES: usize = 72;
const MAX_FILE_BYTES: u64 = 4096;

pub(super) async fn read_password(path: &Path) -> Result<Bytes, String> {
    let unusable = |reason: &str| {
        let path = path.display();
        format!("cannot use --initial-root-password-file {path}: {reason}")
    };
    let bytes = read_file(path, MAX_FILE_BYTES).await;
    let bytes = bytes.map_err(|error| unusable(&error.to_string()))?;
    let (text, _, false) = encoding_rs::UTF_8.decode(&bytes) else {
        return Err(unusable("the file is not UTF-8 text"));
    };
    // Some tools add a second byte order mark, which must not become part of the password.
    let password = text
        .trim_start_matches('\u{feff}')
        .trim_end_matches(['\r', '\n']);
    if !(1..=MAX_PASSWORD_BYTES).contains(&password.len()) || password.contains(['\n', '\0']) {
        return Err(unusable("the file must contain one line of 1 to 72 bytes"));
    }
    Ok(password.to_owned().into())
}

/// Succeeds once authentication is enabled, or if the flag does not apply to this cluster. Otherwise, returns what the
/// member is waiting for. The member must have caught up with a leader.
pub(super) async fn ensure_auth_enabled(member: &RunningMember, path: &Path) -> Result<(), String> {
    let format_error = |error: ServerError| format!("cannot enable authentication yet: {error}");
    let is_new = || !member.reader.members().iter().any(has_started);
    let is_done = || {
        let auth = member.reader.auth();
        auth.enabled() || (auth.was_ever_enabled() && !is_new())
    };
    if is_done() {
        return Ok(());
    }
    let password = read_password(path).await?;
    // In an existing cluster, the leader may not have been restarted with the flag yet.
    if is_new() && !member.is_leader() {
        return Err("waiting for the leader to enable authentication".into());
    }
    // The read waits until the steps of other members have been applied.
    member.wait_linearizable().await.map_err(format_error)?;
    if is_done() {
        return Ok(());
    }
    (enable_auth(member, &member.reader.auth(), password).await).map_err(format_error)
}

async fn enable_auth(
    member: &RunningMember,
    auth: &AuthStore,
    password: Bytes,
) -> Result<(), ServerError> {
    if password.trim_ascii().len() < password.len() {
        tracing::warn!(
            "the password in --initial-root-password-file starts or ends with whitespace, which is part of the password"
        );
    }
    let mut steps = Vec::new();
    // An existing `root` may have no password, or one that anybody could set while authentication was disabled.
    if auth.user(ROOT).is_some() {
        tracing::warn!(
            "replacing the existing root user with one that has the password in --initial-root-password-file"
        );
        steps.push(Request::AuthUserDelete(AuthUserDeleteRequest {
            name: ROOT,
        }));
    }
    let passwords = &member.authentication.passwords;
    steps.push(Request::AuthUserAdd(AuthUserAddRequest {
        name: ROOT,
        hashed_password: passwords.hash(&member.offload, password).await?,
        ..AuthUserAddRequest::default()
    }));
    if auth.role(ROOT).is_none() {
        steps.push(Request::AuthRoleAdd(AuthRoleAddRequest { name: ROOT }));
    }
    steps.push(Request::AuthUserGrantRole(AuthUserGrantRoleRequest {
        user: ROOT,
        role: ROOT,
    }));
    steps.push(Request::AuthEnable(AuthEnableRequest {}));
    // These steps have no user, so once another member has enabled authentication, they are rejected.
    for step in steps {
        member.propose_as(Identity::default(), step).await?;
    }
    tracing::info!("created the root user and enabled authentication");
    Ok(())
}
