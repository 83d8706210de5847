//! Forms with limits and mistakes that webpki ignores, and Go does not.

use rcgen::{CertificateParams, CustomExtension, KeyUsagePurpose};
use x509_cert::der::{Decode, asn1::Any};

use super::{
    Answers, BOTH, Forms, NEITHER, authority,
    make::{Holder, USUAL},
    member, with,
};

// The last arc of extensions below 2.5.29.
const SUBJECT_KEY_ID: u64 = 14;
const NAMES: u64 = 17;
const NAME_CONSTRAINTS: u64 = 30;
const CRL_POINTS: u64 = 31;
const POLICIES: u64 = 32;
const MAPPINGS: u64 = 33;
const POLICY_CONSTRAINTS: u64 = 36;
const INHIBIT_ANY: u64 = 54;
const UNKNOWN: u64 = 99;

// The tags of kinds of names.
const EMAIL: u8 = 0x81;
const DNS: u8 = 0x82;
const URI: u8 = 0x86;
const IP: u8 = 0x87;
const REGISTERED_ID: u8 = 0x88;

// Policies.
const ANY: &[u8] = &[0x55, 29, 32, 0];
const ONE: &[u8] = &[0x2a, 3, 1];
const TWO: &[u8] = &[0x2a, 3, 2];
/// As long as those of Active Directory.
const LONG: &[u8] = &[0x2a; 45];

pub(crate) fn add(forms: &mut Forms) {
    let root = Holder::alone(authority("limits"), USUAL);
    issuers(forms, &root);
    policies(forms, &root);
    constraints(forms, &root);
    malformed(forms, &root);
}

/// An element of less than 128 bytes in DER.
fn element(tag: u8, content: &[u8]) -> Vec<u8> {
    assert!(content.len() < 128);
    [&[tag, content.len() as u8], content].concat()
}

fn sequence(elements: &[Vec<u8>]) -> Vec<u8> {
    element(0x30, &elements.concat())
}

fn extension(arc: u64, value: Vec<u8>) -> CustomExtension {
    CustomExtension::from_oid_content(&[2, 5, 29, arc], value)
}

fn critical(mut extension: CustomExtension) -> CustomExtension {
    extension.set_criticality(true);
    extension
}

/// The address of the member, and one more name.
fn also_named(kind: u8, name: &[u8]) -> CustomExtension {
    let names = [element(IP, &[127, 0, 0, 1]), element(kind, name)];
    extension(NAMES, sequence(&names))
}

fn extended(params: CertificateParams, extensions: &[CustomExtension]) -> CertificateParams {
    with(params, |params| {
        let is_names = |added: &CustomExtension| added.oid_components().last() == Some(NAMES);
        if extensions.iter().any(is_names) {
            params.subject_alt_names.clear();
        }
        params.custom_extensions = extensions.to_vec();
    })
}

/// Adds a chain below `root`. Each certificate has one list of `extensions`, and the last one is the member's.
fn chain(
    forms: &mut Forms,
    root: &Holder,
    (name, expected): (&str, Answers),
    extensions: &[Vec<CustomExtension>],
) {
    let mut holders: Vec<Holder> = Vec::new();
    for (depth, own) in extensions.iter().enumerate() {
        let params = match depth + 1 == extensions.len() {
            true => member(),
            false => authority(&format!("intermediate {depth}")),
        };
        let issuer = holders.last().unwrap_or(root);
        holders.push(issuer.issue(extended(params, own), USUAL));
    }
    let holders: Vec<_> = holders.iter().rev().collect();
    forms.add(name, expected, &holders, &[root]);
}

fn issuers(forms: &mut Forms, root: &Holder) {
    use KeyUsagePurpose::{CrlSign, DigitalSignature};
    for (name, expected, usages) in [
        (
            "that may not sign",
            NEITHER,
            vec![CrlSign, DigitalSignature],
        ),
        ("without a key usage", BOTH, vec![]),
    ] {
        let below = with(authority(name), |params| params.key_usages = usages);
        let below = root.issue(below, USUAL);
        let leaf = below.issue(member(), USUAL);
        let name = format!("an intermediate {name}");
        forms.add(name, expected, &[&leaf, &below], &[root]);
    }
    let params = with(authority("renewed"), |params| {
        params.subject_alt_names = member().subject_alt_names;
    });
    let own = Holder::alone(params.clone(), USUAL);
    forms.add("a copy of its trusted authority", NEITHER, &[&own], &[&own]);
    let copy = with(params, |params| params.serial_number = Some(vec![1].into()));
    forms.0.last_mut().unwrap().chain = vec![own.renew(copy)];
}

