//! Tests the JSON gateway with curl.

use std::process::Command;

use anyhow::{Result, bail, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::{Value, json};

use crate::{
    background::Background,
    workspace::{self, parsed},
};

/// Puts, reads, watches and leases through different members, then logs in.
pub fn curl(endpoints: &[String]) -> Result<()> {
    let [first, second, third] = endpoints else {
        bail!("three members are expected, not {endpoints:?}");
    };
    let key = BASE64_STANDARD.encode("curl");
    let value = BASE64_STANDARD.encode("1");
    let mut watch = Background::start(&mut request(
        first,
        "watch",
        &json!({"create_request": {"key": key}}),
    ))?;
    expect(&parsed(&watch.line()?)?, "/result/created", true)?;

    let lease = post(second, "lease/grant", &json!({"TTL": 60}), &[])?;
    expect(&lease, "/TTL", "60")?;
    let put = json!({"key": key, "value": value, "lease": lease["ID"]});
    let put = post(third, "kv/put", &put, &[])?;
    let event = parsed(&watch.line()?)?;
    expect(&event, "/result/events/0/kv/value", &*value)?;
    let range = post(first, "kv/range", &json!({"key": key}), &[])?;
    expect(&range, "/count", "1")?;
    expect(&range, "/kvs/0/value", &*value)?;
    expect(&range, "/kvs/0/lease", lease["ID"].clone())?;
    expect(
        &range,
        "/kvs/0/mod_revision",
        put["header"]["revision"].clone(),
    )?;
    let kept = post(first, "lease/keepalive", &json!({"ID": lease["ID"]}), &[])?;
    expect(&kept, "/result/TTL", "60")?;
    post(third, "lease/revoke", &json!({"ID": lease["ID"]}), &[])?;
    let event = parsed(&watch.line()?)?;
    expect(&event, "/result/events/0/type", "DELETE")?;
    let refused = post(first, "kv/put", &json!({"value": value}), &[])?;
    expect(&refused, "/message", "etcdserver: key is not provided")?;
    expect(&refused, "/code", 3)?;
    log_in(first, &key)?;
    println!("curl puts, reads, watches, leases and logs in through the JSON gateway");
    Ok(())
}

/// With authentication on, a call without a token is refused.
fn log_in(member: &str, key: &str) -> Result<()> {
    let root = json!({"name": "root", "password": "toor"});
    post(member, "auth/user/add", &root, &[])?;
    post(member, "auth/role/add", &json!({"name": "root"}), &[])?;
    let grant = json!({"user": "root", "role": "root"});
    post(member, "auth/user/grant", &grant, &[])?;
    post(member, "auth/enable", &json!({}), &[])?;
    let range = json!({"key": key});
    let refused = post(member, "kv/range", &range, &[])?;
    expect(&refused, "/message", "etcdserver: user name is empty")?;
    let answer = post(member, "auth/authenticate", &root, &[])?;
    let token = answer["token"].as_str().unwrap_or_default();
    let token = ["-H", &format!("Authorization: {token}")];
    let allowed = post(member, "kv/range", &range, &token)?;
    post(member, "auth/disable", &json!({}), &token)?;
    if allowed["header"]["revision"].is_null() {
        bail!("a logged-in user got {allowed}");
    }
    Ok(())
}

/// Posts to one member and returns the answer. It may be an error of the API.
fn post(member: &str, path: &str, body: &Value, arguments: &[&str]) -> Result<Value> {
    parsed(&workspace::output_of(
        request(member, path, body).args(arguments),
    )?)
}

fn request(member: &str, path: &str, body: &Value) -> Command {
    let mut curl = Command::new("curl");
    curl.args(["-sSN", "--max-time", "20", "-d", &body.to_string()])
        .arg(format!("{member}/v3/{path}"));
    curl
}

/// Checks one field of an answer.
fn expect(answer: &Value, field: &str, expected: impl Into<Value>) -> Result<()> {
    let expected = expected.into();
    ensure!(
        answer.pointer(field) == Some(&expected),
        "{field} should be {expected} in {answer}"
    );
    Ok(())
}
