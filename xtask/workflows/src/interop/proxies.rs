//! Mixed clusters whose members reach each other only through an HTTP proxy.

use std::{fmt::Write, path::Path, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};

use super::{GO, members::leaders, mixed_cluster};
use crate::{
    cluster::{Cluster, free_ports},
    go_etcd::GoEtcd,
    process::{Process, eventually},
    steps::{move_leader, put_many, same_everywhere},
    workspace,
};

const FLAGS: &[&str] = &["--snapshot-count=50", "--snapshot-catchup-entries=10"];
const DEADLINE: Duration = Duration::from_secs(60);

/// The address of the proxy for each member, and the member's own.
type Routes = [(String, String)];
/// Writes the settings to a folder, with keep-alive or without.
type Proxy = fn(&Path, &Routes, bool) -> Result<Command>;

/// Both kinds of members lead, and send snapshots to both kinds.
pub fn proxies(server: &Path, go: &GoEtcd) -> Result<()> {
    for (name, proxy) in [("nginx", nginx as Proxy), ("haproxy", haproxy)] {
        if !workspace::is_installed(name) {
            workspace::skip(format!(
                "{name} is not in PATH (Debian: {name}, in /usr/sbin)"
            ))?;
            continue;
        }
        for keeps_alive in [true, false] {
            let title = format!(
                "{name} {} keep-alive",
                if keeps_alive { "with" } else { "without" }
            );
            println!("-- {title}");
            let mut cluster = mixed_cluster(server, go, FLAGS)?;
            let dir = crate::tempdir()?;
            let routes = advertise_proxy(&mut cluster)?;
            let _proxy = Process::start(&mut proxy(dir.path(), &routes, keeps_alive)?)?;
            cluster.run(leaders_and_snapshots).context(title)?;
        }
    }
    Ok(())
}

fn advertise_proxy(cluster: &mut Cluster) -> Result<Vec<(String, String)>> {
    let ports = free_ports(cluster.members.len())?;
    let mut routes = Vec::new();
    for (member, port) in cluster.members.iter_mut().zip(ports) {
        let front = format!("127.0.0.1:{port}");
        let own = std::mem::replace(&mut member.peer_url, format!("http://{front}"));
        member.extra.push(format!("--listen-peer-urls={own}"));
        routes.push((front, own.replace("http://", "")));
    }
    Ok(routes)
}

fn leaders_and_snapshots(cluster: &mut Cluster) -> Result<()> {
    leaders(cluster)?;
    for (leader, follower) in [(0, 1), (0, GO), (GO, 1)] {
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
        eventually(DEADLINE, || {
            let received =
                cluster.members[follower].metric("etcd_network_snapshot_receive_success");
            ensure!(received >= Some(1.0), "member {follower} got no snapshot");
            Ok(())
        })?;
        same_everywhere(cluster)?;
    }
    Ok(())
}

fn nginx(dir: &Path, routes: &Routes, keeps_alive: bool) -> Result<Command> {
    let mut http = String::from("access_log off; client_max_body_size 0; proxy_buffering off;");
    for folder in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"] {
        write!(http, "{folder}_temp_path {folder};")?;
    }
    http += match keeps_alive {
        true => "proxy_http_version 1.1; proxy_set_header Connection '';",
        false => "keepalive_timeout 0;",
    };
    for (at, (front, member)) in routes.iter().enumerate() {
        write!(
            http,
            "upstream m{at} {{ server {member}; keepalive 4; }}
            server {{ listen {front}; location / {{ proxy_pass http://m{at}; }} }}"
        )?;
    }
    let text = format!("daemon off; master_process off; pid pid; events {{}} http {{ {http} }}");
    workspace::write(&dir.join("nginx.conf"), text)?;
    let mut command = workspace::command("nginx -e nginx.log -c nginx.conf -p");
    command.arg(dir);
    Ok(command)
}

fn haproxy(dir: &Path, routes: &Routes, keeps_alive: bool) -> Result<Command> {
    let option = if keeps_alive {
        "http-keep-alive"
    } else {
        "httpclose"
    };
    let mut text = format!(
        "global\n maxconn 200\ndefaults\n mode http\n option http-no-delay\n option {option}
        timeout connect 5s\n timeout client 50s\n timeout server 50s\n"
    );
    for (at, (front, member)) in routes.iter().enumerate() {
        writeln!(text, "listen m{at}\n bind {front}\n server member {member}")?;
    }
    workspace::write(&dir.join("haproxy.cfg"), text)?;
    let mut command = workspace::command("haproxy -db -f haproxy.cfg");
    command.current_dir(dir);
    Ok(command)
}
