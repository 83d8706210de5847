//! X.509 path validation: checks on individual certificates, on each issuer, and on the chain as a whole.
//!
//! Invariant: the rules match Go's `crypto/x509`.

use std::iter::once;

use rustls::pki_types::{UnixTime, alg_id};

use super::{
    algorithms::{ALGORITHMS, unsupported},
    constraints,
    elements::{DerReader, INTEGER, SEQUENCE},
    error::ParseError,
    fields::{AlgorithmBytes, ParsedCertificate},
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
    Unparsable(ParseError),
    Expired {
        time: UnixTime,
        not_after: UnixTime,
    },
    NotValidYet {
        time: UnixTime,
        not_before: UnixTime,
    },
    /// A critical extension, or a part of one, is unknown.
    UnhandledCriticalExtension,
    IncompatibleUsage,
    UnknownIssuer,
    TooManyIssuers,
    /// The issuer is not a CA, or its key usage does not allow signing certificates.
    NotAuthorizedToSign,
    UnknownAlgorithm,
    UnknownKeyType,
    /// An RSA key has a public exponent that Go rejects.
    LargeExponent,
    /// The other side has sent a certificate with an RSA key of more than 8192 bits.
    OversizedKey,
    /// This key requires the `rare-keys` feature.
    Unsupported(&'static str),
    /// The issuer's name matches, but its key does not verify the signature.
    BadSignature,
    PathLength,
    /// A name violates a CA's name constraints.
    NameConstraintViolation,
    /// A CA requires a policy that the chain does not satisfy.
    PolicyViolation,
}

/// What a certificate is used for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Purpose {
    Server,
    Client,
}

/// Checks that a certificate is valid at this time.
pub(super) fn check_certificate(
    fields: &ParsedCertificate<'_>,
    time: UnixTime,
) -> Result<(), ChainError> {
    if fields.has_unhandled_critical_extension {
        return Err(ChainError::UnhandledCriticalExtension);
    }
    if let Some(kind) = unsupported(&fields.key) {
        return Err(ChainError::Unsupported(kind));
    }
    if has_large_exponent(&fields.key) {
        return Err(ChainError::LargeExponent);
    }
    let invalid = || ChainError::Unparsable(ParseError::Invalid("validity"));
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
pub(super) fn check_purpose(
    fields: &ParsedCertificate<'_>,
    purpose: Purpose,
) -> Result<(), ChainError> {
    let required_usage = match purpose {
        Purpose::Server => SERVER_USAGE,
        Purpose::Client => CLIENT_USAGE,
    };
    let usages = &fields.usages;
    let is_allowed =
        usages.is_empty() || usages.contains(&required_usage) || usages.contains(&ANY_USAGE);
    is_allowed.ok_or(ChainError::IncompatibleUsage)
}

/// Go limits RSA public exponents to 31 bits, whereas AWS-LC and RustCrypto allow 33.
fn has_large_exponent(key: &AlgorithmBytes<'_>) -> bool {
    let exponent = || {
        let mut numbers = DerReader(key.bytes).read(SEQUENCE)?;
        numbers.read(INTEGER)?;
        numbers.big_integer(INTEGER)
    };
    // DER integers are signed, so four bytes hold at most 31 bits.
    *key.algorithm == *alg_id::RSA_ENCRYPTION && exponent().is_some_and(|bytes| bytes.len() > 4)
}

/// Checks that `issuer` signed the last certificate in `partial_chain`, and is allowed to sign certificates.
pub(super) fn check_issuer(
    issuer: &ParsedCertificate<'_>,
    is_trusted: bool,
    partial_chain: &[&ParsedCertificate<'_>],
) -> Result<(), ChainError> {
    let is_repeated = issuer.identity.is_in_chain(partial_chain);
    let (last, rest) = partial_chain
        .split_last()
        .filter(|_| !is_repeated)
        .ok_or(ChainError::UnknownIssuer)?;
    // Certificates before version 3 have no basic constraints extension to mark a CA.
    let is_authority = issuer.is_ca || (is_trusted && issuer.version < 3);
    if !is_authority || issuer.forbids_cert_signing {
        return Err(ChainError::NotAuthorizedToSign);
    }
    check_signature(last, issuer)?;
    // Unlike RFC 5280, Go also counts self-issued intermediates.
    if issuer
        .path_length
        .is_some_and(|max_length| rest.len() > max_length)
    {
        return Err(ChainError::PathLength);
    }
    Ok(())
}

fn check_signature(
    certificate: &ParsedCertificate<'_>,
    issuer: &ParsedCertificate<'_>,
) -> Result<(), ChainError> {
    let signature = &certificate.signature;
    let key = &issuer.key;
    let id = signature_id::canonical(signature.algorithm).ok_or(ChainError::UnknownAlgorithm)?;
    if let Some(kind) = unsupported(key) {
        return Err(ChainError::Unsupported(kind));
    }
    let algorithm = ALGORITHMS.all.iter().find(|algorithm| {
        algorithm.signature_alg_id() == id && *algorithm.public_key_alg_id() == *key.algorithm
    });
    algorithm
        .ok_or(ChainError::UnknownKeyType)?
        .verify_signature(key.bytes, certificate.tbs_certificate, signature.bytes)
        .map_err(|_| ChainError::BadSignature)
}

/// Checks the constraints that each CA imposes on the certificates below it. `leaf` is the leaf certificate, and
/// `intermediates` starts with its issuer.
pub(super) fn check_chain(
    leaf: &ParsedCertificate<'_>,
    intermediates: &[&ParsedCertificate<'_>],
    root: &ParsedCertificate<'_>,
    purpose: Purpose,
) -> Result<(), ChainError> {
    let mut subordinate_names = vec![&leaf.names];
    for issuer in intermediates.iter().copied().chain(once(root)) {
        check_purpose(issuer, purpose)?;
        if !constraints::allow(issuer.constraints.as_ref(), &subordinate_names) {
            return Err(ChainError::NameConstraintViolation);
        }
        subordinate_names.push(&issuer.names);
    }
    let are_valid = policies::are_valid(leaf, intermediates);
    are_valid.ok_or(ChainError::PolicyViolation)
}
