//! The verifier of JSON Web Tokens.

use std::{
    fs,
    sync::LazyLock,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use node_auth::jwt::JwtTokens;
use ring::hmac;
use serde_json::Value;

/// Keys, and the tokens that Go's etcd has signed with them. Both packages with this file are two folders deep.
const FIXTURES: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../node-bin/member/auth/tests/fixtures/jwt"
);

/// One method of each kind, and its key.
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
static OF_GO: LazyLock<String> =
    LazyLock::new(|| fs::read_to_string(format!("{FIXTURES}/tokens.txt")).unwrap());
static SECRET: LazyLock<hmac::Key> = LazyLock::new(|| {
    let secret = fs::read(format!("{FIXTURES}/hmac.key")).unwrap();
    hmac::Key::new(hmac::HMAC_SHA256, &secret)
});

const NOW_SECONDS: u32 = 1_700_000_000;

fn now() -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(NOW_SECONDS.into())
}

/// Reads the input as a token, which passes only with what Go has signed. Then signs it, to reach the parser of claims.
pub fn jwt(data: &[u8]) {
    for ((method, _), verifier) in METHODS.iter().zip(&*VERIFIERS) {
        if verifier.verify(data, now()).is_some() {
            let (signed, _) = str::from_utf8(data).unwrap().rsplit_once('.').unwrap();
            assert!(OF_GO.contains(&format!("{method} {signed}.")));
        }
    }
    let header = BASE64.encode(r#"{"alg":"HS256"}"#);
    let signed = format!("{header}.{}", BASE64.encode(data));
    let signature = BASE64.encode(hmac::sign(&SECRET, signed.as_bytes()));
    let claims = VERIFIERS[0].verify(format!("{signed}.{signature}").as_bytes(), now());
    if let (Some(claims), Ok(json)) = (claims, serde_json::from_slice::<Value>(data)) {
        assert_eq!(json["username"], claims.username);
        let begin = json["nbf"].as_f64();
        let end = json["exp"].as_f64();
        assert!(begin.is_none_or(|begin| begin <= NOW_SECONDS.into()));
        assert!(end.is_none_or(|end| end > NOW_SECONDS.into()));
    }
}
