//! A certificate authority for tests, and the files that a member is given with `--peer-cert-file` and similar flags.

use std::{fs, path::PathBuf};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyIdMethod, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
    RevokedCertParams, SignatureAlgorithm, date_time_ymd,
};
use transport_http_tls_core::TlsSettings;

/// A self-signed CA certificate and its key.
pub struct Authority(CertifiedIssuer<'static, KeyPair>);

/// The parameters of a leaf certificate. The default is valid for a member on the loopback address.
#[derive(Clone, Copy)]
pub struct Leaf {
    /// The common name of the subject.
    pub common_name: &'static str,
    /// Its DNS names and IP addresses.
    pub names: &'static [&'static str],
    /// Its serial number.
    pub serial: u8,
    /// Whether it has expired.
    pub expired: bool,
    /// The type of its key.
    pub key_algorithm: &'static SignatureAlgorithm,
}

/// The default leaf certificate.
pub const LEAF: Leaf = Leaf {
    common_name: "member",
    names: &["127.0.0.1"],
    serial: 7,
    expired: false,
    key_algorithm: &PKCS_ECDSA_P256_SHA256,
};

impl Authority {
    /// Creates a CA with this common name.
    pub fn new(name: &str) -> Authority {
        Authority::with_key_algorithm(name, LEAF.key_algorithm)
    }

    /// Like [`Self::new`], with a key of this type.
    pub fn with_key_algorithm(name: &str, key_algorithm: &'static SignatureAlgorithm) -> Authority {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate_for(key_algorithm).unwrap();
        Authority(CertifiedIssuer::self_signed(params, key).unwrap())
    }

    /// Returns the CA certificate in PEM.
    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// Issues a certificate, and returns it and its key in PEM.
    pub fn issue(&self, leaf: Leaf) -> (String, String) {
        let names: Vec<String> = leaf.names.iter().map(ToString::to_string).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params
            .distinguished_name
            .push(DnType::CommonName, leaf.common_name);
        params.serial_number = Some(vec![leaf.serial].into());

        if leaf.expired {
            params.not_after = date_time_ymd(2020, 1, 1);
        }
        self.sign(params, leaf.key_algorithm)
    }

    /// Like [`Self::issue`], with arbitrary parameters. The certificate is valid for servers and clients.
    pub fn sign(
        &self,
        mut params: CertificateParams,
        key_algorithm: &'static SignatureAlgorithm,
    ) -> (String, String) {
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        let key = KeyPair::generate_for(key_algorithm).unwrap();
        let certificate = params.signed_by(&key, &self.0).unwrap();
        (certificate.pem(), key.serialize_pem())
    }

    /// Returns a revocation list in PEM and in DER, whose next update is overdue.
    pub fn revoke(&self, serials: &[u8]) -> (String, Vec<u8>) {
        self.revoke_until(serials, 2021)
    }

    /// Like [`Self::revoke`], with the next update due in `year`.
    pub fn revoke_until(&self, serials: &[u8], year: i32) -> (String, Vec<u8>) {
        let this_update = date_time_ymd(2020, 1, 1);
        let next_update = date_time_ymd(year, 1, 1);
        let entry = |serial: &u8| RevokedCertParams {
            serial_number: vec![*serial].into(),
            revocation_time: this_update,
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update,
            next_update,
            crl_number: vec![1].into(),
            issuing_distribution_point: None,
            revoked_certs: serials.iter().map(entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = params.signed_by(&self.0).unwrap();
        (list.pem().unwrap(), list.der().to_vec())
    }
}

/// The TLS files of one member, in a temporary directory.
pub struct TlsFiles(tempfile::TempDir);

impl TlsFiles {
    /// Writes a certificate and its key, with `authority` as the trusted CA.
    pub fn new(authority: &Authority, leaf: Leaf) -> TlsFiles {
        let files = TlsFiles(tempfile::tempdir().unwrap());
        files.replace(authority, leaf);
        files
    }

    /// Replaces the certificate, the key and the trusted CA.
    pub fn replace(&self, authority: &Authority, leaf: Leaf) {
        let (certificate, key) = authority.issue(leaf);
        self.write("cert.pem", certificate);
        self.write("key.pem", key);
        self.write("ca.pem", authority.pem());
    }

    /// Writes a file in the same directory, and returns its path.
    pub fn write(&self, name: &str, bytes: impl AsRef<[u8]>) -> PathBuf {
        let path = self.path(name);
        fs::write(&path, bytes).unwrap();
        path
    }

    /// The path of `cert.pem`, `key.pem`, `ca.pem` or another file.
    pub fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Returns settings that use these files and require client certificates.
    pub fn settings(&self) -> TlsSettings {
        TlsSettings {
            cert_file: Some(self.path("cert.pem")),
            key_file: Some(self.path("key.pem")),
            trusted_ca_file: Some(self.path("ca.pem")),
            client_cert_auth: true,
            ..TlsSettings::default()
        }
    }
}
