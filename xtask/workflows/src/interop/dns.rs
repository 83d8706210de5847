//! Name resolution: a differential test of the built-in resolver against Go's, and a mixed cluster whose members find
//! each other in DNS.

mod cases;
mod differential;
mod servers;

use std::{
    env,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};

use self::servers::{NameServers, Server, resolv_conf};
use super::{FLAGS, mixed_cluster};
use crate::{
    go_etcd::{self, GoEtcd},
    steps::{check_members_consistent, put_many},
    workspace,
};

/// Set only inside the namespaces, to the paths of the two lookup tools.
const TOOL_ENV_VARS: [&str; 2] = ["INTEROP_DNS_BUILTIN", "INTEROP_DNS_GO"];
/// Sets up the namespaces and reruns the workflow in them. The addresses and routes exercise each rule of RFC 6724.
const SETUP_SCRIPT: &str = r#"
    ip link set lo up
    ip link add v0 type veth peer name v1
    for link in v0 v1; do ip link set $link addrgenmode none; ip link set $link up; done
    for address in 10.0.0.1/8 169.254.1.1/24; do ip address add $address dev v0; done
    for address in 2001:db8::1/32 2002::1/16 fd00::1/8 fec0::1/10 fe80::1/64; do ip address add $address dev v0 nodad; done
    for network in 2001::/32 3ffe::/16; do ip route add $network dev v0; done
    ip route add 198.51.100.0/24 dev v0 src 169.254.1.1
    ip route add 2001:db8:f::/48 dev v0 src fd00::1
    for file in resolv.conf hosts nsswitch.conf; do mount --bind "$0/$file" /etc/$file; done
    exec "$1" interop dns"#;
/// Number of puts in the new cluster.
const PUTS: usize = 100;

/// Resolvers read fixed paths and always use port 53, so the scenario reruns itself in network and mount namespaces.
pub fn dns(server: &Path, etcd: &GoEtcd) -> Result<()> {
    if let [Some(builtin), Some(oracle)] = TOOL_ENV_VARS.map(env::var_os) {
        let servers = NameServers::start()?;
        differential::compare(builtin.as_ref(), oracle.as_ref(), &servers)?;
        return form_cluster(server, etcd, &servers);
    }
    let tools = [build_lookup_tool()?, go_etcd::build_peer("resolver")?];
    let dir = crate::tempdir()?;
    let write = |name, text: &str| workspace::write(&dir.path().join(name), text);
    write(
        "resolv.conf",
        &resolv_conf(&[Server::Down, Server::Private, Server::Public]),
    )?;
    write("hosts", "192.0.2.9 localhost\n")?;
    write("nsswitch.conf", "hosts: dns files\n")?;
    let xtask_binary = env::current_exe().context("cannot run again")?;
    let mut unshare = workspace::command("unshare --net --mount --map-root-user sh -ec");
    unshare.arg(SETUP_SCRIPT).arg(dir.path()).arg(xtask_binary);
    workspace::run(unshare.envs(TOOL_ENV_VARS.into_iter().zip(tools)))
}

fn build_lookup_tool() -> Result<PathBuf> {
    let prebuilt = workspace::target().join("debug/examples/resolve");
    // Use the prebuilt tool only if the server is prebuilt too.
    if workspace::uses_test_builds() && env::var_os("XTASK_BUILT").is_some() && prebuilt.is_file() {
        return Ok(prebuilt);
    }
    let build = "build --package transport-http-net --features dns --example resolve";
    workspace::executable(&mut workspace::cargo(build), "resolve")
}

/// Two node-bin members and an etcd member form a cluster only if all read the same records and compute the same IDs.
/// The hosts file is stale, the first name server is down, and the third must never be queried.
fn form_cluster(server: &Path, etcd: &GoEtcd, servers: &NameServers) -> Result<()> {
    let mut cluster = mixed_cluster(server, etcd, FLAGS)?;
    for member in &mut cluster.members {
        // Use the same host name as the SRV records.
        member.peer_url = member.peer_url.replace("127.0.0.1", "localhost");
    }
    let ports = cluster.members.iter().filter_map(|member| {
        let (_, port) = member.peer_url.rsplit_once(':')?;
        port.parse().ok()
    });
    servers.publish_members(ports.collect());
    cluster.discovery_flags = vec!["--discovery-srv=cluster.test".into()];
    cluster.run(|cluster| {
        put_many(&cluster.members[0].client_url, "found", PUTS)?;
        check_members_consistent(cluster)
    })?;
    let mut leaked = servers.take_queries();
    leaked.retain(|query| query.server == Server::Public);
    ensure!(
        leaked.is_empty(),
        "the public name server was queried: {leaked:?}"
    );
    Ok(())
}
