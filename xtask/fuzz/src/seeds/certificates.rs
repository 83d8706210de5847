//! Seeds for the TLS targets: a chain with every extension that the parser knows, other certificates, keys and CRLs.

use std::{path::Path, sync::LazyLock};

use base64::{Engine, prelude::BASE64_STANDARD};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CrlDistributionPoint,
    CustomExtension, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair,
    KeyUsagePurpose, RevokedCertParams, date_time_ymd,
};
use transport_http_tls_core::internal::first_pem_block;

/// The host name in the chain's leaf certificate.
pub const HOST_NAME: &str = "a.example";
/// One of the serial numbers in [`revocation_list`].
pub const REVOKED_SERIAL: u8 = 9;
/// The PEM label of a CRL.
pub const CRL_LABEL: &str = "X509 CRL";

/// The key shared by all certificates in the chain: Ed25519 in PKCS #8.
pub static KEY: LazyLock<KeyPair> = LazyLock::new(|| {
    let head = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
    KeyPair::try_from([&head[..], &[7; 32]].concat()).unwrap()
});

const SEQUENCE: u8 = 0x30;
// The tags of the `GeneralName` variants.
const EMAIL: u8 = 0x81;
const DNS: u8 = 0x82;
const URI: u8 = 0x86;
const IP: u8 = 0x87;
// Object identifiers with their tags.
const POLICY: &[u8] = &[6, 2, 0x2a, 1];
const MAPPED_POLICY: &[u8] = &[6, 2, 0x2a, 2];
const OCSP: &[u8] = &[6, 8, 0x2b, 6, 1, 5, 5, 7, 0x30, 1];

/// The generated chain, and each fixture certificate preceded by its CA.
pub fn seeds(fixtures: &Path) -> Vec<(String, Vec<u8>)> {
    let first_certificate = |file: &str| {
        let pem = std::fs::read_to_string(fixtures.join(file)).ok()?;
        let (_, rest) = pem.split_once("-----BEGIN CERTIFICATE-----")?;
        let base64 = rest.split('-').next()?.replace('\n', "");
        BASE64_STANDARD.decode(base64).ok()
    };
    let pairs = super::files(fixtures).into_iter().filter_map(|(file, _)| {
        let leaf = first_certificate(&format!("{}.pem", file.strip_suffix(".ca.pem")?))?;
        let pair = [first_certificate(&file)?, leaf].concat();
        Some((file, pair))
    });
    pairs.chain([("chain".into(), chain().concat())]).collect()
}

/// The root, the member's certificate, and its two intermediates.
pub fn chain() -> Vec<Vec<u8>> {
    let subtrees = |tag, names: &[(u8, &[u8])]| {
        let subtree = |(kind, name): &(u8, &[u8])| element(SEQUENCE, &element(*kind, name));
        element(tag, &Vec::from_iter(names.iter().flat_map(subtree)))
    };
    let permitted: [(u8, &[u8]); 4] = [
        (DNS, b"example"),
        (EMAIL, b"example"),
        (URI, b".example"),
        (IP, &[10, 0, 0, 0, 255, 0, 0, 0]),
    ];
    let excluded: [(u8, &[u8]); 2] = [(DNS, b"b.example"), (EMAIL, b"\"b c\"@example")];
    let constraints = [subtrees(0xa0, &permitted), subtrees(0xa1, &excluded)];
    let root = ca_params("root", [extension(30, &constraints.concat())]);
    let upper_ca = ca_params(
        "upper",
        [
            extension(32, &element(SEQUENCE, POLICY)),
            extension(33, &element(SEQUENCE, &[POLICY, MAPPED_POLICY].concat())),
            extension(36, &[0x80, 1, 1, 0x81, 1, 1]),
            CustomExtension::from_oid_content(&[2, 5, 29, 54], vec![2, 1, 1]),
        ],
    );
    let policies = || extension(32, &element(SEQUENCE, MAPPED_POLICY));
    let lower_ca = ca_params("lower", [policies()]);
    let names = [
        element(DNS, HOST_NAME.as_bytes()),
        element(DNS, b"*.c.example"),
        element(EMAIL, b"a.b@example"),
        element(URI, b"spiffe://user@a.example:1/a%20b?c#d"),
        element(IP, &[10, 0, 0, 1]),
    ];
    let access = element(SEQUENCE, &[OCSP, &element(URI, b"http://a")].concat());
    let mut leaf = CertificateParams::default();
    leaf.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    leaf.use_authority_key_identifier_extension = true;
    let uris = vec!["http://a".into()];
    leaf.crl_distribution_points = vec![CrlDistributionPoint { uris }];
    leaf.custom_extensions = vec![
        extension(17, &names.concat()),
        policies(),
        CustomExtension::from_oid_content(&[1, 3, 6, 1, 5, 5, 7, 1, 1], element(SEQUENCE, &access)),
    ];
    let links = [
        (&root, &root),
        (&leaf, &lower_ca),
        (&lower_ca, &upper_ca),
        (&upper_ca, &root),
    ];
    let issue = |(params, issuer): (&CertificateParams, _)| {
        let certificate = params.signed_by(&*KEY, &Issuer::from_params(issuer, &*KEY));
        certificate.unwrap().der().to_vec()
    };
    links.map(issue).into()
}

/// The keys of the fixtures, in DER.
pub fn keys(fixtures: &Path) -> Vec<(String, Vec<u8>)> {
    super::files(fixtures)
        .into_iter()
        .filter_map(|(name, file)| Some((name, first_pem_block(&file)?)))
        .collect()
}

/// A file with two CRLs, in each encoding.
pub fn revocation_files() -> Vec<(String, Vec<u8>)> {
    let list = revocation_list();
    vec![
        ("der".into(), list.repeat(2)),
        ("pem".into(), pem_block(CRL_LABEL, &list).repeat(2)),
    ]
}

/// A CRL in DER, with unsorted serial numbers.
pub fn revocation_list() -> Vec<u8> {
    let entry = |serial: u64| RevokedCertParams {
        serial_number: serial.into(),
        revocation_time: date_time_ymd(2020, 1, 1),
        reason_code: None,
        invalidity_date: None,
    };
    let params = CertificateRevocationListParams {
        this_update: date_time_ymd(2020, 1, 1),
        next_update: date_time_ymd(2100, 1, 1),
        crl_number: 1_u64.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![entry(0x8001), entry(REVOKED_SERIAL.into()), entry(3)],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let issuer = Issuer::new(CertificateParams::default(), &*KEY);
    params.signed_by(&issuer).unwrap().der().to_vec()
}

/// Encodes one PEM block.
pub fn pem_block(label: &str, der: &[u8]) -> Vec<u8> {
    let base64 = BASE64_STANDARD.encode(der);
    format!("-----BEGIN {label}-----\n{base64}\n-----END {label}-----\n").into_bytes()
}

fn ca_params(name: &str, extensions: impl Into<Vec<CustomExtension>>) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(2));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.custom_extensions = extensions.into();
    params
}

/// The extension 2.5.29.`number`, whose value is a sequence.
fn extension(number: u64, content: &[u8]) -> CustomExtension {
    CustomExtension::from_oid_content(&[2, 5, 29, number], element(SEQUENCE, content))
}

/// Encodes a DER element. The content must be shorter than 128 bytes.
fn element(tag: u8, content: &[u8]) -> Vec<u8> {
    assert!(content.len() < 0x80);
    [&[tag, content.len() as u8], content].concat()
}
