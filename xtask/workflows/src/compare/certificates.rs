//! `cargo xtask compare certificates`: which certificates Go's programs accept, and which ours.
//!
//! Two servers of each kind run with TLS on all ports. One pair has usual certificates; the files of the other pair hold
//! one form after the other. Go's clients and ours then connect to both, with usual certificates and with the form.
//! Every answer must be the one in the table of forms, which a test in `transport-http` checks without Go. Finally, the revocation
//! list of the running servers is replaced with one form after the other.

#[path = "../../../../transport-http/tests/transport/tls/forms/mod.rs"]
mod forms;

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use http::HeaderMap;
use tokio::{process::Command, time::sleep};
use transport_core::{ClusterId, MemberId};
use transport_http::{
    SharedRecorder,
    client::Client,
    tls::{Tls, TlsConnector, TlsSettings},
};

use self::forms::{
    Form, REVOKED,
    lists::{self, List},
};
use crate::{
    certificates::{Authority, Certificates},
    client::block_on,
    cluster::Cluster,
    go_etcd::{self, GoEtcd},
    interop::transport::go_peer::GoPeer,
    workspace::{self, write},
};

/// Longest time until our server notices changed files. It checks them at most once a second.
const UNSEEN_MAX: Duration = Duration::from_secs(1);
/// Timeout of `etcdctl`, which tries again after a refusal. If an expected answer does not come in the short time, the
/// long one decides.
const ETCDCTL: [&str; 2] = ["1s", "15s"];
/// Timeout of our client.
const DEADLINE: Duration = Duration::from_secs(15);

/// Runs the comparison.
pub fn compare(server: &Path, go: &GoEtcd) -> Result<()> {
    let peer = go_etcd::build_peer("rafthttp")?;
    let dir = crate::tempdir()?;
    let forms = forms::all();
    println!(
        "== {} certificates at Go {} and at ours",
        forms.len(),
        go.version
    );
    let mut stage = Stage::new(dir.path(), go, &peer, server, &forms)?;
    let mut differences = Vec::new();
    for form in &forms {
        // While our server reads changed files, other handshakes still get the previous form. A real difference stays.
        if let Some(first) = block_on(stage.show(form))?.first() {
            println!("once more, after: {first}");
            differences.extend(block_on(stage.show(form))?);
        }
    }
    for list in lists::all() {
        differences.extend(block_on(stage.revoke(&list))?);
    }
    if differences.is_empty() {
        println!("all answers are equal");
        return Ok(());
    }
    bail!(
        "{} answers differ:\n{}",
        differences.len(),
        differences.join("\n")
    )
}

/// A server of Go and one of ours with the same files.
struct Pair {
    files: Certificates,
    go: Cluster,
    ours: Cluster,
    /// Go's client of peer ports.
    peer: GoPeer,
}

impl Pair {
    fn new(
        files: Certificates,
        revoked: &Path,
        go: &GoEtcd,
        peer: &Path,
        server: &Path,
    ) -> Result<Pair> {
        let start = |program: &Path| -> Result<Cluster> {
            let mut cluster = Cluster::new(&[program], &[])?;
            cluster.secure_clients(&files.certificate, &files.key)?;
            let member = &mut cluster.members[0];
            files.give_to(member);
            member.extra.extend([
                format!("--trusted-ca-file={}", files.authority.display()),
                format!("--client-crl-file={}", revoked.display()),
                format!("--peer-crl-file={}", revoked.display()),
            ]);
            cluster.start_all()?;
            Ok(cluster)
        };
        let dir = files.certificate.parent().unwrap_or(Path::new("."));
        let id = MemberId(1);
        let cluster = ClusterId(1);
        Ok(Pair {
            go: start(&go.etcd)?,
            ours: start(server)?,
            peer: GoPeer::start(peer, id, cluster, dir, Some(&files))?,
            files,
        })
    }
}

struct Stage {
    etcdctl: PathBuf,
    usual: Pair,
    shown: Pair,
    /// The revocation list of all servers.
    crl_file: PathBuf,
    /// A client with the serial number [`REVOKED`].
    revoked: Certificates,
}

impl Stage {
    fn new(dir: &Path, go: &GoEtcd, peer: &Path, server: &Path, forms: &[Form]) -> Result<Stage> {
        let folder = |name| {
            let path = dir.join(name);
            workspace::create_dir(&path).map(|()| path)
        };
        let authority = Authority::new(&folder("usual")?)?;
        let crl_file = dir.join("revoked.crl");
        write(&crl_file, authority.revoke(&[REVOKED]))?;
        let usual = authority.issue("usual")?;
        let shown = Certificates {
            certificate: folder("shown")?.join("shown.pem"),
            key: dir.join("shown/key.pem"),
            authority: usual.authority.clone(),
        };
        authority.renew(&shown)?;
        // All servers and clients trust all authorities.
        let own = fs::read_to_string(&usual.authority)?;
        let others: String = forms.iter().map(|form| &form.trusted[..]).collect();
        write(&usual.authority, own + &others)?;
        Ok(Stage {
            etcdctl: go.etcdctl.clone(),
            usual: Pair::new(usual, &crl_file, go, peer, server)?,
            shown: Pair::new(shown, &crl_file, go, peer, server)?,
            crl_file,
            revoked: authority.issue_with_serial("revoked", REVOKED)?,
        })
    }

