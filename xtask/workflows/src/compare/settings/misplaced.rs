//! Moves each key of a file with TLS to each wrong place, and leaves a lax copy of each in each wrong place.
//!
//! Our server must name the line in a warning, let in no caller that Go's refuses, and force no new cluster.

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

const DEADLINE: Duration = Duration::from_secs(30);

const TOP: &str = "";
const CLIENTS: &str = "client-transport-security";
const PEERS: &str = "peer-transport-security";

/// A key: its place, its name there, its flag, its value in a strict file, and a lax one.
type Key = (
    &'static str,
    &'static str,
    &'static str,
    &'static str,
    &'static str,
);

#[rustfmt::skip]
const KEYS: [Key; 15] = [
    (TOP, "data-dir", "data-dir", "data", "other"),
    (TOP, "force-new-cluster", "force-new-cluster", "false", "true"),
    (CLIENTS, "cert-file", "cert-file", "../member.crt", "../former.crt"),
    (CLIENTS, "key-file", "key-file", "../member.key", "../former.key"),
    (CLIENTS, "trusted-ca-file", "trusted-ca-file", "../ca.crt", "../old.crt"),
    (CLIENTS, "client-cert-auth", "client-cert-auth", "true", "false"),
    (CLIENTS, "auto-tls", "auto-tls", "false", "true"),
    (CLIENTS, "allowed-cn", "client-cert-allowed-cn", "[member]", "[guest]"),
    (PEERS, "cert-file", "peer-cert-file", "../member.crt", "../former.crt"),
    (PEERS, "key-file", "peer-key-file", "../member.key", "../former.key"),
    (PEERS, "trusted-ca-file", "peer-trusted-ca-file", "../ca.crt", "../old.crt"),
    (PEERS, "client-cert-auth", "peer-client-cert-auth", "true", "false"),
    (PEERS, "auto-tls", "peer-auto-tls", "false", "true"),
    (PEERS, "allowed-cn", "peer-cert-allowed-cn", "[member]", "[guest]"),
    (PEERS, "skip-client-san-verification", "peer-skip-client-san-verification", "false", "true"),
];

/// The callers: without a certificate, right, of the old CA, with another name, and from another address.
const CALLERS: [&str; 5] = ["", "member", "former", "guest", "far"];

/// One key in a wrong place.
struct Case {
    key: Key,
    place: &'static str,
    /// Whether the key stays in its place too, and the misplaced one is lax.
    is_copy: bool,
}

impl Case {
    /// The file, and the number of the misplaced line. `None` if this is the key's place, or that of another key.
    fn file(&self, [client, peer]: [u16; 2]) -> Option<(String, usize)> {
        let (home, _, flag, strict, lax) = self.key;
        let name = if self.place == PEERS {
            flag.strip_prefix("peer-")?
        } else {
            flag
        };
        let misplaced = format!("{name}: {}", if self.is_copy { lax } else { strict });
        let mut lines = vec![
            format!("name: n1\ninitial-cluster: n1=https://127.0.0.1:{peer}"),
            format!("listen-client-urls: https://127.0.0.1:{client}"),
            format!("advertise-client-urls: https://127.0.0.1:{client}"),
            format!("listen-peer-urls: https://127.0.0.1:{peer}"),
            format!("initial-advertise-peer-urls: https://127.0.0.1:{peer}"),
        ];
        let mut line = 0;
        for place in [TOP, CLIENTS, PEERS] {
            let indent = if place == TOP { "" } else { "  " };
            lines.extend((place != TOP).then(|| format!("{place}:")));
            let keys = KEYS
                .iter()
                .filter(|key| key.0 == place && (self.is_copy || **key != self.key));
            lines.extend(keys.map(|(_, key, _, value, _)| format!("{indent}{key}: {value}")));
            if place == self.place {
                lines.push(format!("{indent}{misplaced}"));
                line = lines.join("\n").lines().count();
            }
        }
        (self.place != home).then(|| (lines.join("\n"), line))
    }
}

