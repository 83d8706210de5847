//! `monitoring console`, `screenshot` and `idle`: tests the console in a real browser, and measures its cost while it
//! is unused.

mod layouts;
mod reads;

use std::{path::Path, thread::sleep, time::Duration};

use anyhow::{Result, ensure};
use xtask::traffic::Traffic;

use super::browser::Browser;
use crate::{
    bench::{anonymous_bytes, cpu_seconds},
    cluster::{Cluster, Member, free_ports},
    compare::{Fault, delay_syncs},
    go_etcd::{GoEtcd, REFERENCE_RELEASE},
    relay::{Cut, Relays},
    steps::move_leader,
    workspace,
};

const SCREENSHOT: &str = "node-bin/docs/console.png";
/// How long the screenshot's cluster is healthy, and how long one disk is slow afterwards. Together they fill the
/// plots.
const SCREENSHOT_PHASES: [Duration; 2] = [Duration::from_secs(220), Duration::from_secs(70)];
/// How long idle members settle, and how long they are measured.
const IDLE_PHASES: [Duration; 2] = [Duration::from_secs(35), Duration::from_secs(120)];
/// Maximum overhead of the console on an idle member: a fraction of a core, and bytes of memory.
const MAX_IDLE_OVERHEAD: [f64; 2] = [0.003, 1e6];

/// Checks the console on clusters of several sizes and with several faults, and compares plots and panels with a known
/// load.
pub fn run(server: &Path) -> Result<()> {
    reads::run(server)?;
    let Some(browser) = workspace::or_skip(Browser::obtain())? else {
        return Ok(());
    };
    [
        layouts::single_member,
        layouts::slow_links,
        layouts::kubeadm,
        mixed,
    ]
    .iter()
    .try_for_each(|scenario| scenario(server, &browser))
}

/// Takes two node-bin members and an etcd member through a cut link, a hostile member name and a stopped member.
fn mixed(server: &Path, browser: &Browser) -> Result<()> {
    let Some(etcd) = workspace::or_skip(GoEtcd::obtain(REFERENCE_RELEASE))? else {
        return Ok(());
    };
    let mut cluster = Cluster::new(&[server, server, &etcd.etcd], &[])?;
    let mut relays = Relays::default();
    let ports = free_ports(2 * cluster.members.len())?;
    let (listen_ports, relay_ports) = ports.split_at(cluster.members.len());
    for (member, (port, relay_port)) in cluster
        .members
        .iter_mut()
        .zip(listen_ports.iter().zip(relay_ports))
    {
        relays.add(*relay_port, *port)?;
        member.peer_url = format!("http://127.0.0.1:{relay_port}");
        member
            .extra_flags
            .push(format!("--listen-peer-urls=http://127.0.0.1:{port}"));
    }
    cluster.run(|cluster| {
        move_leader(cluster, 0)?;
        let urls = cluster.endpoints();
        let _traffic = Traffic::start(&urls[..1]);
        let check = |scene: &str, index: usize, expected: &[[&str; 2]]| {
            browser.check(scene, &urls[index], "", expected)
        };
        let etcd_label = format!("etcd {REFERENCE_RELEASE}");
        let links = [".matrix tr:last-child .cell.fine", "B/s"];
        check(
            "well",
            0,
            &[
                [".members", &etcd_label],
                [".members", "leader"],
                links,
                [".axis.y", "ms"],
            ],
        )?;

        let healthy_pids = [0, 2].map(|index| Ok(cluster.members[index].process()?.child.id()));
        relays.cut(Cut {
            ports: vec![listen_ports[0], listen_ports[2]],
            processes: healthy_pids.into_iter().collect::<Result<_>>()?,
        });
        let expected_when_cut = [
            ["#findings", "n1 is cut off"],
            [".matrix", "n0 to n1: ✕ down"],
            ["#events", "n0 lost its link to n1"],
        ];
        check("cut", 0, &expected_when_cut)?;
        check(
            "without-quorum",
            1,
            &[["#findings", "n1 is cut off"], ["#about", "seen by n1"]],
        )?;
        relays.heal();

        cluster.members[1].kill();
        let name = format!(
            "--name=<img src=x onerror=alert(1)>\u{202e}{}",
            "w".repeat(100_000)
        );
        cluster.members[1].extra_flags.push(name);
        cluster.start_all()?;
        check(
            "hostile",
            0,
            &[[".members", r"<img src=x onerror=alert(1)>\u202ewww"]],
        )?;

        cluster.members[2].kill();
        check(
            "stopped",
            0,
            &[
                ["#findings", "n2 does not respond"],
                [".members", "no answer"],
            ],
        )
    })
}

/// Takes the screenshot for the README.
pub fn screenshot(server: &Path) -> Result<()> {
    let browser = Fault::Slow
        .check_supported()
        .and_then(|()| Browser::obtain())?;
    Cluster::new(&[server; 3], &[])?.run(|cluster| {
        move_leader(cluster, 0)?;
        println!(
            "running a cluster for {:?}",
            SCREENSHOT_PHASES[0] + SCREENSHOT_PHASES[1]
        );
        let _traffic = Traffic::start(&cluster.endpoints());
        sleep(SCREENSHOT_PHASES[0] / 2);
        move_leader(cluster, 1)?;
        sleep(SCREENSHOT_PHASES[0] / 2);
        let slow_member = &cluster.members[2];
        let _tracer = delay_syncs(
            slow_member.process()?.child.id(),
            "18ms",
            None,
            &slow_member.log_path.with_extension("syncs"),
        )?;
        sleep(SCREENSHOT_PHASES[1]);
        let url = &cluster.members[0].client_url;
        let file = workspace::root().join(SCREENSHOT);
        browser.screenshot(url, &file, &[["#findings", "n2 has a slow disk"]])
    })
}

/// Compares idle clusters with and without the console, side by side.
pub fn idle(server: &Path) -> Result<()> {
    let new_cluster = |flag| Cluster::new(&[server; 3], &[flag]);
    let mean = |cluster: &Cluster, usage: fn(&Member) -> Result<f64>| {
        let sum: Result<f64> = cluster.members.iter().map(usage).sum();
        sum.map(|sum| sum / cluster.members.len() as f64)
    };
    new_cluster("--enable-console=true")?.run(|with_console| {
        new_cluster("--enable-console=false")?.run(|without_console| {
            let overhead =
                |usage| anyhow::Ok(mean(with_console, usage)? - mean(without_console, usage)?);
            sleep(IDLE_PHASES[0]);
            let cpu_before = overhead(cpu_seconds)?;
            sleep(IDLE_PHASES[1]);
            let cores = (overhead(cpu_seconds)? - cpu_before) / IDLE_PHASES[1].as_secs_f64();
            let bytes = overhead(anonymous_bytes)?;
            println!(
                "the console adds {:.2} % of a core and {:.2} MB to an idle member",
                cores * 100.0,
                bytes / 1e6
            );
            ensure!(
                cores <= MAX_IDLE_OVERHEAD[0] && bytes <= MAX_IDLE_OVERHEAD[1],
                "the limits are {} % and {} MB",
                MAX_IDLE_OVERHEAD[0] * 100.0,
                MAX_IDLE_OVERHEAD[1] / 1e6
            );
            Ok(())
        })
    })
}
