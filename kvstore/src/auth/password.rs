//! Password hashing. The store keeps each password as a bcrypt hash string.
//!
//! From etcd 3.5, the proposer hashes the password and all members store that hash unchanged. etcd 3.4 proposes the
//! plaintext password, and each member hashes it when applying the entry (etcd: server/auth/store.go,
//! `selectPassword`).
//!
//! [`hash`] and [`matches()`] take about 60 ms at the default cost, and each increment of the cost doubles that. Do not
//! call them on a thread that runs other tasks.

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use sha2::{Digest, Sha256};

use crate::error::ApplyError;

/// The minimum bcrypt cost.
pub const COST_MIN: u32 = 4;
/// etcd's default bcrypt cost.
pub const COST_DEFAULT: u32 = 10;
/// The maximum bcrypt cost.
pub const COST_MAX: u32 = 31;

/// Maximum password length in bytes that bcrypt supports.
const MAX_PASSWORD_BYTES: usize = 72;

/// The password is longer than bcrypt supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("bcrypt: password length exceeds 72 bytes")]
pub struct PasswordTooLong;

/// Hashes a password. `salt` must be random; `cost` is clamped to the valid range.
pub fn hash(password: &[u8], salt: [u8; 16], cost: u32) -> Result<String, PasswordTooLong> {
    if password.len() > MAX_PASSWORD_BYTES {
        return Err(PasswordTooLong);
    }
    Ok(hash_unchecked(
        password,
        salt,
        cost.clamp(COST_MIN, COST_MAX),
    ))
}

/// Returns whether `stored` is a hash of this password. Compares in constant time.
pub fn matches(stored: &[u8], password: &[u8]) -> bool {
    let stored = std::str::from_utf8(stored).unwrap_or_default();
    bcrypt::verify(password, stored).unwrap_or(false)
}

/// Returns the hash to store for the password in an entry. If the entry has only a plaintext password, it is hashed
/// with a salt derived from `request_id` and `user`, which together must be unique per request. All members that run
/// this version derive the same salt.
pub(super) fn select_hash(
    password: &[u8],
    hashed_base64: &[u8],
    request_id: u64,
    user: &[u8],
) -> Result<Bytes, ApplyError> {
    if !password.is_empty() && hashed_base64.is_empty() {
        return Ok(hash_unchecked(password, derive_salt(request_id, user), COST_DEFAULT).into());
    }
    let hashed = STANDARD.decode(hashed_base64);
    hashed
        .map(Bytes::from)
        .map_err(|_| ApplyError::NoPasswordUser)
}

/// Base64-encodes a hash for use in a raft entry.
pub fn to_entry(hash: &str) -> Bytes {
    STANDARD.encode(hash).into()
}

/// Derives a salt deterministically. A salt must be unique, but need not be random or secret.
fn derive_salt(request_id: u64, user: &[u8]) -> [u8; 16] {
    let digest = Sha256::new()
        .chain_update(request_id.to_be_bytes())
        .chain_update(user)
        .finalize();
    std::array::from_fn(|i| digest[i])
}

/// Returns the bcrypt hash string, ignoring any bytes beyond bcrypt's length limit. The cost must be valid.
fn hash_unchecked(password: &[u8], salt: [u8; 16], cost: u32) -> String {
    let hash = bcrypt::hash_with_salt(password, cost, salt);
    // Hashing only fails for an invalid cost. The fallback is safe, because no password matches an empty hash.
    hash.map(|parts| parts.format_for_version(bcrypt::Version::TwoA))
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_match_the_reference_test_vectors() {
        // Test vectors of the reference implementation.
        let vectors = [
            (
                "a",
                "$2a$10$k87L/MF28Q673VKh8/cPi.SUl7MU/rWuSiIDDFayrKk/1tBsSQu4u",
            ),
            (
                "abc",
                "$2a$10$WvvTPHKwdBJ3uk0Z37EMR.hLA2W6N9AEBhEgrAOljy2Ae5MtaSIUi",
            ),
            (
                "abcdefghijklmnopqrstuvwxyz",
                "$2a$10$fVH8e28OQRj9tqiDXs1e1uxpsjN0c7II7YPKXua2NAKYvM6iQk7dq",
            ),
        ];
        for (password, expected_hash) in vectors {
            let salt = bcrypt::BASE_64.decode(&expected_hash[7..29]).unwrap();
            let salt = salt.try_into().unwrap();
            assert_eq!(hash(password.as_bytes(), salt, 10).unwrap(), expected_hash);
            assert!(matches(expected_hash.as_bytes(), password.as_bytes()));
        }
    }

    #[test]
    fn a_hash_matches_only_its_own_password() {
        let stored = hash(b"right", [7; 16], COST_MIN).unwrap();
        let matches =
            |stored: &str, password: &str| matches(stored.as_bytes(), password.as_bytes());
        assert!(matches(&stored, "right"));
        assert!(
            !matches(&stored, "wrong") && !matches(&stored, "right\0") && !matches(&stored, "")
        );
        assert!(matches(&stored.replacen("2a", "2y", 1), "right"));
        // Empty hashes belong to users without a password. The others are malformed.
        for stored in [
            "",
            "right",
            "$2a$04$",
            "$2a$99$",
            "$2a$04$é",
            &stored[..40],
            &stored[3..],
        ] {
            assert!(!matches(stored, "right"), "{stored}");
        }
        let empty = hash(b"", [7; 16], COST_MIN).unwrap();
        assert!(matches(&empty, "") && !matches(&empty, "x"));
    }

    #[test]
    fn a_password_that_bcrypt_would_truncate_is_rejected() {
        assert!(hash(&[b'x'; 72], [0; 16], COST_MIN).is_ok());
        assert_eq!(hash(&[b'x'; 73], [0; 16], COST_MIN), Err(PasswordTooLong));
    }

    #[test]
    fn a_pre_hashed_password_is_stored_unchanged() {
        let stored_hash = |password: &str, hashed: &str| {
            select_hash(password.as_bytes(), hashed.as_bytes(), 1, b"u")
        };
        assert_eq!(stored_hash("", "JDJhJA==").unwrap(), "$2a$");
        assert_eq!(stored_hash("plain", "JDJhJA==").unwrap(), "$2a$");
        assert_eq!(stored_hash("", "").unwrap(), "");
        assert_eq!(stored_hash("", "%"), Err(ApplyError::NoPasswordUser));
    }

    #[test]
    fn plaintext_password_hashes_are_deterministic_and_salted_per_request() {
        let hash_for = |request| select_hash(b"pw", b"", request, b"u").unwrap();
        assert_eq!(hash_for(1), hash_for(1));
        assert_ne!(hash_for(1), hash_for(2));
        assert!(hash_for(1).starts_with(b"$2a$10$") && hash_for(1).len() == 60);
        // Longer than bcrypt supports.
        select_hash(&[b'x'; 100], b"", 1, b"u").unwrap();
    }
}
