//! Parses the fields of an X.509 certificate.
//!
//! Invariant: names and extensions that Go's `x509.ParseCertificate` rejects are an error here. Dates, keys and
//! signatures are checked when they are used.

use std::collections::BTreeSet;

use rustls::pki_types::{UnixTime, alg_id};

use super::{
    constraints::{Constraints, SubjectAltNames, URI, is_mapped},
    elements::{
        BIT_STRING, CONTEXT_CONSTRUCTED, CONTEXT_PRIMITIVE, DerReader, INTEGER, OCTET_STRING,
        SEQUENCE, SET, without_leading_zeros,
    },
    error::ParseError::{self, Invalid},
    syntax,
};

// Object identifiers in DER.
const COMMON_NAME: &[u8] = &[0x55, 4, 3];
const EC_PUBLIC_KEY: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1];
const SUBJECT_KEY_ID: &[u8] = &[0x55, 29, 14];
const KEY_USAGE: &[u8] = &[0x55, 29, 15];
const SUBJECT_ALT_NAME: &[u8] = &[0x55, 29, 17];
const BASIC_CONSTRAINTS: &[u8] = &[0x55, 29, 19];
const NAME_CONSTRAINTS: &[u8] = &[0x55, 29, 30];
const CRL_DISTRIBUTION_POINTS: &[u8] = &[0x55, 29, 31];
const POLICIES: &[u8] = &[0x55, 29, 32];
const POLICY_MAPPINGS: &[u8] = &[0x55, 29, 33];
const AUTHORITY_KEY_ID: &[u8] = &[0x55, 29, 35];
const POLICY_CONSTRAINTS: &[u8] = &[0x55, 29, 36];
const EXTENDED_KEY_USAGE: &[u8] = &[0x55, 29, 37];
const INHIBIT_ANY_POLICY: &[u8] = &[0x55, 29, 54];
const AUTHORITY_INFO_ACCESS: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 1, 1];

/// The `keyCertSign` bit in the first byte of the key usage extension.
const KEY_CERT_SIGN: u8 = 0x04;

/// A parsed certificate: its identity and its constraints.
#[derive(Debug, Default)]
pub(super) struct ParsedCertificate<'a> {
    /// The subject's common name, or an empty string. If there are several, the last one is used, as in Go.
    pub(super) common_name: String,
    pub(super) identity: Identity<'a>,
    pub(super) names: SubjectAltNames<'a>,
    pub(super) key: AlgorithmBytes<'a>,
    pub(super) version: i64,
    /// The name of the issuer in DER.
    pub(super) issuer: &'a [u8],
    /// The subject key identifier and the authority key identifier. Empty if absent.
    pub(super) key_id: &'a [u8],
    pub(super) issuer_key_id: &'a [u8],
    /// The bytes that the issuer has signed.
    pub(super) tbs_certificate: &'a [u8],
    pub(super) signature: AlgorithmBytes<'a>,
    validity: DerReader<'a>,
    /// The extended key usages in DER. An empty list allows every usage.
    pub(super) usages: Vec<&'a [u8]>,
    /// Whether a critical extension, or a part of one, is unknown.
    pub(super) has_unhandled_critical_extension: bool,
    pub(super) constraints: Option<Constraints<'a>>,
    pub(super) policies: Policies<'a>,
    /// Whether the basic constraints extension marks the certificate as a CA.
    pub(super) is_ca: bool,
    /// Maximum number of intermediates below this certificate.
    pub(super) path_length: Option<usize>,
    /// Whether the certificate has a key usage extension that lacks `keyCertSign`.
    pub(super) forbids_cert_signing: bool,
}

/// The subject, key and names of a certificate, in DER.
#[derive(Debug, Default)]
pub(super) struct Identity<'a> {
    pub(super) subject: &'a [u8],
    key: &'a [u8],
    /// The subject alternative name extension, or an empty slice if there is none.
    names: &'a [u8],
}

impl Identity<'_> {
    /// Whether the chain already contains a certificate with the same subject, key and alternative names.
    ///
    /// As in Go, the check returns false as soon as it finds a certificate with the same subject and key where only one
    /// of the two has alternative names. Such certificates can therefore appear in a chain more than once.
    pub(super) fn is_in_chain(&self, chain: &[&ParsedCertificate<'_>]) -> bool {
        let identities = chain.iter().map(|fields| &fields.identity);
        identities
            .filter(|other| (other.subject, other.key) == (self.subject, self.key))
            .take_while(|candidate| candidate.names.is_empty() == self.names.is_empty())
            .any(|candidate| candidate.names == self.names)
    }
}

