//! Certificate test cases, with etcd's verdict on each.
//!
//! `cargo xtask compare certificates` checks the verdicts against the etcd binaries, and a test checks this crate
//! against them without running etcd.

mod encodings;
mod extensions;
pub(crate) mod lists;
mod make;
mod validity;

use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, KeyUsagePurpose, NameConstraints,
};

use rsa::pkcs8::{LineEnding, der::pem};

use self::make::{CertAndKey, DEFAULT_OPTIONS, Hash, KeyKind, SigningOptions};

/// A test case: a certificate with its key and chain, and etcd's verdicts on it.
pub(crate) struct CertificateCase {
    pub name: String,
    /// Whether etcd accepts it on its client port.
    pub accepted_from_client: bool,
    /// Whether etcd accepts it on its peer port, where the remote address is checked too.
    pub accepted_from_member: bool,
    /// Whether etcd accepts it from a server.
    pub accepted_from_server: bool,
    /// The certificate and the others that are sent with it, in PEM.
    pub chain: String,
    /// The key in PEM.
    pub key: String,
    /// The authorities that the other side must trust, in PEM.
    pub trusted: String,
}

/// A file with these certificates.
fn pem_file<'a>(certificates: impl IntoIterator<Item = &'a Vec<u8>>) -> String {
    let certificates = certificates.into_iter();
    certificates
        .map(|der| pem::encode_string("CERTIFICATE", LineEnding::LF, der).unwrap())
        .collect()
}

/// The serial number that the revocation list contains.
pub(crate) const REVOKED: u8 = 99;

/// etcd's verdicts on a certificate from a client, from a member and from a server.
type Verdicts = (bool, bool, bool);

const BOTH: Verdicts = (true, true, true);
const CLIENT: Verdicts = (true, true, false);
const SERVER: Verdicts = (false, false, true);
const NEITHER: Verdicts = (false, false, false);

#[derive(Default)]
struct CertificateCases(Vec<CertificateCase>);

impl CertificateCases {
    fn add(
        &mut self,
        name: impl Into<String>,
        (accepted_from_client, accepted_from_member, accepted_from_server): Verdicts,
        chain: &[&CertAndKey],
        trusted: &[&CertAndKey],
    ) -> &mut CertificateCase {
        let certificates = |chain_certs: &[&CertAndKey]| {
            pem_file(chain_certs.iter().map(|cert| &cert.certificate))
        };
        self.0.push(CertificateCase {
            name: name.into(),
            accepted_from_client,
            accepted_from_member,
            accepted_from_server,
            chain: certificates(chain),
            key: chain[0].key_pem(),
            trusted: certificates(trusted),
        });
        self.0.last_mut().unwrap()
    }
}

/// Returns all cases. Each uses uniquely named CAs, so that one file can contain all of them.
pub(crate) fn all() -> Vec<CertificateCase> {
    let mut cases = CertificateCases::default();
    add_key_and_hash_cases(&mut cases);
    add_version_and_authority_cases(&mut cases);
    add_usage_cases(&mut cases);
    add_name_cases(&mut cases);
    add_chain_cases(&mut cases);
    validity::add(&mut cases);
    extensions::add(&mut cases);
    encodings::add(&mut cases);
    cases.0
}

