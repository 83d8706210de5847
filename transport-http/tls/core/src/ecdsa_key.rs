//! An ECDSA key that signs with any hash that the other side accepts.
//!
//! rustls signs only with the hash that matches the curve. TLS 1.3 requires that, but TLS 1.2 does not, and some clients
//! lack SHA-512. rustls does not pass the protocol version to the key, so the fallback also applies in TLS 1.3. The peer
//! rejects that signature, but the handshake would have failed without it too.

use std::sync::Arc;

use aws_lc_rs::{
    digest::{self, SHA256, SHA384, SHA512},
    rand::SystemRandom,
    signature::{EcdsaCurve, EcdsaKeyPair, EcdsaSignatureFormat, EcdsaSigningAlgorithm},
};
use rustls::{
    Error, SignatureAlgorithm, SignatureScheme,
    pki_types::{PrivateKeyDer, SubjectPublicKeyInfoDer},
    sign::{Signer, SigningKey},
};

use super::private_key::Curve;

const HASHES: [(SignatureScheme, &digest::Algorithm); 3] = [
    (SignatureScheme::ECDSA_NISTP521_SHA512, &SHA512),
    (SignatureScheme::ECDSA_NISTP384_SHA384, &SHA384),
    (SignatureScheme::ECDSA_NISTP256_SHA256, &SHA256),
];

#[derive(Debug)]
pub(super) struct EcdsaKey {
    /// The same key in rustls, which takes precedence.
    standard: Arc<dyn SigningKey>,
    curve: EcdsaCurve,
    der: PrivateKeyDer<'static>,
}

impl EcdsaKey {
    pub(super) fn new(
        standard: Arc<dyn SigningKey>,
        curve: Curve,
        der: &PrivateKeyDer<'_>,
    ) -> EcdsaKey {
        let curve = match curve {
            Curve::P256 => EcdsaCurve::P256,
            Curve::P384 => EcdsaCurve::P384,
            Curve::P521 => EcdsaCurve::P521,
        };
        EcdsaKey {
            standard,
            curve,
            der: der.clone_key(),
        }
    }
}

impl SigningKey for EcdsaKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        self.standard.choose_scheme(offered).or_else(|| {
            let (scheme, hash) = HASHES
                .into_iter()
                .find(|(scheme, _)| offered.contains(scheme))?;
            let algorithm =
                EcdsaSigningAlgorithm::get(self.curve, hash, EcdsaSignatureFormat::ASN1)?;
            let key = EcdsaKeyPair::from_private_key_der(algorithm, self.der.secret_der()).ok()?;
            Some(Box::new(EcdsaSigner { key, scheme }))
        })
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        self.standard.public_key()
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

#[derive(Debug)]
struct EcdsaSigner {
    key: EcdsaKeyPair,
    scheme: SignatureScheme,
}

impl Signer for EcdsaSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature = self.key.sign(&SystemRandom::new(), message);
        let signature = signature.or(Err(Error::FailedToGetRandomBytes))?;
        Ok(signature.as_ref().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        self.scheme
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{KeyPair, PKCS_ECDSA_P521_SHA512, PublicKeyData};
    use webpki::aws_lc_rs::{ECDSA_P521_SHA256, ECDSA_P521_SHA512};

    use super::*;
    use crate::private_key::PrivateKey;

    #[test]
    fn another_hash_is_used_only_if_that_of_the_curve_is_not_offered() {
        let pair = KeyPair::generate_for(&PKCS_ECDSA_P521_SHA512).unwrap();
        let key = PrivateKey::parse(pair.serialized_der()).unwrap();
        let key = key
            .signing_key(&pair.subject_public_key_info(), |_| None)
            .ok()
            .unwrap();
        let [sha512, _, sha256] = HASHES.map(|(scheme, _)| scheme);
        for (offered, verifier) in [
            (&[sha256, sha512][..], ECDSA_P521_SHA512),
            (&[sha256], ECDSA_P521_SHA256),
        ] {
            let signature = key.choose_scheme(offered).unwrap().sign(b"hello").unwrap();
            verifier
                .verify_signature(pair.public_key_raw(), b"hello", &signature)
                .unwrap();
        }
        assert!(key.choose_scheme(&[SignatureScheme::ED25519]).is_none());
    }
}
