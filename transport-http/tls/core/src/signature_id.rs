//! Maps equivalent encodings of a signature algorithm to the one that rustls uses.
//!
//! Invariant: an encoding is recognized only if Go's `crypto/x509` recognizes it as the same algorithm.

use rustls::pki_types::{AlgorithmIdentifier, alg_id};

use super::elements::{CONTEXT_CONSTRUCTED, DerReader, INTEGER, SEQUENCE, algorithm_oid};

const NULL: &[u8] = &[5, 0];
// Object identifiers in DER.
const MGF1: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 8];
/// The parent of the SHA-2 identifiers.
const NIST_HASHES: &[u8] = &[0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2];

/// These identify both a key type and its signatures.
pub(super) const ML_DSA: [AlgorithmIdentifier; 3] =
    [alg_id::ML_DSA_44, alg_id::ML_DSA_65, alg_id::ML_DSA_87];

/// Go ignores the parameters of these algorithms. Encoders disagree on whether they are absent or NULL.
const ALGORITHMS_IGNORING_PARAMETERS: [AlgorithmIdentifier; 6] = [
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
    let mut exact = [alg_id::ED25519].into_iter().chain(ML_DSA);
    if let Some(id) = exact.find(|id| **id == *algorithm) {
        return Some(id);
    }
    let mut parameters = DerReader(algorithm);
    let id = parameters.oid();
    if id == algorithm_oid(&alg_id::RSA_PSS_SHA256) {
        return parse_pss_params(parameters.read(SEQUENCE)?);
    }
    if !parameters.is_empty() {
        parameters.read_any()?;
    }
    let mut algorithms = ALGORITHMS_IGNORING_PARAMETERS.into_iter();
    algorithms.find(|candidate| algorithm_oid(candidate) == id)
}

/// Reads `RSASSA-PSS-params` (RFC 4055). The mask must use the message's hash, and the salt must be as long as that hash.
fn parse_pss_params(mut parameters: DerReader<'_>) -> Option<AlgorithmIdentifier> {
    let hash = hash_id(parameters.read(CONTEXT_CONSTRUCTED)?)?;
    let mut mask = parameters.read(CONTEXT_CONSTRUCTED + 1)?.read(SEQUENCE)?;
    let salt_len = parameters.read(CONTEXT_CONSTRUCTED + 2)?.integer(INTEGER)?;
    let trailer = if parameters.is_empty() {
        1
    } else {
        parameters.read(CONTEXT_CONSTRUCTED + 3)?.integer(INTEGER)?
    };
    if mask.oid()? != MGF1 || hash_id(mask)? != hash || trailer != 1 {
        return None;
    }
    match (hash.strip_prefix(NIST_HASHES)?, salt_len) {
        ([1], 32) => Some(alg_id::RSA_PSS_SHA256),
        ([2], 48) => Some(alg_id::RSA_PSS_SHA384),
        ([3], 64) => Some(alg_id::RSA_PSS_SHA512),
        _ => None,
    }
}

/// Reads a hash algorithm, which must be the only element, and whose parameters must be absent or NULL.
fn hash_id(mut field: DerReader<'_>) -> Option<&[u8]> {
    let mut algorithm = field.read(SEQUENCE)?;
    let id = algorithm.oid()?;
    (field.is_empty() && (algorithm.is_empty() || algorithm.0 == NULL)).then_some(id)
}
