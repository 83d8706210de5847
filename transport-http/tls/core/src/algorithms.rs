//! The signature algorithms accepted in certificates and handshakes.
//!
//! Invariant: no algorithm uses SHA-1 or MD5.

use rustls::{SignatureScheme, crypto::WebPkiSupportedAlgorithms, pki_types::alg_id};
use webpki::aws_lc_rs::{
    ECDSA_P256_SHA256, ECDSA_P256_SHA384, ECDSA_P256_SHA512, ECDSA_P384_SHA256, ECDSA_P384_SHA384,
    ECDSA_P384_SHA512, ECDSA_P521_SHA256, ECDSA_P521_SHA384, ECDSA_P521_SHA512, ED25519, ML_DSA_44,
    ML_DSA_65, ML_DSA_87,
};
#[cfg(not(feature = "rare-keys"))]
use webpki::aws_lc_rs::{
    RSA_PKCS1_2048_8192_SHA256 as PKCS1_SHA256, RSA_PKCS1_2048_8192_SHA384 as PKCS1_SHA384,
    RSA_PKCS1_2048_8192_SHA512 as PKCS1_SHA512, RSA_PSS_2048_8192_SHA256_LEGACY_KEY as PSS_SHA256,
    RSA_PSS_2048_8192_SHA384_LEGACY_KEY as PSS_SHA384,
    RSA_PSS_2048_8192_SHA512_LEGACY_KEY as PSS_SHA512,
};

#[cfg(feature = "rare-keys")]
use super::rare_rsa::{
    PKCS1_SHA256, PKCS1_SHA384, PKCS1_SHA512, PSS_SHA256, PSS_SHA384, PSS_SHA512,
};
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
        ECDSA_P256_SHA512,
        ECDSA_P384_SHA256,
        ECDSA_P384_SHA384,
        ECDSA_P384_SHA512,
        ECDSA_P521_SHA256,
        ECDSA_P521_SHA384,
        ECDSA_P521_SHA512,
        ED25519,
        ML_DSA_44,
        ML_DSA_65,
        ML_DSA_87,
        PSS_SHA256,
        PSS_SHA384,
        PSS_SHA512,
        PKCS1_SHA256,
        PKCS1_SHA384,
        PKCS1_SHA512,
    ],
    mapping: &[
        (
            SignatureScheme::ECDSA_NISTP384_SHA384,
            &[ECDSA_P384_SHA384, ECDSA_P256_SHA384, ECDSA_P521_SHA384],
        ),
        (
            SignatureScheme::ECDSA_NISTP256_SHA256,
            &[ECDSA_P256_SHA256, ECDSA_P384_SHA256, ECDSA_P521_SHA256],
        ),
        (
            SignatureScheme::ECDSA_NISTP521_SHA512,
            &[ECDSA_P521_SHA512, ECDSA_P384_SHA512, ECDSA_P256_SHA512],
        ),
        (SignatureScheme::ED25519, &[ED25519]),
        (SignatureScheme::RSA_PSS_SHA512, &[PSS_SHA512]),
        (SignatureScheme::RSA_PSS_SHA384, &[PSS_SHA384]),
        (SignatureScheme::RSA_PSS_SHA256, &[PSS_SHA256]),
        (SignatureScheme::RSA_PKCS1_SHA512, &[PKCS1_SHA512]),
        (SignatureScheme::RSA_PKCS1_SHA384, &[PKCS1_SHA384]),
        (SignatureScheme::RSA_PKCS1_SHA256, &[PKCS1_SHA256]),
        (SignatureScheme::ML_DSA_44, &[ML_DSA_44]),
        (SignatureScheme::ML_DSA_65, &[ML_DSA_65]),
        (SignatureScheme::ML_DSA_87, &[ML_DSA_87]),
    ],
};

/// Describes the key if it requires the `rare-keys` feature and that is off, so that the error can name the cause.
pub(super) fn unsupported(key: &AlgorithmBytes<'_>) -> Option<&'static str> {
    let is_modulus_too_short = || {
        let modulus = DerReader(key.bytes).read(SEQUENCE)?.read(INTEGER)?;
        // DER prepends a zero byte to a 2048-bit modulus.
        Some(modulus.0.len() <= 2048 / 8)
    };
    if cfg!(feature = "rare-keys") {
        None
    } else if *key.algorithm == *alg_id::RSA_ENCRYPTION && is_modulus_too_short() == Some(true) {
        Some("an RSA key of less than 2048 bits")
    } else {
        key.is_oversized_rsa_key()
            .then_some("an RSA key of more than 8192 bits")
    }
}
