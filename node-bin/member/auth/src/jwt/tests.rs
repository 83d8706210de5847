//! Tests with tokens that etcd 3.6.16 signed with the keys in `tests/fixtures/jwt`, and with tokens that node-bin
//! signs.

use proptest::prelude::*;

use super::*;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/jwt/");

fn fixture_path(name: &str) -> String {
    format!("{FIXTURES}{name}")
}

/// Creates a token provider. Key files are given by their names in the fixture directory.
fn tokens(options: &[(&str, &str)]) -> Result<JwtTokens, String> {
    let options: Vec<(String, String)> = options
        .iter()
        .map(|(name, value)| match *name {
            "priv-key" | "pub-key" => (name.to_string(), fixture_path(value)),
            _ => (name.to_string(), value.to_string()),
        })
        .collect();
    JwtTokens::from_options(&options)
}

fn root_claims() -> Claims {
    Claims {
        username: "root".into(),
        revision: 3,
    }
}

/// Signing methods and a private key file for each.
const PRIVATE_KEYS: [(&str, &str); 13] = [
    ("HS256", "hmac.key"),
    ("HS384", "hmac.key"),
    ("HS512", "hmac.key"),
    ("RS256", "rsa.pem"),
    ("RS384", "rsa.pk8.pem"),
    ("RS512", "rsa.pem"),
    ("PS256", "rsa.pem"),
    ("PS384", "rsa.pk8.pem"),
    ("PS512", "rsa.pem"),
    ("ES256", "ec256.pem"),
    ("ES384", "ec384.pem"),
    ("ES512", "ec521.pem"),
    ("EdDSA", "ed.pem"),
];

#[test]
fn token_format_matches_etcd() {
    let now = SystemTime::now();
    let etcd_tokens = fs::read_to_string(fixture_path("tokens.txt")).unwrap();
    let etcd_tokens: Vec<(&str, &str)> = etcd_tokens
        .lines()
        .filter_map(|line| line.split_once(' '))
        .collect();
    assert_eq!(etcd_tokens.len(), PRIVATE_KEYS.len());
    for (method, key) in PRIVATE_KEYS {
        let tokens = tokens(&[("sign-method", method), ("priv-key", key)]).unwrap();
        let (_, etcd_token) = etcd_tokens
            .iter()
            .find(|(name, _)| *name == method)
            .unwrap();
        assert_eq!(
            tokens.verify(etcd_token.as_bytes(), now),
            Some(root_claims()),
            "{method}"
        );
        let node_bin_token = tokens.sign(&root_claims(), now).unwrap();
        assert_eq!(
            tokens.verify(node_bin_token.as_bytes(), now),
            Some(root_claims()),
            "{method}"
        );
        let header = |token: &str| token.split_once('.').unwrap().0.to_string();
        assert_eq!(header(&node_bin_token), header(etcd_token));
        assert_eq!(node_bin_token.len(), etcd_token.len());
        // A token signed with another method is rejected even if the key matches.
        for (other_method, token) in &etcd_tokens {
            let accepted = tokens.verify(token.as_bytes(), now).is_some();
            assert_eq!(
                accepted,
                *other_method == method,
                "{other_method} at {method}"
            );
        }
    }
}

#[test]
fn expired_and_tampered_tokens_are_invalid() {
    let now = SystemTime::now();
    let tokens = tokens(&[
        ("sign-method", "ES256"),
        ("priv-key", "ec256.pem"),
        ("ttl", "1m"),
    ])
    .unwrap();
    let token = tokens.sign(&root_claims(), now).unwrap();
    let after = |seconds| now + Duration::from_secs(seconds);
    assert!(tokens.verify(token.as_bytes(), after(58)).is_some());
    assert_eq!(tokens.verify(token.as_bytes(), after(61)), None);
    for index in 0..token.len() {
        let mut tampered = token.clone().into_bytes();
        tampered[index] = if tampered[index] == b'A' { b'B' } else { b'A' };
        // The last character may contain unused bits.
        let is_unused_bit =
            tokens.verify(&tampered, now) == Some(root_claims()) && index + 1 == token.len();
        assert!(
            is_unused_bit || tokens.verify(&tampered, now).is_none(),
            "{index}"
        );
    }
}

#[test]
fn a_public_key_verifies_and_cannot_sign() {
    let now = SystemTime::now();
    for (method, private, public) in [
        ("ES256", "ec256.pk8.pem", "ec256.pub.pem"),
        ("ES512", "ec521.pem", "ec521.pub.pem"),
        ("EdDSA", "ed.pem", "ed.pub.pem"),
        ("PS256", "rsa.pem", "rsa.pub.pem"),
        ("RS256", "rsa.pem", "rsa.pub1.pem"),
    ] {
        let options = [
            ("sign-method", method),
            ("priv-key", private),
            ("pub-key", public),
        ];
        let token = tokens(&options).unwrap().sign(&root_claims(), now).unwrap();
        let public = tokens(&[options[0], options[2]]).unwrap();
        assert_eq!(
            public.verify(token.as_bytes(), now),
            Some(root_claims()),
            "{method}"
        );
        assert!(!public.can_sign() && public.sign(&root_claims(), now).is_none());
    }
}

