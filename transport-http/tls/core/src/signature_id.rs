//! Maps equivalent encodings of a signature algorithm to the one that rustls uses.
//!
//! Invariant: an encoding is recognized only if Go's `crypto/x509` recognizes it as the same algorithm.

use rustls::pki_types::{AlgorithmIdentifier, alg_id};

use super::elements::{Elements, INTEGER, NESTED_FIELD, SEQUENCE, identifier_of};

const NULL: &[u8] = &[5, 0];
// Object identifiers in DER.
const MGF1: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 8];
/// The parent of the SHA-2 identifiers.
const NIST_HASHES: &[u8] = &[0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2];

/// Go ignores the parameters of these algorithms. Encoders disagree on whether they are absent or NULL.
const WITH_ANY_PARAMETERS: [AlgorithmIdentifier; 6] = [
    alg_id::ECDSA_SHA256,
    alg_id::ECDSA_SHA384,
    alg_id::ECDSA_SHA512,
    alg_id::RSA_PKCS1_SHA256,
    alg_id::RSA_PKCS1_SHA384,
    alg_id::RSA_PKCS1_SHA512,
];

/// Returns the rustls identifier for the algorithm in the content of an `AlgorithmIdentifier`, or `None` if the
/// algorithm is unknown or insecure.
pub(super) fn canonical(algorithm: &[u8]) -> Option<AlgorithmIdentifier> {
    if *algorithm == *alg_id::ED25519 {
        return Some(alg_id::ED25519);
    }
    let mut parameters = Elements(algorithm);
    let id = parameters.identifier();
    if id == identifier_of(&alg_id::RSA_PSS_SHA256) {
        return pss(parameters.read(SEQUENCE)?);
    }
    if !parameters.is_empty() {
        parameters.any()?;
    }
    let mut known = WITH_ANY_PARAMETERS.into_iter();
    known.find(|known| identifier_of(known) == id)
}

/// Reads `RSASSA-PSS-params` (RFC 4055). The mask must use the message's hash, and the salt must be as long as that hash.
fn pss(mut parameters: Elements<'_>) -> Option<AlgorithmIdentifier> {
    let hash = hash_id(parameters.read(NESTED_FIELD)?)?;
    let mut mask = parameters.read(NESTED_FIELD + 1)?.read(SEQUENCE)?;
    let salt_bytes = parameters.read(NESTED_FIELD + 2)?.integer(INTEGER)?;
    let trailer = if parameters.is_empty() {
        1
    } else {
        parameters.read(NESTED_FIELD + 3)?.integer(INTEGER)?
    };
    if mask.identifier()? != MGF1 || hash_id(mask)? != hash || trailer != 1 {
        return None;
    }
    match (hash.strip_prefix(NIST_HASHES)?, salt_bytes) {
        ([1], 32) => Some(alg_id::RSA_PSS_SHA256),
        ([2], 48) => Some(alg_id::RSA_PSS_SHA384),
        ([3], 64) => Some(alg_id::RSA_PSS_SHA512),
        _ => None,
    }
}

/// Reads a hash algorithm, which must be the only element, and whose parameters must be absent or NULL.
fn hash_id(mut field: Elements<'_>) -> Option<&[u8]> {
    let mut algorithm = field.read(SEQUENCE)?;
    let id = algorithm.identifier()?;
    (field.is_empty() && (algorithm.is_empty() || algorithm.0 == NULL)).then_some(id)
}
