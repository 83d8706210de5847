//! Moves each key of a TLS configuration file into each wrong section, and also puts a permissive copy of it there.
//!
//! node-bin must report the line in a warning, must not accept a client that etcd rejects, and must not force a new
//! cluster.

use std::{
    path::Path,
    process::{Command, Stdio},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use http::HeaderMap;
use testkit::authority::{Authority, LEAF, Leaf};
use transport_http::{
    SharedRecorder,
    client::Client,
    tls::{Tls, TlsConnector, TlsSettings},
};

use crate::{
    client::block_on,
    cluster::free_ports,
    process::{Process, eventually},
    workspace,
};

const TIMEOUT: Duration = Duration::from_secs(30);

const TOP_LEVEL: &str = "";
const CLIENT_SECTION: &str = "client-transport-security";
const PEER_SECTION: &str = "peer-transport-security";

/// A configuration key: its section, its name in that section, its flag, a strict value, and a permissive value.
type ConfigKey = (
    &'static str,
    &'static str,
    &'static str,
    &'static str,
    &'static str,
);

#[rustfmt::skip]
const KEYS: [ConfigKey; 15] = [
    (TOP_LEVEL, "data-dir", "data-dir", "data", "other"),
    (TOP_LEVEL, "force-new-cluster", "force-new-cluster", "false", "true"),
    (CLIENT_SECTION, "cert-file", "cert-file", "../member.crt", "../former.crt"),
    (CLIENT_SECTION, "key-file", "key-file", "../member.key", "../former.key"),
    (CLIENT_SECTION, "trusted-ca-file", "trusted-ca-file", "../ca.crt", "../old.crt"),
    (CLIENT_SECTION, "client-cert-auth", "client-cert-auth", "true", "false"),
    (CLIENT_SECTION, "auto-tls", "auto-tls", "false", "true"),
    (CLIENT_SECTION, "allowed-cn", "client-cert-allowed-cn", "[member]", "[guest]"),
    (PEER_SECTION, "cert-file", "peer-cert-file", "../member.crt", "../former.crt"),
    (PEER_SECTION, "key-file", "peer-key-file", "../member.key", "../former.key"),
    (PEER_SECTION, "trusted-ca-file", "peer-trusted-ca-file", "../ca.crt", "../old.crt"),
    (PEER_SECTION, "client-cert-auth", "peer-client-cert-auth", "true", "false"),
    (PEER_SECTION, "auto-tls", "peer-auto-tls", "false", "true"),
    (PEER_SECTION, "allowed-cn", "peer-cert-allowed-cn", "[member]", "[guest]"),
    (PEER_SECTION, "skip-client-san-verification", "peer-skip-client-san-verification", "false", "true"),
];

/// The client identities: no certificate, a valid one, one from the old CA, one with another name, and one for another
/// address.
const CLIENT_IDENTITIES: [&str; 5] = ["", "member", "former", "guest", "far"];

/// One key in the wrong section.
struct Case {
    key: ConfigKey,
    section: &'static str,
    /// Whether the key also stays in its own section, in which case the misplaced copy has the permissive value.
    is_copy: bool,
}

impl Case {
    /// The configuration file and the number of the misplaced line. Returns `None` if the key is valid in this section,
    /// as itself or as another key.
    fn config_file(&self, [client, peer]: [u16; 2]) -> Option<(String, usize)> {
        let (correct_section, _, flag, strict, permissive) = self.key;
        let name = if self.section == PEER_SECTION {
            flag.strip_prefix("peer-")?
        } else {
            flag
        };
        let misplaced_line = format!("{name}: {}", if self.is_copy { permissive } else { strict });
        let mut lines = vec![
            format!("name: n1\ninitial-cluster: n1=https://127.0.0.1:{peer}"),
            format!("listen-client-urls: https://127.0.0.1:{client}"),
            format!("advertise-client-urls: https://127.0.0.1:{client}"),
            format!("listen-peer-urls: https://127.0.0.1:{peer}"),
            format!("initial-advertise-peer-urls: https://127.0.0.1:{peer}"),
        ];
        let mut line_number = 0;
        for section in [TOP_LEVEL, CLIENT_SECTION, PEER_SECTION] {
            let indent = if section == TOP_LEVEL { "" } else { "  " };
            lines.extend((section != TOP_LEVEL).then(|| format!("{section}:")));
            let keys = KEYS
                .iter()
                .filter(|key| key.0 == section && (self.is_copy || **key != self.key));
            lines.extend(keys.map(|(_, key, _, value, _)| format!("{indent}{key}: {value}")));
            if section == self.section {
                lines.push(format!("{indent}{misplaced_line}"));
                line_number = lines.join("\n").lines().count();
            }
        }
        (self.section != correct_section).then(|| (lines.join("\n"), line_number))
    }
}

/// Runs the cases whose names contain `filter`.
pub fn compare(node_bin: &Path, etcd: &Path, filter: &str) -> Result<()> {
    let temp_dir = crate::tempdir()?;
    issue_certificates(temp_dir.path())?;
    let placements = KEYS
        .into_iter()
        .flat_map(|key| [TOP_LEVEL, CLIENT_SECTION, PEER_SECTION].map(|section| (key, section)));
    let cases = placements.flat_map(|(key, section)| {
        [false, true].map(|is_copy| Case {
            key,
            section,
            is_copy,
        })
    });
    let mut count = 0;
    for case in cases {
        let action = if case.is_copy { "copied" } else { "moved" };
        let name = format!("misplaced {} {action} to `{}`", case.key.2, case.section);
        let ports = free_ports(2)?;
        let ports = [ports[0], ports[1]];
        let Some((file, line)) = case.config_file(ports).filter(|_| name.contains(filter)) else {
            continue;
        };
        let start = |binary, server_name| {
            admitted_clients(
                binary,
                &temp_dir.path().join(format!("{count}-{server_name}")),
                &file,
                ports,
            )
        };
        let (etcd_clients, _) = start(etcd, "go")?;
        let (node_bin_clients, log) = start(node_bin, "ours")?;
        let check = || {
            ensure!(
                log.contains(&format!("etcd.yml, line {line}: ")),
                "no warning names line {line}"
            );
            ensure!(
                !log.contains(r#""force-new-cluster":true"#),
                "it forces a new cluster"
            );
            // Without its CA file, a port that requires certificates would trust the system's CAs.
            let lacks_ca_file = case.key.1 == "trusted-ca-file" && !case.is_copy;
            ensure!(
                node_bin_clients.is_some() || etcd_clients.is_none() || lacks_ca_file,
                "only Go's starts"
            );
            ensure!(
                node_bin_clients.is_none() || log.contains(r#""data-dir":"data""#),
                "it has another directory"
            );
            if let (Some(node_bin_clients), Some(etcd_clients)) = (&node_bin_clients, &etcd_clients)
            {
                let is_correct = if case.is_copy {
                    node_bin_clients == etcd_clients && node_bin_clients.len() == 2
                } else {
                    node_bin_clients
                        .iter()
                        .all(|identity| etcd_clients.contains(identity))
                };
                ensure!(
                    is_correct,
                    "ours lets in {node_bin_clients:?}, Go's {etcd_clients:?}"
                );
            }
            Ok(())
        };
        check().with_context(|| format!("{name}, with this file:\n{file}\n"))?;
        count += 1;
    }
    println!("{count} misplaced keys get a warning, and let in nobody whom Go's server refuses");
    Ok(())
}

fn issue_certificates(dir: &Path) -> Result<()> {
    let ca = Authority::new("ca");
    let old_ca = Authority::new("old");
    workspace::write(&dir.join("ca.crt"), ca.pem())?;
    workspace::write(&dir.join("old.crt"), old_ca.pem())?;
    for (name, issuer, common_name, names) in [
        ("member", &ca, "member", &["127.0.0.1"]),
        ("former", &old_ca, "member", &["127.0.0.1"]),
        ("guest", &ca, "guest", &["127.0.0.1"]),
        ("far", &ca, "member", &["127.0.0.9"]),
    ] {
        let (certificate, key) = issuer.issue(Leaf {
            common_name,
            names,
            ..LEAF
        });
        workspace::write(&dir.join(format!("{name}.crt")), certificate)?;
        workspace::write(&dir.join(format!("{name}.key")), key)?;
    }
    Ok(())
}

/// Starts a server. Returns the clients that get a response, each with its port (`None` if the server exits), and the
/// log.
fn admitted_clients(
    binary: &Path,
    dir: &Path,
    file: &str,
    ports: [u16; 2],
) -> Result<(Option<Vec<String>>, String)> {
    workspace::create_dir(dir)?;
    workspace::write(&dir.join("etcd.yml"), file)?;
    let mut command = Command::new(binary);
    let log = dir.join("start.log");
    command.arg("--config-file=etcd.yml").env_clear();
    workspace::log_to(command.current_dir(dir).stdin(Stdio::null()), &log)?;
    let mut process = Process::start(&mut command)?;
    let is_serving = eventually(TIMEOUT, || {
        let is_serving = workspace::read(&log)?.contains("serving client traffic securely");
        ensure!(
            is_serving || !process.is_running(),
            "{} neither serves nor ends",
            binary.display()
        );
        Ok(is_serving)
    })?;
    let mut admitted_clients = Vec::new();
    for identity in CLIENT_IDENTITIES.into_iter().filter(|_| is_serving) {
        let identity_file =
            |kind| (!identity.is_empty()).then(|| dir.join(format!("../{identity}.{kind}")));
        let settings = TlsSettings {
            cert_file: identity_file("crt"),
            key_file: identity_file("key"),
            trusted_ca_file: Some(dir.join("../ca.crt")),
            ..TlsSettings::default()
        };
        let tls = Tls::load(settings, &SharedRecorder::default())?;
        let client = Client::with_connector(Arc::new(TlsConnector::new(tls)), TIMEOUT);
        // Only the peer port compares the address with the certificate.
        let ports = ["clients", "peers"]
            .into_iter()
            .zip(ports)
            .skip(usize::from(identity == "far"));
        for (name, port) in ports {
            let url = format!("https://127.0.0.1:{port}/version");
            if block_on(client.get(&url, HeaderMap::new(), TIMEOUT, 64 << 10)).is_ok() {
                admitted_clients.push(format!("`{identity}` at the port for {name}"));
            }
        }
    }
    drop(process);
    let log = workspace::read(&log)?;
    workspace::remove_dir(dir)?;
    Ok((is_serving.then_some(admitted_clients), log))
}
