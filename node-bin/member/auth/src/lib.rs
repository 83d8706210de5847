//! Client authentication by token, password or client certificate (mTLS).
//!
//! Users, roles and permissions (RBAC) are replicated state and live in kvstore. This crate holds the tokens that this
//! member accepts and the threads that hash passwords.
//!
//! Invariant: hashing and signing never block the threads that serve sockets.
//!
//! This crate is internal to `node-bin`, and its API may change in any release.

#![forbid(unsafe_code)]

pub mod jwt;
pub mod passwords;
pub mod simple;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use kvstore::SideEffect;
use node_config::AuthToken;

use self::{jwt::JwtTokens, passwords::Passwords, simple::SimpleTokens};

/// A member's token provider and password hasher.
pub struct Authentication {
    /// Issues and checks tokens.
    pub tokens: Arc<Tokens>,
    /// Hashes and verifies passwords.
    pub passwords: Passwords,
}

/// The tokens that a member issues and accepts. All members need the same `--auth-token`.
pub enum Tokens {
    /// Random tokens, stored by every member.
    Simple(SimpleTokens),
    /// Signed tokens.
    Jwt(Box<JwtTokens>),
    /// No tokens; clients are identified by certificate only.
    None,
}

/// `--auth-token` is invalid, or its key files cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("--auth-token: {0}")]
pub struct TokenError(String);

impl Tokens {
    /// Creates the token provider and, for JWT, reads the key files. `ttl` applies to simple tokens.
    pub fn new(kind: &AuthToken, ttl: Duration) -> Result<Tokens, TokenError> {
        Ok(match kind {
            AuthToken::Simple => Tokens::Simple(SimpleTokens::new(ttl, Instant::now())),
            AuthToken::Jwt(options) => {
                let tokens = JwtTokens::from_options(options).map_err(TokenError)?;
                Tokens::Jwt(Box::new(tokens))
            }
            AuthToken::None => Tokens::None,
        })
    }

    /// Adds or revokes tokens after an entry is applied. `side_effect` is the follow-up action that the store requested
    /// for the entry, and is ignored if it does not concern tokens.
    pub fn apply(&self, side_effect: &SideEffect) {
        let Tokens::Simple(tokens) = self else {
            return;
        };
        match side_effect {
            SideEffect::RememberToken { token, username } => {
                tokens.add(token.clone(), username.clone(), Instant::now());
            }
            SideEffect::ForgetTokens(Some(username)) => tokens.revoke(username),
            SideEffect::ForgetTokens(None) => tokens.revoke_all(),
            _ => {}
        }
    }

    /// Revokes all tokens. This is needed after installing a snapshot, because the log entries that the snapshot
    /// replaces may have revoked some tokens.
    pub fn revoke_all(&self) {
        self.apply(&SideEffect::ForgetTokens(None));
    }
}
