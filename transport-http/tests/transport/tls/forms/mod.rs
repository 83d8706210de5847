//! Certificates of many forms, with what Go's etcd says about each.
//!
//! `cargo xtask compare certificates` checks the answers against Go's programs, and a test checks ours without them.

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

use self::make::{Hash, Holder, Kind, Style, USUAL};

/// A certificate with its key and chain.
pub(crate) struct Form {
    pub name: String,
    /// Whether Go accepts it on its client port.
    pub from_client: bool,
    /// Whether Go accepts it on its peer port, where the address of the other side counts too.
    pub from_member: bool,
    /// Whether Go accepts it from a server.
    pub from_server: bool,
    /// The certificate and the others that are sent with it, in PEM.
    pub chain: String,
    /// The key in PEM.
    pub key: String,
    /// The authorities that the other side must trust, in PEM.
    pub trusted: String,
}

/// A file with these certificates.
fn file<'a>(certificates: impl IntoIterator<Item = &'a Vec<u8>>) -> String {
    let certificates = certificates.into_iter();
    certificates
        .map(|der| pem::encode_string("CERTIFICATE", LineEnding::LF, der).unwrap())
        .collect()
}

/// The serial number that the revocation list contains.
pub(crate) const REVOKED: u8 = 99;

/// The three answers of Go.
type Answers = (bool, bool, bool);

const BOTH: Answers = (true, true, true);
const CLIENT: Answers = (true, true, false);
const SERVER: Answers = (false, false, true);
const NEITHER: Answers = (false, false, false);

#[derive(Default)]
struct Forms(Vec<Form>);

impl Forms {
    fn add(
        &mut self,
        name: impl Into<String>,
        (from_client, from_member, from_server): Answers,
        chain: &[&Holder],
        trusted: &[&Holder],
    ) -> &mut Form {
        let certificates =
            |holders: &[&Holder]| file(holders.iter().map(|holder| &holder.certificate));
        self.0.push(Form {
            name: name.into(),
            from_client,
            from_member,
            from_server,
            chain: certificates(chain),
            key: chain[0].key(),
            trusted: certificates(trusted),
        });
        self.0.last_mut().unwrap()
    }
}

/// All forms. Each has authorities with names of their own, so that one file may contain all authorities.
pub(crate) fn all() -> Vec<Form> {
    let mut forms = Forms::default();
    keys_and_hashes(&mut forms);
    versions_and_authorities(&mut forms);
    usages(&mut forms);
    names(&mut forms);
    chains(&mut forms);
    validity::add(&mut forms);
    extensions::add(&mut forms);
    encodings::add(&mut forms);
    forms.0
}

