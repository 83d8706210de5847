//! Keys for signing and verifying tokens, read from the files in `--auth-token`.
//!
//! As in etcd, a private key may be in PKCS#8 or in the legacy format for its type, and a public key may be given as a
//! certificate (etcd: server/auth/options.go).
//!
//! Invariant: a mismatched key pair is rejected.

use aws_lc_rs::{
    hmac,
    rand::SystemRandom,
    signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair, ParsedPublicKey, RsaKeyPair},
};
use transport_http::tls::internal::{Curve, PrivateKey, certificate_public_key, first_pem_block};
use x509_cert::{
    der::{Decode, asn1::ObjectIdentifier},
    spki::{AlgorithmIdentifierRef, SubjectPublicKeyInfoRef},
};

/// The key files are unusable.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum KeyError {
    /// A required file is missing or empty.
    #[error("this signing method needs {0}")]
    Missing(&'static str),
    /// A file has no PEM block that etcd could read.
    #[error(
        "{0} has no valid PEM block; convert the key to PEM, and do not indent or join its lines"
    )]
    NotPem(&'static str),
    /// A file contains no key that is usable with the signing method.
    #[error("{0} contains no key for this signing method")]
    Unusable(&'static str),
    /// AWS-LC rejects the RSA key.
    #[error("the RSA key is not supported; use 2048 to 8192 bits and two primes")]
    UnsupportedRsa,
    /// The public key does not belong to the private key.
    #[error("the public and the private key do not match")]
    Mismatch,
}

const PRIV_KEY_OPTION: &str = "priv-key";
const PUB_KEY_OPTION: &str = "pub-key";

/// A signing method, as named in `sign-method`.
#[derive(Clone, Copy)]
pub(crate) struct SigningMethod {
    pub name: &'static str,
    kind: Algorithm,
}

#[derive(Clone, Copy)]
enum Algorithm {
    Hmac(hmac::Algorithm),
    Rsa(
        &'static dyn signature::RsaEncoding,
        &'static signature::RsaParameters,
    ),
    Ecdsa(
        &'static signature::EcdsaSigningAlgorithm,
        &'static signature::EcdsaVerificationAlgorithm,
        Curve,
    ),
    Ed25519,
}

const P256: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.3.1.7");
const P384: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.132.0.34");
const P521: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.132.0.35");
const RSA: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.1");
const ED25519: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.101.112");

const fn method(name: &'static str, kind: Algorithm) -> SigningMethod {
    SigningMethod { name, kind }
}

#[rustfmt::skip]
static METHODS: [SigningMethod; 13] = [
    method("HS256", Algorithm::Hmac(hmac::HMAC_SHA256)),
    method("HS384", Algorithm::Hmac(hmac::HMAC_SHA384)),
    method("HS512", Algorithm::Hmac(hmac::HMAC_SHA512)),
    method("RS256", Algorithm::Rsa(&signature::RSA_PKCS1_SHA256, &signature::RSA_PKCS1_2048_8192_SHA256)),
    method("RS384", Algorithm::Rsa(&signature::RSA_PKCS1_SHA384, &signature::RSA_PKCS1_2048_8192_SHA384)),
    method("RS512", Algorithm::Rsa(&signature::RSA_PKCS1_SHA512, &signature::RSA_PKCS1_2048_8192_SHA512)),
    method("PS256", Algorithm::Rsa(&signature::RSA_PSS_SHA256, &signature::RSA_PSS_2048_8192_SHA256)),
    method("PS384", Algorithm::Rsa(&signature::RSA_PSS_SHA384, &signature::RSA_PSS_2048_8192_SHA384)),
    method("PS512", Algorithm::Rsa(&signature::RSA_PSS_SHA512, &signature::RSA_PSS_2048_8192_SHA512)),
    method("ES256", Algorithm::Ecdsa(&signature::ECDSA_P256_SHA256_FIXED_SIGNING, &signature::ECDSA_P256_SHA256_FIXED, Curve::P256)),
    method("ES384", Algorithm::Ecdsa(&signature::ECDSA_P384_SHA384_FIXED_SIGNING, &signature::ECDSA_P384_SHA384_FIXED, Curve::P384)),
    method("ES512", Algorithm::Ecdsa(&signature::ECDSA_P521_SHA512_FIXED_SIGNING, &signature::ECDSA_P521_SHA512_FIXED, Curve::P521)),
    method("EdDSA", Algorithm::Ed25519),
];

impl SigningMethod {
    /// Finds a method by name.
    pub(crate) fn find(name: &str) -> Option<SigningMethod> {
        METHODS.iter().find(|method| method.name == name).copied()
    }
}

/// The keys for signing and verifying.
pub(crate) struct Keys {
    signer: Option<Signer>,
    verifier: Verifier,
}

enum Signer {
    Hmac(hmac::Key),
    Rsa(Box<RsaKeyPair>, &'static dyn signature::RsaEncoding),
    Ecdsa(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
}

enum Verifier {
    Hmac(hmac::Key),
    Public(ParsedPublicKey),
}

impl Keys {
    /// Parses the contents of the two files. A public key alone can only verify tokens.
    pub(crate) fn new(
        method: SigningMethod,
        private: Option<&[u8]>,
        public: Option<&[u8]>,
    ) -> Result<Keys, KeyError> {
        if let Algorithm::Hmac(algorithm) = method.kind {
            // The entire file is the secret, including any trailing newline.
            let secret = private.ok_or(KeyError::Missing(PRIV_KEY_OPTION))?;
            let key = hmac::Key::new(algorithm, secret);
            return Ok(Keys {
                signer: Some(Signer::Hmac(key.clone())),
                verifier: Verifier::Hmac(key),
            });
        }
        let public = public
            .map(|file| {
                let der = first_pem_block(file).ok_or(KeyError::NotPem(PUB_KEY_OPTION))?;
                parse_public_key(method.kind, der).ok_or(KeyError::Unusable(PUB_KEY_OPTION))
            })
            .transpose()?;
        let signer = private
            .map(|file| parse_signer(method.kind, file))
            .transpose()?;
        let derived_public = signer.as_ref().map(Signer::public_key);
        if let (Some(configured), Some(derived)) = (&public, &derived_public)
            && configured != derived
        {
            return Err(KeyError::Mismatch);
        }
        let key = derived_public
            .or(public)
            .ok_or(KeyError::Missing("priv-key or pub-key"))?;
        let bits = signature::RsaParameters::public_modulus_len(&key);
        if matches!(method.kind, Algorithm::Rsa(..))
            && bits.is_ok_and(|bits| !(2048..=8192).contains(&bits))
        {
            return Err(KeyError::UnsupportedRsa);
        }
        let verifier = Verifier::new(method.kind, key).ok_or(KeyError::Unusable(PUB_KEY_OPTION))?;
        Ok(Keys { signer, verifier })
    }

    /// Whether there is a private key.
    pub(crate) fn can_sign(&self) -> bool {
        self.signer.is_some()
    }

    /// Signs a message; `None` without a private key.
    pub(crate) fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        self.signer.as_ref()?.sign(message)
    }

    /// Whether a signature is valid.
    pub(crate) fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        match &self.verifier {
            Verifier::Hmac(key) => hmac::verify(key, message, signature).is_ok(),
            Verifier::Public(key) => key.verify_sig(message, signature).is_ok(),
        }
    }
}

impl Verifier {
    /// Returns `None` if the key is invalid.
    fn new(kind: Algorithm, key: Vec<u8>) -> Option<Verifier> {
        let algorithm: &dyn signature::VerificationAlgorithm = match kind {
            Algorithm::Rsa(_, algorithm) => algorithm,
            Algorithm::Ecdsa(_, algorithm, _) => algorithm,
            Algorithm::Ed25519 => &signature::ED25519,
            Algorithm::Hmac(algorithm) => {
                return Some(Verifier::Hmac(hmac::Key::new(algorithm, &key)));
            }
        };
        ParsedPublicKey::new(algorithm, key)
            .ok()
            .map(Verifier::Public)
    }
}

impl Signer {
    fn public_key(&self) -> Vec<u8> {
        match self {
            Signer::Hmac(_) => Vec::new(),
            Signer::Rsa(pair, _) => pair.public_key().as_ref().to_vec(),
            Signer::Ecdsa(pair) => pair.public_key().as_ref().to_vec(),
            Signer::Ed25519(pair) => pair.public_key().as_ref().to_vec(),
        }
    }

    fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        let random = SystemRandom::new();
        match self {
            Signer::Hmac(key) => Some(hmac::sign(key, message).as_ref().to_vec()),
            Signer::Rsa(pair, encoding) => {
                let mut signature = vec![0; pair.public_modulus_len()];
                let result = pair.sign(*encoding, &random, message, &mut signature);
                result.ok().map(|()| signature)
            }
            Signer::Ecdsa(pair) => {
                let signature = pair.sign(&random, message).ok()?;
                Some(signature.as_ref().to_vec())
            }
            Signer::Ed25519(pair) => Some(pair.sign(message).as_ref().to_vec()),
        }
    }
}

