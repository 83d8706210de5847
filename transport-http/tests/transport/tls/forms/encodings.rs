//! Certificate variants whose files, keys, signature algorithms or dates are encoded in unusual ways.

use rsa::pkcs8::{LineEnding, der::pem};
use x509_cert::der::{Decode, Encode, asn1::Any};

use super::{
    BOTH, CertificateCase, CertificateCases, NEITHER, ca_params,
    make::{CertAndKey, DEFAULT_OPTIONS, KeyKind, Padding, SigningOptions},
    member_params,
};

const SEQUENCE: u8 = 0x30;
const OCTET_STRING: u8 = 4;
const NULL: &[u8] = &[5, 0];

pub(super) fn add(cases: &mut CertificateCases) {
    let root = CertAndKey::self_signed(ca_params("encodings"), DEFAULT_OPTIONS);
    add_key_file_cases(cases, &root);
    add_ec_key_cases(cases, &root);
    add_other_key_cases(cases, &root);
    add_certificate_file_cases(cases);
    add_signature_algorithm_cases(cases, &root);
    add_date_cases(cases, &root);
    add_large_authority_cases(cases);
}

fn element(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let any = Any::new(Decode::from_der(&[tag]).unwrap(), parts.concat());
    any.unwrap().to_der().unwrap()
}

/// The encoded fields of a sequence.
fn fields(der: &[u8]) -> Vec<Vec<u8>> {
    let fields = Vec::<Any>::from_der(der).unwrap();
    fields.iter().map(|field| field.to_der().unwrap()).collect()
}

fn content(der: &[u8]) -> Vec<u8> {
    Any::from_der(der).unwrap().value().to_vec()
}

fn pem_block(label: &str, der: &[u8]) -> String {
    pem::encode_string(label, LineEnding::LF, der).unwrap()
}

fn decode_pem(block: &str) -> Vec<u8> {
    pem::decode_vec(block.as_bytes()).unwrap().1
}

/// Adds a valid certificate of `leaf` with another key file.
fn add_key(cases: &mut CertificateCases, name: &str, [leaf, root]: [&CertAndKey; 2], key: String) {
    cases.add(name, BOTH, &[leaf], &[root]).key = key;
}

fn add_key_file_cases(cases: &mut CertificateCases, root: &CertAndKey) {
    let leaf = root.issue(member_params(), DEFAULT_OPTIONS);
    let key = leaf.key_pem();
    let pkcs8 = decode_pem(&leaf.key_pem());
    let curve = &fields(&fields(&pkcs8)[1])[1];
    for (name, file) in [
        (
            "PKCS #8 labelled as an EC key",
            pem_block("EC PRIVATE KEY", &pkcs8),
        ),
        (
            "PKCS #8 labelled as an ECDSA key",
            pem_block("ECDSA PRIVATE KEY", &pkcs8),
        ),
        (
            "a key after its parameters",
            pem_block("EC PARAMETERS", curve) + &key,
        ),
        (
            "a key after a comment",
            format!("friendlyName: NOT ENCRYPTED\n{key}"),
        ),
        (
            "a key with a header",
            key.replacen('\n', "\nComment: etcd\n\n", 1),
        ),
        (
            "a key with trailing bytes",
            pem_block("PRIVATE KEY", &[&pkcs8[..], &[0; 3]].concat()),
        ),
    ] {
        add_key(cases, name, [&leaf, root], file);
    }
}

