//! Tests the JSON gateway with curl.

use std::process::Command;

use anyhow::{Result, bail, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::{Value, json};

use crate::{
    background::BackgroundProcess,
    workspace::{self, parse_json},
};

/// Puts, reads, watches and uses leases through different members, then logs in.
pub fn check_with_curl(endpoints: &[String]) -> Result<()> {
    let [first, second, third] = endpoints else {
        bail!("three members are expected, not {endpoints:?}");
    };
    let key = BASE64_STANDARD.encode("curl");
    let value = BASE64_STANDARD.encode("1");
    let mut watch = BackgroundProcess::start(&mut request(
        first,
        "watch",
        &json!({"create_request": {"key": key}}),
    ))?;
    expect_field(&parse_json(&watch.read_line()?)?, "/result/created", true)?;

    let lease = post(second, "lease/grant", &json!({"TTL": 60}), &[])?;
    expect_field(&lease, "/TTL", "60")?;
    let put = json!({"key": key, "value": value, "lease": lease["ID"]});
    let put = post(third, "kv/put", &put, &[])?;
    let event = parse_json(&watch.read_line()?)?;
    expect_field(&event, "/result/events/0/kv/value", &*value)?;
    let range = post(first, "kv/range", &json!({"key": key}), &[])?;
    expect_field(&range, "/count", "1")?;
    expect_field(&range, "/kvs/0/value", &*value)?;
    expect_field(&range, "/kvs/0/lease", lease["ID"].clone())?;
    expect_field(
        &range,
        "/kvs/0/mod_revision",
        put["header"]["revision"].clone(),
    )?;
    let keep_alive = post(first, "lease/keepalive", &json!({"ID": lease["ID"]}), &[])?;
    expect_field(&keep_alive, "/result/TTL", "60")?;
    post(third, "lease/revoke", &json!({"ID": lease["ID"]}), &[])?;
    let event = parse_json(&watch.read_line()?)?;
    expect_field(&event, "/result/events/0/type", "DELETE")?;
    let rejection = post(first, "kv/put", &json!({"value": value}), &[])?;
    expect_field(&rejection, "/message", "etcdserver: key is not provided")?;
    expect_field(&rejection, "/code", 3)?;
    check_auth(first, &key)?;
    println!("curl puts, reads, watches, leases and logs in through the JSON gateway");
    Ok(())
}

/// Checks that with authentication enabled, a request is rejected without a token and accepted with one.
fn check_auth(member: &str, key: &str) -> Result<()> {
    let root = json!({"name": "root", "password": "toor"});
    post(member, "auth/user/add", &root, &[])?;
    post(member, "auth/role/add", &json!({"name": "root"}), &[])?;
    let grant = json!({"user": "root", "role": "root"});
    post(member, "auth/user/grant", &grant, &[])?;
    post(member, "auth/enable", &json!({}), &[])?;
    let range = json!({"key": key});
    let rejection = post(member, "kv/range", &range, &[])?;
    expect_field(&rejection, "/message", "etcdserver: user name is empty")?;
    let response = post(member, "auth/authenticate", &root, &[])?;
    let token = response["token"].as_str().unwrap_or_default();
    let token = ["-H", &format!("Authorization: {token}")];
    let authenticated_response = post(member, "kv/range", &range, &token)?;
    post(member, "auth/disable", &json!({}), &token)?;
    if authenticated_response["header"]["revision"].is_null() {
        bail!("a logged-in user got {authenticated_response}");
    }
    Ok(())
}

/// Posts to one member and returns the response, which may be an API error.
fn post(member: &str, path: &str, body: &Value, arguments: &[&str]) -> Result<Value> {
    parse_json(&workspace::output_of(
        request(member, path, body).args(arguments),
    )?)
}

fn request(member: &str, path: &str, body: &Value) -> Command {
    let mut curl = Command::new("curl");
    curl.args(["-sSN", "--max-time", "20", "-d", &body.to_string()])
        .arg(format!("{member}/v3/{path}"));
    curl
}

/// Checks one field of a response.
fn expect_field(response: &Value, field: &str, expected: impl Into<Value>) -> Result<()> {
    let expected = expected.into();
    ensure!(
        response.pointer(field) == Some(&expected),
        "{field} should be {expected} in {response}"
    );
    Ok(())
}
