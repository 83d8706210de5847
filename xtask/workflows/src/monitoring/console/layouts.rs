//! Tests the console with 1, 5 and 7 members that have realistic host names.

use std::{net::Ipv4Addr, path::Path, time::Duration};

use anyhow::{Context, Result};
use xtask::traffic::Traffic;

use crate::{
    bench::{LinkShape, ThrottledRelays},
    certificates::Certificates,
    cluster::{Cluster, free_ports},
    monitoring::browser::Browser,
    workspace,
};

/// Twice the threshold for a slow link.
const SLOW_LINK: LinkShape = LinkShape {
    bytes_per_second: 1e8,
    round_trip: Duration::from_millis(100),
};

/// A name of 45 characters.
fn member_name(index: usize) -> String {
    format!("etcd-control-plane-{index}.eu-central-1.example.com")
}

fn cluster(server: &Path, size: usize) -> Result<Cluster> {
    let mut cluster = Cluster::new(&vec![server; size], &[])?;
    for (index, member) in cluster.members.iter_mut().enumerate() {
        member.name = member_name(index);
    }
    Ok(cluster)
}

pub fn single_member(server: &Path, browser: &Browser) -> Result<()> {
    cluster(server, 1)?.run(|cluster| {
        let urls = cluster.endpoints();
        let _traffic = Traffic::start(&urls);
        let expected = [["#summary", "1 of 1 up"], ["#summary", &member_name(0)]];
        browser.check("alone", &urls[0], "", &expected)
    })
}

/// Five members, of which one is far from the others.
pub fn slow_links(server: &Path, browser: &Browser) -> Result<()> {
    let mut cluster = cluster(server, 5)?;
    let mut relays = ThrottledRelays::default();
    let port = free_ports(1)?[0];
    let distant_member = &mut cluster.members[4];
    let relay = relays.add((Ipv4Addr::LOCALHOST, port).into());
    let relay = relay.context("cannot open a relay")?;
    distant_member.peer_url = format!("http://{relay}");
    distant_member
        .extra_flags
        .push(format!("--listen-peer-urls=http://127.0.0.1:{port}"));
    relays.set_shape(Some(SLOW_LINK));
    cluster.run(|cluster| {
        let urls = cluster.endpoints();
        let _traffic = Traffic::start(&urls[..2]);
        let link = format!("{} to {}: ▲ slow", member_name(0), member_name(4));
        let expected = [[".matrix", &link], [".tile.warning", "slow"]];
        browser.check("slow-links", &urls[0], "", &expected)
    })
}

/// Seven members that require client certificates, one of which is down. The browser uses the plaintext metrics URL.
pub fn kubeadm(server: &Path, browser: &Browser) -> Result<()> {
    let files = Certificates::new(&workspace::target_subdir("monitoring/kubeadm")?)?;
    let [certificate, key, authority] =
        [&files.certificate, &files.key, &files.ca_cert].map(|path| path.display());
    let mut cluster = cluster(server, 7)?;
    let ports = free_ports(cluster.members.len())?;
    for (member, port) in cluster.members.iter_mut().zip(&ports) {
        files.enable_peer_tls(member);
        member.extra_flags.extend([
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
        let mut etcdctl = workspace::new_command(server);
        etcdctl.args("etcdctl member list --consistency=s --command-timeout=60s".split(' '));
        let list = workspace::output_of(etcdctl.args([
            format!("--endpoints=https://127.0.0.1:{}", ports[0]),
            format!("--cert={certificate}"),
            format!("--key={key}"),
            format!("--cacert={authority}"),
        ]))?;
        let down_finding = format!("{} does not respond", member_name(5));
        let expected = [["#findings", &down_finding], ["#summary", "6 of 7 up"]];
        browser.check("kubeadm", &cluster.members[0].client_url, &list, &expected)
    })
}
