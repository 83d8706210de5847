//! Verifies RSA signatures of every key size that Go accepts. AWS-LC rejects keys shorter than 2048 or longer than 8192
//! bits, so RustCrypto verifies those.

use std::ops::RangeInclusive;

use rsa::{
    BoxedUint, PublicKey,
    pkcs1::{RsaPublicKeyRef, der::Decode},
    sha2::{Sha256, Sha384, Sha512},
};
use rustls::pki_types::{AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm};
use webpki::aws_lc_rs;

pub(super) static PSS_SHA256: &dyn SignatureVerificationAlgorithm = &Rsa {
    verifier: aws_lc_rs::RSA_PSS_2048_8192_SHA256_LEGACY_KEY,
    fallback_verifier: PublicKey::pss_verify::<Sha256>,
};
pub(super) static PSS_SHA384: &dyn SignatureVerificationAlgorithm = &Rsa {
    verifier: aws_lc_rs::RSA_PSS_2048_8192_SHA384_LEGACY_KEY,
    fallback_verifier: PublicKey::pss_verify::<Sha384>,
};
pub(super) static PSS_SHA512: &dyn SignatureVerificationAlgorithm = &Rsa {
    verifier: aws_lc_rs::RSA_PSS_2048_8192_SHA512_LEGACY_KEY,
    fallback_verifier: PublicKey::pss_verify::<Sha512>,
};
pub(super) static PKCS1_SHA256: &dyn SignatureVerificationAlgorithm = &Rsa {
    verifier: aws_lc_rs::RSA_PKCS1_2048_8192_SHA256,
    fallback_verifier: PublicKey::pkcs1v15_verify::<Sha256>,
};
pub(super) static PKCS1_SHA384: &dyn SignatureVerificationAlgorithm = &Rsa {
    verifier: aws_lc_rs::RSA_PKCS1_2048_8192_SHA384,
    fallback_verifier: PublicKey::pkcs1v15_verify::<Sha384>,
};
pub(super) static PKCS1_SHA512: &dyn SignatureVerificationAlgorithm = &Rsa {
    verifier: aws_lc_rs::RSA_PKCS1_2048_8192_SHA512,
    fallback_verifier: PublicKey::pkcs1v15_verify::<Sha512>,
};

/// The key sizes that AWS-LC accepts, in bits.
const COMMON_BITS: RangeInclusive<u32> = 2048..=8192;

/// Supported RSA key sizes, in bits. The maximum, which is the same as OpenSSL's, bounds the cost of a verification.
const RSA_BITS: RangeInclusive<usize> = 1024..=16384;

/// RSA with keys of all supported sizes.
#[derive(Debug)]
struct Rsa {
    /// AWS-LC's verifier, which is used for keys of 2048 to 8192 bits.
    verifier: &'static dyn SignatureVerificationAlgorithm,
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
        let key = RsaPublicKeyRef::from_der(public_key).map_err(|_| InvalidSignature)?;
        let [modulus, exponent] = [key.modulus, key.public_exponent]
            .map(|number| BoxedUint::from_be_slice_vartime(number.as_bytes()));
        if COMMON_BITS.contains(&modulus.bit_width_vartime()) {
            return self
                .verifier
                .verify_signature(public_key, message, signature);
        }
        let key = PublicKey::new_with_size_limits(modulus, exponent, RSA_BITS);
        let key = key.map_err(|_| InvalidSignature)?;
        (self.fallback_verifier)(&key, message, signature).map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.verifier.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.verifier.signature_alg_id()
    }
}
