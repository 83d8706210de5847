//! A mixed cluster whose members and clients connect through Unix sockets.

use std::{path::Path, process::Command};

use anyhow::{Result, bail};

use super::{
    FLAGS, GO,
    members::{leaders, snapshots},
    mixed_cluster,
};
use crate::{etcdctl::Etcdctl, go_etcd::GoEtcd, workspace};

/// Members find each other by sockets in their working directory. Go's client and `curl` use a socket elsewhere, of a
/// member of ours and of Go's.
pub fn sockets(server: &Path, go: &GoEtcd) -> Result<()> {
    let dir = crate::tempdir()?;
    let mut cluster = mixed_cluster(server, go, FLAGS)?;
    let socket = |name: &str| dir.path().join(name).display().to_string();
    for member in &mut cluster.members {
        member.peer_url = member
            .peer_url
            .replace("http://127.0.0.1", "unix://localhost");
        let url = &member.client_url;
        let socket = socket(&member.name);
        let listen = format!("--listen-client-urls={url},unix://{socket}");
        member.extra.push(listen);
    }
    cluster.run(|cluster| {
        leaders(cluster)?;
        snapshots(cluster)?;
        for at in [0, GO] {
            let socket = socket(&cluster.members[at].name);
            let mut etcdctl = Etcdctl::new(&go.etcdctl, vec![format!("unix://{socket}")]);
            etcdctl.expect("put through a-socket", "OK")?;
            etcdctl.expect("get through", "through\na-socket")?;
            let listed = etcdctl.call("member list", "")?;
            for member in &cluster.members {
                if !listed.contains(&member.peer_url) {
                    bail!("{} is missing in {listed}", member.peer_url);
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
        match Path::new(&socket("n0")).exists() {
            true => bail!("the socket of a stopped member is still there"),
            false => Ok(()),
        }
    })
}
