//! Seeds for the fuzz targets, built from the crates' test fixtures: network captures and files from real members.
//!
//! Depends on the fixture paths and on the format of a captured connection (HTTP heads and chunked bodies).

pub mod certificates;
mod clients;
pub mod members;
pub mod samples;

use std::{fs, path::Path};

use node_backup::{Identities, Name, unseal};
use transport_core::frame::block::Block;

/// Returns the named seeds for a target. `root` is the workspace root.
pub fn seeds(root: &Path, target: &str) -> Vec<(String, Vec<u8>)> {
    let captures_dir = root.join("transport-core/tests/fixtures");
    match target {
        "raftpb" | "raft_rs_message" => message_seeds(&captures_dir),
        "message_stream" => stream_seeds(&captures_dir, "message-from-"),
        "msgappv2_stream" => stream_seeds(&captures_dir, "msgapp-from-"),
        "answer" => response_seeds(&captures_dir),
        "snapshot_envelope" => captured_bodies(&captures_dir, "snapshot-post-head-", &[7]),
        "snapshot_blocks" => snapshot_block_seeds(),
        "handshake" => head_seeds(&captures_dir),
        "peer_port" => request_seeds(&captures_dir),
        "wal" | "wal_salvage" => {
            files_with_extension(&root.join("raft-node/wal/tests/fixtures"), "wal")
        }
        "snap" => files_with_extension(&root.join("raft-node/wal/tests/fixtures"), "snap"),
        "bolt" | "bolt_salvage" => files_with_extension(&root.join("kvstore/tests/fixtures"), "db"),
        "v2store" => files_with_extension(&root.join("kvstore/tests/fixtures"), "json"),
        "backup" => ["format-1", "0.1.2"]
            .into_iter()
            .flat_map(|name| backup_seeds(&root.join("node-bin/backup/tests/fixtures").join(name)))
            .collect(),
        "x509" => certificates::seeds(&root.join("transport-http/tls/core/tests/fixtures")),
        "grpc_frames" => clients::grpc_bodies(),
        "authority" => {
            clients::first_requests(&root.join("node-bin/api/tests/fixtures/first-requests.txt"))
        }
        "gateway" => clients::json_requests(),
        "jwt" => clients::tokens(&root.join("node-bin/member/auth/tests/fixtures/jwt/tokens.txt")),
        "yaml" => clients::configurations(),
        "pem" => files_with_extension(&root.join("transport-http/tls/core/tests/fixtures"), "pem"),
        "private_key" => certificates::keys(&root.join("node-bin/member/auth/tests/fixtures/jwt")),
        "crl" => certificates::revocation_files(),
        "members_file" => vec![("list".into(), members::LIST.into())],
        "peer_report" => members::reports(),
        "metrics" => vec![("scrape".into(), members::METRICS.into())],
        "backup_delta" => numbered_seeds(&[samples::DELTA]),
        "kubernetes_object" => numbered_seeds(samples::KUBERNETES_OBJECTS),
        "resolver_files" => {
            numbered_seeds(&[samples::RESOLV_CONF, samples::HOSTS, samples::NSSWITCH])
        }
        "dns_response" => numbered_seeds(&[samples::DNS_RESPONSE]),
        "flags" => numbered_seeds(samples::FLAGS),
        "quoted_words" => numbered_seeds(&[r#"put 'a b' "\x00\101\u00e9\U0001f34e\n""#]),
        "grpc_timeout" => numbered_seeds(&["1n", "99999999H", "100000000S"]),
        "s3_listing" => numbered_seeds(&["<Contents><Key>a/../&#x1;&#10;/</Key></Contents>"]),
        "request" => clients::encoded_requests(),
        "wal_records" => numbered_seeds(&[samples::WAL_RECORDS]),
        _ => Vec::new(),
    }
}

/// Names each input after its position in the list.
fn numbered_seeds(inputs: &[impl AsRef<[u8]>]) -> Vec<(String, Vec<u8>)> {
    let inputs = inputs.iter().enumerate();
    inputs
        .map(|(number, input)| (format!("sample-{number}"), input.as_ref().to_vec()))
        .collect()
}

/// Two seeds for each object of a backup history: its name and a newline, followed by the stored object or by its
/// unsealed content. Base objects get only the first form.
fn backup_seeds(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let keys = Identities::read(&dir.join("test-key.txt")).unwrap_or_default();
    let mut seeds = Vec::new();
    for history in fs::read_dir(dir).into_iter().flatten().flatten() {
        for subdir in ["", "base/", "log/"] {
            let subdir = format!("{}/{subdir}", history.file_name().display());
            for (file, object) in files(&dir.join(&subdir)) {
                let head = format!("{subdir}{file}\n").into_bytes();
                let mut content = head.clone();
                if let Some(name @ (Name::Info(_) | Name::Segment(..))) =
                    Name::parse(&format!("{subdir}{file}"))
                {
                    let _ = unseal(name, &object[..], &keys, &mut |chunk| {
                        content.extend_from_slice(chunk);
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

/// An uncompressed block and a compressed one, delivered in 7-byte chunks.
fn snapshot_block_seeds() -> Vec<(String, Vec<u8>)> {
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

/// Maximum seed size. Larger seeds would slow down fuzzing.
const MAX_SEED_BYTES: usize = 1 << 20;

/// The files with this extension.
fn files_with_extension(dir: &Path, extension: &str) -> Vec<(String, Vec<u8>)> {
    let mut inputs = files(dir);
    inputs.retain(|(name, bytes)| name.ends_with(extension) && bytes.len() <= MAX_SEED_BYTES);
    inputs
}

/// Reads all files in a directory, sorted by name.
pub fn files(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let Ok(entries) = fs::read_dir(dir) else {
        return Vec::new();
    };
    let mut inputs: Vec<(String, Vec<u8>)> = entries
        .flatten()
        .filter_map(|entry| {
            let name = entry.file_name().into_string().ok()?;
            Some((name, fs::read(entry.path()).ok()?))
        })
        .collect();
    inputs.sort();
    inputs
}

/// The bodies of the captures whose names start with `name_prefix`, each preceded by `prefix`.
fn captured_bodies(dir: &Path, name_prefix: &str, prefix: &[u8]) -> Vec<(String, Vec<u8>)> {
    let captures = files(dir)
        .into_iter()
        .filter(|(name, _)| name.starts_with(name_prefix));
    captures
        .filter_map(|(name, bytes)| {
            let position = head_end(&bytes)?;
            let chunked = contains(&bytes[..position], b"chunked");
            let body = if chunked {
                decode_chunked(&bytes[position..])
            } else {
                bytes[position..].to_vec()
            };
            Some((name, [prefix, &body].concat()))
        })
        .collect()
}

/// Stream bodies. The first byte of each seed is the chunk size in which the target receives the rest.
fn stream_seeds(dir: &Path, name_prefix: &str) -> Vec<(String, Vec<u8>)> {
    captured_bodies(dir, name_prefix, &[7])
}

/// The messages in the frames of the message streams and in the bodies of pipeline requests.
fn message_seeds(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let mut inputs = captured_bodies(dir, "pipeline-post-", &[]);
    for (name, body) in captured_bodies(dir, "message-from-", &[]) {
        let mut rest = &body[..];
        let mut position = 0;
        while let Some((length, tail)) = rest.split_first_chunk::<8>() {
            let length = u64::from_be_bytes(*length) as usize;
            let Some(message) = tail.get(..length) else {
                break;
            };
            inputs.push((format!("{name}-{position}"), message.to_vec()));
            rest = &tail[length..];
            position += 1;
        }
    }
    inputs
}

/// Request and response heads, with one header per line.
fn head_seeds(dir: &Path) -> Vec<(String, Vec<u8>)> {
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

/// Complete responses, including their bodies. The first byte of each seed is the chunk size.
fn response_seeds(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let mut inputs = files(dir);
    inputs.retain(|(_, bytes)| bytes.starts_with(b"HTTP/1.1 "));
    for (_, bytes) in &mut inputs {
        bytes.insert(0, 7);
    }
    inputs
}

/// Complete requests, addressed to the member that the target runs.
fn request_seeds(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let is_request = |name: &str| {
        [
            "pipeline-post",
            "stream-request",
            "snapshot-post",
            "probing",
        ]
        .iter()
        .any(|name_prefix| name.starts_with(name_prefix))
    };
    let captures = files(dir).into_iter().filter(|(name, _)| is_request(name));
    captures
        .map(|(name, bytes)| (name, with_target_ids(&bytes)))
        .collect()
}

/// Rewrites the IDs in a capture's head to those that the target uses.
fn with_target_ids(bytes: &[u8]) -> Vec<u8> {
    let Some(position) = head_end(bytes) else {
        return bytes.to_vec();
    };
    let head = String::from_utf8_lossy(&bytes[..position]);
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
    [lines.join("\r\n").as_bytes(), &bytes[position..]].concat()
}

/// Returns the offset at which the body starts.
fn head_end(bytes: &[u8]) -> Option<usize> {
    let position = bytes.windows(4).position(|window| window == b"\r\n\r\n")?;
    Some(position + 4)
}

fn contains(bytes: &[u8], pattern: &[u8]) -> bool {
    bytes.windows(pattern.len()).any(|window| window == pattern)
}

/// Decodes as much of a chunked body as was captured.
fn decode_chunked(mut rest: &[u8]) -> Vec<u8> {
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
