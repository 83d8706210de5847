//! RSA private keys that AWS-LC cannot use: those of less than 2048 bits, or with unusual primes.

use std::{fmt, sync::Arc};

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
    private_key::PrivateKey,
};

/// Returns `None` if the key is invalid or of another type.
pub(super) fn signing_key(key: &PrivateKey<'_>) -> Option<Arc<dyn SigningKey>> {
    let PrivateKey::Rsa(pkcs1) = key else {
        return None;
    };
    let key = parse_rsa_key(pkcs1)?;
    let public_key = key.to_public_key().to_public_key_der();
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

/// The signature schemes, in order of preference.
const SCHEMES: [SignatureScheme; 6] = [
    SignatureScheme::RSA_PSS_SHA512,
    SignatureScheme::RSA_PSS_SHA384,
    SignatureScheme::RSA_PSS_SHA256,
    SignatureScheme::RSA_PKCS1_SHA512,
    SignatureScheme::RSA_PKCS1_SHA384,
    SignatureScheme::RSA_PKCS1_SHA256,
];

/// A key with its public half.
struct OtherKey {
    key: Arc<rsa::PrivateKey>,
    public_key: Vec<u8>,
}

impl SigningKey for OtherKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        // PSS padding needs room for the hash, a salt of the same length, and two more bytes. With SHA-512, that does not
        // fit in a 1024-bit key.
        let mut schemes = SCHEMES
            .iter()
            .skip(usize::from(self.key.size() < 2 * 64 + 2));
        let scheme = *schemes.find(|scheme| offered.contains(scheme))?;
        let key = Arc::clone(&self.key);
        Some(Box::new(OtherSigner { key, scheme }))
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(self.public_key.as_slice().into())
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::RSA
    }
}

impl fmt::Debug for OtherKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OtherKey").finish_non_exhaustive()
    }
}

struct OtherSigner {
    key: Arc<rsa::PrivateKey>,
    scheme: SignatureScheme,
}

impl Signer for OtherSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature = match self.scheme {
            SignatureScheme::RSA_PSS_SHA512 => self.key.pss_sign::<Sha512>(message),
            SignatureScheme::RSA_PSS_SHA384 => self.key.pss_sign::<Sha384>(message),
            SignatureScheme::RSA_PSS_SHA256 => self.key.pss_sign::<Sha256>(message),
            SignatureScheme::RSA_PKCS1_SHA512 => self.key.pkcs1v15_sign::<Sha512>(message),
            SignatureScheme::RSA_PKCS1_SHA384 => self.key.pkcs1v15_sign::<Sha384>(message),
            _ => self.key.pkcs1v15_sign::<Sha256>(message),
        };
        signature
            .map_err(|_| Error::General("the private key cannot sign the TLS handshake".into()))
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