/// A key or a signature.
#[derive(Debug, Default)]
pub(super) struct AlgorithmBytes<'a> {
    /// The algorithm identifier with its parameters, in DER.
    pub(super) algorithm: &'a [u8],
    pub(super) bytes: &'a [u8],
}

impl<'a> AlgorithmBytes<'a> {
    pub(super) fn read(mut parts: DerReader<'a>) -> Option<AlgorithmBytes<'a>> {
        let algorithm = parts.read(SEQUENCE)?.0;
        let bytes = parts.bit_string()?;
        parts
            .is_empty()
            .then_some(AlgorithmBytes { algorithm, bytes })
    }

    /// Whether this is an RSA key of more than 8192 bits. Go accepts such a key in a trusted CA, but not in a
    /// certificate received in a handshake.
    pub(super) fn is_oversized_rsa_key(&self) -> bool {
        let modulus = || DerReader(self.bytes).read(SEQUENCE)?.read(INTEGER);
        *self.algorithm == *alg_id::RSA_ENCRYPTION
            && modulus().is_some_and(|modulus| without_leading_zeros(modulus.0).len() > 8192 / 8)
    }
}

/// The policy extensions. Each policy is a DER object identifier.
#[derive(Debug, Default)]
pub(super) struct Policies<'a> {
    pub(super) asserted: BTreeSet<&'a [u8]>,
    /// Pairs of an issuer policy and the equivalent subject policy.
    pub(super) mappings: Vec<(&'a [u8], &'a [u8])>,
    /// Number of further certificates after which an explicit policy is required.
    pub(super) require_explicit: Option<usize>,
    /// Number of further certificates that may map policies.
    pub(super) inhibit_mapping: Option<usize>,
    /// Number of further certificates that may assert anyPolicy.
    pub(super) inhibit_any: Option<usize>,
}

impl<'a> ParsedCertificate<'a> {
    /// Reads a certificate in DER.
    pub(super) fn read(certificate: &'a [u8]) -> Result<ParsedCertificate<'a>, ParseError> {
        let mut input = DerReader(certificate);
        let parts = input.read(SEQUENCE).filter(|_| input.is_empty());
        let mut parts = parts.ok_or(Invalid("certificate"))?;
        let tbs_bytes = parts.read_raw().ok_or(Invalid("certificate"))?;
        let tbs = DerReader(tbs_bytes).read(SEQUENCE);
        let mut tbs = tbs.ok_or(Invalid("certificate"))?;
        let version = version(&mut tbs).ok_or(Invalid("version"))?;
        let serial = tbs.big_integer(INTEGER);
        if serial.ok_or(Invalid("serial number"))?[0] >= 0x80 {
            return Err(ParseError::NegativeSerial);
        }
        let mut next = |part| tbs.read(SEQUENCE).ok_or(Invalid(part));
        let algorithm = next("algorithm")?;
        let issuer = next("issuer")?;
        let validity = next("validity")?;
        let subject = next("subject")?;
        let key = next("public key")?;
        common_name(issuer).ok_or(Invalid("text in the name of the issuer"))?;
        let signature = AlgorithmBytes::read(parts).filter(|outer| outer.algorithm == algorithm.0);
        let mut fields = ParsedCertificate {
            common_name: common_name(subject).ok_or(Invalid("text in the subject"))?,
            identity: Identity {
                subject: subject.0,
                key: key.0,
                names: &[],
            },
            key: public_key(key).ok_or(Invalid("public key"))?,
            version,
            issuer: issuer.0,
            tbs_certificate: tbs_bytes,
            signature: signature.ok_or(Invalid("signature"))?,
            validity,
            ..ParsedCertificate::default()
        };
        if version < 3 {
            return Ok(fields);
        }
        let mut extensions = extensions(tbs).ok_or(Invalid("extensions"))?;
        let mut seen = BTreeSet::new();
        while !extensions.is_empty() {
            let parsed = extension(&mut extensions).ok_or(Invalid("extension"))?;
            let (id, is_critical, value) = parsed;
            if !seen.insert(id) {
                return Err(ParseError::DuplicateExtension);
            }
            let is_known = fields
                .add_extension(id, is_critical, value)
                .map_err(Invalid)?;
            fields.has_unhandled_critical_extension |= is_critical && !is_known;
        }
        Ok(fields)
    }

    /// Whether issuer and subject have the same name.
    pub(super) fn is_self_issued(&self) -> bool {
        self.issuer == self.identity.subject
    }

    /// Returns the start and end of the validity period.
    pub(super) fn validity(&self) -> Option<[UnixTime; 2]> {
        let mut validity = self.validity;
        Some([validity.time()?, validity.time()?].map(UnixTime::since_unix_epoch))
    }

    /// Parses an extension, and returns whether it was fully recognised. If the extension is invalid, the error is its
    /// name.
    fn add_extension(
        &mut self,
        id: &[u8],
        is_critical: bool,
        value: DerReader<'a>,
    ) -> Result<bool, &'static str> {
        let (name, parsed) = match id {
            SUBJECT_ALT_NAME => {
                self.identity.names = value.0;
                let is_known = self.names.add(value).ok_or("subject alternative name")?;
                if self.names.ips.iter().any(is_mapped) {
                    return Err("IP address; write an IPv4 address without the prefix ::ffff:");
                }
                return Ok(is_known);
            }
            NAME_CONSTRAINTS => {
                let constraints = Constraints::read(value).ok_or("name constraints")?;
                return Ok(self.constraints.insert(constraints).are_known());
            }
            SUBJECT_KEY_ID | AUTHORITY_KEY_ID | AUTHORITY_INFO_ACCESS if is_critical => {
                return Err("critical mark on a key identifier or on authority info access");
            }
            KEY_USAGE => ("key usage", self.add_key_usage(value)),
            BASIC_CONSTRAINTS => ("basic constraints", self.add_basic_constraints(value)),
            POLICIES => ("certificate policies", self.policies.add_asserted(value)),
            POLICY_MAPPINGS => ("policy mappings", self.policies.add_mappings(value)),
            POLICY_CONSTRAINTS => ("policy constraints", self.policies.add_constraints(value)),
            INHIBIT_ANY_POLICY => ("inhibit any policy", self.policies.add_inhibit_any(value)),
            SUBJECT_KEY_ID => ("subject key identifier", self.add_key_id(value)),
            AUTHORITY_KEY_ID => ("authority key identifier", self.add_issuer_key_id(value)),
            EXTENDED_KEY_USAGE => ("extended key usage", self.add_extended_usages(value)),
            CRL_DISTRIBUTION_POINTS => ("CRL distribution points", check_crl_points(value)),
            AUTHORITY_INFO_ACCESS => ("authority info access", check_authority_info_access(value)),
            _ => return Ok(false),
        };
        parsed.map(|()| true).ok_or(name)
    }

