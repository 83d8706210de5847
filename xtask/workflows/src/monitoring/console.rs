//! `monitoring console`, `screenshot` and `idle`: the page in a real browser, and its cost while nobody looks.

mod layouts;
mod reads;

use std::{path::Path, thread::sleep, time::Duration};

use anyhow::{Result, ensure};
use xtask::traffic::Traffic;

use super::browser::Browser;
use crate::{
    bench::{cpu_seconds, own_bytes},
    cluster::{Cluster, Member, free_ports},
    compare::{Fault, delay_syncs},
    go_etcd::{COMPARED, GoEtcd},
    relay::{Cut, Relays},
    steps::move_leader,
    workspace,
};

const SCREENSHOT: &str = "node-bin/docs/console.png";
/// How long the cluster of the screenshot is well, and how long one disk is slow then. Together they fill its plots.
const STORY: [Duration; 2] = [Duration::from_secs(220), Duration::from_secs(70)];
/// How long idle members settle, and how long they are measured.
const IDLE: [Duration; 2] = [Duration::from_secs(35), Duration::from_secs(120)];
/// What the console may add to an idle member: a share of a core, and bytes.
const IDLE_COST: [f64; 2] = [0.003, 1e6];

/// Looks at clusters of several sizes and with several faults, and compares plots and panels with a known load.
pub fn prove(server: &Path) -> Result<()> {
    reads::prove(server)?;
    let Some(browser) = workspace::or_skip(Browser::obtain())? else {
        return Ok(());
    };
    [layouts::alone, layouts::slow_links, layouts::kubeadm, mixed]
        .iter()
        .try_for_each(|scenes| scenes(server, &browser))
}

/// Takes two of our members and one of Go's through a cut link, a hostile name and a stop.
fn mixed(server: &Path, browser: &Browser) -> Result<()> {
    let Some(go) = workspace::or_skip(GoEtcd::obtain(COMPARED))? else {
        return Ok(());
    };
    let mut cluster = Cluster::new(&[server, server, &go.etcd], &[])?;
    let mut relays = Relays::default();
    let ports = free_ports(2 * cluster.members.len())?;
    let (listening, dialled) = ports.split_at(cluster.members.len());
    for (member, (port, through)) in cluster
        .members
        .iter_mut()
        .zip(listening.iter().zip(dialled))
    {
        relays.add(*through, *port)?;
        member.peer_url = format!("http://127.0.0.1:{through}");
        member
            .extra
            .push(format!("--listen-peer-urls=http://127.0.0.1:{port}"));
    }
    cluster.run(|cluster| {
        move_leader(cluster, 0)?;
        let urls = cluster.endpoints();
        let _traffic = Traffic::start(&urls[..1]);
        let check = |scene: &str, at: usize, expected: &[[&str; 2]]| {
            browser.check(scene, &urls[at], "", expected)
        };
        let of_go = format!("etcd {COMPARED}");
        let links = [".matrix tr:last-child .cell.fine", "B/s"];
        check(
            "well",
            0,
            &[
                [".members", &of_go],
                [".members", "leader"],
                links,
                [".axis.y", "ms"],
            ],
        )?;

        let well = [0, 2].map(|at| Ok(cluster.members[at].process()?.child.id()));
        relays.cut(Cut {
            ports: vec![listening[0], listening[2]],
            processes: well.into_iter().collect::<Result<_>>()?,
        });
        let cut = [
            ["#findings", "n1 is cut off"],
            [".matrix", "n0 to n1: ✕ down"],
            ["#events", "n0 lost its link to n1"],
        ];
        check("cut", 0, &cut)?;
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
        cluster.members[1].extra.push(name);
        cluster.start_all()?;
        check(
            "hostile",
            0,
            &[[".members", r"<img src=x onerror=alert(1)>\u{202e}www"]],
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

/// Makes the picture of the README.
pub fn screenshot(server: &Path) -> Result<()> {
    let browser = Fault::Slow.check().and_then(|()| Browser::obtain())?;
    Cluster::new(&[server; 3], &[])?.run(|cluster| {
        move_leader(cluster, 0)?;
        println!("running a cluster for {:?}", STORY[0] + STORY[1]);
        let _traffic = Traffic::start(&cluster.endpoints());
        sleep(STORY[0] / 2);
        move_leader(cluster, 1)?;
        sleep(STORY[0] / 2);
        let slow = &cluster.members[2];
        let _tracer = delay_syncs(
            slow.process()?.child.id(),
            "18ms",
            None,
            &slow.log.with_extension("syncs"),
        )?;
        sleep(STORY[1]);
        let url = &cluster.members[0].client_url;
        let file = workspace::root().join(SCREENSHOT);
        browser.picture(url, &file, &[["#findings", "n2 has a slow disk"]])
    })
}

/// Compares idle clusters with and without the console, side by side.
pub fn idle(server: &Path) -> Result<()> {
    let cluster = |flag| Cluster::new(&[server; 3], &[flag]);
    let mean = |cluster: &Cluster, usage: fn(&Member) -> Result<f64>| {
        let sum: Result<f64> = cluster.members.iter().map(usage).sum();
        sum.map(|sum| sum / cluster.members.len() as f64)
    };
    cluster("--enable-console=true")?.run(|with| {
        cluster("--enable-console=false")?.run(|without| {
            let more = |usage| anyhow::Ok(mean(with, usage)? - mean(without, usage)?);
            sleep(IDLE[0]);
            let begun = more(cpu_seconds)?;
            sleep(IDLE[1]);
            let cores = (more(cpu_seconds)? - begun) / IDLE[1].as_secs_f64();
            let bytes = more(own_bytes)?;
            println!(
                "the console adds {:.2} % of a core and {:.2} MB to an idle member",
                cores * 100.0,
                bytes / 1e6
            );
            ensure!(
                cores <= IDLE_COST[0] && bytes <= IDLE_COST[1],
                "the limits are {} % and {} MB",
                IDLE_COST[0] * 100.0,
                IDLE_COST[1] / 1e6
            );
            Ok(())
        })
    })
}