fn policies(forms: &mut Forms, root: &Holder) {
    let asserts = |policy| extension(POLICIES, sequence(&[sequence(&[element(6, policy)])]));
    let limit = |tag, after| extension(POLICY_CONSTRAINTS, sequence(&[element(tag, &[after])]));
    let requires = |after| limit(0x80, after);
    let maps = |from, to| {
        let pair = sequence(&[element(6, from), element(6, to)]);
        extension(MAPPINGS, sequence(&[pair]))
    };
    let strict = |policy| vec![asserts(policy), requires(0)];
    let no_any = extension(INHIBIT_ANY, element(2, &[0]));
    let both = sequence(&[element(0x80, &[0]), element(0x81, &[0])]);
    let no_mapping = vec![asserts(ONE), extension(POLICY_CONSTRAINTS, both)];
    let mapping = vec![asserts(ONE), maps(ONE, TWO)];
    #[rustfmt::skip]
    let chains = [
        ("the required policy", BOTH, vec![strict(ONE), vec![asserts(ONE)]]),
        ("a long required policy", BOTH, vec![strict(LONG), vec![asserts(LONG)]]),
        ("no policy, though one is required", NEITHER, vec![strict(ONE), vec![]]),
        ("another policy than the required one", NEITHER, vec![strict(ONE), vec![asserts(TWO)]]),
        ("another policy, and none is required", BOTH, vec![vec![asserts(ONE)], vec![asserts(TWO)]]),
        ("a policy below any policy", BOTH, vec![strict(ANY), vec![asserts(TWO)]]),
        ("any policy", BOTH, vec![strict(ONE), vec![asserts(ANY)]]),
        ("any policy, which is inhibited", NEITHER, vec![vec![asserts(ONE), requires(0), no_any], vec![asserts(ANY)]]),
        ("a policy is required from the member on", NEITHER, vec![vec![requires(1)], vec![]]),
        ("a policy is required below the member", BOTH, vec![vec![requires(2)], vec![]]),
        ("a policy is required two levels below", NEITHER, vec![vec![requires(2)], vec![], vec![]]),
        ("no policy, though it requires one itself", NEITHER, vec![vec![requires(0)]]),
        ("a mapped policy", BOTH, vec![strict(ONE), mapping.clone(), vec![asserts(TWO)]]),
        ("a policy that is mapped away", NEITHER, vec![strict(ONE), mapping.clone(), vec![asserts(ONE)]]),
        ("a mapping that is inhibited", NEITHER, vec![no_mapping, mapping, vec![asserts(TWO)]]),
        ("a mapping to any policy", NEITHER, vec![vec![asserts(ONE), maps(ONE, ANY)], vec![]]),
    ];
    for (name, expected, extensions) in chains {
        chain(forms, root, (name, expected), &extensions);
    }
}

