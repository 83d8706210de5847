//! The signature algorithms accepted in certificates and handshakes.
//!
//! ring verifies most of them. RustCrypto verifies those that Go accepts but ring does not support: RSA keys shorter
//! than 2048 or longer than 8192 bits, P-521 keys, and SHA-512 with a smaller curve.
//!
//! Invariant: no algorithm uses SHA-1 or MD5.

use std::ops::RangeInclusive;

use rsa::{
    BoxedUint, PublicKey,
    pkcs1::{RsaPublicKeyRef, der::Decode},
    sha2::{Digest, Sha256, Sha384, Sha512},
    signature::{self, hazmat::PrehashVerifier},
};
use rustls::{
    SignatureScheme,
    crypto::WebPkiSupportedAlgorithms,
    pki_types::{AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm, alg_id},
};
use webpki::ring as ring_algorithms;

use super::fields::AlgorithmBytes;

/// The algorithms accepted in certificates, and their mapping to TLS signature schemes. TLS 1.3 uses only the first
/// algorithm listed for a scheme.
pub(super) static ALGORITHMS: WebPkiSupportedAlgorithms = WebPkiSupportedAlgorithms {
    all: &[
        ring_algorithms::ECDSA_P256_SHA256,
        ring_algorithms::ECDSA_P256_SHA384,
        &P256_SHA512,
        ring_algorithms::ECDSA_P384_SHA256,
        ring_algorithms::ECDSA_P384_SHA384,
        &P384_SHA512,
        &P521_SHA256,
        &P521_SHA384,
        &P521_SHA512,
        ring_algorithms::ED25519,
        &PSS_SHA256,
        &PSS_SHA384,
        &PSS_SHA512,
        &PKCS1_SHA256,
        &PKCS1_SHA384,
        &PKCS1_SHA512,
    ],
    mapping: &[
        (
            SignatureScheme::ECDSA_NISTP384_SHA384,
            &[
                ring_algorithms::ECDSA_P384_SHA384,
                ring_algorithms::ECDSA_P256_SHA384,
                &P521_SHA384,
            ],
        ),
        (
            SignatureScheme::ECDSA_NISTP256_SHA256,
            &[
                ring_algorithms::ECDSA_P256_SHA256,
                ring_algorithms::ECDSA_P384_SHA256,
                &P521_SHA256,
            ],
        ),
        (
            SignatureScheme::ECDSA_NISTP521_SHA512,
            &[&P521_SHA512, &P384_SHA512, &P256_SHA512],
        ),
        (SignatureScheme::ED25519, &[ring_algorithms::ED25519]),
        (SignatureScheme::RSA_PSS_SHA512, &[&PSS_SHA512]),
        (SignatureScheme::RSA_PSS_SHA384, &[&PSS_SHA384]),
        (SignatureScheme::RSA_PSS_SHA256, &[&PSS_SHA256]),
        (SignatureScheme::RSA_PKCS1_SHA512, &[&PKCS1_SHA512]),
        (SignatureScheme::RSA_PKCS1_SHA384, &[&PKCS1_SHA384]),
        (SignatureScheme::RSA_PKCS1_SHA256, &[&PKCS1_SHA256]),
    ],
};

/// Always returns `None`, because every key and signature type is enabled when the `rare-keys` feature is on.
pub(super) fn unsupported(
    _: &AlgorithmBytes<'_>,
    _: Option<AlgorithmIdentifier>,
) -> Option<&'static str> {
    None
}

static PSS_SHA256: Rsa = Rsa {
    ring_verifier: ring_algorithms::RSA_PSS_2048_8192_SHA256_LEGACY_KEY,
    fallback_verifier: PublicKey::pss_verify::<Sha256>,
};
static PSS_SHA384: Rsa = Rsa {
    ring_verifier: ring_algorithms::RSA_PSS_2048_8192_SHA384_LEGACY_KEY,
    fallback_verifier: PublicKey::pss_verify::<Sha384>,
};
static PSS_SHA512: Rsa = Rsa {
    ring_verifier: ring_algorithms::RSA_PSS_2048_8192_SHA512_LEGACY_KEY,
    fallback_verifier: PublicKey::pss_verify::<Sha512>,
};
static PKCS1_SHA256: Rsa = Rsa {
    ring_verifier: ring_algorithms::RSA_PKCS1_2048_8192_SHA256,
    fallback_verifier: PublicKey::pkcs1v15_verify::<Sha256>,
};
static PKCS1_SHA384: Rsa = Rsa {
    ring_verifier: ring_algorithms::RSA_PKCS1_2048_8192_SHA384,
    fallback_verifier: PublicKey::pkcs1v15_verify::<Sha384>,
};
static PKCS1_SHA512: Rsa = Rsa {
    ring_verifier: ring_algorithms::RSA_PKCS1_2048_8192_SHA512,
    fallback_verifier: PublicKey::pkcs1v15_verify::<Sha512>,
};