#[test]
fn a_public_key_that_cannot_verify_any_token_is_rejected() {
    let options = [("sign-method", "RS256"), ("pub-key", "rsa-2047.pub.pem")];
    let error = tokens(&options).err().unwrap().to_string();
    assert!(error.contains("2048 to 8192 bits"), "{error}");
}

#[test]
fn a_public_key_may_be_given_as_a_certificate() {
    let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let certificate = rcgen::CertificateParams::new(vec!["etcd".to_string()])
        .unwrap()
        .self_signed(&pair)
        .unwrap();
    let method = SigningMethod::find("ES256").unwrap();
    let private = pair.serialize_pem();
    let public = certificate.pem();
    let keys = Keys::new(method, Some(private.as_bytes()), Some(public.as_bytes()));
    assert!(keys.is_ok(), "{:?}", keys.err());
}

#[test]
fn an_ec_key_needs_no_public_key_and_its_file_may_contain_other_text() {
    use base64::engine::general_purpose::STANDARD;
    use transport_http::tls::internal::first_pem_block;

    let sec1 = first_pem_block(&fs::read(fixture_path("ec256.pem")).unwrap()).unwrap();
    // The version, the scalar and the curve.
    let key_without_public_part = STANDARD.encode([&[0x30, 49], &sec1[2..51]].concat());
    let block = format!(
        "-----BEGIN PRIVATE KEY-----\nComment: etcd\n\n{key_without_public_part}\n-----END PRIVATE KEY-----\n"
    );
    let private = [b"Latin-1: \xe4\n", block.as_bytes()].concat();
    let method = SigningMethod::find("ES256").unwrap();
    let signature = Keys::new(method, Some(&private), None)
        .unwrap()
        .sign(b"claims")
        .unwrap();
    let public = fs::read(fixture_path("ec256.pub.pem")).unwrap();
    assert!(
        Keys::new(method, None, Some(&public))
            .unwrap()
            .verify(b"claims", &signature)
    );
}

#[test]
fn invalid_key_options_have_clear_errors() {
    let error_for = |options: &[(&str, &str)]| tokens(options).err().unwrap();
    for (options, reason) in [
        (&[][..], "sign-method is missing"),
        (
            &[("sign-method", "none")],
            r#"sign-method "none" is not supported"#,
        ),
        (
            &[("sign-method", "HS256")],
            "sign-method HS256: this signing method needs priv-key",
        ),
        (
            &[("sign-method", "RS256")],
            "sign-method RS256: this signing method needs priv-key or pub-key",
        ),
        (
            &[("sign-method", "RS256"), ("priv-key", "ec256.pem")],
            "sign-method RS256: priv-key contains no key for this signing method",
        ),
        (
            &[("sign-method", "ES384"), ("priv-key", "ec256.pem")],
            "sign-method ES384: priv-key contains no key for this signing method",
        ),
        (
            &[("sign-method", "ES384"), ("pub-key", "ec256.pub.pem")],
            "sign-method ES384: pub-key contains no key for this signing method",
        ),
        (
            &[
                ("sign-method", "ES256"),
                ("priv-key", "ec256.pem"),
                ("pub-key", "other.pub.pem"),
            ],
            "sign-method ES256: the public and the private key do not match",
        ),
        (
            &[("sign-method", "ES256"), ("ttl", "5")],
            r#"invalid ttl "5""#,
        ),
    ] {
        assert_eq!(error_for(options), reason);
    }
    assert!(error_for(&[("priv-key", "none.pem")]).starts_with("priv-key "));
}

#[test]
fn an_indented_key_is_rejected_as_in_etcd() {
    let method = SigningMethod::find("ES256").unwrap();
    let indent = |name| {
        fs::read_to_string(fixture_path(name))
            .unwrap()
            .replace('\n', "\n  ")
    };
    let (private, public) = (indent("ec256.pem"), indent("ec256.pub.pem"));
    for (keys, option) in [
        (
            Keys::new(method, Some(private.as_bytes()), None),
            "priv-key",
        ),
        (Keys::new(method, None, Some(public.as_bytes())), "pub-key"),
    ] {
        let error = keys.err().unwrap().to_string();
        assert!(
            error.starts_with(&format!("{option} has no valid PEM block")),
            "{error}"
        );
    }
}

#[test]
fn an_empty_key_file_is_rejected() {
    let empty = tempfile::NamedTempFile::new().unwrap();
    let options = [
        ("sign-method", "HS256"),
        ("priv-key", empty.path().to_str().unwrap()),
    ];
    let options = options.map(|(name, value)| (name.to_string(), value.to_string()));
    let error = JwtTokens::from_options(&options).err().unwrap();
    assert_eq!(
        error,
        "sign-method HS256: this signing method needs priv-key"
    );
}

proptest! {
    #[test]
    fn random_bytes_are_not_a_token(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
        let tokens = tokens(&[("sign-method", "HS256"), ("priv-key", "hmac.key")]).unwrap();
        prop_assert_eq!(tokens.verify(&bytes, SystemTime::now()), None);
    }
}
