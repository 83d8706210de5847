//! JSON Web Tokens (JWT, RFC 7519). A member signs them at login, and every member with the key can verify them; they are
//! not stored (etcd: server/auth/jwt.go).
//!
//! Invariant: only tokens signed with the configured method are accepted.

mod keys;

use std::{
    fs,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use aws_lc_rs::digest::{SHA256, digest};
use base64::{
    Engine,
    alphabet::URL_SAFE,
    engine::general_purpose::{GeneralPurpose, NO_PAD},
};
use go_fmt::{quoted, quoted_list};
use kvstore::{auth::AuthStore, pb::authpb::User};
use node_go::duration;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};

use self::keys::{Keys, SigningMethod};

/// Options of `--auth-token=jwt`.
const OPTIONS: [&str; 4] = ["sign-method", "pub-key", "priv-key", "ttl"];

/// The token TTL if the `ttl` option is not set.
const DEFAULT_TTL: Duration = Duration::from_secs(300);

const BASE64: GeneralPurpose =
    GeneralPurpose::new(&URL_SAFE, NO_PAD.with_decode_allow_trailing_bits(true));

/// Signs and verifies tokens.
pub struct JwtTokens {
    method: &'static str,
    keys: Keys,
    ttl: Duration,
}

/// The contents of a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claims {
    /// The user that the token was issued to.
    pub username: String,
    /// The auth revision at login.
    pub revision: u64,
}

/// A digest of the stored hash. It does not help to guess the password, because the hash contains a random salt.
fn password_digest(user: &User) -> String {
    BASE64.encode(&digest(&SHA256, &user.password).as_ref()[..16])
}

#[derive(Deserialize)]
struct JwtHeader {
    alg: String,
}

#[derive(Deserialize)]
struct StoredClaims {
    exp: Option<f64>,
    nbf: Option<f64>,
    /// Identifies the password that was used to log in. Tokens from etcd and other signers do not have this claim.
    password_digest: Option<String>,
    revision: f64,
    username: String,
}

impl StoredClaims {
    /// Whether the user has been deleted or has changed their password since the login.
    fn is_revoked(&self, auth: &AuthStore) -> bool {
        let Some(digest) = &self.password_digest else {
            return false;
        };
        // Members that once ran etcd 3.4 have different hashes for the same password, so compare only after an auth
        // change. A restore may have lowered the revision.
        self.revision as u64 != auth.revision()
            && (auth.user(self.username.as_bytes()))
                .is_none_or(|user| password_digest(user) != *digest)
    }

    fn into_claims(self) -> Claims {
        Claims {
            username: self.username,
            revision: self.revision as u64,
        }
    }
}

impl JwtTokens {
    /// Reads the options of `--auth-token jwt,…` and the key files.
    ///
    /// # Errors
    /// Returns a one-line message if an option or a key file is invalid.
    pub fn from_options(options: &[(String, String)]) -> Result<JwtTokens, String> {
        let option = |name| {
            let candidate = options.iter().find(|(candidate, _)| candidate == name);
            candidate
                .map(|(_, value)| &value[..])
                .filter(|value| !value.is_empty())
        };
        let unknown = options.iter().map(|(name, _)| &name[..]);
        let unknown: Vec<&str> = unknown.filter(|name| !OPTIONS.contains(name)).collect();
        if !unknown.is_empty() {
            tracing::warn!(keys = %quoted_list(&unknown), "unknown JWT options");
        }
        let read_key_file = |name| {
            let read =
                |path: &str| fs::read(path).map_err(|error| format!("{name} {path}: {error}"));
            // An empty file is treated as missing: with an empty secret, anyone could sign tokens.
            let contents = option(name).map(read).transpose()?;
            Ok::<_, String>(contents.filter(|contents| !contents.is_empty()))
        };
        let ttl = match option("ttl") {
            Some(text) => duration::parse(text).ok_or(format!("invalid ttl {}", quoted(text)))?,
            None => DEFAULT_TTL,
        };
        let private = read_key_file("priv-key")?;
        let public = read_key_file("pub-key")?;
        let name = option("sign-method").ok_or("sign-method is missing")?;
        let method = SigningMethod::find(name)
            .ok_or(format!("sign-method {} is not supported", quoted(name)))?;
        let keys = Keys::new(method, private.as_deref(), public.as_deref())
            .map_err(|error| format!("sign-method {name}: {error}"))?;
        Ok(JwtTokens {
            method: method.name,
            keys,
            ttl,
        })
    }