fn add_ec_key_cases(cases: &mut CertificateCases, root: &CertAndKey) {
    for kind in [KeyKind::P256, KeyKind::P384, KeyKind::P521] {
        let leaf = root.issue(
            member_params(),
            SigningOptions {
                kind,
                ..DEFAULT_OPTIONS
            },
        );
        let outer = fields(&decode_pem(&leaf.key_pem()));
        let inner = fields(&content(&outer[2]));
        let version = &inner[0];
        let scalar = content(&inner[1]);
        let curve = element(0xa0, &[&fields(&outer[1])[1]]);
        let sec1 = |scalar: &[u8], rest: &[u8]| {
            element(
                SEQUENCE,
                &[version, &element(OCTET_STRING, &[scalar]), rest],
            )
        };
        let key_without_public = element(OCTET_STRING, &[&sec1(&scalar, &[])]);
        // The BIT STRING starts with the number of unused bits and the point's format.
        let point = content(&content(inner.last().unwrap()));
        let x = &point[2..2 + scalar.len()];
        let compressed = element(3, &[&[0, 2 + point.last().unwrap() % 2], x]);
        let compressed = [curve.clone(), element(0xa1, &[&compressed])].concat();
        // The scalars on the larger curves start with zeros.
        let zeros = scalar.iter().take_while(|byte| **byte == 0).count();
        for (name, der) in [
            (
                "without its public key",
                element(SEQUENCE, &[&outer[0], &outer[1], &key_without_public]),
            ),
            (
                "in SEC 1 with a compressed point",
                sec1(&scalar, &compressed),
            ),
            (
                "in SEC 1 with a sign byte",
                sec1(&[&[0], &scalar[..]].concat(), &curve),
            ),
            (
                "in SEC 1 without leading zeros",
                sec1(&scalar[zeros..], &curve),
            ),
        ] {
            let name = format!("a {kind:?} key {name}");
            add_key(cases, &name, [&leaf, root], pem_block("PRIVATE KEY", &der));
        }
    }
}

fn add_other_key_cases(cases: &mut CertificateCases, root: &CertAndKey) {
    let issue = |kind| {
        root.issue(
            member_params(),
            SigningOptions {
                kind,
                ..DEFAULT_OPTIONS
            },
        )
    };
    let leaf = issue(KeyKind::Rsa2048);
    let pkcs8 = decode_pem(&leaf.key_pem());
    let pkcs1 = content(&fields(&pkcs8)[2]);
    let without_crt = element(SEQUENCE, &[&fields(&pkcs1)[..6].concat()]);
    for (name, file) in [
        (
            "PKCS #8 labelled as an RSA key",
            pem_block("RSA PRIVATE KEY", &pkcs8),
        ),
        (
            "PKCS #1 labelled as PKCS #8",
            pem_block("PRIVATE KEY", &pkcs1),
        ),
        (
            "an RSA key without CRT values",
            pem_block("RSA PRIVATE KEY", &without_crt),
        ),
    ] {
        add_key(cases, name, [&leaf, root], file);
    }

    // Windows exports keys with a key usage attribute.
    let usage = element(0x31, &[&[3, 2, 0, 0x80]]);
    let attributes = element(
        0xa0,
        &[&element(SEQUENCE, &[&[6, 3, 0x55, 29, 15], &usage])],
    );
    for kind in [KeyKind::Rsa2048, KeyKind::P256, KeyKind::Ed25519] {
        let leaf = issue(kind);
        let outer = fields(&decode_pem(&leaf.key_pem()));
        let der = element(SEQUENCE, &[&[2, 1, 0], &outer[1], &outer[2], &attributes]);
        let name = format!("a {kind:?} key with attributes");
        add_key(cases, &name, [&leaf, root], pem_block("PRIVATE KEY", &der));
    }

    let key = include_str!("rsa-3-primes.pem");
    let pkcs1 = fields(&content(&fields(&decode_pem(key))[2]));
    let public_key = element(3, &[&[0], &element(SEQUENCE, &[&pkcs1[1], &pkcs1[2]])]);
    let public_key = element(SEQUENCE, &[&fields(&pkcs8)[1], &public_key]);
    let leaf = root.issue_modified(member_params(), |fields| {
        fields[6] = Any::from_der(&public_key).unwrap()
    });
    add_key(
        cases,
        "an RSA key with three primes",
        [&leaf, root],
        key.into(),
    );
}

