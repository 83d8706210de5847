//! Extracts names and serial numbers from certificates, which rustls does not expose.
//!
//! Invariant: malformed input produces an error, never an empty result.

use std::net::IpAddr;

use x509_cert::der::{self, Decode, Encode, Tagged, asn1::Any};

use super::{elements::without_leading_zeros, error::ParseError, fields::ParsedCertificate};

/// The names and addresses in a certificate.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct CertificateNames {
    /// The subject's common name, or an empty string. If there are several, the last one is used, as in Go.
    pub(super) common_name: String,
    pub(super) dns: Vec<String>,
    pub(super) ips: Vec<IpAddr>,
}

impl CertificateNames {
    /// Parses a DER certificate.
    pub(super) fn read(certificate: &[u8]) -> Result<CertificateNames, ParseError> {
        let fields = ParsedCertificate::read(certificate)?;
        Ok(CertificateNames {
            common_name: fields.common_name,
            dns: fields.names.dns.into_iter().map(str::to_owned).collect(),
            ips: fields.names.ips,
        })
    }

    /// Whether the certificate is valid for a host name or IP address, following Go's `VerifyHostname`. A wildcard in
    /// `host` matches only the identical text.
    pub(super) fn matches_host(&self, host: &str) -> bool {
        let bracketed = host.strip_circumfix('[', ']');
        if let Ok(host_ip) = bracketed.unwrap_or(host).parse::<IpAddr>() {
            return self
                .ips
                .iter()
                .any(|ip| ip.to_canonical() == host_ip.to_canonical());
        }
        let relative = host.trim_suffix('.');
        let parent = relative.split_once('.').map(|(_, parent)| parent);
        let matches_name = |name: &str| match name.strip_prefix("*.").zip(parent) {
            Some((domain, parent)) => domain.eq_ignore_ascii_case(parent),
            None => name.eq_ignore_ascii_case(relative),
        };
        let mut names = self.dns.iter().filter(|name| !name.is_empty());
        names.any(|name| {
            name.eq_ignore_ascii_case(host) || (is_host_name(relative) && matches_name(name))
        })
    }
}

fn is_host_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let is_label =
        |label: &str| !label.is_empty() && !label.starts_with('-') && label.bytes().all(is_allowed);
    name.split('.').all(is_label)
}

/// Extracts the DER public key from a DER certificate.
pub(super) fn public_key(certificate: &[u8]) -> der::Result<Vec<u8>> {
    field(certificate, 5)?.to_der()
}

/// Returns the serial number of a DER certificate, without leading zeros.
pub(super) fn serial(certificate: &[u8]) -> Result<Vec<u8>, ParseError> {
    let serial = field(certificate, 0).map_err(ParseError::Der)?;
    Ok(without_leading_zeros(serial.value()).to_vec())
}

/// Returns a certificate field by its position, counted from the field after the version. Fields are located this way
/// because `x509_cert` cannot fully parse some certificates, such as those dated before 1970.
fn field(certificate: &[u8], position: usize) -> der::Result<Any> {
    let missing_field_error = || der::Tag::Sequence.value_error();
    let parts = Vec::<Any>::from_der(certificate)?;
    let fields: Vec<Any> = parts.first().ok_or_else(missing_field_error)?.decode_as()?;
    let mut fields = fields
        .into_iter()
        .skip_while(|field| field.tag().is_context_specific());
    Ok(fields.nth(position).ok_or_else(missing_field_error)?)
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
    fn a_wildcard_matches_exactly_one_label() {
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
            "[::ffff:10.0.0.1]",
        ] {
            assert!(names.matches_host(host), "{host}");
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
            assert!(!names.matches_host(host), "{host}");
        }
    }

    #[test]
    fn a_truncated_certificate_is_an_error() {
        let key = KeyPair::generate().unwrap();
        let certificate = params().self_signed(&key).unwrap();
        let der = certificate.der();
        for len in 0..der.len() {
            assert!(CertificateNames::read(&der[..len]).is_err() && serial(&der[..len]).is_err());
        }
    }
}
