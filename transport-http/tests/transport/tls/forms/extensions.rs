//! Certificate variants whose extensions contain constraints or malformed values.

use rcgen::{CertificateParams, CustomExtension, KeyUsagePurpose};
use x509_cert::der::{Decode, asn1::Any};

use super::{
    BOTH, CertificateCases, NEITHER, Verdicts, ca_params,
    make::{CertAndKey, DEFAULT_OPTIONS},
    member_params, modified, pem_file,
};

// The last arc of extensions below 2.5.29.
const SUBJECT_KEY_ID: u64 = 14;
const SUBJECT_ALT_NAMES: u64 = 17;
const NAME_CONSTRAINTS: u64 = 30;
const CRL_POINTS: u64 = 31;
const POLICIES: u64 = 32;
const MAPPINGS: u64 = 33;
const POLICY_CONSTRAINTS: u64 = 36;
const INHIBIT_ANY: u64 = 54;
const UNKNOWN: u64 = 99;

// The tags of the `GeneralName` types.
const EMAIL: u8 = 0x81;
const DNS: u8 = 0x82;
const DIRECTORY: u8 = 0xa4;
const URI: u8 = 0x86;
const IP: u8 = 0x87;
const REGISTERED_ID: u8 = 0x88;

// Policies.
const ANY_POLICY: &[u8] = &[0x55, 29, 32, 0];
const POLICY_ONE: &[u8] = &[0x2a, 3, 1];
const POLICY_TWO: &[u8] = &[0x2a, 3, 2];
/// As long as the policy OIDs of Active Directory.
const LONG_POLICY: &[u8] = &[0x2a; 45];

pub(crate) fn add(cases: &mut CertificateCases) {
    let root = CertAndKey::self_signed(ca_params("limits"), DEFAULT_OPTIONS);
    add_issuer_cases(cases, &root);
    add_policy_cases(cases, &root);
    add_constraint_cases(cases, &root);
    add_constrained_name_cases(cases, &root);
    add_malformed_cases(cases, &root);
}

/// Encodes a DER element with less than 128 bytes of content.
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

/// Builds a subject alternative name extension with the member's address and one additional name.
fn alt_names_with(kind: u8, name: &[u8]) -> CustomExtension {
    let names = [element(IP, &[127, 0, 0, 1]), element(kind, name)];
    extension(SUBJECT_ALT_NAMES, sequence(&names))
}

fn with_extensions(params: CertificateParams, extensions: &[CustomExtension]) -> CertificateParams {
    modified(params, |params| {
        let is_alt_names = |extension: &CustomExtension| {
            extension.oid_components().last() == Some(SUBJECT_ALT_NAMES)
        };
        if extensions.iter().any(is_alt_names) {
            params.subject_alt_names.clear();
        }
        params.custom_extensions = extensions.to_vec();
    })
}

/// Adds a chain below `root`. Each certificate has one list of `extensions`, and the last one is the member's.
fn add_chain(
    cases: &mut CertificateCases,
    root: &CertAndKey,
    name: &str,
    expected: Verdicts,
    extensions: &[Vec<CustomExtension>],
) {
    let mut chain: Vec<CertAndKey> = Vec::new();
    for (depth, cert_extensions) in extensions.iter().enumerate() {
        let params = if depth + 1 == extensions.len() {
            member_params()
        } else {
            ca_params(&format!("intermediate {depth}"))
        };
        let issuer = chain.last().unwrap_or(root);
        chain.push(issuer.issue(with_extensions(params, cert_extensions), DEFAULT_OPTIONS));
    }
    let chain: Vec<_> = chain.iter().rev().collect();
    cases.add(name, expected, &chain, &[root]);
}

fn add_issuer_cases(cases: &mut CertificateCases, root: &CertAndKey) {
    use KeyUsagePurpose::{CrlSign, DigitalSignature};
    for (name, expected, usages) in [
        (
            "that may not sign",
            NEITHER,
            vec![CrlSign, DigitalSignature],
        ),
        ("without a key usage", BOTH, vec![]),
    ] {
        let intermediate = modified(ca_params(name), |params| params.key_usages = usages);
        let intermediate = root.issue(intermediate, DEFAULT_OPTIONS);
        let leaf = intermediate.issue(member_params(), DEFAULT_OPTIONS);
        let name = format!("an intermediate {name}");
        cases.add(name, expected, &[&leaf, &intermediate], &[root]);
    }
    let params = modified(ca_params("renewed"), |params| {
        params.subject_alt_names = member_params().subject_alt_names;
    });
    let self_signed = CertAndKey::self_signed(params.clone(), DEFAULT_OPTIONS);
    cases.add(
        "a copy of its trusted authority",
        NEITHER,
        &[&self_signed],
        &[&self_signed],
    );
    let copy = modified(params, |params| params.serial_number = Some(vec![1].into()));
    cases.0.last_mut().unwrap().chain = pem_file([&self_signed.renew(copy)]);
}

