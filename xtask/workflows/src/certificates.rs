//! A certificate authority for one cluster, and certificates for its members.

use std::{
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use anyhow::Result;
use rcgen::{CertificateParams, SanType, date_time_ymd};
use testkit::authority;
use transport_http::tls::TlsSettings;

use crate::{cluster::Member, workspace::write};

/// Signs the certificates of one cluster.
pub struct Authority {
    issuer: authority::Authority,
    dir: PathBuf,
}

impl Authority {
    /// Creates an authority. All files are written to `dir`.
    pub fn new(dir: &Path) -> Result<Authority> {
        let authority = Authority {
            issuer: authority::Authority::new("interop authority"),
            dir: dir.to_path_buf(),
        };
        write(&authority.path(), authority.issuer.pem())?;
        Ok(authority)
    }

    /// Issues a certificate and key, in files named after `name`.
    pub fn issue(&self, name: &str) -> Result<Certificates> {
        let certificates = Certificates {
            certificate: self.dir.join(format!("{name}.pem")),
            key: self.dir.join(format!("{name}-key.pem")),
            ca_cert: self.path(),
        };
        self.renew(&certificates)?;
        Ok(certificates)
    }

    /// Like [`Self::issue`], but with the given serial number.
    pub fn issue_with_serial(&self, name: &str, serial: u8) -> Result<Certificates> {
        let certificates = self.issue(name)?;
        let mut params = CertificateParams::default();
        params.serial_number = Some(vec![serial].into());
        self.replace(&certificates, params)?;
        Ok(certificates)
    }

    /// Returns a DER-encoded certificate revocation list with these serial numbers.
    pub fn revocation_list(&self, serials: &[u8]) -> Vec<u8> {
        self.issuer.revoke_until(serials, 2100).1
    }

    /// Replaces a certificate and its key with new ones from the same authority.
    pub fn renew(&self, certificates: &Certificates) -> Result<()> {
        self.replace(certificates, CertificateParams::default())
    }

    /// Like [`Self::renew`], but with a one-year certificate that expires in about `days` days.
    pub fn renew_expiring_in(&self, certificates: &Certificates, days: u32) -> Result<()> {
        let now = date_time_ymd(1970, 1, 1) + UNIX_EPOCH.elapsed().unwrap_or_default();
        let mut params = CertificateParams::default();
        let day = Duration::from_secs(86_400);
        params.not_before = now - day * (365 - days);
        params.not_after = now + day * days;
        self.replace(certificates, params)
    }

    fn replace(&self, certificates: &Certificates, mut params: CertificateParams) -> Result<()> {
        params.subject_alt_names = vec![SanType::IpAddress([127, 0, 0, 1].into())];
        let (certificate, key) = self.issuer.sign(params, authority::LEAF.key_algorithm);
        write(&certificates.certificate, certificate)?;
        write(&certificates.key, key)
    }

    fn path(&self) -> PathBuf {
        self.dir.join("ca.pem")
    }
}

/// The paths of a certificate, its key and the CA certificate, all in PEM format.
pub struct Certificates {
    pub certificate: PathBuf,
    pub key: PathBuf,
    pub ca_cert: PathBuf,
}

impl Certificates {
    /// Creates the files in `dir`, with a new authority.
    pub fn new(dir: &Path) -> Result<Certificates> {
        Authority::new(dir)?.issue("member")
    }

    /// Returns the transport's TLS settings, equivalent to etcd's peer flags with these files. Peers must present a
    /// certificate.
    pub fn settings(&self) -> TlsSettings {
        TlsSettings {
            cert_file: Some(self.certificate.clone()),
            key_file: Some(self.key.clone()),
            trusted_ca_file: Some(self.ca_cert.clone()),
            client_cert_auth: true,
            ..TlsSettings::default()
        }
    }

    /// Returns flags with the given names for the certificate, the key and the CA certificate.
    pub fn as_flags(&self, names: [&str; 3]) -> [String; 3] {
        let files = [&self.certificate, &self.key, &self.ca_cert];
        [0, 1, 2].map(|i| format!("--{}={}", names[i], files[i].display()))
    }

    /// Adds the flags for peer TLS to a member. Call this before it is first started.
    pub fn enable_peer_tls(&self, member: &mut Member) {
        member.peer_url = member.peer_url.replacen("http:", "https:", 1);
        member.extra_flags.extend(self.as_flags([
            "peer-cert-file",
            "peer-key-file",
            "peer-trusted-ca-file",
        ]));
        member.extra_flags.push("--peer-client-cert-auth".into());
    }
}
