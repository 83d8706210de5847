//! `cargo xtask compare certificates`: compares which certificates etcd and node-bin accept.
//!
//! Two servers of each kind run with TLS on all ports. One pair has ordinary certificates; the other pair's files are
//! overwritten with each certificate form under test in turn. The clients of etcd and node-bin then connect to both
//! pairs, with ordinary certificates and with the form under test. Every result must match the table of forms, which a
//! test in `transport-http` checks without etcd. Finally, the revocation list of the running servers is replaced with
//! each list under test in turn.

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
    CertificateCase, REVOKED,
    lists::{self, RevocationList},
};
use crate::{
    certificates::{Authority, Certificates},
    client::block_on,
    cluster::Cluster,
    go_etcd::{self, GoEtcd},
    interop::transport::etcd_peer::EtcdPeer,
    workspace::{self, write},
};

/// The maximum time until node-bin notices changed files. It checks them at most once a second.
const MAX_RELOAD_DELAY: Duration = Duration::from_secs(1);
/// The timeouts for `etcdctl`, which retries after a rejection. If an expected response does not arrive within the
/// short timeout, the long one is tried.
const ETCDCTL_TIMEOUTS: [&str; 2] = ["1s", "15s"];
/// The timeout of node-bin's client.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs the comparison.
pub fn compare(server: &Path, etcd: &GoEtcd) -> Result<()> {
    let peer = go_etcd::build_peer("rafthttp")?;
    let dir = crate::tempdir()?;
    let forms = forms::all();
    println!(
        "== {} certificates at Go {} and at ours",
        forms.len(),
        etcd.version
    );
    let mut fixture = Fixture::new(dir.path(), etcd, &peer, server, &forms)?;
    let mut differences = Vec::new();
    for form in &forms {
        // While node-bin reloads changed files, other handshakes still get the previous form, so retry. A real
        // difference persists.
        if let Some(first) = block_on(fixture.check_form(form))?.first() {
            println!("once more, after: {first}");
            differences.extend(block_on(fixture.check_form(form))?);
        }
    }
    for list in lists::all() {
        differences.extend(block_on(fixture.check_crl(&list))?);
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

/// An etcd server and a node-bin server that use the same certificate files.
struct ServerPair {
    certs: Certificates,
    etcd: Cluster,
    node_bin: Cluster,
    /// etcd's rafthttp client, for connecting to peer ports.
    peer: EtcdPeer,
}

impl ServerPair {
    fn new(
        certs: Certificates,
        crl_file: &Path,
        etcd: &GoEtcd,
        peer: &Path,
        server: &Path,
    ) -> Result<ServerPair> {
        let start = |binary: &Path| -> Result<Cluster> {
            let mut cluster = Cluster::new(&[binary], &[])?;
            cluster.enable_client_tls(&certs.certificate, &certs.key)?;
            let member = &mut cluster.members[0];
            certs.enable_peer_tls(member);
            member.extra_flags.extend([
                format!("--trusted-ca-file={}", certs.ca_cert.display()),
                format!("--client-crl-file={}", crl_file.display()),
                format!("--peer-crl-file={}", crl_file.display()),
            ]);
            cluster.start_all()?;
            Ok(cluster)
        };
        let dir = certs.certificate.parent().unwrap_or(Path::new("."));
        let id = MemberId(1);
        let cluster = ClusterId(1);
        Ok(ServerPair {
            etcd: start(&etcd.etcd)?,
            node_bin: start(server)?,
            peer: EtcdPeer::start(peer, id, cluster, dir, Some(&certs))?,
            certs,
        })
    }
}

struct Fixture {
    etcdctl: PathBuf,
    ordinary: ServerPair,
    under_test: ServerPair,
    /// The revocation list of all servers.
    crl_file: PathBuf,
    /// A client with the serial number [`REVOKED`].
    revoked: Certificates,
}

impl Fixture {
    fn new(
        dir: &Path,
        etcd: &GoEtcd,
        peer: &Path,
        server: &Path,
        forms: &[CertificateCase],
    ) -> Result<Fixture> {
        let create_subdir = |name| {
            let path = dir.join(name);
            workspace::create_dir(&path).map(|()| path)
        };
        let authority = Authority::new(&create_subdir("usual")?)?;
        let crl_file = dir.join("revoked.crl");
        write(&crl_file, authority.revocation_list(&[REVOKED]))?;
        let ordinary = authority.issue("usual")?;
        let under_test = Certificates {
            certificate: create_subdir("shown")?.join("shown.pem"),
            key: dir.join("shown/key.pem"),
            ca_cert: ordinary.ca_cert.clone(),
        };
        authority.renew(&under_test)?;
        // All servers and clients trust all authorities.
        let ordinary_ca = fs::read_to_string(&ordinary.ca_cert)?;
        let form_cas: String = forms.iter().map(|form| &form.trusted[..]).collect();
        write(&ordinary.ca_cert, ordinary_ca + &form_cas)?;
        Ok(Fixture {
            etcdctl: etcd.etcdctl.clone(),
            ordinary: ServerPair::new(ordinary, &crl_file, etcd, peer, server)?,
            under_test: ServerPair::new(under_test, &crl_file, etcd, peer, server)?,
            crl_file,
            revoked: authority.issue_with_serial("revoked", REVOKED)?,
        })
    }

    /// Replaces the revocation list, and returns the results that differ from the expected ones.
    async fn check_crl(&self, list: &RevocationList) -> Result<Vec<String>> {
        match &list.file {
            Some(file) => write(&self.crl_file, file)?,
            None => fs::remove_file(&self.crl_file)?,
        }
        sleep(2 * MAX_RELOAD_DELAY).await;
        let mut differences = Vec::new();
        for (server, cluster) in [
            ("etcd", &self.ordinary.etcd),
            ("node-bin", &self.ordinary.node_bin),
        ] {
            let member = &cluster.members[0];
            let urls = [
                member.secure_url.clone().unwrap_or_default(),
                member.peer_url.clone(),
            ];
            for (client, certs, expected) in [
                ("a valid", &self.ordinary.certs, list.admits_others),
                ("a revoked", &self.revoked, list.admits_revoked),
            ] {
                for url in &urls {
                    if node_bin_connects(certs, &format!("{url}/version")).await? != expected {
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

    /// Presents a certificate form, and returns the results that differ from the expected ones.
    async fn check_form(&mut self, form: &CertificateCase) -> Result<Vec<String>> {
        write(&self.under_test.certs.certificate, &form.chain)?;
        write(&self.under_test.certs.key, &form.key)?;
        sleep(MAX_RELOAD_DELAY).await;
        let ordinary = &mut self.ordinary;
        let under_test = &mut self.under_test;
        // One side presents the form: the client in the first connection, and the server in the second.
        let (client_differences, server_differences) = tokio::join!(
            check_connections(
                &self.etcdctl,
                &under_test.certs,
                &mut under_test.peer,
                &ordinary.etcd,
                &ordinary.node_bin,
                form.accepted_from_client,
                form.accepted_from_member,
            ),
            check_connections(
                &self.etcdctl,
                &ordinary.certs,
                &mut ordinary.peer,
                &under_test.etcd,
                &under_test.node_bin,
                form.accepted_from_server,
                form.accepted_from_server,
            ),
        );
        let label_with = |presenter| {
            move |difference| format!("{}, shown by the {presenter}: {difference}", form.name)
        };
        let differences = client_differences.into_iter().map(label_with("client"));
        let differences = differences
            .chain(server_differences.into_iter().map(label_with("server")))
            .collect();
        println!("{}", form.name);
        Ok(differences)
    }
}

/// Connects each kind of client to etcd and to node-bin, expecting the given results at the client ports and at the
/// peer ports. Returns the mismatches.
async fn check_connections(
    binary: &Path,
    certs: &Certificates,
    peer: &mut EtcdPeer,
    etcd: &Cluster,
    node_bin: &Cluster,
    expected_at_client_port: bool,
    expected_at_peer_port: bool,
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
    for (owner, server) in [("Go's", etcd), ("our", node_bin)] {
        let accepted =
            etcdctl_connects(binary, certs, client_url(server), expected_at_client_port).await;
        check(
            format!("etcdctl to {owner} client port"),
            expected_at_client_port,
            accepted,
        );
        let accepted = peer.can_reach(&peer_url(server));
        check(
            format!("Go's member to {owner} peer port"),
            expected_at_peer_port,
            accepted,
        );
    }
    let accepted = node_bin_connects(certs, &client_url(etcd)).await;
    check(
        "our member to Go's client port".into(),
        expected_at_client_port,
        accepted,
    );
    let accepted = node_bin_connects(certs, &peer_url(etcd)).await;
    check(
        "our member to Go's peer port".into(),
        expected_at_peer_port,
        accepted,
    );
    differences
}

/// Whether `etcdctl` gets a response when it uses these certificates.
async fn etcdctl_connects(
    binary: &Path,
    certs: &Certificates,
    url: String,
    expected: bool,
) -> Result<bool> {
    for timeout in ETCDCTL_TIMEOUTS {
        let mut command = Command::new(binary);
        command
            .arg(format!("--endpoints={url}"))
            .arg(format!("--cacert={}", certs.ca_cert.display()))
            .arg(format!("--cert={}", certs.certificate.display()))
            .arg(format!("--key={}", certs.key.display()))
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

/// Whether node-bin's client gets a response when it uses these certificates.
async fn node_bin_connects(certs: &Certificates, url: &str) -> Result<bool> {
    let settings = TlsSettings {
        client_cert_auth: false,
        ..certs.settings()
    };
    let Ok(tls) = Tls::load(settings, &SharedRecorder::default()) else {
        return Ok(false);
    };
    let client = Client::with_connector(Arc::new(TlsConnector::new(tls)), CLIENT_TIMEOUT);
    let response = client
        .get(url, HeaderMap::new(), CLIENT_TIMEOUT, 64 << 10)
        .await;
    Ok(response.is_ok())
}
