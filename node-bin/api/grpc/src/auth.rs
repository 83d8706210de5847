//! The Auth service: users, roles, permissions and login (etcd: v3rpc/auth.go).
//!
//! Changes go through the Raft log, while queries are served as linearizable reads from the local store. Upstream etcd
//! sends queries through the log too. This module does not, because members older than 3.4.45 crash on an `AuthStatus`
//! entry.
//!
//! Invariant: only hashed passwords are written to the Raft log, unless the cluster has 3.4 members, which need the
//! plaintext.

use bytes::Bytes;
use kvstore::{
    Operation, Request, Response,
    auth::Identity,
    pb::etcdserverpb::{
        AuthUserAddRequest, AuthUserAddResponse, AuthUserChangePasswordRequest,
        AuthUserChangePasswordResponse, AuthenticateRequest, AuthenticateResponse,
    },
    version::{MIN_CLUSTER_VERSION, Version},
};
use node_member_core::backend::ServerBackend;

use super::{
    error::{Result, ServerError},
    login::log_in,
    outcome::completed,
    services::Rpc,
};

/// First version that accepts hashed passwords.
const HASHES_SINCE: Version = Version::new(3, 5, 0);
/// The cluster version from which anyone may query whether auth is enabled.
const OPEN_STATUS_SINCE: Version = Version::new(3, 7, 0);

impl<B: ServerBackend> Rpc<'_, B> {
    /// Reads users, roles or the auth status.
    pub async fn read_auth(&self, request: Request) -> Result<Response> {
        self.backend.wait_linearizable().await?;
        let user = self.identify().await?;
        let reader = self.backend.reader();
        let auth = reader.auth();
        let version = reader.cluster_version();
        let is_open = matches!(request, Request::AuthStatus(_))
            && version.is_some_and(|version| version >= OPEN_STATUS_SINCE);
        if !is_open {
            auth.check(&user, &Operation::from(&request), &|_| Vec::new())?;
        }
        match auth.read(&request, reader.revision()) {
            Some(outcome) => Ok(outcome?),
            None => Err(ServerError::Other(
                "etcdserver: not a read of the auth store".into(),
            )),
        }
    }

    /// Checks a user's password and issues a token.
    pub async fn authenticate(&self, request: AuthenticateRequest) -> Result<AuthenticateResponse> {
        let mut response = log_in(self.backend, request).await?;
        self.backend.fill(&mut response.header);
        Ok(response)
    }

    /// Adds a user.
    pub async fn user_add(&self, request: AuthUserAddRequest) -> Result<AuthUserAddResponse> {
        let user = self.require_administrator().await?;
        let has_password = !request.options.unwrap_or_default().no_password;
        let (password, hashed_password) = if has_password {
            self.passwords_for_raft_log(request.password).await?
        } else {
            Default::default()
        };
        let proposal = Request::AuthUserAdd(AuthUserAddRequest {
            password,
            hashed_password,
            ..request
        });
        let response = self.propose_as(user, proposal).await?;
        completed!(self.backend, response, AuthUserAdd)
    }

    /// Changes a user's password. The request may contain a hash instead of the password.
    pub async fn user_change_password(
        &self,
        mut request: AuthUserChangePasswordRequest,
    ) -> Result<AuthUserChangePasswordResponse> {
        let user = self.require_administrator().await?;
        if !request.password.is_empty() {
            (request.password, request.hashed_password) =
                self.passwords_for_raft_log(request.password).await?;
        }
        let proposal = Request::AuthUserChangePassword(request);
        let response = self.propose_as(user, proposal).await?;
        completed!(self.backend, response, AuthUserChangePassword)
    }

    /// Returns the client's identity, or fails if the client is not an administrator. Call this before hashing a
    /// password, so that unauthorized clients cannot trigger expensive hash computations.
    async fn require_administrator(&self) -> Result<Identity> {
        self.authorize(Operation::Administration).await
    }

    /// Returns the plaintext and hashed password to write to the Raft log. The plaintext is empty unless there are 3.4
    /// members, which ignore the hash and would otherwise store an empty password.
    async fn passwords_for_raft_log(&self, password: Bytes) -> Result<(Bytes, Bytes)> {
        let offload = self.backend.offload();
        let passwords = &self.backend.authentication().passwords;
        let hashed = passwords.hash(offload, password.clone()).await?;
        let version = self.backend.reader().cluster_version();
        // A new cluster has version 3.0 until its leader knows the versions of all members.
        let is_3_4 = |version| version > MIN_CLUSTER_VERSION && version < HASHES_SINCE;
        let plaintext = if version.is_some_and(is_3_4) {
            password
        } else {
            Bytes::new()
        };
        Ok((plaintext, hashed))
    }
}
