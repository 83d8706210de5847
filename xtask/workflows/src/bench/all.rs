//! `cargo xtask bench all [TEXT]`: measures all tables of the performance appendix on one commit and writes them, along
//! with the performance page's chart and the README's headline figures.
//!
//! The figures of each part stay in `target/bench/COMMIT/`, so a later call measures only what is missing. A part that has
//! failed a check keeps its figures: to repeat it until it passes would put the luckiest run on the page.

use std::thread::available_parallelism;

use anyhow::{Context, Result, bail};
use xtask::series::{Series, select};

use super::{
    chart,
    page::{
        self,
        Layout::{self, Grid, List},
    },
    report,
};
use crate::{go_etcd::MEASURED, workspace};

/// The command of each table. It is also the name of its markers.
const PARTS: [(&str, Layout); 18] = [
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
    ("bench tools", Grid),
    ("bench transport", Grid),
    ("bench replica", Grid),
    ("bench storms", Grid),
    ("bench links", Grid),
    (
        "bench store --keys 800000 --value-bytes 10000 --no-baseline",
        Grid,
    ),
];

/// The rows of the README: the title, and the part, case and figure in the appendix.
#[rustfmt::skip]
const HEADLINES: [[&str; 4]; 5] = [
    ["CPU usage of three members serving Kubernetes with 1000 nodes (millicores)", "bench kubernetes", "Kubernetes", "CPU usage (millicores)"],
    ["Write throughput with 1000 clients (puts per second)", "bench", "put, 1000 clients", "operations per second"],
    ["Median write latency with one client (µs)", "bench", "put, 1 client", "median latency (µs)"],
    ["Peak memory while loading a million keys (MB)", "bench store", "load", "peak memory (MB)"],
    ["**Where etcd is ahead:** median write latency while a follower serves 100 MiB reads (ms)", "bench ranges", "linearizable reads from a follower", "median put latency (ms)"],
];

/// Measures the missing parts whose commands contain the text. Writes the pages once no part is missing.
pub fn bench(text: &str) -> Result<()> {
    let (series, names) = (Series::open("bench")?, PARTS.map(|(name, _)| name));
    let Some(commit) = &series.commit else {
        bail!("the page names a commit, so commit your changes first");
    };
    if workspace::uses_test_builds() {
        bail!("the page is about an optimised server, so unset SERVER_PROFILE");
    }
    let figures = |name: &str| {
        let json = workspace::read(&series.file(name, "json")).ok()?;
        series.result(name)?;
        report::cells(&serde_json::from_str(&json).ok()?)
    };
    for name in select(&names, text)? {
        if figures(name).is_none() {
            series.run(name, &["--json".as_ref(), &series.file(name, "json")])?;
        }
    }
    if let Some(tables) = names.into_iter().map(figures).collect::<Option<Vec<_>>>() {
        let readme_path = workspace::root().join("README.md");
        let mut readme = workspace::read(&readme_path)?;
        let mut overview = workspace::read(&page::overview_path())?;
        let mut page = workspace::read(&page::path())?;
        let origin =
            format!("The figures are for commit `{commit}`, built with the `dist` profile.");
        page::replace(&mut overview, "method", &method(&origin, &machine()?))?;
        for ((name, layout), cells) in PARTS.into_iter().zip(tables) {
            page::replace(&mut page, name, &page::render(&cells, layout))?;
        }
        page::replace(&mut readme, "bench all", &headlines(&page)?)?;
        workspace::write(&chart::path(), chart::draw(&page)?)?;
        workspace::write(&page::path(), page)?;
        workspace::write(&page::overview_path(), overview)?;
        workspace::write(&readme_path, readme)?;
        println!("\nThe performance pages and the README have the new figures.");
    } else {
        println!("\nThe pages stay as they are until all parts have figures.");
    }
    series.conclude(&names)
}

fn method(origin: &str, machine: &str) -> String {
    format!(
        "{origin}\nThe test machine has {machine}.\n\n\
         `node-bin` and etcd {MEASURED} run alternately on that machine, and the clients share its cores. Each figure is the\n\
         median of several rounds, except for long benchmarks, which run once. Peak memory is the maximum over all members\n\
         and rounds."
    )
}

fn machine() -> Result<String> {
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
    let printed = workspace::output_of(df.arg(workspace::target()))?;
    let file_system = printed.lines().last().unwrap_or_default().trim();
    Ok(format!(
        "{cores} cores ({model}), {gib:.0} GiB of memory and {file_system}"
    ))
}

/// The table of headline figures, with a column for each server and one for the ratio.
fn headlines(page: &str) -> Result<String> {
    let mut table = String::from("| Measurement | `node-bin` | etcd | Ratio |\n|---|--:|--:|--:|");
    for [title, part, case, figure] in HEADLINES {
        let cell = page::cell(page, [part, case, figure])?;
        let columns = cell.text.replace(" / ", " | ").replace(" = ", " | ");
        table += &format!("\n| {title} | {columns} |");
    }
    Ok(table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_and_the_readme_are_as_the_command_writes_them() {
        let page = workspace::read(&page::path()).unwrap();
        let readme = workspace::read(&workspace::root().join("README.md")).unwrap();
        let mut overview = workspace::read(&page::overview_path()).unwrap();
        let (mut new_page, mut new_readme) = (page.clone(), readme.clone());
        for (name, layout) in PARTS {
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
        assert!(overview.contains(method("", "").split_once(MEASURED).unwrap().1));
        page::replace(&mut overview, "method", "two cores").unwrap();
    }
}