fn add_policy_cases(cases: &mut CertificateCases, root: &CertAndKey) {
    let policy_extension =
        |policy| extension(POLICIES, sequence(&[sequence(&[element(6, policy)])]));
    let policy_constraint =
        |tag, skip_certs| extension(POLICY_CONSTRAINTS, sequence(&[element(tag, &[skip_certs])]));
    let require_policy = |skip_certs| policy_constraint(0x80, skip_certs);
    let policy_mapping = |from, to| {
        let pair = sequence(&[element(6, from), element(6, to)]);
        extension(MAPPINGS, sequence(&[pair]))
    };
    let required_policy = |policy| vec![policy_extension(policy), require_policy(0)];
    let inhibit_any_policy = extension(INHIBIT_ANY, element(2, &[0]));
    let require_and_inhibit = sequence(&[element(0x80, &[0]), element(0x81, &[0])]);
    let no_mapping = vec![
        policy_extension(POLICY_ONE),
        extension(POLICY_CONSTRAINTS, require_and_inhibit),
    ];
    let mapping = vec![
        policy_extension(POLICY_ONE),
        policy_mapping(POLICY_ONE, POLICY_TWO),
    ];
    #[rustfmt::skip]
    let chains = [
        ("the required policy", BOTH, vec![required_policy(POLICY_ONE), vec![policy_extension(POLICY_ONE)]]),
        ("a long required policy", BOTH, vec![required_policy(LONG_POLICY), vec![policy_extension(LONG_POLICY)]]),
        ("no policy, though one is required", NEITHER, vec![required_policy(POLICY_ONE), vec![]]),
        ("another policy than the required one", NEITHER, vec![required_policy(POLICY_ONE), vec![policy_extension(POLICY_TWO)]]),
        ("another policy, and none is required", BOTH, vec![vec![policy_extension(POLICY_ONE)], vec![policy_extension(POLICY_TWO)]]),
        ("a policy below any policy", BOTH, vec![required_policy(ANY_POLICY), vec![policy_extension(POLICY_TWO)]]),
        ("any policy", BOTH, vec![required_policy(POLICY_ONE), vec![policy_extension(ANY_POLICY)]]),
        ("any policy, which is inhibited", NEITHER, vec![vec![policy_extension(POLICY_ONE), require_policy(0), inhibit_any_policy], vec![policy_extension(ANY_POLICY)]]),
        ("a policy is required from the member on", NEITHER, vec![vec![require_policy(1)], vec![]]),
        ("a policy is required below the member", BOTH, vec![vec![require_policy(2)], vec![]]),
        ("a policy is required two levels below", NEITHER, vec![vec![require_policy(2)], vec![], vec![]]),
        ("no policy, though it requires one itself", NEITHER, vec![vec![require_policy(0)]]),
        ("a mapped policy", BOTH, vec![required_policy(POLICY_ONE), mapping.clone(), vec![policy_extension(POLICY_TWO)]]),
        ("a policy that is mapped away", NEITHER, vec![required_policy(POLICY_ONE), mapping.clone(), vec![policy_extension(POLICY_ONE)]]),
        ("a mapping that is inhibited", NEITHER, vec![no_mapping, mapping, vec![policy_extension(POLICY_TWO)]]),
        ("a critical policy", BOTH, vec![vec![critical(policy_extension(POLICY_ONE))], vec![critical(policy_extension(POLICY_ONE))]]),
        ("a critical demand for its policy", BOTH, vec![vec![policy_extension(POLICY_ONE), critical(require_policy(0))], vec![policy_extension(POLICY_ONE)]]),
        ("a critical demand for another policy", NEITHER, vec![vec![policy_extension(POLICY_ONE), critical(require_policy(0))], vec![policy_extension(POLICY_TWO)]]),
        ("a critical mapping", BOTH, vec![required_policy(POLICY_ONE), vec![policy_extension(POLICY_ONE), critical(policy_mapping(POLICY_ONE, POLICY_TWO))], vec![policy_extension(POLICY_TWO)]]),
        ("twelve intermediates", BOTH, vec![vec![]; 13]),
        ("a mapping to any policy", NEITHER, vec![vec![policy_extension(POLICY_ONE), policy_mapping(POLICY_ONE, ANY_POLICY)], vec![]]),
    ];
    for (name, expected, extensions) in chains {
        add_chain(cases, root, name, expected, &extensions);
    }
}