/// Signature lengths of the keys that ring accepts, in bytes.
const RING_RSA_SIGNATURE_BYTES: RangeInclusive<usize> = 2048 / 8..=8192 / 8;

/// Supported RSA key sizes, in bits. The maximum, which is the same as OpenSSL's, bounds the cost of a verification.
const RSA_BITS: RangeInclusive<usize> = 1024..=16384;

/// RSA with keys of all supported sizes.
#[derive(Debug)]
struct Rsa {
    /// ring's verifier, which is used for keys of 2048 to 8192 bits.
    ring_verifier: &'static dyn SignatureVerificationAlgorithm,
    /// RustCrypto's verifier, which is used for smaller and larger keys.
    fallback_verifier: fn(&PublicKey, &[u8], &[u8]) -> rsa::Result<()>,
}

impl SignatureVerificationAlgorithm for Rsa {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        // A signature is as long as the modulus of its key.
        if RING_RSA_SIGNATURE_BYTES.contains(&signature.len()) {
            return self
                .ring_verifier
                .verify_signature(public_key, message, signature);
        }
        let key = RsaPublicKeyRef::from_der(public_key).map_err(|_| InvalidSignature)?;
        let [modulus, exponent] = [key.modulus, key.public_exponent]
            .map(|number| BoxedUint::from_be_slice_vartime(number.as_bytes()));
        let key = PublicKey::new_with_size_limits(modulus, exponent, RSA_BITS);
        let key = key.map_err(|_| InvalidSignature)?;
        (self.fallback_verifier)(&key, message, signature).map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.ring_verifier.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.ring_verifier.signature_alg_id()
    }
}

static P256_SHA512: Ecdsa = Ecdsa(alg_id::ECDSA_P256, alg_id::ECDSA_SHA512, on_p256::<Sha512>);
static P384_SHA512: Ecdsa = Ecdsa(alg_id::ECDSA_P384, alg_id::ECDSA_SHA512, on_p384::<Sha512>);
static P521_SHA256: Ecdsa = Ecdsa(alg_id::ECDSA_P521, alg_id::ECDSA_SHA256, on_p521::<Sha256>);
static P521_SHA384: Ecdsa = Ecdsa(alg_id::ECDSA_P521, alg_id::ECDSA_SHA384, on_p521::<Sha384>);
static P521_SHA512: Ecdsa = Ecdsa(alg_id::ECDSA_P521, alg_id::ECDSA_SHA512, on_p521::<Sha512>);

/// Verifies a signature. Takes the key, the message and the signature.
type Verify = fn(&[u8], &[u8], &[u8]) -> signature::Result<()>;

/// An ECDSA curve and hash combination that ring does not support.
#[derive(Debug)]
struct Ecdsa(AlgorithmIdentifier, AlgorithmIdentifier, Verify);

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        (self.2)(public_key, message, signature).map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.0
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.1
    }
}

/// Defines a function that verifies signatures on one curve.
macro_rules! on_curve {
    ($name:ident, $curve:ident) => {
        fn $name<D: Digest>(key: &[u8], message: &[u8], signed: &[u8]) -> signature::Result<()> {
            let key = $curve::ecdsa::VerifyingKey::from_sec1_bytes(key)?;
            let signed = $curve::ecdsa::Signature::from_der(signed)?;
            key.verify_prehash(&D::digest(message), &signed)
        }
    };
}

on_curve!(on_p256, p256);
on_curve!(on_p384, p384);
on_curve!(on_p521, p521);
