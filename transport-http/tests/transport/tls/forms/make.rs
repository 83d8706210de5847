//! Generates arbitrary test certificates, including those that rcgen cannot generate.
//!
//! rcgen writes names, dates and extensions. The version, key and signature are then replaced.

use p256::ecdsa::signature::hazmat::PrehashSigner;
use rcgen::{CertificateParams, Issuer, KeyPair, PKCS_ED25519, PublicKeyData, SigningKey};
use rsa::{
    pkcs8::{DecodePrivateKey, EncodePrivateKey, EncodePublicKey, LineEnding},
    sha2::{Digest, Sha256, Sha384, Sha512},
};
use x509_cert::der::{
    Decode, Encode,
    asn1::{Any, BitString, Null, ObjectIdentifier},
};

/// The kind of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyKind {
    P256,
    P384,
    P521,
    Ed25519,
    Rsa1024,
    Rsa2048,
    /// With the exponent 2^31 + 1.
    RsaLargeExponent,
}

/// The hash of a signature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hash {
    Sha1,
    Sha256,
    Sha384,
    Sha512,
}

/// The padding of a signature.
#[derive(Clone, Copy)]
pub(crate) enum Padding {
    /// PKCS #1 v1.5 for RSA, and none for other keys.
    Default,
    Pss,
}

enum Key {
    P256(p256::SecretKey),
    P384(p384::SecretKey),
    P521(p521::SecretKey),
    Ed25519(Box<KeyPair>),
    Rsa(Box<rsa::PrivateKey>),
}

impl Key {
    fn new(kind: KeyKind) -> Key {
        // Each certificate gets its own key, so that none verifies by chance.
        let seed = rand::random::<[u8; 32]>();
        match kind {
            KeyKind::P256 => Key::P256(p256::SecretKey::from_slice(&seed).unwrap()),
            KeyKind::P384 => Key::P384(p384::SecretKey::from_slice(&padded::<48>(&seed)).unwrap()),
            KeyKind::P521 => Key::P521(p521::SecretKey::from_slice(&padded::<66>(&seed)).unwrap()),
            KeyKind::Ed25519 => {
                Key::Ed25519(Box::new(KeyPair::generate_for(&PKCS_ED25519).unwrap()))
            }
            // These take seconds to generate.
            KeyKind::Rsa1024 => Key::rsa(include_str!("rsa-1024.pem")),
            KeyKind::Rsa2048 => Key::rsa(include_str!("rsa-2048.pem")),
            KeyKind::RsaLargeExponent => Key::rsa(include_str!("rsa-large-exponent.pem")),
        }
    }

    fn rsa(pem: &str) -> Key {
        Key::Rsa(Box::new(rsa::PrivateKey::from_pkcs8_pem(pem).unwrap()))
    }

    fn pem(&self) -> String {
        let pem = match self {
            Key::P256(key) => key.to_pkcs8_pem(LineEnding::LF),
            Key::P384(key) => key.to_pkcs8_pem(LineEnding::LF),
            Key::P521(key) => key.to_pkcs8_pem(LineEnding::LF),
            Key::Rsa(key) => key.to_pkcs8_pem(LineEnding::LF),
            Key::Ed25519(key) => return key.serialize_pem(),
        };
        pem.unwrap().to_string()
    }

    fn public_key_der(&self) -> Vec<u8> {
        let public_key = match self {
            Key::P256(key) => key.public_key().to_public_key_der(),
            Key::P384(key) => key.public_key().to_public_key_der(),
            Key::P521(key) => key.public_key().to_public_key_der(),
            Key::Rsa(key) => key.to_public_key().to_public_key_der(),
            Key::Ed25519(key) => return key.subject_public_key_info(),
        };
        public_key.unwrap().into_vec()
    }

    fn sign(&self, hash: Hash, message: &[u8]) -> Vec<u8> {
        let digest = match hash {
            Hash::Sha1 => <sha1::Sha1 as sha1::Digest>::digest(message).to_vec(),
            Hash::Sha256 => Sha256::digest(message).to_vec(),
            Hash::Sha384 => Sha384::digest(message).to_vec(),
            Hash::Sha512 => Sha512::digest(message).to_vec(),
        };
        macro_rules! ecdsa {
            ($curve:ident, $key:ident) => {{
                let key = $curve::ecdsa::SigningKey::from($key);
                let signature: $curve::ecdsa::Signature = key.sign_prehash(&digest).unwrap();
                signature.to_der().as_bytes().to_vec()
            }};
        }
        match self {
            Key::P256(key) => ecdsa!(p256, key),
            Key::P384(key) => ecdsa!(p384, key),
            Key::P521(key) => ecdsa!(p521, key),
            Key::Ed25519(key) => key.sign(message).unwrap(),
            Key::Rsa(key) => match hash {
                Hash::Sha1 => panic!("not made here"),
                Hash::Sha256 => key.pkcs1v15_sign_prehash::<Sha256>(&digest).unwrap(),
                Hash::Sha384 => key.pkcs1v15_sign_prehash::<Sha384>(&digest).unwrap(),
                Hash::Sha512 => key.pkcs1v15_sign_prehash::<Sha512>(&digest).unwrap(),
            },
        }
    }

