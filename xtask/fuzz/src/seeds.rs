//! Seeds for the fuzz targets, from the test fixtures of the crates: captures and files of real members.
//!
//! Depends on the paths of the fixtures and on the format of a captured connection (heads, chunked bodies).

pub mod certificates;
mod clients;
pub mod members;
pub mod samples;

use std::{fs, path::Path};

use node_backup::{Identities, Name, unseal};
use transport_core::frame::block::Block;

/// The named seeds of a target. `root` is the folder of the workspace.
pub fn seeds(root: &Path, target: &str) -> Vec<(String, Vec<u8>)> {
    let wire = root.join("transport-core/tests/fixtures");
    match target {
        "raftpb" | "raft_rs_message" => messages(&wire),
        "message_stream" => streams(&wire, "message-from-"),
        "msgappv2_stream" => streams(&wire, "msgapp-from-"),
        "answer" => answers(&wire),
        "snapshot_envelope" => bodies(&wire, "snapshot-post-head-", &[7]),
        "snapshot_blocks" => blocks(),
        "handshake" => heads(&wire),
        "peer_port" => requests(&wire),
        "wal" | "wal_salvage" => whole(&root.join("raft-node/wal/tests/fixtures"), "wal"),
        "snap" => whole(&root.join("raft-node/wal/tests/fixtures"), "snap"),
        "bolt" | "bolt_salvage" => whole(&root.join("kvstore/tests/fixtures"), "db"),
        "v2store" => whole(&root.join("kvstore/tests/fixtures"), "json"),
        "backup" => ["format-1", "0.1.2"]
            .into_iter()
            .flat_map(|name| backup(&root.join("node-bin/backup/tests/fixtures").join(name)))
            .collect(),
        "x509" => certificates::seeds(&root.join("transport-http/tls/core/tests/fixtures")),
        "grpc_frames" => clients::grpc_bodies(),
        "authority" => {
            clients::first_requests(&root.join("node-bin/api/tests/fixtures/first-requests.txt"))
        }
        "gateway" => clients::json_requests(),
        "jwt" => clients::tokens(&root.join("node-bin/member/auth/tests/fixtures/jwt/tokens.txt")),
        "yaml" => clients::configurations(),
        "pem" => whole(&root.join("transport-http/tls/core/tests/fixtures"), "pem"),
        "private_key" => certificates::keys(&root.join("node-bin/member/auth/tests/fixtures/jwt")),
        "crl" => certificates::revocation_files(),
        "members_file" => vec![("list".into(), members::LIST.into())],
        "peer_report" => members::reports(),
        "metrics" => vec![("scrape".into(), members::METRICS.into())],
        "backup_delta" => numbered(&[samples::DELTA]),
        "kubernetes_object" => numbered(samples::KUBERNETES_OBJECTS),
        "resolver_files" => numbered(&[samples::RESOLV_CONF, samples::HOSTS, samples::NSSWITCH]),
        "dns_response" => numbered(&[samples::DNS_RESPONSE]),
        "flags" => numbered(samples::FLAGS),
        "quoted_words" => numbered(&[r#"put 'a b' "\x00\101\u00e9\U0001f34e\n""#]),
        "grpc_timeout" => numbered(&["1n", "99999999H", "100000000S"]),
        "s3_listing" => numbered(&["<Contents><Key>a/../&#x1;&#10;/</Key></Contents>"]),
        "request" => clients::encoded_requests(),
        "wal_records" => numbered(&[samples::WAL_RECORDS]),
        _ => Vec::new(),
    }
}

/// Names each input after its position in the list.
fn numbered(inputs: &[impl AsRef<[u8]>]) -> Vec<(String, Vec<u8>)> {
    let inputs = inputs.iter().enumerate();
    inputs
        .map(|(number, input)| (format!("sample-{number}"), input.as_ref().to_vec()))
        .collect()
}

/// Each object of a history after its name and a line feed, and the same with its content. Bases only in the first form.
fn backup(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let keys = Identities::read(&dir.join("test-key.txt")).unwrap_or_default();
    let mut seeds = Vec::new();
    for history in fs::read_dir(dir).into_iter().flatten().flatten() {
        for inner in ["", "base/", "log/"] {
            let inner = format!("{}/{inner}", history.file_name().display());
            for (file, object) in files(&dir.join(&inner)) {
                let head = format!("{inner}{file}\n").into_bytes();
                let mut content = head.clone();
                if let Some(name @ (Name::Info(_) | Name::Segment(..))) =
                    Name::parse(&format!("{inner}{file}"))
                {
                    let _ = unseal(name, &object[..], &keys, &mut |piece| {
                        content.extend_from_slice(piece);
                        Ok(())
                    });
                    seeds.push((format!("content-{file}"), content));
                }
                seeds.push((format!("object-{file}"), [head, object].concat()));
            }
        }
    }
    seeds
}

/// A plain block and a compressed one, in pieces of 7 bytes.
fn blocks() -> Vec<(String, Vec<u8>)> {
    let mut seed = vec![7];
    for (offset, length) in [(0, 5), (5, 900)] {
        let block = Block {
            offset,
            length,
            payload: "bytes".into(),
        };
        seed.extend([block.head(), block.payload].concat());
    }
    vec![("two".into(), seed)]
}

/// Largest seed. Larger ones would slow fuzzing down.
const SEED_BYTES_MAX: usize = 1 << 20;

/// The files with this extension.
fn whole(dir: &Path, ending: &str) -> Vec<(String, Vec<u8>)> {
    let mut found = files(dir);
    found.retain(|(name, bytes)| name.ends_with(ending) && bytes.len() <= SEED_BYTES_MAX);
    found
}

/// All files of a folder, by name.
pub fn files(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let Ok(entries) = fs::read_dir(dir) else {
        return Vec::new();
    };
    let mut found: Vec<(String, Vec<u8>)> = entries
        .flatten()
        .filter_map(|entry| {
            let name = entry.file_name().into_string().ok()?;
            Some((name, fs::read(entry.path()).ok()?))
        })
        .collect();
    found.sort();
    found
}

/// The bodies of the captures whose names start with `begin`, each after the bytes of `prefix`.
fn bodies(dir: &Path, begin: &str, prefix: &[u8]) -> Vec<(String, Vec<u8>)> {
    let captures = files(dir)
        .into_iter()
        .filter(|(name, _)| name.starts_with(begin));
    captures
        .filter_map(|(name, bytes)| {
            let at = head_end(&bytes)?;
            let chunked = contains(&bytes[..at], b"chunked");
            let body = if chunked {
                unchunk(&bytes[at..])
            } else {
                bytes[at..].to_vec()
            };
            Some((name, [prefix, &body].concat()))
        })
        .collect()
}

/// Bodies of streams. The first byte of a seed is the size of the pieces in which the target gets the rest.
fn streams(dir: &Path, begin: &str) -> Vec<(String, Vec<u8>)> {
    bodies(dir, begin, &[7])
}

/// The messages in the frames of the message streams and in the bodies of pipeline requests.
fn messages(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let mut found = bodies(dir, "pipeline-post-", &[]);
    for (name, body) in bodies(dir, "message-from-", &[]) {
        let mut rest = &body[..];
        let mut at = 0;
        while let Some((length, after)) = rest.split_first_chunk::<8>() {
            let length = u64::from_be_bytes(*length) as usize;
            let Some(message) = after.get(..length) else {
                break;
            };
            found.push((format!("{name}-{at}"), message.to_vec()));
            rest = &after[length..];
            at += 1;
        }
    }
    found
}

/// Heads of requests and answers, one header on each line.
fn heads(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let captures = files(dir)
        .into_iter()
        .filter(|(name, _)| name.ends_with(".http"));
    captures
        .filter_map(|(name, bytes)| {
            let head = String::from_utf8_lossy(&bytes[..head_end(&bytes)?]).replace('\r', "");
            Some((name, head.into_bytes()))
        })
        .collect()
}

/// Complete answers with their bodies. The first byte of a seed is the size of the pieces.
fn answers(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let mut found = files(dir);
    found.retain(|(_, bytes)| bytes.starts_with(b"HTTP/1.1 "));
    for (_, bytes) in &mut found {
        bytes.insert(0, 7);
    }
    found
}

/// Complete requests, addressed to the member that the target runs.
fn requests(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let is_request = |name: &str| {
        [
            "pipeline-post",
            "stream-request",
            "snapshot-post",
            "probing",
        ]
        .iter()
        .any(|begin| name.starts_with(begin))
    };
    let captures = files(dir).into_iter().filter(|(name, _)| is_request(name));
    captures
        .map(|(name, bytes)| (name, addressed(&bytes)))
        .collect()
}

/// The capture with the ids of the target in its head.
fn addressed(bytes: &[u8]) -> Vec<u8> {
    let Some(at) = head_end(bytes) else {
        return bytes.to_vec();
    };
    let head = String::from_utf8_lossy(&bytes[..at]);
    let mut lines: Vec<String> = Vec::new();
    for line in head.split("\r\n") {
        let name = line.split(':').next().unwrap_or_default();
        lines.push(match name.to_ascii_lowercase().as_str() {
            "x-etcd-cluster-id" => "X-Etcd-Cluster-Id: abc".into(),
            "x-raft-to" => "X-Raft-To: 2".into(),
            "x-server-from" => "X-Server-From: 1".into(),
            _ => match line.rsplit_once('/') {
                // The path of a stream ends with the id of the receiving member.
                Some((path, _)) if line.contains("/raft/stream/") => {
                    let path = path.rsplit_once('/').map_or(path, |(path, _)| path);
                    format!("{path}/1 HTTP/1.1")
                }
                _ => line.to_string(),
            },
        });
    }
    [lines.join("\r\n").as_bytes(), &bytes[at..]].concat()
}

/// Position of the body.
fn head_end(bytes: &[u8]) -> Option<usize> {
    let at = bytes.windows(4).position(|window| window == b"\r\n\r\n")?;
    Some(at + 4)
}

fn contains(bytes: &[u8], pattern: &[u8]) -> bool {
    bytes.windows(pattern.len()).any(|window| window == pattern)
}

/// The captured part of a chunked body.
fn unchunk(mut rest: &[u8]) -> Vec<u8> {
    let mut body = Vec::new();
    while let Some(end) = rest.windows(2).position(|window| window == b"\r\n") {
        let size = str::from_utf8(&rest[..end]).ok();
        let Some(size) = size.and_then(|digits| usize::from_str_radix(digits, 16).ok()) else {
            break;
        };
        let data = &rest[end + 2..];
        body.extend_from_slice(&data[..size.min(data.len())]);
        rest = data.get(size + 2..).unwrap_or_default();
    }
    body
}
