//! `cargo xtask bench all [TEXT]`: measures all tables of the performance appendix with one server binary and writes
//! them, along with the performance page's chart and the README's headline measurements.
//!
//! Each benchmark's measurements are saved in `target/bench/HASH/`, named after the binary's SHA-256, so a later
//! invocation measures only what is missing. A benchmark that failed a check keeps its measurements, because repeating
//! it until it passes would publish the luckiest run.

use std::{fs, path::Path, thread::available_parallelism};

use anyhow::{Context, Result, bail};
use xtask::series::{Series, clean_commit, select, short_hash};

use super::{
    chart,
    page::{
        self,
        Layout::{self, Grid, List},
    },
    report,
    rounds::Binaries,
};
use crate::{go_etcd::BENCHMARK_RELEASE, workspace};

/// The command that produces each table. It is also the name in the table's markers.
const BENCHMARKS: [(&str, Layout); 16] = [
    ("bench kubernetes", Grid),
    ("bench nodes", Grid),
    ("bench quiet", List),
    ("bench", Grid),
    ("bench tls", Grid),
    ("bench generator", Grid),
    ("bench backup", Grid),
    ("bench ranges", Grid),
    ("bench restarts", Grid),
    ("bench watch", List),
    ("bench lease", List),
    ("bench store", Grid),
    ("bench transport", Grid),
    ("bench replica", Grid),
    ("bench storms", Grid),
    ("bench links", Grid),
];

/// These benchmarks run no server. They measure libraries that are built from the working tree.
const LIBRARY_BENCHMARKS: [&str; 2] = ["bench transport", "bench replica"];

/// The rows of the README's table: the title, followed by the benchmark, case and measurement in the appendix.
#[rustfmt::skip]
const HEADLINES: [[&str; 4]; 7] = [
    ["CPU usage of three members serving Kubernetes with 1000 nodes (millicores)", "bench kubernetes", "Kubernetes", "CPU usage (millicores)"],
    ["Write throughput with 1000 clients (puts per second)", "bench", "put, 1000 clients", "operations per second"],
    ["Median write latency with one client (µs)", "bench", "put, 1 client", "median latency (µs)"],
    ["Peak memory while loading a million keys (MB)", "bench store", "load", "peak memory (MB)"],
    ["Pause in writes after the leader's process is killed (ms). Writes in flight fail, and a crash behind a proxy takes as long as with etcd", "bench restarts", "failover after kill -9", "recovery time (ms)"],
    ["Time for a follower with 200 MB of data to restart and catch up on 2000 puts (ms)", "bench restarts", "catch-up after 2000 missed puts, 200 MB of data", "recovery time (ms)"],
    ["Peak memory while 1000 clients write (MB)", "bench", "put, 1000 clients", "peak memory (MB)"],
];

/// Runs the missing benchmarks whose commands contain `filter`. Writes the pages once none is missing.
pub fn bench(filter: &str, binaries: &Binaries) -> Result<()> {
    let names = BENCHMARKS.map(|(name, _)| name);
    let selected = select(&names, filter)?;
    if clean_commit()?.is_none() {
        bail!("the page names a commit, so commit your changes first");
    }
    if workspace::uses_test_builds() {
        bail!("the page is about an optimised server, so unset SERVER_PROFILE");
    }
    let original = binaries.server()?;
    let hash = short_hash(&original)?;
    let dir = format!("bench/{hash}");
    let series = Series::open(&dir)?;
    // Measure a copy, because a later build may replace the original between two benchmarks.
    let server = workspace::target_subdir(&dir)?.join("node-bin");
    if !short_hash(&server).is_ok_and(|copy_hash| copy_hash == hash) {
        fs::copy(&original, &server).context("cannot copy the server")?;
    }
    let version = workspace::output_of(workspace::new_command(&server).arg("--version"))?;
    let mut origin = server_origin(&version, &hash)?;
    println!("{origin}\nTo resume, pass --server {}", server.display());

    let saved_measurements = |name: &str| {
        let json = workspace::read(&series.file(name, "json")).ok()?;
        let record = series.result(name)?;
        // Without a commit, the page could not state which sources were measured.
        if LIBRARY_BENCHMARKS.contains(&name) && record.commit.is_none() {
            return None;
        }
        report::cells(&serde_json::from_str(&json).ok()?)
    };
    for name in selected {
        if saved_measurements(name).is_none() {
            let json = series.file(name, "json");
            // If this run fails, it must not inherit the measurements of a discarded one.
            let _ = fs::remove_file(&json);
            let mut options = vec![Path::new("--json"), json.as_path()];
            if !LIBRARY_BENCHMARKS.contains(&name) {
                options.extend([Path::new("--server"), server.as_path()]);
            }
            series.run(name, &options)?;
        }
    }
    if let Some(tables) = names
        .into_iter()
        .map(saved_measurements)
        .collect::<Option<Vec<_>>>()
    {
        let readme_path = workspace::root().join("README.md");
        let mut readme = workspace::read(&readme_path)?;
        let mut overview = workspace::read(&page::overview_path())?;
        let mut page = workspace::read(&page::appendix_path())?;
        for name in LIBRARY_BENCHMARKS {
            if let Some(commit) = series.result(name).and_then(|record| record.commit) {
                origin += &format!("\n`{name}` measured the library at commit `{commit}`.");
            }
        }
        page::replace(
            &mut overview,
            "method",
            &methodology_text(&origin, &describe_machine()?),
        )?;
        for ((name, layout), cells) in BENCHMARKS.into_iter().zip(tables) {
            page::replace(&mut page, name, &page::render(&cells, layout))?;
        }
        page::replace(&mut readme, "bench all", &headlines(&page)?)?;
        workspace::write(&chart::path(), chart::draw(&page)?)?;
        workspace::write(&page::appendix_path(), page)?;
        workspace::write(&page::overview_path(), overview)?;
        workspace::write(&readme_path, readme)?;
        println!("\nThe performance pages and the README have the new figures.");
    } else {
        println!("\nThe pages stay as they are until all parts have figures.");
    }
    series.summarize(&names)
}