/// Runs the cases whose names contain `part`.
pub fn compare(ours: &Path, go: &Path, part: &str) -> Result<()> {
    let folder = crate::tempdir()?;
    issue(folder.path())?;
    let places = KEYS
        .into_iter()
        .flat_map(|key| [TOP, CLIENTS, PEERS].map(|place| (key, place)));
    let cases = places.flat_map(|(key, place)| {
        [false, true].map(|is_copy| Case {
            key,
            place,
            is_copy,
        })
    });
    let mut count = 0;
    for case in cases {
        let how = if case.is_copy { "copied" } else { "moved" };
        let name = format!("misplaced {} {how} to `{}`", case.key.2, case.place);
        let ports = free_ports(2)?;
        let ports = [ports[0], ports[1]];
        let Some((file, line)) = case.file(ports).filter(|_| name.contains(part)) else {
            continue;
        };
        let start = |program, whose| {
            admitted(
                program,
                &folder.path().join(format!("{count}-{whose}")),
                &file,
                ports,
            )
        };
        let (theirs, _) = start(go, "go")?;
        let (own, log) = start(ours, "ours")?;
        let check = || {
            ensure!(
                log.contains(&format!("etcd.yml, line {line}: ")),
                "no warning names line {line}"
            );
            ensure!(
                !log.contains(r#""force-new-cluster":true"#),
                "it forces a new cluster"
            );
            ensure!(own.is_some() || theirs.is_none(), "only Go's starts");
            ensure!(
                own.is_none() || log.contains(r#""data-dir":"data""#),
                "it has another directory"
            );
            if let (Some(own), Some(theirs)) = (&own, &theirs) {
                let is_right = match case.is_copy {
                    true => own == theirs && own.len() == 2,
                    false => own.iter().all(|caller| theirs.contains(caller)),
                };
                ensure!(is_right, "ours lets in {own:?}, Go's {theirs:?}");
            }
            Ok(())
        };
        check().with_context(|| format!("{name}, with this file:\n{file}\n"))?;
        count += 1;
    }
    println!("{count} misplaced keys get a warning, and let in nobody whom Go's server refuses");
    Ok(())
}

fn issue(dir: &Path) -> Result<()> {
    let ca = Authority::new("ca");
    let old = Authority::new("old");
    workspace::write(&dir.join("ca.crt"), ca.pem())?;
    workspace::write(&dir.join("old.crt"), old.pem())?;
    for (name, issuer, common_name, names) in [
        ("member", &ca, "member", &["127.0.0.1"]),
        ("former", &old, "member", &["127.0.0.1"]),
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

/// Starts a server. Returns the callers that get an answer, each with its port, and the log. There are none if it ends.
fn admitted(
    program: &Path,
    dir: &Path,
    file: &str,
    ports: [u16; 2],
) -> Result<(Option<Vec<String>>, String)> {
    workspace::create_dir(dir)?;
    workspace::write(&dir.join("etcd.yml"), file)?;
    let mut command = Command::new(program);
    let log = dir.join("start.log");
    command.arg("--config-file=etcd.yml").env_clear();
    workspace::log_to(command.current_dir(dir).stdin(Stdio::null()), &log)?;
    let mut process = Process::start(&mut command)?;
    let serves = eventually(DEADLINE, || {
        let serves = workspace::read(&log)?.contains("serving client traffic securely");
        ensure!(
            serves || !process.is_running(),
            "{} neither serves nor ends",
            program.display()
        );
        Ok(serves)
    })?;
    let mut admitted = Vec::new();
    for caller in CALLERS.into_iter().filter(|_| serves) {
        let file = |kind| (!caller.is_empty()).then(|| dir.join(format!("../{caller}.{kind}")));
        let settings = TlsSettings {
            cert_file: file("crt"),
            key_file: file("key"),
            trusted_ca_file: Some(dir.join("../ca.crt")),
            ..TlsSettings::default()
        };
        let tls = Tls::load(settings, &SharedRecorder::default())?;
        let client = Client::over(Arc::new(TlsConnector::new(tls)), DEADLINE);
        // Only the peer port compares the address with the certificate.
        let ports = ["clients", "peers"]
            .into_iter()
            .zip(ports)
            .skip(usize::from(caller == "far"));
        for (name, port) in ports {
            let url = format!("https://127.0.0.1:{port}/version");
            if block_on(client.get(&url, HeaderMap::new(), DEADLINE, 64 << 10)).is_ok() {
                admitted.push(format!("`{caller}` at the port for {name}"));
            }
        }
    }
    drop(process);
    let log = workspace::read(&log)?;
    workspace::remove_dir(dir)?;
    Ok((serves.then_some(admitted), log))
}
