//! Mixed clusters whose members reach each other only through an HTTP proxy.

use std::{fmt::Write, path::Path, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};

use super::{ETCD_INDEX, members::check_writes_under_each_leader, mixed_cluster};
use crate::{
    cluster::{Cluster, free_ports},
    go_etcd::GoEtcd,
    process::{Process, eventually},
    steps::{check_members_consistent, move_leader, put_many},
    workspace,
};

const FLAGS: &[&str] = &["--snapshot-count=50", "--snapshot-catchup-entries=10"];
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

/// For each member, the proxy's address and the member's real address.
type Routes = [(String, String)];
/// Writes the proxy's configuration to a directory, with or without keep-alive, and returns the command that starts it.
type Proxy = fn(&Path, &Routes, bool) -> Result<Command>;

/// Both node-bin and etcd lead, and send snapshots through the proxy.
pub fn proxies(server: &Path, etcd: &GoEtcd) -> Result<()> {
    for (name, proxy) in [("nginx", nginx as Proxy), ("haproxy", haproxy)] {
        if !workspace::is_installed(name) {
            workspace::skip(format!(
                "{name} is not in PATH (Debian: {name}, in /usr/sbin)"
            ))?;
            continue;
        }
        for keep_alive in [true, false] {
            let title = format!(
                "{name} {} keep-alive",
                if keep_alive { "with" } else { "without" }
            );
            println!("-- {title}");
            let mut cluster = mixed_cluster(server, etcd, FLAGS)?;
            let dir = crate::tempdir()?;
            let routes = advertise_proxy(&mut cluster)?;
            let _proxy = Process::start(&mut proxy(dir.path(), &routes, keep_alive)?)?;
            cluster.run(check_leaders_and_snapshots).context(title)?;
        }
    }
    Ok(())
}

fn advertise_proxy(cluster: &mut Cluster) -> Result<Vec<(String, String)>> {
    let ports = free_ports(cluster.members.len())?;
    let mut routes = Vec::new();
    for (member, port) in cluster.members.iter_mut().zip(ports) {
        let proxy_address = format!("127.0.0.1:{port}");
        let listen_url = std::mem::replace(&mut member.peer_url, format!("http://{proxy_address}"));
        member
            .extra_flags
            .push(format!("--listen-peer-urls={listen_url}"));
        routes.push((proxy_address, listen_url.replace("http://", "")));
    }
    Ok(routes)
}

fn check_leaders_and_snapshots(cluster: &mut Cluster) -> Result<()> {
    check_writes_under_each_leader(cluster)?;
    for (leader, follower) in [(0, 1), (0, ETCD_INDEX), (ETCD_INDEX, 1)] {
        move_leader(cluster, leader)?;
        cluster.members[follower].terminate()?;
        for round in 0..4 {
            put_many(
                &cluster.members[leader].client_url,
                &format!("{leader}{follower}{round}"),
                100,
            )?;
            // A snapshot waits for a commit of the database.
            std::thread::sleep(Duration::from_millis(500));
        }
        cluster.start(follower)?;
        cluster.wait_healthy()?;
        eventually(SNAPSHOT_TIMEOUT, || {
            let received =
                cluster.members[follower].metric("etcd_network_snapshot_receive_success");
            ensure!(received >= Some(1.0), "member {follower} got no snapshot");
            Ok(())
        })?;
        check_members_consistent(cluster)?;
    }
    Ok(())
}

fn nginx(dir: &Path, routes: &Routes, keep_alive: bool) -> Result<Command> {
    let mut http = String::from("access_log off; client_max_body_size 0; proxy_buffering off;");
    for temp_dir in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"] {
        write!(http, "{temp_dir}_temp_path {temp_dir};")?;
    }
    http += if keep_alive {
        "proxy_http_version 1.1; proxy_set_header Connection '';"
    } else {
        "keepalive_timeout 0;"
    };
    for (index, (proxy_address, member)) in routes.iter().enumerate() {
        write!(
            http,
            "upstream m{index} {{ server {member}; keepalive 4; }}
            server {{ listen {proxy_address}; location / {{ proxy_pass http://m{index}; }} }}"
        )?;
    }
    let config = format!("daemon off; master_process off; pid pid; events {{}} http {{ {http} }}");
    workspace::write(&dir.join("nginx.conf"), config)?;
    let mut command = workspace::command("nginx -e nginx.log -c nginx.conf -p");
    command.arg(dir);
    Ok(command)
}

fn haproxy(dir: &Path, routes: &Routes, keep_alive: bool) -> Result<Command> {
    let option = if keep_alive {
        "http-keep-alive"
    } else {
        "httpclose"
    };
    let mut config = format!(
        "global\n maxconn 200\ndefaults\n mode http\n option http-no-delay\n option {option}
        timeout connect 5s\n timeout client 50s\n timeout server 50s\n"
    );
    for (index, (proxy_address, member)) in routes.iter().enumerate() {
        writeln!(
            config,
            "listen m{index}\n bind {proxy_address}\n server member {member}"
        )?;
    }
    workspace::write(&dir.join("haproxy.cfg"), config)?;
    let mut command = workspace::command("haproxy -db -f haproxy.cfg");
    command.current_dir(dir);
    Ok(command)
}
