//! The errors of TLS settings and files. Texts that etcd has too are the same.

use std::io;

/// Ends the message for a certificate that this build cannot use. It names the features of the crates that users depend on.
pub(super) const NEEDS_FEATURE: &str = "needs the Cargo feature `tls` in place of `tls-light`";

const KEY_KINDS: &str = match cfg!(feature = "rare-keys") {
    true => "supported are RSA of 1024 to 8192 bits, ECDSA on P-256, P-384 or P-521, and Ed25519",
    false => {
        "supported are RSA of 2048 to 4096 bits, ECDSA on P-256 or P-384, and Ed25519; P-521 or another size of RSA needs \
         the Cargo feature `tls` in place of `tls-light`"
    }
};

/// Why a certificate or a revocation list cannot be read.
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
    #[error("{0}")]
    Pem(String),
    #[error("the file contains no complete CRL in DER or PEM format")]
    NoCrl,
}

/// Why the TLS settings or files cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A certificate without its key, or the reverse.
    #[error("KeyFile and CertFile must both be present[key: {key}, cert: {cert}]")]
    KeyAndCert {
        /// The key's file, if given.
        key: String,
        /// The certificate's file, if given.
        cert: String,
    },
    /// The same for the client certificate. The bracket without a partner is etcd's.
    #[error(
        "ClientKeyFile and ClientCertFile must both be present or both absent: key: {key}, cert: {cert}]"
    )]
    ClientKeyAndCert {
        /// The key's file, if given.
        key: String,
        /// The certificate's file, if given.
        cert: String,
    },
    /// Both kinds of allowed names are set.
    #[error(
        "AllowedCNs and AllowedHostnames are mutually exclusive (cns={cns}, hostnames={hostnames})"
    )]
    CnsAndHostnames {
        /// Common names.
        cns: String,
        /// Host names.
        hostnames: String,
    },
    /// The text is not a TLS version.
    #[error("unexpected TLS version {0:?} (must be one of: TLS1.2, TLS1.3)")]
    Version(String),
    /// The lowest version is higher than the highest one.
    #[error("min version ({min}) is greater than max version ({max})")]
    VersionRange {
        /// Lowest.
        min: &'static str,
        /// Highest.
        max: &'static str,
    },
    /// Cipher suites are set, and only TLS 1.3 is allowed, whose suites are fixed.
    #[error("cipher suites cannot be configured when only TLS1.3 is enabled")]
    SuitesWithTls13,
    /// The text is not a cipher suite.
    #[error("unexpected TLS cipher suite {0:?}")]
    Suite(String),
    /// A cipher suite that only Go supports.
    #[error("TLS cipher suite {name:?} is not supported; choose among {supported}")]
    SuiteUnsupported {
        /// The suite.
        name: String,
        /// The supported suites.
        supported: String,
    },
    /// No allowed cipher suite belongs to an allowed version.
    #[error("none of the cipher suites belongs to a TLS version that is allowed")]
    NoSuite,
    /// A file cannot be read.
    #[error("open {path}: {source}")]
    Read {
        /// The file.
        path: String,
        /// The system's error.
        source: io::Error,
    },
    /// A file is too long.
    #[error("{path} is larger than {limit} bytes")]
    TooLarge {
        /// The file.
        path: String,
        /// The limit, in bytes.
        limit: u64,
    },
    /// The file has no certificate.
    #[error("{path} holds no certificate in PEM form")]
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
    #[error("{path} holds no private key in PEM form")]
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
    /// The kind of key is not supported.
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
    /// The certificate for servers has a common name, and [`Tls::load_nameless`](super::Tls::load_nameless) allows none.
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
    /// Clients must have a certificate, and no authority is trusted to sign one.
    #[error(
        "client certificates are required, but neither a trusted CA file nor the system has a trusted authority"
    )]
    NoAuthority,
    /// The TLS library refuses the settings.
    #[error("cannot set up TLS: {0}")]
    Setup(#[from] rustls::Error),
    /// The validity of a self-signed certificate is 0.
    #[error("selfSignedCertValidity is invalid,it should be greater than 0")]
    Validity,
    /// The validity of a self-signed certificate is too long.
    #[error("a self-signed certificate can be valid for {max} years at most")]
    ValidityTooLong {
        /// The limit, in years.
        max: u32,
    },
    /// Generating a certificate failed.
    #[cfg(feature = "self-signed")]
    #[error("cannot make a certificate: {0}")]
    Generate(#[from] rcgen::Error),
    /// A file or directory cannot be written.
    #[error("cannot write {path}: {source}")]
    Write {
        /// The file or directory.
        path: String,
        /// The system's error.
        source: io::Error,
    },
}