fn add_constraint_cases(cases: &mut CertificateCases, root: &CertAndKey) {
    let excludes = |kind, name: &[u8]| {
        let subtrees = element(0xa1, &sequence(&[element(kind, name)]));
        extension(NAME_CONSTRAINTS, sequence(&[subtrees]))
    };
    let dns_exclusion = || excludes(DNS, b"a.example");
    #[rustfmt::skip]
    let chains = [
        ("a critical constraint of an unknown kind", NEITHER, critical(excludes(REGISTERED_ID, POLICY_ONE)), None),
        ("a constraint of an unknown kind", BOTH, excludes(REGISTERED_ID, POLICY_ONE), None),
        ("empty name constraints", NEITHER, extension(NAME_CONSTRAINTS, sequence(&[])), None),
        ("a constraint that is no domain", NEITHER, excludes(DNS, b"a..example"), None),
        ("a constraint with a gap in its mask", NEITHER, excludes(IP, &[10, 0, 0, 0, 255, 0, 255, 0]), None),
        ("a constraint for URIs that is an address", NEITHER, excludes(URI, b"10.0.0.1"), None),
        ("a wildcard over an excluded name", NEITHER, dns_exclusion(), Some(alt_names_with(DNS, b"*.example"))),
        ("a URI below constraints", BOTH, dns_exclusion(), Some(alt_names_with(URI, b"spiffe://example.org/a"))),
        ("a URI without a host below constraints", NEITHER, dns_exclusion(), Some(alt_names_with(URI, b"urn:a"))),
        ("a mailbox below constraints", BOTH, dns_exclusion(), Some(alt_names_with(EMAIL, b"a@example.org"))),
        ("no mailbox below constraints", NEITHER, dns_exclusion(), Some(alt_names_with(EMAIL, b"a"))),
    ];
    for (name, expected, issuer_extension, leaf_extension) in chains {
        let extensions = [vec![issuer_extension], leaf_extension.into_iter().collect()];
        add_chain(cases, root, name, expected, &extensions);
    }
    let name = "a trusted authority with a critical constraint of an unknown kind";
    let unknown = [critical(excludes(REGISTERED_ID, POLICY_ONE))];
    let constrained_root = CertAndKey::self_signed(
        with_extensions(ca_params("unknown kind"), &unknown),
        DEFAULT_OPTIONS,
    );
    add_chain(cases, &constrained_root, name, NEITHER, &[vec![]]);
}

fn add_constrained_name_cases(cases: &mut CertificateCases, root: &CertAndKey) {
    const PERMITS: u8 = 0xa0;
    const EXCLUDES: u8 = 0xa1;
    let constraint = |list, kind, name: &[u8]| {
        let subtrees = element(list, &sequence(&[element(kind, name)]));
        extension(NAME_CONSTRAINTS, sequence(&[subtrees]))
    };
    let spiffe = b"spiffe://a.example/app";
    let ipv4_mapped = [&[0; 10][..], &[255, 255, 10, 0, 0, 1]].concat();
    #[rustfmt::skip]
    let chains: [(_, _, _, _, &[u8], &[u8]); _] = [
        ("a permitted URI", BOTH, PERMITS, URI, b"a.example", spiffe),
        ("a URI in a permitted domain", BOTH, PERMITS, URI, b"EXAMPLE", b"https://user@a.example:1/"),
        ("a URI below a permitted domain", BOTH, PERMITS, URI, b".example", spiffe),
        ("a URI that is not below the permitted domain", NEITHER, PERMITS, URI, b".a.example", spiffe),
        ("a URI that only ends like the permitted one", NEITHER, PERMITS, URI, b"ample", spiffe),
        ("a URI with the permitted host as its user", NEITHER, PERMITS, URI, b"a.example", b"spiffe://a.example@b.example/"),
        ("a URI with an address below constraints", NEITHER, EXCLUDES, URI, b"a.example", b"spiffe://10.0.0.1/"),
        ("an excluded URI", NEITHER, EXCLUDES, URI, b"A.example", spiffe),
        ("a URI that is not excluded", BOTH, EXCLUDES, URI, b"b.example", spiffe),
        ("a URI where all are excluded", NEITHER, EXCLUDES, URI, b"", spiffe),
        ("a permitted mailbox", BOTH, PERMITS, EMAIL, b"me@A.example", b"\"me\"@a.example"),
        ("another mailbox than the permitted one", NEITHER, PERMITS, EMAIL, b"me@a.example", b"Me@a.example"),
        ("a mailbox in a permitted domain", BOTH, PERMITS, EMAIL, b"a.example", b"me@b.a.example"),
        ("a mailbox in another domain", NEITHER, PERMITS, EMAIL, b"a.example", b"a.example@b.example"),
        ("an excluded mailbox", NEITHER, EXCLUDES, EMAIL, b"me@a.example", b"me@A.example"),
        ("a mailbox in an excluded domain", NEITHER, EXCLUDES, EMAIL, b".example", b"me@a.example"),
        ("a wildcard in a permitted domain", BOTH, PERMITS, DNS, b"a.example", b"*.a.example"),
        ("a wildcard over a permitted name", NEITHER, PERMITS, DNS, b"a.example", b"*.example"),
        ("addresses in a permitted network", BOTH, PERMITS, IP, &[127, 0, 0, 0, 255, 128, 0, 0], &[127, 127, 0, 1]),
        ("an address beside the permitted network", NEITHER, PERMITS, IP, &[127, 0, 0, 0, 255, 128, 0, 0], &[127, 128, 0, 1]),
        ("an address of another version than the permitted ones", NEITHER, PERMITS, IP, &[0; 8], &ipv4_mapped),
        ("an excluded address", NEITHER, EXCLUDES, IP, &[10, 0, 0, 0, 255, 0, 0, 0], &[10, 1, 2, 3]),
    ];
    for (name, expected, list, kind, subtree, leaf_name) in chains {
        let issuer_extension = critical(constraint(list, kind, subtree));
        let extensions = [
            vec![issuer_extension],
            vec![alt_names_with(kind, leaf_name)],
        ];
        add_chain(cases, root, name, expected, &extensions);
    }

    let uri_constraint = || vec![constraint(PERMITS, URI, b"b.example")];
    let uri_name = || vec![alt_names_with(URI, spiffe)];
    let organization = sequence(&[element(6, &[0x55, 4, 10]), element(12, b"company")]);
    let directory_constraint = constraint(
        PERMITS,
        DIRECTORY,
        &sequence(&[element(0x31, &organization)]),
    );
    #[rustfmt::skip]
    let chains = [
        ("a URI that an authority further up does not permit", NEITHER, vec![uri_constraint(), vec![], uri_name()]),
        ("an intermediate with a URI that is not permitted", NEITHER, vec![uri_constraint(), uri_name(), vec![]]),
        ("an authority outside its own constraints", BOTH, vec![[uri_constraint(), uri_name()].concat(), vec![]]),
        ("a constraint on directory names", BOTH, vec![vec![directory_constraint.clone()], vec![]]),
        ("a critical constraint on directory names", NEITHER, vec![vec![critical(directory_constraint)], vec![]]),
    ];
    for (name, expected, extensions) in chains {
        add_chain(cases, root, name, expected, &extensions);
    }
    let constrained_root = CertAndKey::self_signed(
        with_extensions(ca_params("for URIs"), &uri_constraint()),
        DEFAULT_OPTIONS,
    );
    let name = "a URI that the trusted authority does not permit";
    add_chain(cases, &constrained_root, name, NEITHER, &[uri_name()]);
}

