//! `cargo xtask up`: starts three members on loopback, and tries a put, a get and a watch on each.
//!
//! It builds only the server, without optimisation unless `--release` is given. With `--check` it also runs the
//! commands that it prints, checks the peer streams and a clean exit on SIGTERM, and then exits. With `--load` it runs
//! clients, so that the console has something to show. With `--backup` the first member writes a continuous backup to a
//! directory.
//!
//! If `curl` is installed, it also prints two commands that show a member's peer stream: a peer port accepts any
//! request that has the right headers and the id of a known member. The first command stops a follower, which would
//! otherwise reconnect and take its stream back. The second opens the stream in its place. It prints the response
//! headers, and then a heartbeat every 1.7 s: `00 00 00 00 00 00 00 02 08 08` is a length followed by a message of type
//! 8. For an unknown member the port responds with 404 `error sender not found`.

use std::{
    net::{TcpListener, UdpSocket},
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use signal_hook::{
    consts::{SIGINT, SIGTERM},
    iterator::Signals,
};
use xtask::{
    cli,
    cluster::{Cluster, Member},
    gateway::Gateway,
    http_client,
    process::eventually,
    scrape,
    traffic::Traffic,
    workspace,
};

const MEMBERS: usize = 3;
/// The client ports of etcd's own local cluster. Each peer port is the client port plus one.
const DEFAULT_CLIENT_PORTS: [u16; MEMBERS] = [2379, 22379, 32379];
/// How long to wait for the peer streams to attach once the members are healthy.
const STREAMS_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for the console to show rates.
const CONSOLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for the backup's first base snapshot.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(60);

/// A command that the user can paste into a shell, in any directory.
struct Hint {
    purpose: &'static str,
    line: String,
    /// A substring of its output, or `None` if it runs until Ctrl-C.
    expected_output: Option<&'static str>,
}

/// Runs the `up` command. The logs are retained on failure.
pub fn up(options: cli::Up) -> Result<()> {
    let is_check = options.check;
    let release = options.release;
    let has_load = options.load;
    let has_backup = options.backup;
    println!("building the server; the first time this takes some minutes");
    let server = workspace::build_server_with(if release { "release" } else { "dev" })?;
    let started = Instant::now();
    let mut cluster = Cluster::new(&[server.as_path(); MEMBERS], &[])?;
    let _port_lock = assign_default_ports(&mut cluster);
    let backup = has_backup
        .then(|| enable_backup(&mut cluster.members[0]))
        .transpose()?;
    cluster.run(|cluster| {
        println!(
            "{MEMBERS} members are healthy after {:.1} s",
            started.elapsed().as_secs_f64()
        );
        let urls = cluster.members.iter().map(|member| &member.client_url);
        let gateways: Vec<Gateway> = urls.map(|url| Gateway::new(url)).collect();
        put_and_get(&gateways)?;
        check_watches(&gateways)?;
        print_endpoints(cluster);
        let mut hints = client_hints(&server, cluster);
        if let Some(url) = &backup {
            hints.extend(backup_hints(&server, url, &cluster.members[0])?);
        }
        for Hint { purpose, line, .. } in &hints {
            println!("\n{purpose}:\n  {line}");
        }
        let traffic = has_load.then(|| Traffic::start(&cluster.endpoints()));
        if is_check {
            check_hints(&hints)?;
            check_streams(cluster)?;
            check_console(cluster, has_load)?;
            drop(traffic);
            return terminate(cluster);
        }
        if workspace::is_installed("curl") {
            print_stream_request(cluster)?;
        }
        let dir = cluster.members[0].log_path.with_file_name("");
        println!("\nTheir data and logs are in {}", dir.display());
        println!("Ctrl-C stops them, and deletes that folder.");
        let signals = Signals::new([SIGINT, SIGTERM]);
        let mut signals = signals.context("cannot wait for Ctrl-C")?;
        signals.forever().next();
        Ok(())
    })
}

/// Assigns etcd's default ports to the members. A member keeps its current port if the default one is in use. The
/// members bind later, so the returned socket stops a concurrent `up` from choosing the same ports in the meantime.
fn assign_default_ports(cluster: &mut Cluster) -> Option<UdpSocket> {
    let port_lock = UdpSocket::bind(("127.0.0.1", DEFAULT_CLIENT_PORTS[0])).ok();
    for (member, port) in cluster.members.iter_mut().zip(DEFAULT_CLIENT_PORTS) {
        for (url, port) in [
            (&mut member.client_url, port),
            (&mut member.peer_url, port + 1),
        ] {
            if port_lock.is_some() && TcpListener::bind(("127.0.0.1", port)).is_ok() {
                *url = format!("http://127.0.0.1:{port}")
            } else {
                println!("port {port} is taken, so {} uses {url}", member.name)
            }
        }
    }
    port_lock
}

/// Configures a member to back up to a directory next to its data directory. Returns the backup URL.
fn enable_backup(member: &mut Member) -> Result<String> {
    let dir = member.data_dir.with_file_name("backup");
    workspace::create_dir(&dir)?;
    let url = format!("file://{}", dir.display());
    member.extra_flags.extend([
        format!("--backup-url={url}"),
        "--backup-recipient=none".into(),
    ]);
    Ok(url)
}

/// Waits until the backup has data, verifies it, and returns example commands for it.
fn backup_hints(server: &Path, url: &str, member: &Member) -> Result<[Hint; 2]> {
    eventually(BACKUP_TIMEOUT, || {
        let covered_timestamp = member.metric("node_bin_backup_covered_timestamp_seconds");
        ensure!(covered_timestamp > Some(0.0), "the backup covers nothing");
        Ok(())
    })?;
    let run = |args: &[&str]| {
        workspace::output_of(workspace::new_command(server).arg("backup").args(args))
    };
    let table = run(&["list", url])?;
    let row = table.lines().find(|row| row.contains(" to "));
    let history = row.and_then(|row| row.split_whitespace().nth(1));
    let history = history.with_context(|| format!("the backup has no base:\n{table}"))?;
    run(&["verify", url, history])?;
    println!(
        "\n{} sends a backup every 5 s, in plain text; it is deleted with the cluster\n{}",
        member.name,
        table.trim_end(),
    );
    let server = shell_quote(server.display());
    let url = shell_quote(url);
    let file = shell_quote(member.data_dir.with_file_name("out.db").display());
    Ok([
        Hint {
            purpose: "See who has changed what",
            line: format!("{server} backup log {url} {history}"),
            expected_output: Some(""),
        },
        Hint {
            purpose: "Export the last state; for an earlier one, name a new file and `--before INDEX`",
            line: format!("{server} backup export {url} {history} {file} --end"),
            expected_output: Some("out.db"),
        },
    ])
}

/// Puts a key through each member and reads it from all members.
fn put_and_get(gateways: &[Gateway]) -> Result<()> {
    for (writer, gateway) in gateways.iter().enumerate() {
        let key = format!("up/{writer}");
        let value = format!("put via member {writer}");
        gateway.put(&key, &value)?;
        for (reader, gateway) in gateways.iter().enumerate() {
            let read_value = gateway.get(&key)?;
            ensure!(
                read_value.as_ref() == Some(&value),
                "{key}, {value}, reads {read_value:?} via member {reader}"
            );
        }
    }
    println!("all members return the keys that were put at each of them");
    Ok(())
}

/// Opens a watch on each member. It must report the earlier puts, and a new put made through the next member.
fn check_watches(gateways: &[Gateway]) -> Result<()> {
    for (index, gateway) in gateways.iter().enumerate() {
        let value = format!("seen via member {index}");
        let mut watch = gateway.watch("up/", "up0", 1)?;
        let put_revision = gateways[(index + 1) % gateways.len()].put("up/watched", &value)?;
        let mut events = Vec::new();
        while events.last() != Some(&(put_revision, value.clone())) {
            events.extend(watch.next_puts()?);
        }
        if events.len() != gateways.len() + index + 1 || !events.is_sorted() {
            bail!("a watch via member {index} saw {events:?}");
        }
    }
    println!("a watch at each member reports earlier puts and new ones at another member");
    Ok(())
}

fn print_endpoints(cluster: &Cluster) {
    println!();
    for Member {
        name,
        client_url,
        peer_url,
        ..
    } in &cluster.members
    {
        println!("{name}  client {client_url}  peer {peer_url}  metrics {client_url}/metrics");
    }
    println!("\nopen: {}/console", cluster.members[0].client_url);
}

/// Returns example client commands. The server binary also acts as `etcdctl`.
fn client_hints(server: &Path, cluster: &Cluster) -> Vec<Hint> {
    let server = shell_quote(server.display());
    let endpoints = cluster.endpoints();
    let etcdctl = |purpose, member: usize, args, expected_output| Hint {
        purpose,
        line: format!("{server} etcdctl --endpoints {} {args}", endpoints[member]),
        expected_output,
    };
    let mut hints = vec![
        etcdctl(
            "In another terminal, put a key at one member",
            0,
            "put greeting hello",
            Some("OK"),
        ),
        etcdctl("Read it at the second", 1, "get greeting", Some("hello")),
        etcdctl(
            "Watch it at the third, until Ctrl-C",
            2,
            "watch greeting --rev 1",
            None,
        ),
    ];
    hints.extend(workspace::is_installed("curl").then(|| Hint {
        purpose: "Put and read it as JSON",
        line: gateway_request(cluster),
        expected_output: Some(r#""value":"aGVsbG8=""#),
    }));
    hints
}

/// Quotes a shell argument if necessary.
fn shell_quote(arg: impl ToString) -> String {
    let arg = arg.to_string();
    shlex::try_quote(&arg).unwrap_or_default().into_owned()
}

/// Returns a shell command that puts `greeting` through one member's JSON gateway and reads it through another's.
fn gateway_request(cluster: &Cluster) -> String {
    let [put_url, get_url] =
        [0, 1].map(|member| format!("{}/v3/kv", cluster.members[member].client_url));
    format!(
        r#"curl -sw '\n' {put_url}/put -d '{{"key":"Z3JlZXRpbmc=","value":"aGVsbG8="}}' --next -sw '\n' {get_url}/range -d '{{"key":"Z3JlZXRpbmc="}}'"#
    )
}

fn check_hints(hints: &[Hint]) -> Result<()> {
    for Hint {
        line,
        expected_output,
        ..
    } in hints
    {
        let Some(expected) = expected_output else {
            continue;
        };
        let output = workspace::output_of(workspace::command("sh -c").arg(line))?;
        ensure!(output.contains(expected), "`{line}` has printed {output:?}");
    }
    println!("\nthe commands above work in a shell");
    Ok(())
}

/// Prints how to read the stream between two followers. The receiving one must be stopped first, because it would
/// reconnect and take its stream back.
fn print_stream_request(cluster: &mut Cluster) -> Result<()> {
    let leader = cluster.leader()?;
    let [sender, receiver] = [1, 2].map(|next| &cluster.members[(leader + next) % MEMBERS]);
    let sender_ids = Gateway::new(&sender.client_url).ids()?;
    let receiver_ids = Gateway::new(&receiver.client_url).ids()?;
    println!(
        "\nLook at a stream; end {} and read what {} tells it, until Ctrl-C:\n  kill {}\n  \
         curl -sNi {}/raft/stream/message/{:x} -H 'X-Etcd-Cluster-ID: {:x}' -H 'X-Raft-To: {:x}' \
         -H 'X-Server-Version: 3.6.0' -H 'X-Min-Cluster-Version: 3.0.0' | od -Ax -c",
        receiver.name,
        sender.name,
        receiver.process()?.child.id(),
        sender.peer_url,
        receiver_ids.member,
        sender_ids.cluster,
        sender_ids.member,
    );
    Ok(())
}

/// Checks that every member has both streams to every other member and has sent bytes on them.
fn check_streams(cluster: &Cluster) -> Result<()> {
    eventually(STREAMS_TIMEOUT, || {
        cluster.members.iter().try_for_each(check_member_streams)
    })?;
    println!("every member has both streams to every other member and has sent bytes");
    Ok(())
}

fn check_member_streams(
    Member {
        name, client_url, ..
    }: &Member,
) -> Result<()> {
    let scrape = http_client::get(&format!("{client_url}/metrics"))?;
    let sum = |metric| scrape::sum(&scrape, metric).unwrap_or_default();
    let attached_streams = sum("rafthttp_stream_attached");
    let expected = 2 * (MEMBERS - 1);
    ensure!(
        attached_streams == expected as f64,
        "{name} has {attached_streams} outgoing streams attached, not {expected}"
    );
    // Sent link heartbeats are attributed to their receiver, but received ones are not attributed to any member, so two
    // followers may show no bytes received from each other.
    let sent_samples = scrape::select(&scrape, "etcd_network_peer_sent_bytes_total");
    let peers_sent_to = sent_samples.filter(|sample| sample.value > 0.0).count();
    if peers_sent_to != MEMBERS - 1 {
        bail!("{name} has sent bytes to {peers_sent_to} other members");
    }
    if sum("etcd_network_peer_received_bytes_total") <= 0.0 {
        bail!("{name} has received no bytes");
    }
    Ok(())
}

/// Checks that the console has statistics for every member, and that they reflect the load.
fn check_console(cluster: &Cluster, has_load: bool) -> Result<()> {
    let url = format!("{}/console/data", cluster.members[0].client_url);
    eventually(CONSOLE_TIMEOUT, || {
        let text = http_client::get(&url)?;
        let data: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
        let is_shown = |index: usize| {
            let stats = &data["members"][index]["numbers"];
            stats.is_object() && (!has_load || stats["requests"].as_f64() > Some(1.0))
        };
        ensure!((0..MEMBERS).all(is_shown), "the console shows {text}");
        Ok(())
    })?;
    println!("the console shows every member");
    Ok(())
}

fn terminate(cluster: &mut Cluster) -> Result<()> {
    for member in &mut cluster.members {
        let status = member.terminate()?;
        if !status.success() {
            bail!(
                "{} exited with {status} after SIGTERM\n{}",
                member.name,
                member.log_tail()
            );
        }
    }
    println!("every member exited with 0 after SIGTERM");
    Ok(())
}
