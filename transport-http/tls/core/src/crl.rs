//! Parses certificate revocation lists (CRLs, RFC 5280, section 5) of versions 1 and 2.
//!
//! As in etcd, only the serial numbers matter: a list applies to all CAs, and its signature and age are not checked.
//!
//! Invariant: a file that is corrupt or truncated within a list is an error, never a shorter list.

use std::ops::Range;

use rustls::pki_types::{CertificateRevocationListDer, pem::PemObject};

use super::{
    elements::{
        BIT_STRING, CONTEXT_CONSTRUCTED, DerReader, GENERALIZED_TIME, INTEGER, SEQUENCE, UTC_TIME,
        without_leading_zeros,
    },
    error::ParseError,
};

const PEM_BEGIN: &str = "-----BEGIN X509 CRL";

/// The serial numbers of revoked certificates, without leading zeros. A list may have millions, so they share one buffer.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct RevokedSerials {
    bytes: Vec<u8>,
    /// Positions in `bytes`, sorted by serial number.
    serials: Vec<Range<u32>>,
}

impl RevokedSerials {
    /// Parses one or more lists, in DER or in PEM.
    pub(super) fn parse(file: &[u8]) -> Result<RevokedSerials, ParseError> {
        let from_der = |der| {
            let mut revoked = RevokedSerials::default();
            revoked.add_lists(der).map(|()| revoked)
        };
        let mut revoked = from_der(file).map_or_else(|| RevokedSerials::from_pem(file), Ok)?;
        let RevokedSerials { bytes, serials } = &mut revoked;
        serials.sort_unstable_by(|a, b| serial_at(bytes, a).cmp(serial_at(bytes, b)));
        Ok(revoked)
    }

    pub(super) fn contains(&self, serial: &[u8]) -> bool {
        let compare = |range: &Range<u32>| serial_at(&self.bytes, range).cmp(serial);
        self.serials.binary_search_by(compare).is_ok()
    }

    /// Parses PEM-encoded lists. A corrupt block is an error here, whereas certificate files skip it, because skipping
    /// a list would admit revoked clients.
    fn from_pem(file: &[u8]) -> Result<RevokedSerials, ParseError> {
        let text = String::from_utf8_lossy(file);
        let expected = text.matches(PEM_BEGIN).count();
        if expected == 0 {
            let first = DerReader(file).read(SEQUENCE);
            return Err(
                match first.and_then(|list| RevokedSerials::default().add_list(list)) {
                    Some(()) => ParseError::Invalid("data after the first CRL"),
                    None => ParseError::NoCrl,
                },
            );
        }
        // The PEM parser would skip a list in DER or UTF-16 like a comment.
        if may_contain_der(file) || file.contains(&0) {
            return Err(ParseError::MixedCrls);
        }
        let mut revoked = RevokedSerials::default();
        let mut parsed_count = 0;
        for list in CertificateRevocationListDer::pem_slice_iter(file) {
            let list = list.map_err(|_| ParseError::Pem)?;
            revoked.add_lists(&list).ok_or(ParseError::Invalid("CRL"))?;
            parsed_count += 1;
        }
        if parsed_count != expected {
            return Err(ParseError::Invalid("BEGIN or END line of a CRL"));
        }
        Ok(revoked)
    }

    /// Parses consecutive DER-encoded lists, which may be separated by whitespace. As in Go, trailing bytes are
    /// ignored, but not if they could hold another list.
    fn add_lists(&mut self, der: &[u8]) -> Option<()> {
        let mut lists = DerReader(der);
        loop {
            self.add_list(lists.read(SEQUENCE)?)?;
            lists.0 = lists.0.trim_ascii_start();
            if !lists.peek_tag_is(SEQUENCE) {
                // Without its zero bytes, PEM in UTF-16 is found too.
                let has_pem = String::from_utf8_lossy(lists.0)
                    .replace('\0', "")
                    .contains(PEM_BEGIN);
                return (!has_pem && !may_contain_der(lists.0)).then_some(());
            }
        }
    }

    fn add_list(&mut self, mut list: DerReader<'_>) -> Option<()> {
        let mut fields = list.read(SEQUENCE)?;
        let _algorithm = list.read(SEQUENCE)?;
        let _signature = list.read(BIT_STRING)?;
        let _version = fields.optional(INTEGER)?;
        let _algorithm = fields.read(SEQUENCE)?;
        let _issuer = fields.read(SEQUENCE)?;
        skip_time(&mut fields)?;
        // The time of the next update is optional.
        skip_time(&mut fields);
        fields.optional(SEQUENCE)?.for_each(|entries| {
            let mut entry = entries.read(SEQUENCE)?;
            let serial = entry.read(INTEGER)?.0;
            skip_time(&mut entry)?;
            // A negative serial number may be a positive one encoded without its leading zero byte, whereas etcd uses
            // its absolute value. Revoke both interpretations.
            if *serial.first()? >= 0x80 {
                self.add(&negated(serial))?;
            }
            self.add(serial)
        })?;
        let _extensions = fields.optional(CONTEXT_CONSTRUCTED)?;
        fields.is_empty().then_some(())
    }