fn add_malformed_cases(cases: &mut CertificateCases, root: &CertAndKey) {
    let null = |arc| extension(arc, element(5, &[]));
    let unknown_names = extension(
        SUBJECT_ALT_NAMES,
        sequence(&[element(REGISTERED_ID, POLICY_ONE)]),
    );
    #[rustfmt::skip]
    let leaves = [
        ("an address of three bytes", NEITHER, vec![alt_names_with(IP, &[1, 2, 3])]),
        ("a URI without a host", BOTH, vec![alt_names_with(URI, b"urn:a")]),
        ("a URI with an invalid host", NEITHER, vec![alt_names_with(URI, b"spiffe://a..example/")]),
        ("only critical names of an unknown kind", NEITHER, vec![critical(unknown_names)]),
        ("an unknown extension", BOTH, vec![null(UNKNOWN)]),
        ("an extension twice", NEITHER, vec![null(UNKNOWN), null(UNKNOWN)]),
        ("malformed policies", NEITHER, vec![null(POLICIES)]),
        ("a malformed key id", NEITHER, vec![null(SUBJECT_KEY_ID)]),
        ("malformed distribution points", NEITHER, vec![extension(CRL_POINTS, sequence(&[element(5, &[])]))]),
    ];
    for (name, expected, extensions) in leaves {
        add_chain(cases, root, name, expected, &[extensions]);
    }
    let extensions = [vec![alt_names_with(IP, &[1, 2, 3])], vec![]];
    let name = "an intermediate with an address of three bytes";
    add_chain(cases, root, name, NEITHER, &extensions);
    let unused_intermediate = root.issue(
        with_extensions(ca_params("needless"), &[null(POLICIES)]),
        DEFAULT_OPTIONS,
    );
    let presented_chain = [
        &root.issue(member_params(), DEFAULT_OPTIONS),
        &unused_intermediate,
    ];
    cases.add(
        "a needless malformed certificate",
        NEITHER,
        &presented_chain,
        &[root],
    );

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
        ("a name that is no text", BOTH, SUBJECT, subject(4, b"root")),
    ];
    for (name, expected, field_index, value) in changes {
        let value = Any::from_der(&value).unwrap();
        let leaf = root.issue_modified(member_params(), |fields| fields[field_index] = value);
        cases.add(name, expected, &[&leaf], &[root]);
    }
}