fn add_certificate_file_cases(cases: &mut CertificateCases) {
    const CORRUPT: &str = "-----BEGIN CERTIFICATE-----\nMIIB...\n-----END CERTIFICATE-----\n";
    const UNFINISHED: &str = "-----BEGIN CERTIFICATE-----\nMIIB\n";
    type Change = fn(&str) -> String;
    let changes: [(&str, Change); 5] = [
        ("after invalid base64", |file| format!("{CORRUPT}{file}")),
        ("after an unfinished block", |file| {
            format!("{UNFINISHED}{file}")
        }),
        ("after a malformed BEGIN line", |file| {
            format!("-----BEGIN CERTIFICATE---\n{file}")
        }),
        ("with a header", |file| {
            file.replacen('\n', "\nComment: etcd\n\n", 1)
        }),
        ("with trailing white space", |file| {
            file.replace('\n', " \t\r\n")
        }),
    ];
    // Each case needs its own CA, because the CAs of all cases are trusted at the same time.
    fn add<'a>(
        cases: &'a mut CertificateCases,
        name: &str,
        expected: super::Verdicts,
    ) -> &'a mut CertificateCase {
        let root = CertAndKey::self_signed(ca_params(name), DEFAULT_OPTIONS);
        cases.add(
            name,
            expected,
            &[&root.issue(member_params(), DEFAULT_OPTIONS)],
            &[&root],
        )
    }
    for (name, change) in changes {
        let case = add(cases, &format!("certificates {name}"), BOTH);
        case.chain = change(&case.chain);
        case.trusted = change(&case.trusted);
    }
    for label in ["X509 CERTIFICATE", "TRUSTED CERTIFICATE"] {
        let case = add(cases, &format!("a CA labelled {label}"), BOTH);
        case.trusted = pem_block(label, &decode_pem(&case.trusted));
    }
    let ignored_changes: [(&str, Change); 3] = [
        ("that is commented out", |file| format!("# {file}")),
        ("with text after its END line", |file| {
            format!("{}x\n", file.trim_end())
        }),
        ("with a lost character", |file| {
            file.replacen("\nM", "\n", 1)
        }),
    ];
    for (name, change) in ignored_changes {
        let case = add(cases, &format!("a CA {name}"), NEITHER);
        case.trusted = change(&case.trusted);
    }
}