    /// Whether this member can sign tokens. A member that has only the public key can verify tokens, but not sign them.
    pub fn can_sign(&self) -> bool {
        self.keys.can_sign()
    }

    /// Signs a token; `None` without a private key.
    pub fn sign(&self, claims: &Claims, now: SystemTime) -> Option<String> {
        self.encode(claims, None, now)
    }

    /// Like [`sign`](Self::sign), for a user who has just logged in. A new password revokes this token.
    pub fn sign_login(&self, user: &User, revision: u64, now: SystemTime) -> Option<String> {
        let username = String::from_utf8_lossy(&user.name).into_owned();
        self.encode(
            &Claims { username, revision },
            Some(password_digest(user)),
            now,
        )
    }

    fn encode(
        &self,
        claims: &Claims,
        password_digest: Option<String>,
        now: SystemTime,
    ) -> Option<String> {
        // The fields are in alphabetical order, as in etcd's tokens.
        let header = json!({"alg": self.method, "typ": "JWT"});
        let mut payload = json!({
            "exp": unix_seconds(now + self.ttl) as u64,
            "revision": claims.revision,
            "username": claims.username,
        });
        if let Some(digest) = password_digest {
            payload["password_digest"] = digest.into();
        }
        let encode_segment = |json: Value| BASE64.encode(json.to_string());
        let message = format!("{}.{}", encode_segment(header), encode_segment(payload));
        let signature = BASE64.encode(self.keys.sign(message.as_bytes())?);
        Some(format!("{message}.{signature}"))
    }

    /// Verifies a token and returns its claims, or `None` if it is invalid or expired.
    pub fn verify(&self, token: &[u8], now: SystemTime) -> Option<Claims> {
        self.decode(token, now).map(StoredClaims::into_claims)
    }

    /// Like [`verify`](Self::verify), but also returns `None` if the token has been revoked.
    pub fn verify_unrevoked(
        &self,
        token: &[u8],
        now: SystemTime,
        auth: &AuthStore,
    ) -> Option<Claims> {
        let claims = self.decode(token, now)?;
        (!claims.is_revoked(auth)).then(|| claims.into_claims())
    }

    fn decode(&self, token: &[u8], now: SystemTime) -> Option<StoredClaims> {
        let token = std::str::from_utf8(token).ok()?;
        let (message, signature) = token.rsplit_once('.')?;
        let (header, claims) = message.split_once('.')?;
        let header: JwtHeader = decode_segment(header)?;
        let signature = BASE64.decode(signature).ok()?;
        if header.alg != self.method || !self.keys.verify(message.as_bytes(), &signature) {
            return None;
        }
        let claims: StoredClaims = decode_segment(claims)?;
        let now = unix_seconds(now);
        let is_active = claims.nbf.is_none_or(|not_before| not_before <= now);
        let is_expired = claims.exp.is_some_and(|expires_at| expires_at <= now);
        (is_active && !is_expired).then_some(claims)
    }
}

/// Decodes one segment of a token. It must be a JSON object: serde would also accept an array, which etcd rejects.
fn decode_segment<T: DeserializeOwned>(segment: &str) -> Option<T> {
    let json = BASE64.decode(segment).ok()?;
    json.trim_ascii_start().strip_prefix(b"{")?;
    serde_json::from_slice(&json).ok()
}

fn unix_seconds(time: SystemTime) -> f64 {
    time.duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs_f64()
}

#[cfg(test)]
mod tests;
