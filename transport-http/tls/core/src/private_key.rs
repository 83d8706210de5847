//! Parses private keys in PKCS #1, PKCS #8 and SEC 1, as Go's `crypto/tls` does.
//!
//! The encoding is detected from the content, and only the secret is extracted. ring is stricter: for example, it
//! requires the public key, which RFC 5915 makes optional and Java's `keytool` omits. Keys are therefore re-encoded
//! here before they are passed to ring.

use std::sync::Arc;

use rustls::{
    crypto::ring::sign::any_supported_type,
    pki_types::{AlgorithmIdentifier, PrivateKeyDer, alg_id},
    sign::SigningKey,
};

use super::{
    elements::{
        BIT_STRING, CONTEXT_CONSTRUCTED, DerReader, INTEGER, OCTET_STRING, SEQUENCE, algorithm_oid,
        encode_element,
    },
    fields::AlgorithmBytes,
};

/// The secret part of a key.
pub enum PrivateKey<'a> {
    /// An RSA key in PKCS #1.
    Rsa(&'a [u8]),
    /// A big-endian scalar, padded to the length of its curve.
    Ecdsa(Curve, Vec<u8>),
    /// The seed of an Ed25519 key.
    Ed25519(&'a [u8; 32]),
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
            None
        }
    }

    /// Prepares the key for handshakes, after checking that it belongs to a certificate's SubjectPublicKeyInfo.
    /// `fallback` handles the keys that ring does not support.
    pub(super) fn signing_key(
        &self,
        spki: &[u8],
        fallback: fn(&PrivateKey<'_>) -> Option<Arc<dyn SigningKey>>,
    ) -> Result<Arc<dyn SigningKey>, KeyError> {
        let key = match self {
            PrivateKey::Rsa(pkcs1) => ring_signing_key(PrivateKeyDer::Pkcs1((*pkcs1).into())),
            PrivateKey::Ecdsa(Curve::P521, _) => None,
            PrivateKey::Ecdsa(_, scalar) => {
                // ring derives the public key from the scalar, and fails if it is not the certificate's.
                let der = encode_sec1(scalar, spki).ok_or(KeyError::Mismatch)?;
                Some(ring_signing_key(PrivateKeyDer::Sec1(der.into())).ok_or(KeyError::Mismatch)?)
            }
            PrivateKey::Ed25519(seed) => encode_ed25519_pkcs8(*seed)
                .and_then(|der| ring_signing_key(PrivateKeyDer::Pkcs8(der.into()))),
        };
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

    /// Derives the public key of a scalar, as an uncompressed point. Returns `None` if the scalar is out of range.
    #[cfg(feature = "rare-keys")]
    pub fn public_key(self, scalar: &[u8]) -> Option<Vec<u8>> {
        macro_rules! on {
            ($curve:ident) => {{
                let key = $curve::ecdsa::SigningKey::from_slice(scalar).ok()?;
                key.verifying_key().to_sec1_point(false).as_bytes().to_vec()
            }};
        }
        Some(match self {
            Curve::P256 => on!(p256),
            Curve::P384 => on!(p384),
            Curve::P521 => on!(p521),
        })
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

fn ring_signing_key(der: PrivateKeyDer<'_>) -> Option<Arc<dyn SigningKey>> {
    any_supported_type(&der).ok()
}

/// Encodes an `ECPrivateKey` from `scalar` and the public point in the SubjectPublicKeyInfo `spki`.
fn encode_sec1(scalar: &[u8], spki: &[u8]) -> Option<Vec<u8>> {
    let point = AlgorithmBytes::read(DerReader(spki).read(SEQUENCE)?)?.bytes;
    let point = encode_element(BIT_STRING, &[&[0], point].concat())?;
    let fields = [
        encode_element(INTEGER, &[1])?,
        encode_element(OCTET_STRING, scalar)?,
        encode_element(CONTEXT_CONSTRUCTED + 1, &point)?,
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
