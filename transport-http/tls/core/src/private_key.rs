//! Parses private keys in PKCS #1, PKCS #8 and SEC 1, as Go's `crypto/tls` does.
//!
//! The encoding is detected from the content, and only the secret is extracted. AWS-LC is stricter, for example about
//! labels, padding and trailing fields. Keys are therefore re-encoded here before they are passed to it.

use std::sync::Arc;

use rustls::{
    crypto::aws_lc_rs::sign::any_supported_type,
    pki_types::{AlgorithmIdentifier, PrivateKeyDer, alg_id},
    sign::SigningKey,
};

use super::{
    ecdsa_key::EcdsaKey,
    elements::{
        CONTEXT_CONSTRUCTED, DerReader, INTEGER, OCTET_STRING, SEQUENCE, algorithm_oid,
        encode_element,
    },
    signature_id::ML_DSA,
};

/// The secret part of a key.
pub enum PrivateKey<'a> {
    /// An RSA key in PKCS #1.
    Rsa(&'a [u8]),
    /// A big-endian scalar, padded to the length of its curve.
    Ecdsa(Curve, Vec<u8>),
    /// The seed of an Ed25519 key.
    Ed25519(&'a [u8; 32]),
    /// An ML-DSA key in PKCS #8.
    MlDsa(&'a [u8]),
}

/// A curve for ECDSA.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Curve {
    /// Also called prime256v1 or secp256r1.
    P256,
    /// Also called secp384r1.
    P384,
    /// Also called secp521r1.
    P521,
}

/// Why a key cannot sign for a certificate.
pub(super) enum KeyError {
    Unsupported,
    Mismatch,
}

impl<'a> PrivateKey<'a> {
    /// Parses a key in DER. Returns `None` if it is malformed or of an unknown type.
    pub fn parse(der: &'a [u8]) -> Option<PrivateKey<'a>> {
        let mut fields = DerReader(der).read(SEQUENCE)?;
        fields.integer(INTEGER)?;
        if fields.peek_tag_is(INTEGER) {
            return Some(PrivateKey::Rsa(der));
        }
        if fields.peek_tag_is(OCTET_STRING) {
            return parse_sec1(der, None);
        }
        // PKCS #8. Attributes and a public key may follow these two fields.
        let algorithm = fields.read(SEQUENCE)?.0;
        let key = fields.read(OCTET_STRING)?.0;
        let mut parameters = DerReader(algorithm);
        let id = parameters.oid();
        if id == algorithm_oid(&alg_id::RSA_ENCRYPTION) {
            Some(PrivateKey::Rsa(key))
        } else if id == algorithm_oid(&alg_id::ECDSA_P256) {
            parse_sec1(key, parameters.oid())
        } else if *algorithm == *alg_id::ED25519 {
            let seed = DerReader(key).read(OCTET_STRING)?.0;
            Some(PrivateKey::Ed25519(seed.try_into().ok()?))
        } else {
            let is_ml_dsa = ML_DSA.iter().any(|id| **id == *algorithm);
            is_ml_dsa.then_some(PrivateKey::MlDsa(der))
        }
    }

    /// Encodes the key in a form that AWS-LC accepts.
    pub fn to_der(&self) -> Option<PrivateKeyDer<'a>> {
        Some(match *self {
            PrivateKey::Rsa(pkcs1) => PrivateKeyDer::Pkcs1(pkcs1.into()),
            PrivateKey::Ecdsa(curve, ref scalar) => {
                PrivateKeyDer::Sec1(encode_sec1(curve, scalar)?.into())
            }
            PrivateKey::Ed25519(seed) => PrivateKeyDer::Pkcs8(encode_ed25519_pkcs8(seed)?.into()),
            PrivateKey::MlDsa(pkcs8) => PrivateKeyDer::Pkcs8(pkcs8.into()),
        })
    }

    /// Prepares the key for handshakes, after checking that it belongs to a certificate's SubjectPublicKeyInfo.
    /// `fallback` handles the keys that AWS-LC does not support.
    pub(super) fn signing_key(
        &self,
        spki: &[u8],
        fallback: fn(&PrivateKey<'_>) -> Option<Arc<dyn SigningKey>>,
    ) -> Result<Arc<dyn SigningKey>, KeyError> {
        let key = self.to_der().and_then(|der| {
            let key = any_supported_type(&der).ok()?;
            Some(match self {
                PrivateKey::Ecdsa(curve, _) => Arc::new(EcdsaKey::new(key, *curve, &der)),
                _ => key,
            })
        });
        let key = key.or_else(|| fallback(self));
        let key = key.ok_or(KeyError::Unsupported)?;
        if key.public_key().is_some_and(|actual| *actual == *spki) {
            Ok(key)
        } else {
            Err(KeyError::Mismatch)
        }
    }
}

impl Curve {
    fn from_oid(id: &[u8]) -> Option<Curve> {
        [Curve::P256, Curve::P384, Curve::P521]
            .into_iter()
            .find(|curve| {
                let algorithm = curve.algorithm();
                let mut parts = DerReader(&algorithm);
                parts.oid().and(parts.oid()) == Some(id)
            })
    }

    /// The algorithm identifier of public keys on this curve.
    fn algorithm(self) -> AlgorithmIdentifier {
        match self {
            Curve::P256 => alg_id::ECDSA_P256,
            Curve::P384 => alg_id::ECDSA_P384,
            Curve::P521 => alg_id::ECDSA_P521,
        }
    }

    fn scalar_len(self) -> usize {
        match self {
            Curve::P256 => 32,
            Curve::P384 => 48,
            Curve::P521 => 66,
        }
    }
}

/// Parses an `ECPrivateKey` (RFC 5915). If an enclosing PKCS #8 structure names a curve, that curve takes precedence
/// over the one in the key.
fn parse_sec1<'a>(der: &'a [u8], curve: Option<&'a [u8]>) -> Option<PrivateKey<'a>> {
    let mut fields = DerReader(der).read(SEQUENCE)?;
    fields.integer(INTEGER).filter(|version| *version == 1)?;
    let scalar = fields.read(OCTET_STRING)?.0;
    let curve = Curve::from_oid(curve.or_else(|| fields.read(CONTEXT_CONSTRUCTED)?.oid())?)?;
    // Some encoders add a zero byte for the sign, and others strip leading zeros.
    let (excess, scalar) = scalar.split_at(scalar.len().saturating_sub(curve.scalar_len()));
    let padded = [&vec![0; curve.scalar_len() - scalar.len()], scalar].concat();
    let fits = excess.iter().all(|byte| *byte == 0);
    fits.then_some(PrivateKey::Ecdsa(curve, padded))
}

/// Encodes an `ECPrivateKey` without the optional public key.
fn encode_sec1(curve: Curve, scalar: &[u8]) -> Option<Vec<u8>> {
    let algorithm = curve.algorithm();
    let mut parameters = DerReader(&algorithm);
    parameters.oid()?;
    let fields = [
        encode_element(INTEGER, &[1])?,
        encode_element(OCTET_STRING, scalar)?,
        encode_element(CONTEXT_CONSTRUCTED, parameters.0)?,
    ];
    encode_element(SEQUENCE, &fields.concat())
}

fn encode_ed25519_pkcs8(seed: &[u8]) -> Option<Vec<u8>> {
    let fields = [
        encode_element(INTEGER, &[0])?,
        encode_element(SEQUENCE, &alg_id::ED25519)?,
        encode_element(OCTET_STRING, &encode_element(OCTET_STRING, seed)?)?,
    ];
    encode_element(SEQUENCE, &fields.concat())
}
