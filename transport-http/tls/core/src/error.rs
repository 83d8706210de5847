//! Errors in TLS settings and files. Where etcd has an equivalent error, the message is identical.

use std::io;

use go_fmt::quoted;

/// Suffix of the error message for a certificate that this build does not support. It uses the feature names of the
/// user-facing crates.
pub(super) const NEEDS_FEATURE: &str = "needs the Cargo feature `tls` in place of `tls-light`";

const KEY_KINDS: &str = if cfg!(feature = "rare-keys") {
    "supported are RSA of 1024 to 8192 bits, ECDSA on P-256, P-384 or P-521, Ed25519 and ML-DSA"
} else {
    "supported are RSA of 2048 to 8192 bits, ECDSA on P-256, P-384 or P-521, Ed25519 and ML-DSA; another kind of RSA key \
     needs the Cargo feature `tls` in place of `tls-light`"
};

/// An error from parsing a certificate or a revocation list.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum ParseError {
    /// Names the invalid part.
    #[error("x509: invalid {0}")]
    Invalid(&'static str),
    #[error("x509: negative serial number")]
    NegativeSerial,
    #[error("x509: certificate contains duplicate extension")]
    DuplicateExtension,
    #[error("{0}")]
    Der(x509_cert::der::Error),
    #[error("a PEM block is damaged or incomplete")]
    Pem,
    #[error(
        "the file contains no complete CRL in DER or PEM format; PEM must be UTF-8, not UTF-16"
    )]
    NoCrl,
    #[error(
        "the file mixes PEM with DER or UTF-16; convert all CRLs to one format with `openssl crl`"
    )]
    MixedCrls,
}

/// The expected format of a certificate or key file, and the usual mistakes.
pub(crate) const PEM_FORMAT: &str = "the file must be PEM in UTF-8, with each BEGIN and END line on its own and not \
    indented; remove any byte order mark, and convert UTF-16, DER or PKCS #12 first";

/// An error in the TLS settings or files.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A certificate is configured without its key, or a key without its certificate.
    #[error("KeyFile and CertFile must both be present[key: {key}, cert: {cert}]")]
    KeyAndCert {
        /// The key's file, if given.
        key: String,
        /// The certificate's file, if given.
        cert: String,
    },
    /// Only one of the client certificate and key is configured. The unmatched bracket is copied from etcd's message.
    #[error(
        "ClientKeyFile and ClientCertFile must both be present or both absent: key: {key}, cert: {cert}]"
    )]
    ClientKeyAndCert {
        /// The key's file, if given.
        key: String,
        /// The certificate's file, if given.
        cert: String,
    },
    /// Allowed common names and allowed host names are both set.
    #[error(
        "AllowedCNs and AllowedHostnames are mutually exclusive (cns={cns}, hostnames={hostnames})"
    )]
    CnsAndHostnames {
        /// Common names.
        cns: String,
        /// Host names.
        hostnames: String,
    },
    /// The string is not a known TLS version.
    #[error("unexpected TLS version {} (must be one of: TLS1.2, TLS1.3)", quoted(.0))]
    Version(String),
    /// The minimum version is higher than the maximum version.
    #[error("min version ({min}) is greater than max version ({max})")]
    VersionRange {
        /// The minimum version.
        min: &'static str,
        /// The maximum version.
        max: &'static str,
    },
    /// Cipher suites are configured, but only TLS 1.3 is enabled, and its suites are not configurable.
    #[error("cipher suites cannot be configured when only TLS1.3 is enabled")]
    SuitesWithTls13,
    /// The string is not a known cipher suite.
    #[error("unexpected TLS cipher suite {}", quoted(.0))]
    Suite(String),
    /// The cipher suite is supported by etcd but not by rustls.
    #[error("TLS cipher suite {} is not supported; choose among {supported}", quoted(.name))]
    SuiteUnsupported {
        /// The suite.
        name: String,
        /// The supported suites.
        supported: String,
    },
    /// None of the allowed cipher suites works with an enabled TLS version.
    #[error("none of the configured cipher suites works with the allowed TLS versions")]
    NoSuite,
    /// A file cannot be read.
    #[error("open {path}: {source}")]
    Read {
        /// The file.
        path: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A file exceeds the size limit.
    #[error("{path} is larger than {limit} bytes")]
    TooLarge {
        /// The file.
        path: String,
        /// The limit, in bytes.
        limit: u64,
    },
    /// The file has no certificate.
    #[error("{path} holds no certificate in PEM form; {PEM_FORMAT}")]
    NoCertificate {
        /// The file.
        path: String,
    },
    /// A certificate that cannot be used.
    #[error("a certificate in {path} cannot be used: {reason}")]
    Certificate {
        /// The file.
        path: String,
        /// The reason.
        reason: String,
    },
    /// The file has no private key.
    #[error("{path} holds no private key in PEM form; {PEM_FORMAT}")]
    NoKey {
        /// The file.
        path: String,
    },
    /// The key is encrypted.
    #[error(
        "the private key in {path} is encrypted; store it unencrypted, readable by this member only"
    )]
    EncryptedKey {
        /// The file.
        path: String,
    },
    /// The key type is not supported.
    #[error("the private key in {path} cannot be used; {KEY_KINDS}")]
    KeyKind {
        /// The file.
        path: String,
    },
    /// The key does not belong to the certificate.
    #[error("tls: private key does not match public key (cert: {cert}, key: {key})")]
    Mismatch {
        /// The certificate's file.
        cert: String,
        /// The key's file.
        key: String,
    },
    /// The certificate presented to servers has a common name, which [`Tls::load_nameless`](super::Tls::load_nameless)
    /// does not allow.
    #[error("cert has non empty Common Name ({name}): {path}")]
    CommonName {
        /// The name.
        name: String,
        /// The file.
        path: String,
    },
    /// The revocation list cannot be read.
    #[error("the revocation list {path} cannot be used: {reason}")]
    Crl {
        /// The file.
        path: String,
        /// The reason.
        reason: String,
    },
    /// Client certificates are required, but there is no trusted CA to verify them.
    #[error(
        "client certificates are required, but there is no CA to verify them; configure a trusted CA file"
    )]
    NoAuthority,
    /// The TLS library rejects the settings.
    #[error("cannot set up TLS: {0}")]
    Setup(#[from] rustls::Error),
    /// The validity period for a self-signed certificate is zero.
    #[error("selfSignedCertValidity is invalid,it should be greater than 0")]
    Validity,
    /// The validity period for a self-signed certificate is too long.
    #[error("a self-signed certificate can be valid for {max} years at most")]
    ValidityTooLong {
        /// The limit, in years.
        max: u32,
    },
    /// Generating a certificate failed.
    #[cfg(feature = "self-signed")]
    #[error("cannot generate a certificate: {0}")]
    Generate(#[from] rcgen::Error),
    /// A file or directory cannot be written.
    #[error("cannot write {path}: {source}")]
    Write {
        /// The file or directory.
        path: String,
        /// The underlying I/O error.
        source: io::Error,
    },
}