fn add_signature_algorithm_cases(cases: &mut CertificateCases, root: &CertAndKey) {
    const ECDSA_SHA256: &[u8] = &[6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 2];
    const P256: &[u8] = &[6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7];
    const ED25519: &[u8] = &[6, 3, 0x2b, 101, 112];
    let pkcs1_id = |last_arc| [6, 9, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, last_arc];
    let rsa_sha256 = pkcs1_id(11);
    let mgf1 = pkcs1_id(8);
    let rsa_pss = pkcs1_id(10);
    let root_with_key = |kind| {
        CertAndKey::self_signed(
            ca_params(&format!("encodings {kind:?}")),
            SigningOptions {
                kind,
                ..DEFAULT_OPTIONS
            },
        )
    };
    let [rsa, short_rsa, ed25519] =
        [KeyKind::Rsa2048, KeyKind::Rsa1024, KeyKind::Ed25519].map(root_with_key);

    for (name, expected, issuer, parts) in [
        (
            "ECDSA with NULL parameters",
            BOTH,
            root,
            [ECDSA_SHA256, NULL],
        ),
        (
            "ECDSA with the curve as parameters",
            BOTH,
            root,
            [ECDSA_SHA256, P256],
        ),
        (
            "ECDSA with malformed parameters",
            NEITHER,
            root,
            [ECDSA_SHA256, &[5]],
        ),
        (
            "ECDSA that claims to be RSA",
            NEITHER,
            root,
            [&rsa_sha256, NULL],
        ),
        ("RSA without parameters", BOTH, &rsa, [&rsa_sha256, &[]]),
        (
            "short RSA without parameters",
            BOTH,
            &short_rsa,
            [&rsa_sha256, &[]],
        ),
        (
            "Ed25519 with NULL parameters",
            NEITHER,
            &ed25519,
            [ED25519, NULL],
        ),
    ] {
        let leaf = issuer.issue_with_algorithm(
            member_params(),
            &element(SEQUENCE, &parts),
            Padding::Default,
        );
        cases.add(name, expected, &[&leaf], &[issuer]);
    }

    let hash = |last_arc, parameters| {
        let id = [6, 9, 0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2, last_arc];
        element(SEQUENCE, &[&id, parameters])
    };
    let sha256 = hash(1, NULL);
    let sha256_without_params = hash(1, &[]);
    let sha384 = hash(2, NULL);
    for (name, expected, [hash, mask_hash], salt, trailer) in [
        ("NULL parameters", BOTH, [&sha256, &sha256], 32, None),
        (
            "absent parameters",
            BOTH,
            [&sha256_without_params, &sha256_without_params],
            32,
            None,
        ),
        (
            "an explicit trailer",
            BOTH,
            [&sha256_without_params, &sha256],
            32,
            Some(1),
        ),
        (
            "an unknown trailer",
            NEITHER,
            [&sha256, &sha256],
            32,
            Some(2),
        ),
        ("another salt length", NEITHER, [&sha256, &sha256], 20, None),
        (
            "two different hashes",
            NEITHER,
            [&sha256, &sha384],
            32,
            None,
        ),
    ] {
        let trailer = trailer.map(|trailer| element(0xa3, &[&[2, 1, trailer]]));
        let parameters = [
            element(0xa0, &[hash]),
            element(0xa1, &[&element(SEQUENCE, &[&mgf1, mask_hash])]),
            element(0xa2, &[&[2, 1, salt]]),
            trailer.unwrap_or_default(),
        ];
        let algorithm = element(
            SEQUENCE,
            &[&rsa_pss, &element(SEQUENCE, &[&parameters.concat()])],
        );
        let leaf = rsa.issue_with_algorithm(member_params(), &algorithm, Padding::Pss);
        cases.add(format!("RSA-PSS with {name}"), expected, &[&leaf], &[&rsa]);
    }
}

fn add_date_cases(cases: &mut CertificateCases, root: &CertAndKey) {
    const UTC: u8 = 0x17;
    const GENERALIZED: u8 = 0x18;
    for (expected, tag, text) in [
        (BOTH, UTC, "2001010000Z"),
        (BOTH, UTC, "200101000000+0100"),
        (BOTH, GENERALIZED, "20200101000000-0530"),
        (NEITHER, UTC, "200101000000+0000"),
        (NEITHER, UTC, "601301000000Z"),
        (NEITHER, GENERALIZED, "20200101000000.5Z"),
    ] {
        let end = element(GENERALIZED, &[b"99991231235959Z"]);
        let validity = element(SEQUENCE, &[&element(tag, &[text.as_bytes()]), &end]);
        let leaf = root.issue_modified(member_params(), |fields| {
            fields[4] = Any::from_der(&validity).unwrap()
        });
        cases.add(format!("valid from {text}"), expected, &[&leaf], &[root]);
    }
}

/// Go limits the size of RSA keys only in certificates that are sent. The files are fixtures, because signing is slow.
fn add_large_authority_cases(cases: &mut CertificateCases) {
    let root = include_str!("../../../../tls/core/tests/fixtures/rsa-16384-authority.ca.pem");
    let leaf = include_str!("../../../../tls/core/tests/fixtures/rsa-16384-authority.pem");
    for (name, is_accepted, chain) in [
        ("trusted", true, leaf.into()),
        ("sent", false, [leaf, root].concat()),
    ] {
        cases.0.push(CertificateCase {
            name: format!("a CA with 16384 bits that is {name}"),
            accepted_from_client: is_accepted,
            accepted_from_member: is_accepted,
            accepted_from_server: is_accepted,
            chain,
            key: leaf.into(),
            trusted: root.into(),
        });
    }
}
