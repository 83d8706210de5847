//! A mixed cluster whose members and clients connect through Unix sockets.

use std::{path::Path, process::Command};

use anyhow::{Result, bail};

use super::{
    ETCD_INDEX, FLAGS,
    members::{check_snapshots_both_ways, check_writes_under_each_leader},
    mixed_cluster,
};
use crate::{etcdctl::Etcdctl, go_etcd::GoEtcd, workspace};

/// Members reach each other through sockets in their working directory. etcd's `etcdctl` and `curl` connect through
/// sockets in another directory, to a node-bin member and to the etcd member.
pub fn sockets(server: &Path, etcd: &GoEtcd) -> Result<()> {
    let dir = crate::tempdir()?;
    let mut cluster = mixed_cluster(server, etcd, FLAGS)?;
    let socket = |name: &str| dir.path().join(name).display().to_string();
    for member in &mut cluster.members {
        member.peer_url = member
            .peer_url
            .replace("http://127.0.0.1", "unix://localhost");
        let url = &member.client_url;
        let socket = socket(&member.name);
        let listen = format!("--listen-client-urls={url},unix://{socket}");
        member.extra_flags.push(listen);
    }
    cluster.run(|cluster| {
        check_writes_under_each_leader(cluster)?;
        check_snapshots_both_ways(cluster)?;
        for index in [0, ETCD_INDEX] {
            let socket = socket(&cluster.members[index].name);
            let mut etcdctl = Etcdctl::new(&etcd.etcdctl, vec![format!("unix://{socket}")]);
            etcdctl.expect("put through a-socket", "OK")?;
            etcdctl.expect("get through", "through\na-socket")?;
            let member_list = etcdctl.execute("member list", "")?;
            for member in &cluster.members {
                if !member_list.contains(&member.peer_url) {
                    bail!("{} is missing in {member_list}", member.peer_url);
                }
            }
            let mut curl = Command::new("curl");
            let curl = curl.args(["-sS", "--max-time", "20", "--unix-socket", &socket]);
            let version = workspace::output_of(curl.arg("http://x/version"))?;
            if !version.contains("etcdserver") {
                bail!("curl gets {version:?} from {socket}");
            }
        }
        println!("etcdctl and curl use the sockets of both servers");
        cluster.members[0].terminate()?;
        if Path::new(&socket("n0")).exists() {
            bail!("the socket of a stopped member is still there")
        } else {
            Ok(())
        }
    })
}
