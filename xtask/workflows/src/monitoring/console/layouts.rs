//! The page with 1, 5 and 7 members that have the names of real hosts.

use std::{net::Ipv4Addr, path::Path, time::Duration};

use anyhow::{Context, Result};
use xtask::traffic::Traffic;

use crate::{
    bench::{Shape, Wires},
    certificates::Certificates,
    cluster::{Cluster, free_ports},
    monitoring::browser::Browser,
    workspace,
};

/// Twice the limit of a slow link.
const FAR: Shape = Shape {
    bytes_per_second: 1e8,
    round_trip: Duration::from_millis(100),
};

/// A name of 45 characters.
fn name(at: usize) -> String {
    format!("etcd-control-plane-{at}.eu-central-1.example.com")
}

fn cluster(server: &Path, size: usize) -> Result<Cluster> {
    let mut cluster = Cluster::new(&vec![server; size], &[])?;
    for (at, member) in cluster.members.iter_mut().enumerate() {
        member.name = name(at);
    }
    Ok(cluster)
}

pub fn alone(server: &Path, browser: &Browser) -> Result<()> {
    cluster(server, 1)?.run(|cluster| {
        let urls = cluster.endpoints();
        let _traffic = Traffic::start(&urls);
        let expected = [["#summary", "1 of 1 up"], ["#summary", &name(0)]];
        browser.check("alone", &urls[0], "", &expected)
    })
}

/// Five members, of which one is far from the others.
pub fn slow_links(server: &Path, browser: &Browser) -> Result<()> {
    let mut cluster = cluster(server, 5)?;
    let mut wires = Wires::default();
    let port = free_ports(1)?[0];
    let far = &mut cluster.members[4];
    let relay = wires.add((Ipv4Addr::LOCALHOST, port).into());
    let relay = relay.context("cannot open a relay")?;
    far.peer_url = format!("http://{relay}");
    far.extra
        .push(format!("--listen-peer-urls=http://127.0.0.1:{port}"));
    wires.set(Some(FAR));
    cluster.run(|cluster| {
        let urls = cluster.endpoints();
        let _traffic = Traffic::start(&urls[..2]);
        let link = format!("{} to {}: ▲ slow", name(0), name(4));
        let expected = [[".matrix", &link], [".tile.warning", "slow"]];
        browser.check("slow-links", &urls[0], "", &expected)
    })
}

/// Seven members whose clients need a certificate, and of which one is down. The browser is at the plain metrics URL.
pub fn kubeadm(server: &Path, browser: &Browser) -> Result<()> {
    let files = Certificates::new(&workspace::folder("monitoring/kubeadm")?)?;
    let [certificate, key, authority] =
        [&files.certificate, &files.key, &files.authority].map(|path| path.display());
    let mut cluster = cluster(server, 7)?;
    let ports = free_ports(cluster.members.len())?;
    for (member, port) in cluster.members.iter_mut().zip(&ports) {
        files.give_to(member);
        member.extra.extend([
            format!("--listen-metrics-urls={}", member.client_url),
            format!("--listen-client-urls=https://127.0.0.1:{port}"),
            format!("--advertise-client-urls=https://127.0.0.1:{port}"),
            format!("--cert-file={certificate}"),
            format!("--key-file={key}"),
            format!("--trusted-ca-file={authority}"),
            "--client-cert-auth".into(),
        ]);
    }
    cluster.run(|cluster| {
        cluster.members[5].kill();
        let mut etcdctl = workspace::program(server);
        etcdctl.args("etcdctl member list --consistency=s --command-timeout=60s".split(' '));
        let list = workspace::output_of(etcdctl.args([
            format!("--endpoints=https://127.0.0.1:{}", ports[0]),
            format!("--cert={certificate}"),
            format!("--key={key}"),
            format!("--cacert={authority}"),
        ]))?;
        let down = format!("{} does not respond", name(5));
        let expected = [["#findings", &down], ["#summary", "6 of 7 up"]];
        browser.check("kubeadm", &cluster.members[0].client_url, &list, &expected)
    })
}