    /// Replaces the revocation list, and returns the answers that differ from the expected ones.
    async fn revoke(&self, list: &List) -> Result<Vec<String>> {
        match &list.file {
            Some(file) => write(&self.crl_file, file)?,
            None => fs::remove_file(&self.crl_file)?,
        }
        sleep(2 * UNSEEN_MAX).await;
        let mut differences = Vec::new();
        for (server, cluster) in [("etcd", &self.usual.go), ("node-bin", &self.usual.ours)] {
            let member = &cluster.members[0];
            let urls = [
                member.secure_url.clone().unwrap_or_default(),
                member.peer_url.clone(),
            ];
            for (client, files, expected) in [
                ("a valid", &self.usual.files, list.admits_others),
                ("a revoked", &self.revoked, list.admits_revoked),
            ] {
                for url in &urls {
                    if reaches(files, &format!("{url}/version")).await? != expected {
                        differences.push(format!(
                            "a CRL {}: {client} client of {server} at {url}: accepted is {}",
                            list.name, !expected
                        ));
                    }
                }
            }
        }
        println!("a CRL {}", list.name);
        Ok(differences)
    }

    /// Returns the answers that differ from the form's.
    async fn show(&mut self, form: &Form) -> Result<Vec<String>> {
        write(&self.shown.files.certificate, &form.chain)?;
        write(&self.shown.files.key, &form.key)?;
        sleep(UNSEEN_MAX).await;
        let usual = &mut self.usual;
        let shown = &mut self.shown;
        // One of both sides has the form: first the client, then the server.
        let (by_client, by_server) = tokio::join!(
            connect(
                &self.etcdctl,
                (&shown.files, &mut shown.peer),
                (&usual.go, &usual.ours),
                (form.from_client, form.from_member),
            ),
            connect(
                &self.etcdctl,
                (&usual.files, &mut usual.peer),
                (&shown.go, &shown.ours),
                (form.from_server, form.from_server),
            ),
        );
        let named =
            |shower| move |answer| format!("{}, shown by the {shower}: {answer}", form.name);
        let differences = by_client.into_iter().map(named("client"));
        let differences = differences
            .chain(by_server.into_iter().map(named("server")))
            .collect();
        println!("{}", form.name);
        Ok(differences)
    }
}

/// Connects each kind of client to the servers of Go and of ours. `expected` are the answers at client ports and at peer
/// ports. Returns the other ones.
async fn connect(
    program: &Path,
    (files, peer): (&Certificates, &mut GoPeer),
    (go, ours): (&Cluster, &Cluster),
    (at_client_port, at_peer_port): (bool, bool),
) -> Vec<String> {
    let client_url = |cluster: &Cluster| cluster.members[0].secure_url.clone().unwrap_or_default();
    let peer_url = |cluster: &Cluster| format!("{}/version", cluster.members[0].peer_url);
    let mut differences = Vec::new();
    let mut check = |connection: String, expected, accepted: Result<bool>| {
        let accepted = accepted.map_err(|error| format!("{error:#}"));
        if accepted != Ok(expected) {
            differences.push(format!("{connection}: accepted is {accepted:?}"));
        }
    };
    for (whose, server) in [("Go's", go), ("our", ours)] {
        let accepted = etcdctl(program, files, client_url(server), at_client_port).await;
        check(
            format!("etcdctl to {whose} client port"),
            at_client_port,
            accepted,
        );
        let accepted = peer.reaches(&peer_url(server));
        check(
            format!("Go's member to {whose} peer port"),
            at_peer_port,
            accepted,
        );
    }
    let accepted = reaches(files, &client_url(go)).await;
    check(
        "our member to Go's client port".into(),
        at_client_port,
        accepted,
    );
    let accepted = reaches(files, &peer_url(go)).await;
    check(
        "our member to Go's peer port".into(),
        at_peer_port,
        accepted,
    );
    differences
}

/// Whether Go's client with these files gets an answer.
async fn etcdctl(
    program: &Path,
    files: &Certificates,
    url: String,
    expected: bool,
) -> Result<bool> {
    for timeout in ETCDCTL {
        let mut command = Command::new(program);
        command
            .arg(format!("--endpoints={url}"))
            .arg(format!("--cacert={}", files.authority.display()))
            .arg(format!("--cert={}", files.certificate.display()))
            .arg(format!("--key={}", files.key.display()))
            .arg(format!("--command-timeout={timeout}"))
            .args(["get", "a"]);
        let output = command.output().await;
        let output = output.context("cannot run etcdctl")?;
        if output.status.success() || !expected {
            return Ok(output.status.success());
        }
    }
    Ok(false)
}

/// Whether our client with these files gets an answer.
async fn reaches(files: &Certificates, url: &str) -> Result<bool> {
    let settings = TlsSettings {
        client_cert_auth: false,
        ..files.settings()
    };
    let Ok(tls) = Tls::load(settings, &SharedRecorder::default()) else {
        return Ok(false);
    };
    let client = Client::over(Arc::new(TlsConnector::new(tls)), DEADLINE);
    let answer = client.get(url, HeaderMap::new(), DEADLINE, 64 << 10).await;
    Ok(answer.is_ok())
}