fn params_with_common_name(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn ca_params(name: &str) -> CertificateParams {
    let mut params = params_with_common_name(name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn member_params() -> CertificateParams {
    let mut params = CertificateParams::new(["127.0.0.1".into()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, "member");
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    params
}

/// Returns `params` modified by `change`.
fn modified(
    mut params: CertificateParams,
    change: impl FnOnce(&mut CertificateParams),
) -> CertificateParams {
    change(&mut params);
    params
}

fn add_key_and_hash_cases(cases: &mut CertificateCases) {
    const KINDS: [KeyKind; 6] = [
        KeyKind::P256,
        KeyKind::P384,
        KeyKind::P521,
        KeyKind::Ed25519,
        KeyKind::Rsa1024,
        KeyKind::Rsa2048,
    ];
    let root = CertAndKey::self_signed(ca_params("keys"), DEFAULT_OPTIONS);
    for kind in KINDS {
        let leaf = root.issue(
            member_params(),
            SigningOptions {
                kind,
                ..DEFAULT_OPTIONS
            },
        );
        cases.add(format!("a key of kind {kind:?}"), BOTH, &[&leaf], &[&root]);
    }
    for kind in KINDS {
        let root = CertAndKey::self_signed(
            ca_params(&format!("{kind:?}")),
            SigningOptions {
                kind,
                ..DEFAULT_OPTIONS
            },
        );
        for hash in [Hash::Sha256, Hash::Sha384, Hash::Sha512] {
            let leaf = root.issue(
                member_params(),
                SigningOptions {
                    hash,
                    ..DEFAULT_OPTIONS
                },
            );
            let name = format!("signed with {hash:?} by a key of kind {kind:?}");
            cases.add(name, BOTH, &[&leaf], &[&root]);
        }
    }
    let hash = Hash::Sha1;
    let leaf = root.issue(
        member_params(),
        SigningOptions {
            hash,
            ..DEFAULT_OPTIONS
        },
    );
    cases.add("signed with SHA-1", NEITHER, &[&leaf], &[&root]);
    let kind = KeyKind::RsaLargeExponent;
    let root = CertAndKey::self_signed(
        ca_params("exponent"),
        SigningOptions {
            kind,
            ..DEFAULT_OPTIONS
        },
    );
    let leaf = root.issue(member_params(), DEFAULT_OPTIONS);
    cases.add("signed with a large exponent", NEITHER, &[&leaf], &[&root]);
}

fn add_version_and_authority_cases(cases: &mut CertificateCases) {
    let version_1 = SigningOptions {
        version: 1,
        ..DEFAULT_OPTIONS
    };
    let root = CertAndKey::self_signed(ca_params("versions"), DEFAULT_OPTIONS);
    // Version 1 has no field for the address, which a server's certificate needs.
    cases.add(
        "version 1",
        CLIENT,
        &[&root.issue(member_params(), version_1)],
        &[&root],
    );
    let old_root = CertAndKey::self_signed(params_with_common_name("version 1"), version_1);
    let leaf = old_root.issue(member_params(), DEFAULT_OPTIONS);
    cases.add(
        "signed by an authority in version 1",
        BOTH,
        &[&leaf],
        &[&old_root],
    );

    let authority_with_address = |name| {
        modified(ca_params(name), |params| {
            params.subject_alt_names = member_params().subject_alt_names;
        })
    };
    let trusted_self_signed =
        CertAndKey::self_signed(authority_with_address("own authority"), DEFAULT_OPTIONS);
    cases.add(
        "its own trusted authority",
        BOTH,
        &[&trusted_self_signed],
        &[&trusted_self_signed],
    );
    let untrusted = CertAndKey::self_signed(authority_with_address("stranger"), DEFAULT_OPTIONS);
    cases.add(
        "its own authority, not trusted",
        NEITHER,
        &[&untrusted],
        &[],
    );
    let sub_authority = root.issue(authority_with_address("authority below"), DEFAULT_OPTIONS);
    cases.add("marked as an authority", BOTH, &[&sub_authority], &[&root]);
    let self_signed = CertAndKey::self_signed(
        modified(member_params(), |params| set_common_name(params, "lone")),
        DEFAULT_OPTIONS,
    );
    cases.add(
        "self-signed and trusted",
        BOTH,
        &[&self_signed],
        &[&self_signed],
    );
    let untrusted_root = CertAndKey::self_signed(ca_params("elsewhere"), DEFAULT_OPTIONS);
    let pinned = untrusted_root.issue(
        modified(member_params(), |params| set_common_name(params, "pinned")),
        DEFAULT_OPTIONS,
    );
    cases.add(
        "trusted, and its authority is not",
        BOTH,
        &[&pinned],
        &[&pinned],
    );
    let child = pinned.issue(member_params(), DEFAULT_OPTIONS);
    cases.add(
        "signed by a trusted certificate that is no authority",
        NEITHER,
        &[&child],
        &[&pinned],
    );
    let same_name_root = CertAndKey::self_signed(ca_params("versions"), DEFAULT_OPTIONS);
    let leaf = same_name_root.issue(member_params(), DEFAULT_OPTIONS);
    cases.add(
        "signed by another authority of the same name",
        NEITHER,
        &[&leaf],
        &[&root],
    );
    let non_signing = modified(ca_params("mute"), |params| {
        params.key_usages = vec![KeyUsagePurpose::CrlSign];
    });
    let non_signing = CertAndKey::self_signed(non_signing, DEFAULT_OPTIONS);
    let leaf = non_signing.issue(member_params(), DEFAULT_OPTIONS);
    cases.add(
        "signed by an authority that may not sign",
        NEITHER,
        &[&leaf],
        &[&non_signing],
    );
}

fn set_common_name(params: &mut CertificateParams, name: &str) {
    params.distinguished_name.push(DnType::CommonName, name);
}

fn add_usage_cases(cases: &mut CertificateCases) {
    use ExtendedKeyUsagePurpose::{Any, ClientAuth, CodeSigning, ServerAuth};
    let root = CertAndKey::self_signed(ca_params("usages"), DEFAULT_OPTIONS);
    for (name, expected, usages) in [
        ("any usage", BOTH, vec![Any]),
        ("no usage", BOTH, vec![]),
        ("for clients", CLIENT, vec![ClientAuth]),
        ("for servers", SERVER, vec![ServerAuth]),
        ("for code", NEITHER, vec![CodeSigning]),
    ] {
        let leaf = modified(member_params(), |params| {
            params.extended_key_usages = usages
        });
        cases.add(
            name,
            expected,
            &[&root.issue(leaf, DEFAULT_OPTIONS)],
            &[&root],
        );
    }
    let leaf = modified(member_params(), |params| {
        params.key_usages = vec![KeyUsagePurpose::KeyEncipherment];
    });
    cases.add(
        "for encryption only",
        BOTH,
        &[&root.issue(leaf, DEFAULT_OPTIONS)],
        &[&root],
    );
    let client_only_authority = |name| {
        modified(ca_params(name), |params| {
            params.extended_key_usages = vec![ClientAuth]
        })
    };
    let client_root = CertAndKey::self_signed(client_only_authority("clients"), DEFAULT_OPTIONS);
    let leaf = client_root.issue(member_params(), DEFAULT_OPTIONS);
    cases.add(
        "by an authority for clients",
        CLIENT,
        &[&leaf],
        &[&client_root],
    );
    let intermediate = root.issue(client_only_authority("clients below"), DEFAULT_OPTIONS);
    let leaf = intermediate.issue(member_params(), DEFAULT_OPTIONS);
    cases.add(
        "by an intermediate for clients",
        CLIENT,
        &[&leaf, &intermediate],
        &[&root],
    );
    let unknown = modified(member_params(), |params| {
        let mut extension =
            CustomExtension::from_oid_content(&[1, 3, 6, 1, 4, 1, 55555, 1], vec![5, 0]);
        extension.set_criticality(true);
        params.custom_extensions = vec![extension];
    });
    cases.add(
        "an unknown critical extension",
        NEITHER,
        &[&root.issue(unknown, DEFAULT_OPTIONS)],
        &[&root],
    );
}

/// An authority with name constraints.
fn constrained_authority(name: &str, permitted: &[&str], excluded: &[&str]) -> CertificateParams {
    let subtrees = |names: &[&str]| {
        let names = names.iter();
        names
            .map(|name| GeneralSubtree::DnsName(name.to_string()))
            .collect()
    };
    modified(ca_params(name), |params| {
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: subtrees(permitted),
            excluded_subtrees: subtrees(excluded),
        });
    })
}

fn add_name_cases(cases: &mut CertificateCases) {
    let root = CertAndKey::self_signed(ca_params("names"), DEFAULT_OPTIONS);
    for (name, expected, names) in [
        ("no name", CLIENT, &[][..]),
        ("another address", (true, false, false), &["192.0.2.1"]),
        // A client's name is looked up.
        ("a name of the address", CLIENT, &["localhost"]),
        (
            "the address and a name",
            BOTH,
            &["elsewhere.invalid", "127.0.0.1"],
        ),
    ] {
        let leaf = modified(member_params(), |params| {
            let names: Vec<String> = names.iter().map(ToString::to_string).collect();
            params.subject_alt_names = CertificateParams::new(names).unwrap().subject_alt_names;
        });
        cases.add(
            name,
            expected,
            &[&root.issue(leaf, DEFAULT_OPTIONS)],
            &[&root],
        );
    }
    let leaf = || {
        let names = ["a.example".into(), "127.0.0.1".into()];
        modified(member_params(), |params| {
            params.subject_alt_names = CertificateParams::new(names).unwrap().subject_alt_names;
        })
    };
    for (name, expected, permitted, excluded) in [
        ("a permitted name", BOTH, &["example"][..], &[][..]),
        ("a name that is not permitted", NEITHER, &["other"], &[]),
        ("an excluded name", NEITHER, &[], &["example"]),
    ] {
        let constrained_root = CertAndKey::self_signed(
            constrained_authority(name, permitted, excluded),
            DEFAULT_OPTIONS,
        );
        cases.add(
            name,
            expected,
            &[&constrained_root.issue(leaf(), DEFAULT_OPTIONS)],
            &[&constrained_root],
        );
        let intermediate = root.issue(
            constrained_authority(&format!("{name} below"), permitted, excluded),
            DEFAULT_OPTIONS,
        );
        let leaf = intermediate.issue(leaf(), DEFAULT_OPTIONS);
        cases.add(
            format!("{name}, by an intermediate"),
            expected,
            &[&leaf, &intermediate],
            &[&root],
        );
    }
}

fn add_chain_cases(cases: &mut CertificateCases) {
    let root = CertAndKey::self_signed(ca_params("chains"), DEFAULT_OPTIONS);
    let intermediate = root.issue(ca_params("below"), DEFAULT_OPTIONS);
    let second_intermediate = intermediate.issue(ca_params("lowest"), DEFAULT_OPTIONS);
    let leaf = intermediate.issue(member_params(), DEFAULT_OPTIONS);
    cases.add("an intermediate", BOTH, &[&leaf, &intermediate], &[&root]);
    cases.add("a missing intermediate", NEITHER, &[&leaf], &[&root]);
    cases.add(
        "the whole chain",
        BOTH,
        &[&leaf, &intermediate, &root],
        &[&root],
    );
    let deep_leaf = second_intermediate.issue(member_params(), DEFAULT_OPTIONS);
    cases.add(
        "two intermediates",
        BOTH,
        &[&deep_leaf, &second_intermediate, &intermediate],
        &[&root],
    );
    cases.add(
        "two intermediates in the other order",
        BOTH,
        &[&deep_leaf, &intermediate, &second_intermediate],
        &[&root],
    );
    let version_1 = SigningOptions {
        version: 1,
        ..DEFAULT_OPTIONS
    };
    cases.add(
        "version 1 by an intermediate",
        CLIENT,
        &[
            &intermediate.issue(member_params(), version_1),
            &intermediate,
        ],
        &[&root],
    );
    let version_1_intermediate =
        root.issue(params_with_common_name("below in version 1"), version_1);
    let leaf = version_1_intermediate.issue(member_params(), DEFAULT_OPTIONS);
    cases.add(
        "an intermediate in version 1",
        NEITHER,
        &[&leaf, &version_1_intermediate],
        &[&root],
    );
    let non_ca = root.issue(
        modified(member_params(), |params| {
            set_common_name(params, "no authority")
        }),
        DEFAULT_OPTIONS,
    );
    let leaf = non_ca.issue(member_params(), DEFAULT_OPTIONS);
    cases.add(
        "an intermediate that is no authority",
        NEITHER,
        &[&leaf, &non_ca],
        &[&root],
    );
    let middle = CertAndKey::self_signed(ca_params("top"), DEFAULT_OPTIONS)
        .issue(ca_params("middle"), DEFAULT_OPTIONS);
    let leaf = middle.issue(member_params(), DEFAULT_OPTIONS);
    cases.add(
        "a trusted intermediate without its authority",
        BOTH,
        &[&leaf],
        &[&middle],
    );

    let zero_path_length = |name| {
        modified(ca_params(name), |params| {
            params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        })
    };
    let constrained_root = CertAndKey::self_signed(zero_path_length("last"), DEFAULT_OPTIONS);
    cases.add(
        "an authority for no others",
        BOTH,
        &[&constrained_root.issue(member_params(), DEFAULT_OPTIONS)],
        &[&constrained_root],
    );
    let too_deep = constrained_root.issue(ca_params("too low"), DEFAULT_OPTIONS);
    let leaf = too_deep.issue(member_params(), DEFAULT_OPTIONS);
    cases.add(
        "an authority below one for no others",
        NEITHER,
        &[&leaf, &too_deep],
        &[&constrained_root],
    );
    let constrained_intermediate = root.issue(zero_path_length("last below"), DEFAULT_OPTIONS);
    let too_deep = constrained_intermediate.issue(ca_params("too low below"), DEFAULT_OPTIONS);
    let leaf = too_deep.issue(member_params(), DEFAULT_OPTIONS);
    let chain = [&leaf, &too_deep, &constrained_intermediate];
    cases.add(
        "an authority below an intermediate for no others",
        NEITHER,
        &chain,
        &[&root],
    );
}
