//! X.509 path validation: checks on individual certificates, on each issuer, and on the chain as a whole.
//!
//! Invariant: the rules match Go's `crypto/x509`.

use std::iter::once;

use rustls::pki_types::{UnixTime, alg_id};

use super::{
    algorithms::{ALGORITHMS, unsupported},
    constraints,
    elements::{Elements, INTEGER, SEQUENCE},
    error::ParseError,
    fields::{AlgorithmBytes, Fields},
    policies, signature_id,
};

// Extended key usages in DER.
const ANY_USAGE: &[u8] = &[0x55, 29, 37, 0];
const SERVER_USAGE: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 1];
const CLIENT_USAGE: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 2];

/// Why a certificate is not trusted.
#[derive(Debug, PartialEq)]
pub(super) enum ChainError {
    /// A certificate sent by the other side cannot be parsed.
    Unreadable(ParseError),
    Expired {
        time: UnixTime,
        not_after: UnixTime,
    },
    NotValidYet {
        time: UnixTime,
        not_before: UnixTime,
    },
    /// A critical extension, or a part of one, is unknown.
    UnknownLimit,
    OtherUsage,
    UnknownIssuer,
    TooManyIssuers,
    /// The issuer is not a CA, or its key usage does not allow signing certificates.
    MayNotSign,
    UnknownAlgorithm,
    UnknownKindOfKey,
    /// An RSA key has a public exponent that Go rejects.
    LargeExponent,
    /// The other side has sent a certificate with an RSA key of more than 8192 bits.
    OversizedKey,
    /// This key or signature type requires the `rare-keys` feature.
    Unsupported(&'static str),
    /// The issuer's name matches, but its key does not verify the signature.
    OtherKey,
    PathLength,
    /// A name violates a CA's name constraints.
    Names,
    /// A CA requires a policy that the chain does not satisfy.
    Policies,
}

/// What a certificate is used for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Purpose {
    Server,
    Client,
}

/// Checks that a certificate is valid at this time.
pub(super) fn check_certificate(fields: &Fields<'_>, time: UnixTime) -> Result<(), ChainError> {
    if fields.has_unknown_limit {
        return Err(ChainError::UnknownLimit);
    }
    if let Some(kind) = unsupported(&fields.key, None) {
        return Err(ChainError::Unsupported(kind));
    }
    if has_large_exponent(&fields.key) {
        return Err(ChainError::LargeExponent);
    }
    let invalid = || ChainError::Unreadable(ParseError::Invalid("validity"));
    let [not_before, not_after] = fields.validity().ok_or_else(invalid)?;
    if time < not_before {
        return Err(ChainError::NotValidYet { time, not_before });
    }
    if time > not_after {
        return Err(ChainError::Expired { time, not_after });
    }
    Ok(())
}

/// Checks that the extended key usages of a certificate allow the purpose.
pub(super) fn check_purpose(fields: &Fields<'_>, purpose: Purpose) -> Result<(), ChainError> {
    let wanted = match purpose {
        Purpose::Server => SERVER_USAGE,
        Purpose::Client => CLIENT_USAGE,
    };
    let usages = &fields.usages;
    let serves = usages.is_empty() || usages.contains(&wanted) || usages.contains(&ANY_USAGE);
    serves.then_some(()).ok_or(ChainError::OtherUsage)
}

/// Go limits RSA public exponents to 31 bits, whereas ring and RustCrypto allow 33.
fn has_large_exponent(key: &AlgorithmBytes<'_>) -> bool {
    let exponent = || {
        let mut numbers = Elements(key.bytes).read(SEQUENCE)?;
        numbers.read(INTEGER)?;
        numbers.big_integer(INTEGER)
    };
    // DER integers are signed, so four bytes hold at most 31 bits.
    *key.algorithm == *alg_id::RSA_ENCRYPTION && exponent().is_some_and(|bytes| bytes.len() > 4)
}

/// Checks that `issuer` signed the last certificate in `below`, and is allowed to sign certificates.
pub(super) fn check_issuer(
    issuer: &Fields<'_>,
    is_trusted: bool,
    below: &[&Fields<'_>],
) -> Result<(), ChainError> {
    let is_repeated = issuer.owner.is_among(below);
    let (last, rest) = below
        .split_last()
        .filter(|_| !is_repeated)
        .ok_or(ChainError::UnknownIssuer)?;
    // Certificates before version 3 have no basic constraints extension to mark a CA.
    let is_authority = issuer.is_authority || (is_trusted && issuer.version < 3);
    if !is_authority || issuer.is_for_other_use {
        return Err(ChainError::MayNotSign);
    }
    check_signature(last, issuer)?;
    // Unlike RFC 5280, Go also counts self-issued intermediates.
    if issuer.path_length.is_some_and(|most| rest.len() > most) {
        return Err(ChainError::PathLength);
    }
    Ok(())
}

fn check_signature(signed: &Fields<'_>, issuer: &Fields<'_>) -> Result<(), ChainError> {
    let signature = &signed.signature;
    let key = &issuer.key;
    let id = signature_id::canonical(signature.algorithm).ok_or(ChainError::UnknownAlgorithm)?;
    if let Some(kind) = unsupported(key, Some(id)) {
        return Err(ChainError::Unsupported(kind));
    }
    let algorithm = ALGORITHMS.all.iter().find(|known| {
        known.signature_alg_id() == id && *known.public_key_alg_id() == *key.algorithm
    });
    algorithm
        .ok_or(ChainError::UnknownKindOfKey)?
        .verify_signature(key.bytes, signed.signed, signature.bytes)
        .map_err(|_| ChainError::OtherKey)
}

/// Checks the constraints that each CA imposes on the certificates below it. `own` is the leaf certificate, and
/// `intermediates` starts with its issuer.
pub(super) fn check_whole(
    own: &Fields<'_>,
    intermediates: &[&Fields<'_>],
    root: &Fields<'_>,
    purpose: Purpose,
) -> Result<(), ChainError> {
    let mut below = vec![&own.names];
    for issuer in intermediates.iter().copied().chain(once(root)) {
        check_purpose(issuer, purpose)?;
        if !constraints::allow(issuer.constraints.as_ref(), &below) {
            return Err(ChainError::Names);
        }
        below.push(&issuer.names);
    }
    let are_valid = policies::are_valid(own, intermediates);
    are_valid.then_some(()).ok_or(ChainError::Policies)
}