/// Parses a private key in any of the encodings accepted for TLS keys.
fn parse_signer(kind: Algorithm, file: &[u8]) -> Result<Signer, KeyError> {
    let der = first_pem_block(file).ok_or(KeyError::NotPem(PRIV_KEY_OPTION))?;
    let signer = match (kind, PrivateKey::parse(&der)) {
        (Algorithm::Rsa(encoding, _), Some(PrivateKey::Rsa(pkcs1))) => {
            let pair = RsaKeyPair::from_der(pkcs1).map_err(|_| KeyError::UnsupportedRsa)?;
            Some(Signer::Rsa(Box::new(pair), encoding))
        }
        (
            Algorithm::Ecdsa(algorithm, _, expected_curve),
            Some(key @ PrivateKey::Ecdsa(curve, _)),
        ) if curve == expected_curve => key.to_der().and_then(|der| {
            let pair = EcdsaKeyPair::from_private_key_der(algorithm, der.secret_der());
            pair.ok().map(Signer::Ecdsa)
        }),
        (Algorithm::Ed25519, Some(PrivateKey::Ed25519(seed))) => {
            Ed25519KeyPair::from_seed_unchecked(seed)
                .ok()
                .map(Signer::Ed25519)
        }
        _ => None,
    };
    signer.ok_or(KeyError::Unusable(PRIV_KEY_OPTION))
}

