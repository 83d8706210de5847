//! A client for the JSON gateway of a member. It builds much faster than a gRPC client.

use std::io::BufRead;

use anyhow::{Context, Result, bail};
use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::{Value, json};

use crate::{
    http_client::{self, Response, TIMEOUT},
    workspace::parse_json,
};

/// The gateway of one member.
pub struct Gateway {
    /// The base URL of the API methods, with a trailing slash.
    base_url: String,
}

/// The ids of a member and its cluster.
pub struct Ids {
    /// The id of the cluster.
    pub cluster: u64,
    /// The id of the member.
    pub member: u64,
}

impl Gateway {
    /// The gateway of the member with this client URL.
    pub fn new(client_url: &str) -> Gateway {
        Gateway {
            base_url: format!("{client_url}/v3/"),
        }
    }

    /// Puts a key and returns the new revision.
    pub fn put(&self, key: &str, value: &str) -> Result<u64> {
        let request = json!({ "key": encode_base64(key), "value": encode_base64(value) });
        let response = self.call("kv/put", &request)?;
        parse_u64(&response["header"]["revision"])
    }

    /// The value of `key`, read linearizably.
    pub fn get(&self, key: &str) -> Result<Option<String>> {
        let response = self.call("kv/range", &json!({ "key": encode_base64(key) }))?;
        match &response["kvs"][0] {
            Value::Null => Ok(None),
            kv => decode_base64(&kv["value"]).map(Some),
        }
    }

    /// The ids that the member reports.
    pub fn ids(&self) -> Result<Ids> {
        let header = self.call("maintenance/status", &json!({}))?["header"].take();
        Ok(Ids {
            cluster: parse_u64(&header["cluster_id"])?,
            member: parse_u64(&header["member_id"])?,
        })
    }

    /// Watches the keys from `key` up to `range_end`, starting at this revision.
    pub fn watch(&self, key: &str, range_end: &str, revision: u64) -> Result<Watch> {
        let request = json!({ "create_request": {
            "key": encode_base64(key), "range_end": encode_base64(range_end), "start_revision": revision
        } });
        let url = format!("{}watch", self.base_url);
        let body = request.to_string();
        let responses = http_client::open("POST", &url, &[], body, TIMEOUT)?;
        Ok(Watch { responses })
    }

    pub(crate) fn call(&self, method: &str, request: &Value) -> Result<Value> {
        let url = format!("{}{method}", self.base_url);
        let response = parse_json(&http_client::post(&url, &request.to_string())?)?;
        match response["message"].as_str() {
            Some(error) => bail!("{url}: {error}"),
            None => Ok(response),
        }
    }
}

/// An open watch.
pub struct Watch {
    responses: Response,
}

impl Watch {
    /// Revision and value of each put in the next response.
    pub fn next_puts(&mut self) -> Result<Vec<(u64, String)>> {
        let mut line = String::new();
        match self.responses.body.read_line(&mut line) {
            Ok(0) => bail!("the watch has ended"),
            Ok(_) => {}
            Err(error) => bail!("the watch broke off: {error}"),
        }
        let response = parse_json(&line)?;
        if response["result"].is_null() || response["result"]["canceled"] == true {
            bail!("the watch was refused: {response}");
        }
        let events = response["result"]["events"].as_array();
        let puts = events.into_iter().flatten().map(|event| &event["kv"]);
        puts.map(|kv| {
            Ok((
                parse_u64(&kv["mod_revision"])?,
                decode_base64(&kv["value"])?,
            ))
        })
        .collect()
    }
}

/// Keys and values are base64 in JSON.
fn encode_base64(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

fn decode_base64(value: &Value) -> Result<String> {
    let encoded = value.as_str().unwrap_or_default();
    let bytes = BASE64_STANDARD.decode(encoded);
    let text = bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    text.with_context(|| format!("`{encoded}` is not base64"))
}

/// Parses a 64-bit integer, which the gateway encodes as a JSON string.
fn parse_u64(value: &Value) -> Result<u64> {
    let number = value.as_str().and_then(|text| text.parse().ok());
    number.with_context(|| format!("{value} is not a number"))
}