    fn add_extended_usages(&mut self, mut value: DerReader<'a>) -> Option<()> {
        let usages = value.read(SEQUENCE)?;
        usages.for_each(|usages| usages.oid().map(|usage| self.usages.push(usage)))
    }

    fn add_key_id(&mut self, mut value: DerReader<'a>) -> Option<()> {
        self.key_id = value.read(OCTET_STRING)?.0;
        Some(())
    }

    fn add_issuer_key_id(&mut self, mut value: DerReader<'a>) -> Option<()> {
        self.issuer_key_id = value.read(SEQUENCE)?.optional(CONTEXT_PRIMITIVE)?.0;
        Some(())
    }

    fn add_key_usage(&mut self, mut value: DerReader<'_>) -> Option<()> {
        let (unused, bits) = value.read(BIT_STRING)?.0.split_first()?;
        let last = bits.last().copied().unwrap_or(u8::MAX);
        if *unused > 7 || last.trailing_zeros() < u32::from(*unused) {
            return None;
        }
        // Nine usage bits are defined. As in Go, a key with none of them set is unrestricted.
        let byte = |index| bits.get(index).copied().unwrap_or(0);
        let is_limited = byte(0) != 0 || byte(1) >= 0x80;
        self.forbids_cert_signing = is_limited && byte(0) & KEY_CERT_SIGN == 0;
        Some(())
    }

    fn add_basic_constraints(&mut self, mut value: DerReader<'_>) -> Option<()> {
        let mut basic_constraints = value.read(SEQUENCE)?;
        self.is_ca = basic_constraints.optional_bool()?;
        if basic_constraints.peek_tag_is(INTEGER) {
            self.path_length = Some(basic_constraints.integer(INTEGER)?.try_into().ok()?);
        }
        Some(())
    }
}

impl<'a> Policies<'a> {
    fn add_asserted(&mut self, mut value: DerReader<'a>) -> Option<()> {
        value.read(SEQUENCE)?.for_each(|policies| {
            let policy = policies.read(SEQUENCE)?.long_oid()?;
            self.asserted.insert(policy).then_some(())
        })
    }

    fn add_mappings(&mut self, mut value: DerReader<'a>) -> Option<()> {
        value.read(SEQUENCE)?.for_each(|mappings| {
            let mut pair = mappings.read(SEQUENCE)?;
            self.mappings.push((pair.long_oid()?, pair.long_oid()?));
            Some(())
        })
    }