    /// Returns the X.509 `AlgorithmIdentifier` for a signature made with this key and `hash`.
    fn algorithm(&self, hash: Hash) -> Any {
        let id = match (self, hash) {
            (Key::Ed25519(_), _) => "1.3.101.112",
            (Key::Rsa(_), Hash::Sha1) => "1.2.840.113549.1.1.5",
            (Key::Rsa(_), Hash::Sha256) => "1.2.840.113549.1.1.11",
            (Key::Rsa(_), Hash::Sha384) => "1.2.840.113549.1.1.12",
            (Key::Rsa(_), Hash::Sha512) => "1.2.840.113549.1.1.13",
            (_, Hash::Sha1) => "1.2.840.10045.4.1",
            (_, Hash::Sha256) => "1.2.840.10045.4.3.2",
            (_, Hash::Sha384) => "1.2.840.10045.4.3.3",
            (_, Hash::Sha512) => "1.2.840.10045.4.3.4",
        };
        let mut parts = vec![to_any(&ObjectIdentifier::new_unwrap(id))];
        if matches!(self, Key::Rsa(_)) {
            parts.push(to_any(&Null));
        }
        to_any(&parts)
    }
}

fn padded<const BYTES: usize>(seed: &[u8; 32]) -> [u8; BYTES] {
    let mut bytes = [0; BYTES];
    bytes[BYTES - seed.len()..].copy_from_slice(seed);
    bytes
}

fn to_any(part: &impl Encode) -> Any {
    Any::from_der(&part.to_der().unwrap()).unwrap()
}

/// How a certificate is signed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SigningOptions {
    pub kind: KeyKind,
    pub hash: Hash,
    pub version: u8,
}

pub(crate) const DEFAULT_OPTIONS: SigningOptions = SigningOptions {
    kind: KeyKind::P256,
    hash: Hash::Sha256,
    version: 3,
};

/// A certificate with its key.
pub(crate) struct CertAndKey {
    params: CertificateParams,
    key: Key,
    /// The certificate in DER.
    pub certificate: Vec<u8>,
}

impl CertAndKey {
    /// Creates a self-signed certificate.
    pub(crate) fn self_signed(params: CertificateParams, options: SigningOptions) -> CertAndKey {
        let key = Key::new(options.kind);
        let certificate = certificate(&params, &key, &params, &key, options);
        CertAndKey {
            params,
            key,
            certificate,
        }
    }

    /// Issues a certificate for a new key. `options.hash` is the hash used for its signature.
    pub(crate) fn issue(&self, params: CertificateParams, options: SigningOptions) -> CertAndKey {
        let key = Key::new(options.kind);
        let certificate = certificate(&params, &key, &self.params, &self.key, options);
        CertAndKey {
            params,
            key,
            certificate,
        }
    }

    /// Signs a new certificate for this certificate's key.
    pub(crate) fn renew(&self, params: CertificateParams) -> Vec<u8> {
        certificate(&params, &self.key, &self.params, &self.key, DEFAULT_OPTIONS)
    }

    /// Issues a certificate after letting `change` modify its fields, the first of which is the version.
    pub(crate) fn issue_modified(
        &self,
        params: CertificateParams,
        change: impl FnOnce(&mut [Any]),
    ) -> CertAndKey {
        let mut cert = self.issue(params, DEFAULT_OPTIONS);
        let parts = Vec::<Any>::from_der(&cert.certificate).unwrap();
        let mut fields = Vec::<Any>::from_der(&parts[0].to_der().unwrap()).unwrap();
        change(&mut fields);
        cert.certificate = sign_fields(fields, &self.key, DEFAULT_OPTIONS.hash);
        cert
    }

    /// Issues a certificate signed with SHA-256, and labels the signature with an arbitrary `AlgorithmIdentifier`.
    pub(crate) fn issue_with_algorithm(
        &self,
        params: CertificateParams,
        algorithm: &[u8],
        padding: Padding,
    ) -> CertAndKey {
        let algorithm = Any::from_der(algorithm).unwrap();
        let mut cert = self.issue_modified(params, |fields| fields[2] = algorithm.clone());
        let mut parts = Vec::<Any>::from_der(&cert.certificate).unwrap();
        parts[1] = algorithm;
        if let (Padding::Pss, Key::Rsa(key)) = (padding, &self.key) {
            let signature = key.pss_sign::<Sha256>(&parts[0].to_der().unwrap()).unwrap();
            parts[2] = to_any(&BitString::from_bytes(&signature).unwrap());
        }
        cert.certificate = parts.to_der().unwrap();
        cert
    }

    /// The key in PEM.
    pub(crate) fn key_pem(&self) -> String {
        self.key.pem()
    }
}

fn certificate(
    params: &CertificateParams,
    key: &Key,
    issuer: &CertificateParams,
    issuer_key: &Key,
    options: SigningOptions,
) -> Vec<u8> {
    let placeholder = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let issuer = Issuer::from_params(issuer, &placeholder);
    let template = params.signed_by(&placeholder, &issuer).unwrap();
    let parts = Vec::<Any>::from_der(template.der()).unwrap();
    let mut fields = Vec::<Any>::from_der(&parts[0].to_der().unwrap()).unwrap();
    fields[2] = issuer_key.algorithm(options.hash);
    fields[6] = Any::from_der(&key.public_key_der()).unwrap();
    if options.version == 1 {
        // Without the version and the extensions.
        fields.truncate(7);
        fields.remove(0);
    }
    sign_fields(fields, issuer_key, options.hash)
}

fn sign_fields(fields: Vec<Any>, key: &Key, hash: Hash) -> Vec<u8> {
    let signature = key.sign(hash, &fields.to_der().unwrap());
    let signature = BitString::from_bytes(&signature).unwrap();
    vec![to_any(&fields), key.algorithm(hash), to_any(&signature)]
        .to_der()
        .unwrap()
}