    fn add(&mut self, serial: &[u8]) -> Option<()> {
        let start = self.bytes.len().try_into().ok()?;
        self.bytes.extend_from_slice(without_leading_zeros(serial));
        self.serials.push(start..self.bytes.len().try_into().ok()?);
        Some(())
    }
}

/// Every DER list has this tag, for its signature, whereas text never contains it.
fn may_contain_der(bytes: &[u8]) -> bool {
    bytes.contains(&BIT_STRING)
}

fn serial_at<'a>(bytes: &'a [u8], range: &Range<u32>) -> &'a [u8] {
    &bytes[range.start as usize..range.end as usize]
}

/// Skips the next element if it is a time.
fn skip_time(fields: &mut DerReader<'_>) -> Option<()> {
    let is_time = fields.peek_tag_is(UTC_TIME) || fields.peek_tag_is(GENERALIZED_TIME);
    is_time.then(|| fields.read_any())?.map(drop)
}

/// Negates a big-endian number in two's complement.
fn negated(number: &[u8]) -> Vec<u8> {
    let mut negated = number.to_vec();
    let mut carry = true;
    for byte in negated.iter_mut().rev() {
        (*byte, carry) = (!*byte).overflowing_add(carry.into());
    }
    negated
}

#[cfg(test)]
mod tests {
    use rcgen::{
        CertificateParams, CertificateRevocationList, CertificateRevocationListParams, Issuer,
        KeyIdMethod, KeyPair, RevokedCertParams, date_time_ymd,
    };

    use super::*;

    fn list(serials: &[u64]) -> CertificateRevocationList {
        let entry = |serial: &u64| RevokedCertParams {
            serial_number: (*serial).into(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2100, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: serials.iter().map(entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let issuer = Issuer::new(
            CertificateParams::default(),
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        );
        params.signed_by(&issuer).unwrap()
    }

    #[test]
    fn every_crl_in_a_file_is_applied() {
        let first = list(&[0x8001, 9, 3]);
        let second = list(&[5]);
        let der = [&first.der()[..], second.der(), list(&[]).der(), b"\n"].concat();
        let pem = first.pem().unwrap() + &second.pem().unwrap();
        let newline_separated = [&first.der()[..], b"\r\n", second.der()].concat();
        for file in [&der, &newline_separated, pem.as_bytes()] {
            let revoked = RevokedSerials::parse(file).unwrap();
            let found = (0..=u8::MAX).filter(|serial| revoked.contains(&[*serial]));
            assert_eq!(found.collect::<Vec<_>>(), [3, 5, 9]);
            assert!(revoked.contains(&[0x80, 1]));
        }
    }

    #[test]
    fn a_file_that_mixes_der_and_pem_is_an_error() {
        let first = list(&[1]);
        let second = list(&[2]).pem().unwrap();
        let der = &first.der()[..];
        let pem = second.as_bytes();
        let utf16: Vec<u8> = second.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for file in [
            [der, pem].concat(),
            [pem, der].concat(),
            [pem, &utf16].concat(),
        ] {
            assert_eq!(RevokedSerials::parse(&file), Err(ParseError::MixedCrls));
        }
        assert!(RevokedSerials::parse(&[der, &utf16].concat()).is_err());
    }

    #[test]
    fn a_corrupt_file_is_an_error() {
        let list = list(&[1, 2]);
        for len in 0..list.der().len() {
            assert!(RevokedSerials::parse(&list.der()[..len]).is_err(), "{len}");
        }
        let separated = [&list.der()[..], b"\n# second CA\n", list.der()].concat();
        assert_eq!(
            RevokedSerials::parse(&separated),
            Err(ParseError::Invalid("data after the first CRL"))
        );
        let pem = list.pem().unwrap();
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = CertificateParams::default().self_signed(&key).unwrap();
        for file in [
            [&pem, &pem[..pem.len() / 2]].concat(),
            [pem.trim_end(), &pem].concat(),
            certificate.pem(),
        ] {
            assert!(RevokedSerials::parse(file.as_bytes()).is_err(), "{file}");
        }
        assert!(RevokedSerials::parse(certificate.der()).is_err());
    }
}
