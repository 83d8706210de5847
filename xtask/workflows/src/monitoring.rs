//! `cargo xtask monitoring`: proves the alerts and the dashboard with a real Prometheus, `doctor` with real faults, and
//! the console with a real browser.

mod alerts;
mod browser;
mod console;
mod doctor;
mod layouts;
mod prometheus;
mod puts;

use std::{
    path::{Path, PathBuf},
    sync::atomic::{AtomicUsize, Ordering},
    thread,
};

use tokio::runtime::Handle;

use crate::{
    arguments::Arguments,
    workspace::{self, Outcome},
};

/// Runs the cases of a part whose names contain a text.
pub fn monitoring(mut args: Arguments) -> Outcome {
    let server: Option<PathBuf> = args.option("--server")?;
    let seed: Option<u64> = args.option("--sample")?;
    let part = args.word().unwrap_or_else(|| "alerts".into());
    let has_cases = matches!(&*part, "alerts" | "doctor" | "layouts");
    let text = has_cases.then(|| args.word()).flatten().unwrap_or_default();
    args.end()?;
    let run: &dyn Fn(&Path, &str) -> Outcome = match &*part {
        "alerts" => &alerts::prove,
        "doctor" => &doctor::prove,
        "console" => &|server, _| console::prove(server),
        "idle" => &|server, _| console::idle(server),
        "screenshot" => &|server, _| console::screenshot(server),
        "layouts" => &|server, text| layouts::prove(server, text, seed),
        "lint" => return browser::lint(),
        _ => return Err(format!("`{part}` is no part; `cargo xtask` lists them")),
    };
    let server = workspace::given_or_built_server(server)?;
    run(&server, &text)
}

/// Runs the cases whose names contain `text`, some at a time, and prints the result of each.
fn run_cases<C: Sync>(
    cases: &[(String, C)],
    (text, at_once): (&str, usize),
    run: impl Fn(&C) -> Outcome<String> + Sync,
) -> Outcome {
    let cases: Vec<_> = cases
        .iter()
        .filter(|(name, _)| name.contains(text))
        .collect();
    let (next, passed, runtime) = (AtomicUsize::new(0), AtomicUsize::new(0), Handle::current());
    let work = || {
        let _entered = runtime.enter();
        while let Some((name, case)) = cases.get(next.fetch_add(1, Ordering::Relaxed)) {
            let outcome = run(case);
            passed.fetch_add(outcome.is_ok().into(), Ordering::Relaxed);
            println!(
                "{name:<22} {}",
                outcome.unwrap_or_else(|why| format!("FAILED: {why}"))
            );
        }
    };
    thread::scope(|threads| (0..at_once).for_each(|_| drop(threads.spawn(work))));
    match cases.len() - passed.into_inner() {
        _ if cases.is_empty() => Err(format!("no case contains `{text}`")),
        0 => Ok(()),
        failed => Err(format!("{failed} of {} cases failed", cases.len())),
    }
}
