//! Reads names and serial numbers from certificates and revocation lists (CRLs). The TLS library does not offer them.
//!
//! Invariant: input that cannot be read is an error, never an empty result.

use std::{collections::HashSet, net::IpAddr};

use rustls::pki_types::{CertificateRevocationListDer, pem::PemObject};
use x509_cert::{
    crl::CertificateList,
    der::{self, Decode, Encode, Tagged, asn1::Any},
};

use super::{error::ParseError, fields::Fields};

/// Every PEM file contains this text.
const PEM_BEGIN: &[u8] = b"-----BEGIN ";

/// The names and addresses in a certificate.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct CertificateNames {
    /// The last common name, as in Go, or empty.
    pub(super) common_name: String,
    pub(super) dns: Vec<String>,
    pub(super) ips: Vec<IpAddr>,
}

impl CertificateNames {
    /// Reads a certificate in DER.
    pub(super) fn read(certificate: &[u8]) -> Result<CertificateNames, ParseError> {
        let fields = Fields::read(certificate)?;
        Ok(CertificateNames {
            common_name: fields.common_name,
            dns: fields.names.dns.into_iter().map(str::to_owned).collect(),
            ips: fields.names.ips,
        })
    }

    /// Whether the certificate is valid for a host name or an address, as by Go's `VerifyHostname`. If `host` has a
    /// wildcard, the certificate must contain the same text.
    pub(super) fn are_for(&self, host: &str) -> bool {
        if let Ok(wanted) = host.parse::<IpAddr>() {
            return self
                .ips
                .iter()
                .any(|ip| ip.to_canonical() == wanted.to_canonical());
        }
        let relative = host.strip_suffix('.').unwrap_or(host);
        let parent = relative.split_once('.').map(|(_, parent)| parent);
        let fits = |name: &str| match name.strip_prefix("*.").zip(parent) {
            Some((domain, parent)) => domain.eq_ignore_ascii_case(parent),
            None => name.eq_ignore_ascii_case(relative),
        };
        let mut names = self.dns.iter().filter(|name| !name.is_empty());
        names.any(|name| name.eq_ignore_ascii_case(host) || (is_host_name(relative) && fits(name)))
    }
}

fn is_host_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let is_label =
        |label: &str| !label.is_empty() && !label.starts_with('-') && label.bytes().all(is_allowed);
    name.split('.').all(is_label)
}

/// The public key in a certificate, both in DER.
pub(super) fn public_key(certificate: &[u8]) -> der::Result<Vec<u8>> {
    field(certificate, 5)?.to_der()
}

/// The serial number of a certificate in DER, without leading zeros.
pub(super) fn serial(certificate: &[u8]) -> Result<Vec<u8>, ParseError> {
    let serial = field(certificate, 0).map_err(ParseError::Der)?;
    Ok(without_leading_zeros(serial.value()))
}

/// A field by its place after the version. `x509_cert` cannot read all certificates whole, such as those from before 1970.
fn field(certificate: &[u8], place: usize) -> der::Result<Any> {
    let missing = || der::Tag::Sequence.value_error();
    let parts = Vec::<Any>::from_der(certificate)?;
    let fields: Vec<Any> = parts.first().ok_or_else(missing)?.decode_as()?;
    let mut fields = fields
        .into_iter()
        .skip_while(|field| field.tag().is_context_specific());
    Ok(fields.nth(place).ok_or_else(missing)?)
}

/// The serial numbers of revoked certificates. As in etcd, a list applies to all authorities, and its signature and age
/// are not checked.
#[derive(Debug, Default)]
pub(super) struct RevokedSerials(HashSet<Vec<u8>>);

impl RevokedSerials {
    /// Reads one list in DER, or any number of them in PEM.
    pub(super) fn read(file: &[u8]) -> Result<RevokedSerials, ParseError> {
        let is_pem = file
            .windows(PEM_BEGIN.len())
            .any(|window| window == PEM_BEGIN);
        let mut serials = HashSet::new();
        if !is_pem {
            add_serials(file, &mut serials)?;
            return Ok(RevokedSerials(serials));
        }
        let lists = CertificateRevocationListDer::pem_slice_iter(file)
            .collect::<Result<Vec<_>, _>>()
            .map_err(|error| ParseError::Pem(error.to_string()))?;
        if lists.is_empty() {
            return Err(ParseError::NoCrl);
        }
        for list in lists {
            add_serials(&list, &mut serials)?;
        }
        Ok(RevokedSerials(serials))
    }

    pub(super) fn contains(&self, serial: &[u8]) -> bool {
        self.0.contains(serial)
    }
}

fn add_serials(list: &[u8], serials: &mut HashSet<Vec<u8>>) -> Result<(), ParseError> {
    let list: CertificateList = CertificateList::from_der(list).map_err(ParseError::Der)?;
    let revoked = list.tbs_cert_list.revoked_certificates;
    serials.extend(
        revoked
            .into_iter()
            .flatten()
            .map(|entry| without_leading_zeros(entry.serial_number.as_bytes())),
    );
    Ok(())
}

fn without_leading_zeros(serial: &[u8]) -> Vec<u8> {
    let zeros = serial.iter().take_while(|byte| **byte == 0).count();
    serial[zeros..].to_vec()
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair};

    use super::*;

    fn params() -> CertificateParams {
        let mut params =
            CertificateParams::new(["a.example".into(), "10.0.0.1".into(), "::1".into()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, "member");
        params.serial_number = Some(vec![0, 0x80, 1].into());
        params
    }

    #[test]
    fn names_and_serial_are_read() {
        let key = KeyPair::generate().unwrap();
        let certificate = params().self_signed(&key).unwrap();
        let names = CertificateNames::read(certificate.der()).unwrap();
        let expected = CertificateNames {
            common_name: "member".into(),
            dns: vec!["a.example".into()],
            ips: vec!["10.0.0.1".parse().unwrap(), "::1".parse().unwrap()],
        };
        assert_eq!(names, expected);
        assert_eq!(serial(certificate.der()), Ok(vec![0x80, 1]));
    }

    #[test]
    fn a_wildcard_stands_for_one_label() {
        let names = CertificateNames {
            dns: ["*.svc", "A.example", "a*.test", "b.test."]
                .map(Into::into)
                .into(),
            ips: vec!["::ffff:10.0.0.1".parse().unwrap()],
            ..CertificateNames::default()
        };
        for host in [
            "etcd.svc",
            "etcd.SVC.",
            "*.svc",
            "a.example.",
            "b.test.",
            "10.0.0.1",
        ] {
            assert!(names.are_for(host), "{host}");
        }
        for host in [
            "",
            "svc",
            ".svc",
            "a.b.svc",
            "-a.svc",
            "*.example",
            "ab.test",
            "b.test",
            "::1",
        ] {
            assert!(!names.are_for(host), "{host}");
        }
    }

    #[test]
    fn other_files_are_errors() {
        let key = KeyPair::generate().unwrap();
        let certificate = params().self_signed(&key).unwrap();
        let der = certificate.der();
        for cut in 0..der.len() {
            assert!(CertificateNames::read(&der[..cut]).is_err() && serial(&der[..cut]).is_err());
        }
        for file in [&b""[..], b"x", der, certificate.pem().as_bytes()] {
            assert!(RevokedSerials::read(file).is_err());
        }
    }
}
