//! The signature algorithms accepted without the `rare-keys` feature, which are those that ring can verify.
//!
//! Invariant: a certificate that requires the feature is rejected with an error that says so, before its signature is
//! checked.

use rustls::{
    SignatureScheme,
    crypto::WebPkiSupportedAlgorithms,
    pki_types::{AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm, alg_id},
};
use webpki::ring::*;

use super::{
    elements::{DerReader, INTEGER, SEQUENCE},
    fields::AlgorithmBytes,
};

/// The algorithms accepted in certificates, and their mapping to TLS signature schemes. TLS 1.3 uses only the first
/// algorithm listed for a scheme.
pub(super) static ALGORITHMS: WebPkiSupportedAlgorithms = WebPkiSupportedAlgorithms {
    all: &[
        ECDSA_P256_SHA256,
        ECDSA_P256_SHA384,
        ECDSA_P384_SHA256,
        ECDSA_P384_SHA384,
        ED25519,
        RSA_PSS_2048_8192_SHA256_LEGACY_KEY,
        RSA_PSS_2048_8192_SHA384_LEGACY_KEY,
        RSA_PSS_2048_8192_SHA512_LEGACY_KEY,
        RSA_PKCS1_2048_8192_SHA256,
        RSA_PKCS1_2048_8192_SHA384,
        RSA_PKCS1_2048_8192_SHA512,
    ],
    mapping: &[
        (
            SignatureScheme::ECDSA_NISTP384_SHA384,
            &[ECDSA_P384_SHA384, ECDSA_P256_SHA384],
        ),
        (
            SignatureScheme::ECDSA_NISTP256_SHA256,
            &[ECDSA_P256_SHA256, ECDSA_P384_SHA256],
        ),
        (SignatureScheme::ED25519, &[ED25519]),
        (
            SignatureScheme::RSA_PSS_SHA512,
            &[RSA_PSS_2048_8192_SHA512_LEGACY_KEY],
        ),
        (
            SignatureScheme::RSA_PSS_SHA384,
            &[RSA_PSS_2048_8192_SHA384_LEGACY_KEY],
        ),
        (
            SignatureScheme::RSA_PSS_SHA256,
            &[RSA_PSS_2048_8192_SHA256_LEGACY_KEY],
        ),
        (
            SignatureScheme::RSA_PKCS1_SHA512,
            &[RSA_PKCS1_2048_8192_SHA512],
        ),
        (
            SignatureScheme::RSA_PKCS1_SHA384,
            &[RSA_PKCS1_2048_8192_SHA384],
        ),
        (
            SignatureScheme::RSA_PKCS1_SHA256,
            &[RSA_PKCS1_2048_8192_SHA256],
        ),
        (SignatureScheme::ECDSA_NISTP521_SHA512, &[&RejectingP521]),
    ],
};

/// A placeholder for P-521 that rejects every signature. The scheme is advertised only so that the other side sends its
/// certificate, which lets us report the real cause. Otherwise the other side would abort with a bare "handshake
/// failure".
#[derive(Debug)]
struct RejectingP521;

impl SignatureVerificationAlgorithm for RejectingP521 {
    fn verify_signature(&self, _: &[u8], _: &[u8], _: &[u8]) -> Result<(), InvalidSignature> {
        Err(InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ECDSA_P521
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ECDSA_SHA512
    }
}

/// Describes the key or its signature if verifying it requires the `rare-keys` feature.
pub(super) fn unsupported(
    key: &AlgorithmBytes<'_>,
    signature: Option<AlgorithmIdentifier>,
) -> Option<&'static str> {
    let is_modulus_too_short = || {
        let modulus = DerReader(key.bytes).read(SEQUENCE)?.read(INTEGER)?;
        // DER prepends a zero byte to a 2048-bit modulus.
        Some(modulus.0.len() <= 2048 / 8)
    };
    if *key.algorithm == *alg_id::ECDSA_P521 {
        Some("an ECDSA key on P-521")
    } else if *key.algorithm == *alg_id::RSA_ENCRYPTION && is_modulus_too_short() == Some(true) {
        Some("an RSA key of less than 2048 bits")
    } else if key.is_oversized_rsa_key() {
        Some("an RSA key of more than 8192 bits")
    } else if signature? == alg_id::ECDSA_SHA512 {
        Some("an ECDSA signature with SHA-512")
    } else {
        None
    }
}