/// Parses a public key into the form that AWS-LC takes.
fn parse_public_key(kind: Algorithm, der: Vec<u8>) -> Option<Vec<u8>> {
    let der = certificate_public_key(&der).unwrap_or(der);
    if let Ok(info) = SubjectPublicKeyInfoRef::from_der(&der) {
        return matching_key(kind, &info.algorithm, info.subject_public_key.as_bytes()?);
    }
    // A legacy (PKCS#1) RSA key is already in the format that AWS-LC expects.
    matches!(kind, Algorithm::Rsa(..)).then_some(der)
}

fn matching_key(
    kind: Algorithm,
    algorithm: &AlgorithmIdentifierRef<'_>,
    key: &[u8],
) -> Option<Vec<u8>> {
    let is_match = match kind {
        Algorithm::Hmac(_) => false,
        Algorithm::Rsa(..) => algorithm.oid == RSA,
        Algorithm::Ecdsa(_, _, Curve::P256) => algorithm.parameters_oid() == Ok(P256),
        Algorithm::Ecdsa(_, _, Curve::P384) => algorithm.parameters_oid() == Ok(P384),
        Algorithm::Ecdsa(_, _, Curve::P521) => algorithm.parameters_oid() == Ok(P521),
        Algorithm::Ed25519 => algorithm.oid == ED25519,
    };
    is_match.then(|| key.to_vec())
}