fn named(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn authority(name: &str) -> CertificateParams {
    let mut params = named(name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn member() -> CertificateParams {
    let mut params = CertificateParams::new(["127.0.0.1".into()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, "member");
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    params
}

/// A changed copy.
fn with(
    mut params: CertificateParams,
    change: impl FnOnce(&mut CertificateParams),
) -> CertificateParams {
    change(&mut params);
    params
}

fn keys_and_hashes(forms: &mut Forms) {
    const KINDS: [Kind; 6] = [
        Kind::P256,
        Kind::P384,
        Kind::P521,
        Kind::Ed25519,
        Kind::Rsa1024,
        Kind::Rsa2048,
    ];
    let root = Holder::alone(authority("keys"), USUAL);
    for kind in KINDS {
        let leaf = root.issue(member(), Style { kind, ..USUAL });
        forms.add(format!("a key of kind {kind:?}"), BOTH, &[&leaf], &[&root]);
    }
    for kind in KINDS {
        let root = Holder::alone(authority(&format!("{kind:?}")), Style { kind, ..USUAL });
        for hash in [Hash::Sha256, Hash::Sha384, Hash::Sha512] {
            let leaf = root.issue(member(), Style { hash, ..USUAL });
            let name = format!("signed with {hash:?} by a key of kind {kind:?}");
            forms.add(name, BOTH, &[&leaf], &[&root]);
        }
    }
    let hash = Hash::Sha1;
    let leaf = root.issue(member(), Style { hash, ..USUAL });
    forms.add("signed with SHA-1", NEITHER, &[&leaf], &[&root]);
    let kind = Kind::RsaLargeExponent;
    let root = Holder::alone(authority("exponent"), Style { kind, ..USUAL });
    let leaf = root.issue(member(), USUAL);
    forms.add("signed with a large exponent", NEITHER, &[&leaf], &[&root]);
}

fn versions_and_authorities(forms: &mut Forms) {
    let old = Style {
        version: 1,
        ..USUAL
    };
    let root = Holder::alone(authority("versions"), USUAL);
    // Version 1 has no place for the address, which a server's certificate needs.
    forms.add("version 1", CLIENT, &[&root.issue(member(), old)], &[&root]);
    let old_root = Holder::alone(named("version 1"), old);
    let leaf = old_root.issue(member(), USUAL);
    forms.add(
        "signed by an authority in version 1",
        BOTH,
        &[&leaf],
        &[&old_root],
    );

    let marked = |name| {
        with(authority(name), |params| {
            params.subject_alt_names = member().subject_alt_names;
        })
    };
    let own = Holder::alone(marked("own authority"), USUAL);
    forms.add("its own trusted authority", BOTH, &[&own], &[&own]);
    let stranger = Holder::alone(marked("stranger"), USUAL);
    forms.add("its own authority, not trusted", NEITHER, &[&stranger], &[]);
    let authority_below = root.issue(marked("authority below"), USUAL);
    forms.add(
        "marked as an authority",
        BOTH,
        &[&authority_below],
        &[&root],
    );
    let lone = Holder::alone(with(member(), |params| name(params, "lone")), USUAL);
    forms.add("self-signed and trusted", BOTH, &[&lone], &[&lone]);
    let elsewhere = Holder::alone(authority("elsewhere"), USUAL);
    let pinned = elsewhere.issue(with(member(), |params| name(params, "pinned")), USUAL);
    forms.add(
        "trusted, and its authority is not",
        BOTH,
        &[&pinned],
        &[&pinned],
    );
    let child = pinned.issue(member(), USUAL);
    forms.add(
        "signed by a trusted certificate that is no authority",
        NEITHER,
        &[&child],
        &[&pinned],
    );
    let twin = Holder::alone(authority("versions"), USUAL);
    let leaf = twin.issue(member(), USUAL);
    forms.add(
        "signed by another authority of the same name",
        NEITHER,
        &[&leaf],
        &[&root],
    );
    let mute = with(authority("mute"), |params| {
        params.key_usages = vec![KeyUsagePurpose::CrlSign];
    });
    let mute = Holder::alone(mute, USUAL);
    let leaf = mute.issue(member(), USUAL);
    forms.add(
        "signed by an authority that may not sign",
        NEITHER,
        &[&leaf],
        &[&mute],
    );
}

fn name(params: &mut CertificateParams, name: &str) {
    params.distinguished_name.push(DnType::CommonName, name);
}

fn usages(forms: &mut Forms) {
    use ExtendedKeyUsagePurpose::{Any, ClientAuth, CodeSigning, ServerAuth};
    let root = Holder::alone(authority("usages"), USUAL);
    for (name, expected, usages) in [
        ("any usage", BOTH, vec![Any]),
        ("no usage", BOTH, vec![]),
        ("for clients", CLIENT, vec![ClientAuth]),
        ("for servers", SERVER, vec![ServerAuth]),
        ("for code", NEITHER, vec![CodeSigning]),
    ] {
        let leaf = with(member(), |params| params.extended_key_usages = usages);
        forms.add(name, expected, &[&root.issue(leaf, USUAL)], &[&root]);
    }
    let leaf = with(member(), |params| {
        params.key_usages = vec![KeyUsagePurpose::KeyEncipherment];
    });
    forms.add(
        "for encryption only",
        BOTH,
        &[&root.issue(leaf, USUAL)],
        &[&root],
    );
    let limited = |name| {
        with(authority(name), |params| {
            params.extended_key_usages = vec![ClientAuth]
        })
    };
    let clients = Holder::alone(limited("clients"), USUAL);
    let leaf = clients.issue(member(), USUAL);
    forms.add("by an authority for clients", CLIENT, &[&leaf], &[&clients]);
    let below = root.issue(limited("clients below"), USUAL);
    let leaf = below.issue(member(), USUAL);
    forms.add(
        "by an intermediate for clients",
        CLIENT,
        &[&leaf, &below],
        &[&root],
    );
    let unknown = with(member(), |params| {
        let mut extension =
            CustomExtension::from_oid_content(&[1, 3, 6, 1, 4, 1, 55555, 1], vec![5, 0]);
        extension.set_criticality(true);
        params.custom_extensions = vec![extension];
    });
    forms.add(
        "an unknown critical extension",
        NEITHER,
        &[&root.issue(unknown, USUAL)],
        &[&root],
    );
}

/// An authority for some names only.
fn limits(name: &str, permitted: &[&str], excluded: &[&str]) -> CertificateParams {
    let trees = |names: &[&str]| {
        let names = names.iter();
        names
            .map(|name| GeneralSubtree::DnsName(name.to_string()))
            .collect()
    };
    with(authority(name), |params| {
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: trees(permitted),
            excluded_subtrees: trees(excluded),
        });
    })
}

fn names(forms: &mut Forms) {
    let root = Holder::alone(authority("names"), USUAL);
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
        let leaf = with(member(), |params| {
            let names: Vec<String> = names.iter().map(ToString::to_string).collect();
            params.subject_alt_names = CertificateParams::new(names).unwrap().subject_alt_names;
        });
        forms.add(name, expected, &[&root.issue(leaf, USUAL)], &[&root]);
    }
    let leaf = || {
        let names = ["a.example".into(), "127.0.0.1".into()];
        with(member(), |params| {
            params.subject_alt_names = CertificateParams::new(names).unwrap().subject_alt_names;
        })
    };
    for (name, expected, permitted, excluded) in [
        ("a permitted name", BOTH, &["example"][..], &[][..]),
        ("a name that is not permitted", NEITHER, &["other"], &[]),
        ("an excluded name", NEITHER, &[], &["example"]),
    ] {
        let limited = Holder::alone(limits(name, permitted, excluded), USUAL);
        forms.add(
            name,
            expected,
            &[&limited.issue(leaf(), USUAL)],
            &[&limited],
        );
        let below = root.issue(limits(&format!("{name} below"), permitted, excluded), USUAL);
        let leaf = below.issue(leaf(), USUAL);
        forms.add(
            format!("{name}, by an intermediate"),
            expected,
            &[&leaf, &below],
            &[&root],
        );
    }
}

fn chains(forms: &mut Forms) {
    let root = Holder::alone(authority("chains"), USUAL);
    let below = root.issue(authority("below"), USUAL);
    let lowest = below.issue(authority("lowest"), USUAL);
    let leaf = below.issue(member(), USUAL);
    forms.add("an intermediate", BOTH, &[&leaf, &below], &[&root]);
    forms.add("a missing intermediate", NEITHER, &[&leaf], &[&root]);
    forms.add("the whole chain", BOTH, &[&leaf, &below, &root], &[&root]);
    let deep = lowest.issue(member(), USUAL);
    forms.add(
        "two intermediates",
        BOTH,
        &[&deep, &lowest, &below],
        &[&root],
    );
    forms.add(
        "two intermediates in the other order",
        BOTH,
        &[&deep, &below, &lowest],
        &[&root],
    );
    let old = Style {
        version: 1,
        ..USUAL
    };
    forms.add(
        "version 1 by an intermediate",
        CLIENT,
        &[&below.issue(member(), old), &below],
        &[&root],
    );
    let below_old = root.issue(named("below in version 1"), old);
    let leaf = below_old.issue(member(), USUAL);
    forms.add(
        "an intermediate in version 1",
        NEITHER,
        &[&leaf, &below_old],
        &[&root],
    );
    let no_authority = root.issue(with(member(), |params| name(params, "no authority")), USUAL);
    let leaf = no_authority.issue(member(), USUAL);
    forms.add(
        "an intermediate that is no authority",
        NEITHER,
        &[&leaf, &no_authority],
        &[&root],
    );
    let middle = Holder::alone(authority("top"), USUAL).issue(authority("middle"), USUAL);
    let leaf = middle.issue(member(), USUAL);
    forms.add(
        "a trusted intermediate without its authority",
        BOTH,
        &[&leaf],
        &[&middle],
    );

    let short = |name| {
        with(authority(name), |params| {
            params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        })
    };
    let last = Holder::alone(short("last"), USUAL);
    forms.add(
        "an authority for no others",
        BOTH,
        &[&last.issue(member(), USUAL)],
        &[&last],
    );
    let too_low = last.issue(authority("too low"), USUAL);
    let leaf = too_low.issue(member(), USUAL);
    forms.add(
        "an authority below one for no others",
        NEITHER,
        &[&leaf, &too_low],
        &[&last],
    );
    let last_below = root.issue(short("last below"), USUAL);
    let too_low = last_below.issue(authority("too low below"), USUAL);
    let leaf = too_low.issue(member(), USUAL);
    let chain = [&leaf, &too_low, &last_below];
    forms.add(
        "an authority below an intermediate for no others",
        NEITHER,
        &chain,
        &[&root],
    );
}
