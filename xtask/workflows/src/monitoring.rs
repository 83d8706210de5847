//! `cargo xtask monitoring`: tests the alerts and the dashboard with a real Prometheus, `doctor` with real faults, and
//! the console with a real browser.
//!
//! | part | what it does |
//! |---|---|
//! | `alerts` | triggers each node-bin and etcd alert, with shortened durations, and waits until it fires and resolves; queries each panel; runs `promtool` |
//! | `doctor` | also runs `doctor` on a healthy cluster 20 times; all cases run against both node-bin and etcd |
//! | `layouts` | checks that following the advice fixes the fault and loses no writes |
//! | `console` | compares plots and panels against a read load; opens clusters of 1, 5 and 7 members with long names, slow links and kubeadm's layout, and a mixed cluster with a broken link, a malicious name and a stopped member; tests the keyboard, the pointer, both colour schemes and four widths; saves screenshots in `target/monitoring/pictures/` |
//!
//! The layouts are `plain`, `kubeadm`, `k3s`, `users` (authentication is on), `names` (five long ones) and `forwarded`
//! (one port). Each runs as `ours`, `go` and `mixed`. A seed picks one of the 18, as CI does. The logs are in
//! `target/layouts/`.

mod alerts;
mod browser;
mod console;
mod doctor;
mod layouts;
mod prometheus;
mod puts;

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    thread,
};

use anyhow::{Result, bail};
use tokio::runtime::Handle;
use xtask::cli::{self, MonitoringPart as Part};

use crate::workspace;

/// Runs the cases of a part whose names match a filter.
pub fn monitoring(options: cli::Monitoring) -> Result<()> {
    let server = || workspace::resolve_server_binary(options.server);
    match options.part {
        None => alerts::run(&server()?, ""),
        Some(Part::Alerts(filter)) => alerts::run(&server()?, &filter.text),
        Some(Part::Doctor(filter)) => doctor::run(&server()?, &filter.text),
        Some(Part::Layouts(filter)) => layouts::run(&server()?, &filter.text, options.sample),
        Some(Part::Console) => console::run(&server()?),
        Some(Part::Idle) => console::idle(&server()?),
        Some(Part::Screenshot) => console::screenshot(&server()?),
        Some(Part::Lint) => browser::lint(),
    }
}

/// Runs the cases whose names contain `filter`, `concurrency` at a time, and prints the result of each.
fn run_cases<C: Sync>(
    cases: &[(String, C)],
    filter: &str,
    concurrency: usize,
    run: impl Fn(&C) -> Result<String> + Sync,
) -> Result<()> {
    let cases: Vec<_> = cases
        .iter()
        .filter(|(name, _)| name.contains(filter))
        .collect();
    let next_index = AtomicUsize::new(0);
    let passed_count = AtomicUsize::new(0);
    let runtime = Handle::current();
    let worker = || {
        let _entered = runtime.enter();
        while let Some((name, case)) = cases.get(next_index.fetch_add(1, Ordering::Relaxed)) {
            let outcome = run(case);
            passed_count.fetch_add(outcome.is_ok().into(), Ordering::Relaxed);
            println!(
                "{name:<22} {}",
                outcome.unwrap_or_else(|error| format!("FAILED: {error:#}"))
            );
        }
    };
    thread::scope(|threads| (0..concurrency).for_each(|_| drop(threads.spawn(worker))));
    match cases.len() - passed_count.into_inner() {
        _ if cases.is_empty() => bail!("no case contains `{filter}`"),
        0 => Ok(()),
        failed => bail!("{failed} of {} cases failed", cases.len()),
    }
}