/// Identifies the measured build from its `--version` output, because the work tree may be at another commit.
fn server_origin(version: &str, hash: &str) -> Result<String> {
    let build = version
        .lines()
        .find_map(|line| line.strip_prefix("Git SHA: node-bin-"));
    let (release, commit) = build
        .and_then(|build| build.split_once('+'))
        .context("the server's --version does not name a node-bin commit")?;
    Ok(format!(
        "The figures are for `node-bin` {release}, built from commit `{commit}`. The binary's SHA-256 starts with `{hash}`."
    ))
}

fn methodology_text(origin: &str, machine: &str) -> String {
    format!(
        "{origin}\nThe test machine has {machine}.\n\n\
         `node-bin` and etcd {BENCHMARK_RELEASE} run alternately on that machine, and the clients share its cores. Each figure is the\n\
         median of several rounds, except for long benchmarks, which run once. Peak memory is the maximum over all members\n\
         and rounds."
    )
}

fn describe_machine() -> Result<String> {
    let field = |file: &str, key: &str| {
        let text = workspace::read(file.as_ref()).ok()?;
        let line = text.lines().find(|line| line.starts_with(key))?;
        Some(line.split_once(':')?.1.trim().to_owned())
    };
    let cores = available_parallelism().context("no number of cores")?;
    let model = field("/proc/cpuinfo", "model name").unwrap_or(std::env::consts::ARCH.into());
    let kib = field("/proc/meminfo", "MemTotal");
    let kib = kib.and_then(|kib| kib.strip_suffix(" kB")?.parse::<f64>().ok());
    let gib = kib.context("cannot read the size of the memory")? / f64::from(1 << 20);
    let mut df = workspace::command("df --output=fstype");
    let output = workspace::output_of(df.arg(workspace::target()))?;
    let file_system = output.lines().last().unwrap_or_default().trim();
    Ok(format!(
        "{cores} cores ({model}), {gib:.0} GiB of memory and {file_system}"
    ))
}

/// The table of headline measurements, with a column for each server and one for the ratio.
fn headlines(page: &str) -> Result<String> {
    let mut table = String::from("| Measurement | `node-bin` | etcd | Ratio |\n|---|--:|--:|--:|");
    for [title, benchmark, case, measurement] in HEADLINES {
        let cell = page::cell(page, [benchmark, case, measurement])?;
        let columns = cell.text.replace(" / ", " | ").replace(" = ", " | ");
        table += &format!("\n| {title} | {columns} |");
    }
    Ok(table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_benchmark_page_takes_the_commit_from_the_server_version_output() {
        let version = "etcd Version: 3.6.18\nGit SHA: node-bin-0.1.3+0123456789-dirty\n";
        let origin = server_origin(version, "abc").unwrap();
        assert!(origin.contains("0.1.3, built from commit `0123456789-dirty`"));
        for version in ["Git SHA: node-bin-0.1.3\n", "Git SHA: 0123456\n"] {
            assert!(server_origin(version, "abc").is_err(), "{version}");
        }
    }

    #[test]
    fn the_page_and_readme_match_the_generated_output() {
        let page = workspace::read(&page::appendix_path()).unwrap();
        let readme = workspace::read(&workspace::root().join("README.md")).unwrap();
        let mut overview = workspace::read(&page::overview_path()).unwrap();
        let mut new_page = page.clone();
        let mut new_readme = readme.clone();
        for (name, layout) in BENCHMARKS {
            let table = page::render(&page::read(&page, name).unwrap(), layout);
            page::replace(&mut new_page, name, &table).unwrap();
        }
        page::replace(&mut new_readme, "bench all", &headlines(&page).unwrap()).unwrap();
        assert_eq!((&new_page, new_readme), (&page, readme));
        assert_eq!(
            chart::draw(&page).unwrap(),
            workspace::read(&chart::path()).unwrap()
        );
        // The page names the release that was measured.
        assert!(
            overview.contains(
                methodology_text("", "")
                    .split_once(BENCHMARK_RELEASE)
                    .unwrap()
                    .1
            )
        );
        page::replace(&mut overview, "method", "two cores").unwrap();
    }
}
