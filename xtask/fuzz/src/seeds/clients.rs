//! Seeds for the targets that read what clients and operators send.

use std::{fs, io::Read, path::Path};

use flate2::{Compression, read::GzEncoder};
use node_schema::{Field, Kind, Message, generated::api::METHODS};
use serde_json::{Value, json};

type Seeds = Vec<(String, Vec<u8>)>;

/// An uncompressed message, an empty one, and one that consists of two gzip members.
pub fn grpc_bodies() -> Seeds {
    let mut compressed = Vec::new();
    let mut encoder = GzEncoder::new(&[7; 3000][..], Compression::fast());
    encoder.read_to_end(&mut compressed).unwrap();
    let mut body = vec![7];
    for (flag, message) in [(0, &b"\x0a\x01k"[..]), (0, b""), (1, &compressed.repeat(2))] {
        body.extend([&[flag][..], &(message.len() as u32).to_be_bytes(), message].concat());
    }
    vec![("three".into(), body)]
}

/// The bytes that real clients send up to their first request, delivered in 7-byte chunks.
pub fn first_requests(file: &Path) -> Seeds {
    let parse_hex_byte =
        |pair: &[u8]| u8::from_str_radix(str::from_utf8(pair).unwrap(), 16).unwrap();
    named_lines(file, |digits| {
        let bytes = digits.as_bytes().chunks(2).map(parse_hex_byte);
        [7].into_iter().chain(bytes).collect()
    })
}

/// Tokens signed by etcd, and a set of claims.
pub fn tokens(file: &Path) -> Seeds {
    let claims = json!({"exp": 2e9, "nbf": 1, "revision": 3, "username": "root"});
    let mut seeds = named_lines(file, |token| token.into());
    seeds.push(("claims".into(), claims.to_string().into()));
    seeds
}

/// Builds a seed from each line of a file. A line consists of a name, a space and the seed's text.
fn named_lines(file: &Path, seed: impl Fn(&str) -> Vec<u8>) -> Seeds {
    let text = fs::read_to_string(file).unwrap();
    let lines = text.lines().filter_map(|line| line.split_once(' '));
    lines
        .map(|(name, text)| (name.into(), seed(text)))
        .collect()
}

/// For each method, its number followed by a JSON request with all fields set.
pub fn json_requests() -> Seeds {
    let seed = |(method, number): (&node_schema::Method, u8)| {
        let json = populated_json(method.request, 0).to_string();
        (
            format!("method-{number}"),
            [&[number], json.as_bytes()].concat(),
        )
    };
    METHODS.iter().zip(0..).map(seed).collect()
}

/// For each method, its number followed by a transaction that compares `k` and puts it in a nested transaction.
pub fn encoded_requests() -> Seeds {
    let txn = b"\x0a\x03\x1a\x01k\x12\x0c\x22\x0a\x12\x08\x12\x06\x0a\x01k\x12\x01v";
    let seed = |number: u8| (format!("method-{number}"), [&[number][..], txn].concat());
    (0..).take(METHODS.len()).map(seed).collect()
}

/// Builds a JSON message with the first field of each `oneof` and all other fields set.
fn populated_json(message: &Message, depth: usize) -> Value {
    let is_first = |field: &&Field| {
        let first = message.0.iter().find(|other| other.one_of == field.one_of);
        field.one_of.is_none() || first.is_some_and(|first| first.number == field.number)
    };
    let entry = |field: &Field| {
        let value = match field.kind {
            Kind::Bool => json!(true),
            Kind::Int64 | Kind::Uint64 => json!("12"),
            Kind::Uint32 => json!(1e2),
            Kind::String | Kind::Bytes => json!("Zm9v"),
            Kind::Enum(names) => json!(names.0.last().map(|(_, name)| name)),
            // Transactions can be nested, so the recursion needs a limit.
            Kind::Message(_) if depth == 3 => json!({}),
            Kind::Message(inner) => populated_json(inner, depth + 1),
        };
        let is_list = field.is_repeated;
        (field.name, if is_list { json!([value]) } else { value })
    };
    message.0.iter().filter(is_first).map(entry).collect()
}

/// Configuration files with sections, aliases, tags and misplaced keys.
pub fn configurations() -> Seeds {
    let yaml = "\
---
# A member.
name: &name 'n1'
data-dir: /var/lib/etcd
heartbeat-interval:\t1_00
pre-vote: yes
quota-backend-bytes: 8.589934592e+09
snapshot-count: !!int \"0x10\"
log-outputs: [stderr, *name]
auto-compaction-at-quota: off
watch-progress-notify-interval: 5s
cert-file: misplaced.pem
initial-cluster: >-
  n1=http://a:1
client-transport-security: &tls
  key-file: \"a\\u00e4\"
  client-cert-auth: true
peer-transport-security:
  <<: *tls
  allowed-cn:
    - a
discovery-config: {client: {endpoints: [a], dial-timeout: 2000000000}, token: t}
---
second: document
";
    let json = json!({"name": "n1", "socket-options": {"reuse-port": true}});
    vec![
        ("yaml".into(), yaml.into()),
        ("json".into(), json.to_string().into()),
    ]
}