fn constraints(forms: &mut Forms, root: &Holder) {
    let excludes = |kind, name: &[u8]| {
        let trees = element(0xa1, &sequence(&[element(kind, name)]));
        extension(NAME_CONSTRAINTS, sequence(&[trees]))
    };
    let usual = || excludes(DNS, b"a.example");
    #[rustfmt::skip]
    let chains = [
        ("a critical constraint of an unknown kind", NEITHER, critical(excludes(REGISTERED_ID, ONE)), None),
        ("a constraint of an unknown kind", BOTH, excludes(REGISTERED_ID, ONE), None),
        ("empty name constraints", NEITHER, extension(NAME_CONSTRAINTS, sequence(&[])), None),
        ("a constraint that is no domain", NEITHER, excludes(DNS, b"a..example"), None),
        ("a constraint with a gap in its mask", NEITHER, excludes(IP, &[10, 0, 0, 0, 255, 0, 255, 0]), None),
        ("a constraint for URIs that is an address", NEITHER, excludes(URI, b"10.0.0.1"), None),
        ("a wildcard over an excluded name", NEITHER, usual(), Some(also_named(DNS, b"*.example"))),
        ("a URI below constraints", BOTH, usual(), Some(also_named(URI, b"spiffe://example.org/a"))),
        ("a URI without a host below constraints", NEITHER, usual(), Some(also_named(URI, b"urn:a"))),
        ("a mailbox below constraints", BOTH, usual(), Some(also_named(EMAIL, b"a@example.org"))),
        ("no mailbox below constraints", NEITHER, usual(), Some(also_named(EMAIL, b"a"))),
    ];
    for (name, expected, of_issuer, own) in chains {
        let extensions = [vec![of_issuer], own.into_iter().collect()];
        chain(forms, root, (name, expected), &extensions);
    }
    let name = "a trusted authority with a critical constraint of an unknown kind";
    let unknown = [critical(excludes(REGISTERED_ID, ONE))];
    let limited = Holder::alone(extended(authority("unknown kind"), &unknown), USUAL);
    chain(forms, &limited, (name, NEITHER), &[vec![]]);
}

fn malformed(forms: &mut Forms, root: &Holder) {
    let null = |arc| extension(arc, element(5, &[]));
    let unknown_names = extension(NAMES, sequence(&[element(REGISTERED_ID, ONE)]));
    #[rustfmt::skip]
    let leaves = [
        ("an address of three bytes", NEITHER, vec![also_named(IP, &[1, 2, 3])]),
        ("a URI without a host", BOTH, vec![also_named(URI, b"urn:a")]),
        ("a URI with an invalid host", NEITHER, vec![also_named(URI, b"spiffe://a..example/")]),
        ("only critical names of an unknown kind", NEITHER, vec![critical(unknown_names)]),
        ("an unknown extension", BOTH, vec![null(UNKNOWN)]),
        ("an extension twice", NEITHER, vec![null(UNKNOWN), null(UNKNOWN)]),
        ("malformed policies", NEITHER, vec![null(POLICIES)]),
        ("a malformed key id", NEITHER, vec![null(SUBJECT_KEY_ID)]),
        ("malformed distribution points", NEITHER, vec![extension(CRL_POINTS, sequence(&[element(5, &[])]))]),
    ];
    for (name, expected, extensions) in leaves {
        chain(forms, root, (name, expected), &[extensions]);
    }
    let extensions = [vec![also_named(IP, &[1, 2, 3])], vec![]];
    let name = "an intermediate with an address of three bytes";
    chain(forms, root, (name, NEITHER), &extensions);
    let needless = root.issue(extended(authority("needless"), &[null(POLICIES)]), USUAL);
    let sent = [&root.issue(member(), USUAL), &needless];
    forms.add("a needless malformed certificate", NEITHER, &sent, &[root]);

    const SERIAL: usize = 1;
    const SUBJECT: usize = 5;
    let subject = |tag, name: &[u8]| {
        let attribute = sequence(&[element(6, &[0x55, 4, 3]), element(tag, name)]);
        sequence(&[element(0x31, &attribute)])
    };
    #[rustfmt::skip]
    let changes = [
        ("a negative serial number", NEITHER, SERIAL, element(2, &[0x80, 1])),
        ("a name in UCS-2", BOTH, SUBJECT, subject(30, b"\0a")),
        ("a name in Latin-1", BOTH, SUBJECT, subject(20, b"\xe4")),
        ("a name in invalid UTF-8", NEITHER, SUBJECT, subject(12, b"\xff")),
        ("a name that is not printable", NEITHER, SUBJECT, subject(19, b"a_b")),
        ("a name that is no text", NEITHER, SUBJECT, subject(4, b"root")),
    ];
    for (name, expected, at, value) in changes {
        let value = Any::from_der(&value).unwrap();
        let leaf = root.issue_changed(member(), |fields| fields[at] = value);
        forms.add(name, expected, &[&leaf], &[root]);
    }
}
