//! Private keys that ring cannot use: ECDSA on P-521, and RSA of less than 2048 or more than 4096 bits, or with unusual
//! primes.

use std::{fmt, sync::Arc};

use p521::ecdsa::{Signature, signature::Signer as _};
use rsa::{
    BoxedUint,
    pkcs8::EncodePublicKey,
    sha2::{Sha256, Sha384, Sha512},
    traits::PublicKeyParts,
};
use rustls::{
    Error, SignatureAlgorithm, SignatureScheme,
    pki_types::SubjectPublicKeyInfoDer,
    sign::{Signer, SigningKey},
};

use super::{
    elements::{DerReader, INTEGER, SEQUENCE, without_leading_zeros},
    private_key::{Curve, PrivateKey},
};

/// Returns `None` if the key is invalid or of another type.
pub(super) fn signing_key(key: &PrivateKey<'_>) -> Option<Arc<dyn SigningKey>> {
    let (key, public_key) = match key {
        PrivateKey::Rsa(pkcs1) => {
            let key = parse_rsa_key(pkcs1)?;
            let public_key = key.to_public_key().to_public_key_der();
            (Key::Rsa(Box::new(key)), public_key)
        }
        PrivateKey::Ecdsa(Curve::P521, scalar) => {
            let key = p521::SecretKey::from_slice(scalar).ok()?;
            let public_key = key.public_key().to_public_key_der();
            (Key::P521(Box::new(key.into())), public_key)
        }
        _ => return None,
    };
    Some(Arc::new(OtherKey {
        key: Arc::new(key),
        public_key: public_key.ok()?.into_vec(),
    }))
}

/// Parses PKCS #1. Unlike the decoder in `rsa`, Go accepts more than two primes, primes of different lengths, and missing
/// CRT values.
fn parse_rsa_key(pkcs1: &[u8]) -> Option<rsa::PrivateKey> {
    let mut fields = DerReader(pkcs1).read(SEQUENCE)?;
    fields.integer(INTEGER).filter(|version| *version <= 1)?;
    let modulus = without_leading_zeros(fields.big_integer(INTEGER)?);
    let bits = u32::try_from(modulus.len() * 8).ok()?;
    let n = BoxedUint::from_be_slice(modulus, bits).ok()?;
    let e = BoxedUint::from(u64::try_from(fields.integer(INTEGER)?).ok()?);
    let read_secret = |fields: &mut DerReader<'_>| {
        BoxedUint::from_be_slice(without_leading_zeros(fields.big_integer(INTEGER)?), bits).ok()
    };
    let d = read_secret(&mut fields)?;
    let mut primes = vec![read_secret(&mut fields)?, read_secret(&mut fields)?];
    // `rsa` computes the CRT values itself.
    while fields.peek_tag_is(INTEGER) {
        fields.read_any()?;
    }
    fields.optional(SEQUENCE)?.for_each(|other_primes| {
        primes.push(read_secret(&mut other_primes.read(SEQUENCE)?)?);
        Some(())
    })?;
    // Supporting primes of different lengths requires slower arithmetic, which is too slow for large keys. The choice
    // depends only on the key size, so that it reveals nothing about the secret primes.
    if bits <= 4096 {
        rsa::PrivateKey::from_components_with_wide_primes(n, e, d, primes).ok()
    } else {
        rsa::PrivateKey::from_components(n, e, d, primes).ok()
    }
}

enum Key {
    Rsa(Box<rsa::PrivateKey>),
    P521(Box<p521::ecdsa::SigningKey>),
}

impl Key {
    /// The signature schemes that this key supports, in order of preference.
    fn schemes(&self) -> &'static [SignatureScheme] {
        const RSA: &[SignatureScheme] = &[
            SignatureScheme::RSA_PSS_SHA512,
            SignatureScheme::RSA_PSS_SHA384,
            SignatureScheme::RSA_PSS_SHA256,
            SignatureScheme::RSA_PKCS1_SHA512,
            SignatureScheme::RSA_PKCS1_SHA384,
            SignatureScheme::RSA_PKCS1_SHA256,
        ];
        match self {
            // PSS padding needs room for the hash, a salt of the same length, and two more bytes. With SHA-512, that
            // does not fit in a 1024-bit key.
            Key::Rsa(key) if key.size() < 2 * 64 + 2 => &RSA[1..],
            Key::Rsa(_) => RSA,
            Key::P521(_) => &[SignatureScheme::ECDSA_NISTP521_SHA512],
        }
    }

    fn sign(&self, scheme: SignatureScheme, message: &[u8]) -> Option<Vec<u8>> {
        match (self, scheme) {
            (Key::Rsa(key), SignatureScheme::RSA_PSS_SHA512) => key.pss_sign::<Sha512>(message),
            (Key::Rsa(key), SignatureScheme::RSA_PSS_SHA384) => key.pss_sign::<Sha384>(message),
            (Key::Rsa(key), SignatureScheme::RSA_PSS_SHA256) => key.pss_sign::<Sha256>(message),
            (Key::Rsa(key), SignatureScheme::RSA_PKCS1_SHA512) => {
                key.pkcs1v15_sign::<Sha512>(message)
            }
            (Key::Rsa(key), SignatureScheme::RSA_PKCS1_SHA384) => {
                key.pkcs1v15_sign::<Sha384>(message)
            }
            (Key::Rsa(key), SignatureScheme::RSA_PKCS1_SHA256) => {
                key.pkcs1v15_sign::<Sha256>(message)
            }
            (Key::P521(key), SignatureScheme::ECDSA_NISTP521_SHA512) => {
                let signature: Signature = key.try_sign(message).ok()?;
                return Some(signature.to_der().as_bytes().to_vec());
            }
            _ => return None,
        }
        .ok()
    }
}

/// A key with its public half.
struct OtherKey {
    key: Arc<Key>,
    public_key: Vec<u8>,
}

impl SigningKey for OtherKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let mut schemes = self.key.schemes().iter();
        let scheme = *schemes.find(|scheme| offered.contains(scheme))?;
        let key = Arc::clone(&self.key);
        Some(Box::new(OtherSigner { key, scheme }))
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(self.public_key.as_slice().into())
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        match *self.key {
            Key::Rsa(_) => SignatureAlgorithm::RSA,
            Key::P521(_) => SignatureAlgorithm::ECDSA,
        }
    }
}

impl fmt::Debug for OtherKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OtherKey").finish_non_exhaustive()
    }
}

struct OtherSigner {
    key: Arc<Key>,
    scheme: SignatureScheme,
}

impl Signer for OtherSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature = self.key.sign(self.scheme, message);
        signature
            .ok_or_else(|| Error::General("the private key cannot sign the TLS handshake".into()))
    }

    fn scheme(&self) -> SignatureScheme {
        self.scheme
    }
}

impl fmt::Debug for OtherSigner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut signer = f.debug_struct("OtherSigner");
        signer.field("scheme", &self.scheme).finish_non_exhaustive()
    }
}
