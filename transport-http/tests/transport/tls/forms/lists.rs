//! Variants of certificate revocation lists (CRLs), each with the clients that etcd accepts under it.

use testkit::authority::Authority;
use x509_cert::der::{Decode, Encode, asn1::Any};

use super::REVOKED;

/// The contents of a CRL file.
pub(crate) struct RevocationList {
    pub name: &'static str,
    /// In DER, unless it is unusable. `None` if the file is missing.
    pub file: Option<Vec<u8>>,
    /// Whether a client whose serial number is not [`REVOKED`] is admitted.
    pub admits_others: bool,
    /// Whether the client with that serial number is admitted.
    pub admits_revoked: bool,
}

/// The lists in the order in which they replace each other. Each has a different effect from the previous one.
pub(crate) fn all() -> Vec<RevocationList> {
    let authority = Authority::new("lists");
    let revoke = |serials: &[u8]| authority.revoke(serials).1;
    let standard = revoke(&[REVOKED]);
    let empty = revoke(&[]);
    let negative = with_serials(&standard, [vec![REVOKED.wrapping_neg()]]);
    let long_serial = |number: u32| [&[1; 20][..], &number.to_be_bytes()].concat();
    let large = with_serials(
        &standard,
        (0..110_000).map(long_serial).chain([vec![REVOKED]]),
    );
    assert!(large.len() > 4 << 20);
    let list = |name, file, admits_others, admits_revoked| RevocationList {
        name,
        file,
        admits_others,
        admits_revoked,
    };
    vec![
        list("without entries", Some(empty.clone()), true, true),
        list(
            "that is truncated",
            Some(empty[..empty.len() - 1].to_vec()),
            false,
            false,
        ),
        list(
            "with a trailing line feed",
            Some([&standard[..], b"\n"].concat()),
            true,
            false,
        ),
        list("that is missing", None, false, false),
        list("with a negative serial number", Some(negative), true, false),
        list("in an empty file", Some(Vec::new()), false, false),
        list("of more than 4 MiB", Some(large), true, false),
    ]
}

/// Replaces the entries of a list that has at least one. Neither server checks its signature.
fn with_serials(list: &[u8], serials: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    let element =
        |tag, content: Vec<u8>| Any::new(Decode::from_der(&[tag]).unwrap(), content).unwrap();
    let mut parts = Vec::<Any>::from_der(list).unwrap();
    let mut fields: Vec<Any> = parts[0].decode_as().unwrap();
    let time = fields[3].to_der().unwrap();
    let mut entries = Vec::new();
    for serial in serials {
        let length = serial.len() as u8;
        entries.extend([0x30, 2 + length + time.len() as u8, 2, length]);
        entries.extend_from_slice(&[serial, time.clone()].concat());
    }
    fields[5] = element(0x30, entries);
    parts[0] = Any::from_der(&fields.to_der().unwrap()).unwrap();
    parts.to_der().unwrap()
}
