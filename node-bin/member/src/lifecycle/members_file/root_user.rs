//! `--initial-root-password-file`: enables authentication before a new cluster serves its first client.
//!
//! A cluster is new for as long as no member has published its client URLs, and members publish only after this setup.
//! That makes the setup resumable by any leader, and ensures that it never runs again, even after `auth disable`.

use std::path::Path;

use bytes::Bytes;
use kvstore::{
    Request, Response,
    auth::{AuthStore, Identity},
    pb::etcdserverpb::{
        AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
        AuthUserListRequest,
    },
};

use crate::{
    backend::ServerBackend,
    error::MemberError,
    lifecycle::{list::read_file, view::has_started},
    server::RunningMember,
};

const ROOT: Bytes = Bytes::from_static(b"root");
/// The longest password that bcrypt supports.
const PASSWORD_BYTES_MAX: usize = 72;
const FILE_BYTES_MAX: u64 = 4096;

pub(super) async fn read_password(path: &Path) -> Result<Bytes, String> {
    let unusable = |reason: &str| {
        let path = path.display();
        format!("cannot use --initial-root-password-file {path}: {reason}")
    };
    let bytes = read_file(path, FILE_BYTES_MAX).await;
    let bytes = bytes.map_err(|error| unusable(&error.to_string()))?;
    let text = str::from_utf8(&bytes).map_err(|_| unusable("it is not UTF-8 text"))?;
    let password = (text.trim_start_matches('\u{feff}')).trim_end_matches(['\r', '\n']);
    if !(1..=PASSWORD_BYTES_MAX).contains(&password.len()) || password.contains(['\n', '\0']) {
        return Err(unusable("it must contain one line of 1 to 72 bytes"));
    }
    Ok(password.to_owned().into())
}

/// Succeeds once authentication is enabled, or if the flag does not apply to this cluster. Otherwise, returns what the
/// member is waiting for.
pub(super) async fn ensure(
    member: &RunningMember,
    path: &Path,
    is_restored: bool,
) -> Result<(), String> {
    let failed = |error: MemberError| format!("cannot enable authentication yet: {error}");
    let is_new = || !member.reader.members().iter().any(has_started);
    if is_new() {
        let read = member.try_linearizable().await;
        read.map_err(|error| failed(error.into()))?;
    }
    let term = member.node.status().term;
    // Read in this order, because a member publishes only after authentication has been enabled.
    let (is_new, auth) = (is_new(), member.reader.auth());
    if auth.enabled() {
        return Ok(());
    }
    let ignored = |reason: &str| {
        tracing::warn!(
            "authentication is disabled: --initial-root-password-file has no effect, because {reason}; use `etcdctl \
             auth enable`"
        );
        Ok(())
    };
    if !is_new {
        return ignored("the cluster is not new");
    }
    let password = read_password(path).await?;
    if (has_restored_users(member, &auth, &password, is_restored).await).map_err(failed)? {
        return ignored("the restored data already has users");
    }
    if !member.is_leader() {
        return Err("waiting for the leader to enable authentication".into());
    }
    (enable(member, &auth, password, term).await).map_err(failed)
}

/// Whether the store has users other than the `root` that an interrupted setup has left.
async fn has_restored_users(
    member: &RunningMember,
    auth: &AuthStore,
    password: &Bytes,
    is_restored: bool,
) -> Result<bool, MemberError> {
    let users = match auth.read(&Request::AuthUserList(AuthUserListRequest {}), 0) {
        Some(Ok(Response::AuthUserList(list))) => list.users.len(),
        _ => 0,
    };
    let Some(root) = auth.user(ROOT).filter(|_| users == 1) else {
        return Ok(users > 0);
    };
    // In a store that started empty, `root` is from this setup, even if an earlier leader had another password.
    if !is_restored && member.reader.revision() <= 1 {
        return Ok(false);
    }
    let passwords = &member.authentication.passwords;
    let matches = passwords.matches(&member.offload, root.password.clone(), password.clone());
    Ok(!matches.await?)
}

async fn enable(
    member: &RunningMember,
    auth: &AuthStore,
    password: Bytes,
    term: u64,
) -> Result<(), MemberError> {
    let mut steps = Vec::new();
    if auth.user(ROOT).is_none() {
        let passwords = &member.authentication.passwords;
        steps.push(Request::AuthUserAdd(AuthUserAddRequest {
            name: ROOT,
            hashed_password: passwords.hash(&member.offload, password).await?,
            ..AuthUserAddRequest::default()
        }));
    }
    if auth.role(ROOT).is_none() {
        steps.push(Request::AuthRoleAdd(AuthRoleAddRequest { name: ROOT }));
    }
    steps.push(Request::AuthUserGrantRole(AuthUserGrantRoleRequest {
        user: ROOT,
        role: ROOT,
    }));
    steps.push(Request::AuthEnable(AuthEnableRequest {}));
    for step in steps {
        let id = member.request_ids.next();
        let entry = step.encode(&Identity::default().header(id));
        member.submit_in_term(id, entry, term).await?;
    }
    tracing::info!("created the root user and enabled authentication");
    Ok(())
}
