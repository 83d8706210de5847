//! Password authentication (etcd: etcdserver/v3_server.go, `Authenticate`).
//!
//! Invariant: the password in an authentication request is never written to the Raft log.

use std::time::SystemTime;

use bytes::Bytes;
use kvstore::{
    ApplyError, Request, Response,
    auth::{Identity, has_no_password},
    pb::{
        authpb::User,
        etcdserverpb::{AuthenticateRequest, AuthenticateResponse, InternalAuthenticateRequest},
    },
};
use node_auth::{Tokens, simple::SimpleTokens};
use node_member_core::backend::ServerBackend;

use super::{
    error::{Result, ServerError},
    outcome::unexpected_response_error,
};

/// Checks a password and issues a token.
///
/// # Errors
/// Returns `AuthNotEnabled`, `AuthFailed` or `NoPasswordUser`; `TooManyRequests` if too many password checks are
/// queued; or any error from the proposal.
pub(crate) async fn log_in(
    backend: &impl ServerBackend,
    request: AuthenticateRequest,
) -> Result<AuthenticateResponse> {
    backend.wait_linearizable().await?;
    loop {
        let auth = backend.reader().auth();
        if !auth.enabled() {
            return Err(ApplyError::AuthNotEnabled.into());
        }
        let result = check_password(backend, auth.user(&request.name), &request.password).await;
        result.inspect_err(|error| {
            let user = String::from_utf8_lossy(&request.name);
            tracing::warn!(%user, %error, "invalid authentication was requested");
        })?;
        let mut response = propose(backend, request.name.clone()).await?;
        if backend.reader().auth().revision() != auth.revision() {
            tracing::info!("revision when password checked became stale; retrying");
            continue;
        }
        if let Tokens::Jwt(_) = &*backend.authentication().tokens
            && let Some(user) = auth.user(&request.name)
        {
            response.token = sign(backend, user.clone(), auth.revision()).await?;
        }
        return Ok(response);
    }
}

async fn check_password(
    backend: &impl ServerBackend,
    user: Option<&User>,
    password: &Bytes,
) -> Result<()> {
    let user = user.ok_or(ApplyError::AuthFailed)?;
    if has_no_password(user) {
        return Err(ApplyError::NoPasswordUser.into());
    }
    let passwords = &backend.authentication().passwords;
    let stored_hash = user.password.clone();
    let matches = passwords.matches(backend.offload(), stored_hash, password.clone());
    if matches.await? {
        Ok(())
    } else {
        Err(ApplyError::AuthFailed.into())
    }
}

/// Proposes the authentication to Raft. JWT tokens do not need a proposal, but etcd makes one for them too.
async fn propose(backend: &impl ServerBackend, name: Bytes) -> Result<AuthenticateResponse> {
    let reject = |message: &str| Err(ServerError::Other(message.into()));
    let simple_token = match &*backend.authentication().tokens {
        Tokens::Simple(_) => SimpleTokens::prefix(),
        Tokens::Jwt(tokens) if tokens.can_sign() => Bytes::new(),
        Tokens::Jwt(_) => return reject("auth: token signing attempted with verify-only key"),
        Tokens::None => return reject("auth: invalid auth options"),
    };
    let login = InternalAuthenticateRequest {
        name,
        simple_token,
        ..Default::default()
    };
    let proposal = Request::Authenticate(login);
    match backend.propose_as(Identity::default(), proposal).await? {
        Response::Authenticate(response) => Ok(response),
        _ => Err(unexpected_response_error("Authenticate")),
    }
}

/// Signs a token on an offload thread, because signing with a large RSA key takes milliseconds.
async fn sign(backend: &impl ServerBackend, user: User, revision: u64) -> Result<Bytes> {
    let tokens = backend.authentication().tokens.clone();
    let sign_task = backend.offload().compute(move || match &*tokens {
        Tokens::Jwt(tokens) => tokens.sign_login(&user, revision, SystemTime::now()),
        Tokens::Simple(_) | Tokens::None => None,
    });
    let token = sign_task.await?.map(Bytes::from);
    token.ok_or_else(|| ServerError::Other("auth: signing a token failed".into()))
}
