//! Fuzzes the JSON Web Token verifier.

use std::{
    fs,
    sync::LazyLock,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use aws_lc_rs::hmac;
use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use node_auth::jwt::JwtTokens;
use serde_json::Value;

/// Keys, and the tokens that etcd has signed with them. Both packages that compile this file are two directories below
/// the workspace root.
const FIXTURES: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../node-bin/member/auth/tests/fixtures/jwt"
);

/// One signing method of each kind, and its key file.
const METHODS: [(&str, &str); 6] = [
    ("HS256", "hmac.key"),
    ("RS256", "rsa.pem"),
    ("PS256", "rsa.pem"),
    ("ES256", "ec256.pem"),
    ("ES512", "ec521.pem"),
    ("EdDSA", "ed.pem"),
];

static VERIFIERS: LazyLock<[JwtTokens; 6]> = LazyLock::new(|| {
    METHODS.map(|(method, key)| {
        let key = ("priv-key".into(), format!("{FIXTURES}/{key}"));
        JwtTokens::from_options(&[("sign-method".into(), method.into()), key]).unwrap()
    })
});
static ETCD_TOKENS: LazyLock<String> =
    LazyLock::new(|| fs::read_to_string(format!("{FIXTURES}/tokens.txt")).unwrap());
static SECRET: LazyLock<hmac::Key> = LazyLock::new(|| {
    let secret = fs::read(format!("{FIXTURES}/hmac.key")).unwrap();
    hmac::Key::new(hmac::HMAC_SHA256, &secret)
});

const NOW_SECONDS: u32 = 1_700_000_000;

fn now() -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(NOW_SECONDS.into())
}

/// Verifies the input as a token, which must succeed only for content that etcd has signed. Then signs the input, in
/// order to reach the claims parser.
pub fn jwt(data: &[u8]) {
    for ((method, _), verifier) in METHODS.iter().zip(&*VERIFIERS) {
        if verifier.verify(data, now()).is_some() {
            let (signing_input, _) = str::from_utf8(data).unwrap().rsplit_once('.').unwrap();
            assert!(ETCD_TOKENS.contains(&format!("{method} {signing_input}.")));
        }
    }
    let header = BASE64.encode(r#"{"alg":"HS256"}"#);
    let signing_input = format!("{header}.{}", BASE64.encode(data));
    let signature = BASE64.encode(hmac::sign(&SECRET, signing_input.as_bytes()));
    let claims = VERIFIERS[0].verify(format!("{signing_input}.{signature}").as_bytes(), now());
    if let (Some(claims), Ok(json)) = (claims, serde_json::from_slice::<Value>(data)) {
        assert_eq!(json["username"], claims.username);
        let not_before = json["nbf"].as_f64();
        let expires_at = json["exp"].as_f64();
        assert!(not_before.is_none_or(|not_before| not_before <= NOW_SECONDS.into()));
        assert!(expires_at.is_none_or(|expires_at| expires_at > NOW_SECONDS.into()));
    }
}