    fn add_constraints(&mut self, mut value: DerReader<'_>) -> Option<()> {
        let mut limits = value.read(SEQUENCE)?;
        // Go ignores a negative number.
        if limits.peek_tag_is(CONTEXT_PRIMITIVE) {
            self.require_explicit = limits.integer(CONTEXT_PRIMITIVE)?.try_into().ok();
        }
        if limits.peek_tag_is(CONTEXT_PRIMITIVE + 1) {
            self.inhibit_mapping = limits.integer(CONTEXT_PRIMITIVE + 1)?.try_into().ok();
        }
        Some(())
    }

    fn add_inhibit_any(&mut self, mut value: DerReader<'_>) -> Option<()> {
        self.inhibit_any = value.integer(INTEGER)?.try_into().ok();
        Some(())
    }
}

fn version(tbs: &mut DerReader<'_>) -> Option<i64> {
    if !tbs.peek_tag_is(CONTEXT_CONSTRUCTED) {
        return Some(1);
    }
    let encoded_version = tbs.read(CONTEXT_CONSTRUCTED)?.integer(INTEGER)?;
    (0..3)
        .contains(&encoded_version)
        .then(|| encoded_version + 1)
}

/// Returns the last common name in a distinguished name, or an empty string. Returns `None` if any attribute has an
/// invalid string.
fn common_name(name: DerReader<'_>) -> Option<String> {
    let mut last_name = String::new();
    name.for_each(|sets| {
        sets.read(SET)?.for_each(|attributes| {
            let mut attribute = attributes.read(SEQUENCE)?;
            let id = attribute.oid()?;
            let (tag, bytes) = attribute.read_any()?;
            // Go ignores other values, such as a unique identifier or a date of birth.
            if !syntax::is_string(tag) {
                return Some(());
            }
            let text = syntax::decode_string(tag, bytes)?;
            if id == COMMON_NAME {
                last_name = text;
            }
            Some(())
        })
    })?;
    Some(last_name)
}

/// Parses a public key. Compressed elliptic curve points are rejected as in Go, although RustCrypto accepts them.
fn public_key(key: DerReader<'_>) -> Option<AlgorithmBytes<'_>> {
    let key = AlgorithmBytes::read(key)?;
    let kind = DerReader(key.algorithm).oid()?;
    (kind != EC_PUBLIC_KEY || key.bytes.starts_with(&[4])).then_some(key)
}

/// Returns the list of extensions. `rest` holds the certificate fields that follow the public key.
fn extensions(mut rest: DerReader<'_>) -> Option<DerReader<'_>> {
    // The unique IDs of issuer and subject.
    rest.optional(CONTEXT_PRIMITIVE + 1)?;
    rest.optional(CONTEXT_PRIMITIVE + 2)?;
    if rest.peek_tag_is(CONTEXT_CONSTRUCTED + 3) {
        rest.read(CONTEXT_CONSTRUCTED + 3)?.read(SEQUENCE)
    } else {
        Some(DerReader::default())
    }
}

/// Reads the ID of the next extension, whether it is critical, and its value.
fn extension<'a>(list: &mut DerReader<'a>) -> Option<(&'a [u8], bool, DerReader<'a>)> {
    let mut parts = list.read(SEQUENCE)?;
    Some((
        parts.oid()?,
        parts.optional_bool()?,
        parts.read(OCTET_STRING)?,
    ))
}

fn check_crl_points(mut value: DerReader<'_>) -> Option<()> {
    value.read(SEQUENCE)?.for_each(|points| {
        let mut point = points.read(SEQUENCE)?;
        if point.peek_tag_is(CONTEXT_CONSTRUCTED) {
            // Go supports only full names, not names relative to the issuer.
            let mut names = point.read(CONTEXT_CONSTRUCTED)?.read(CONTEXT_CONSTRUCTED)?;
            while names.peek_tag_is(URI) {
                names.read_any()?;
            }
        }
        Some(())
    })
}

fn check_authority_info_access(mut value: DerReader<'_>) -> Option<()> {
    value.read(SEQUENCE)?.for_each(|descriptions| {
        let mut description = descriptions.read(SEQUENCE)?;
        description.oid()?;
        description.optional(URI).map(drop)
    })
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, KeyUsagePurpose};

    use super::*;

    #[test]
    fn parsing_never_panics_on_single_byte_mutations() {
        let mut params = CertificateParams::new(["a.example".into(), "::1".into()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let certificate = params
            .self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap();
        assert!(ParsedCertificate::read(certificate.der()).unwrap().is_ca);
        let mut rejected = 0;
        for offset in 0..certificate.der().len() {
            let mut mutated = certificate.der().to_vec();
            for byte in 0..=u8::MAX {
                mutated[offset] = byte;
                rejected += usize::from(ParsedCertificate::read(&mutated).is_err());
            }
        }
        assert!(rejected > 0);
    }
}
