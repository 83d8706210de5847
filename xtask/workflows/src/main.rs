//! The workflows of `cargo xtask` that need gRPC clients, TLS or the crates of the workspace.
//!
//! `cargo xtask` builds and runs this program for the verbs in [`VERBS`]. Each verb is a module with a function that
//! takes the arguments after the verb. The exit status is that of a [`xtask::conclusion::Conclusion`].

#![allow(unreachable_pub, reason = "a program exports nothing")]

mod bench;
mod certificates;
mod client;
mod clients;
mod compare;
mod crash;
mod dist;
mod etcdctl;
mod failover;
mod fuzz;
mod history;
mod interop;
mod kubernetes;
mod layouts;
mod load;
mod monitoring;
mod pgo;
mod relay;
mod sandbox;
mod soak;
mod steps;
mod suites;
mod watching;
mod workers;

use std::process::ExitCode;

use arguments::Arguments;
use testkit::background;
use workspace::Outcome;
use xtask::{arguments, cluster, go_etcd, http_client, process, workspace};

/// A workflow. It gets the arguments after the verb.
type Verb = fn(Arguments) -> Outcome;

/// The verbs that [`xtask::WORKFLOWS`] describes.
const VERBS: &[(&str, Verb)] = &[
    ("crash", crash::crash),
    ("soak", soak::soak),
    ("failover", failover::failover),
    ("compare", compare::compare),
    ("clients", clients::clients),
    ("interop", interop::interop),
    ("suites", suites::suites),
    ("monitoring", monitoring::monitoring),
    ("bench", bench::bench),
    ("pgo", pgo::pgo),
    ("fuzz", fuzz::fuzz),
    ("dist", dist::dist),
];

fn main() -> ExitCode {
    let mut args = Arguments::of_program();
    let name = args.word().unwrap_or_default();
    let Some((_, run)) = VERBS.iter().find(|(verb, _)| *verb == name) else {
        eprintln!("`{name}` is no workflow; `cargo xtask` lists them");
        return ExitCode::from(2);
    };
    let outcome = tokio::runtime::Runtime::new()
        .map_err(|error| format!("cannot start a runtime: {error}"))
        .and_then(|runtime| {
            let _entered = runtime.enter();
            run(args)
        });
    xtask::conclusion::exit_code(&name, outcome)
}

/// A new folder for temporary files. Dropping it deletes it.
fn tempdir() -> Outcome<tempfile::TempDir> {
    tempfile::tempdir().map_err(|error| format!("no temporary folder: {error}"))
}

/// The seed of a run: from `--seed`, or from the clock.
fn seed(args: &mut Arguments) -> Outcome<u64> {
    Ok(args.option("--seed")?.unwrap_or_else(new_seed))
}

fn new_seed() -> u64 {
    let now = std::time::UNIX_EPOCH.elapsed();
    now.unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_verb_that_cargo_xtask_lists_is_here() {
        let listed = xtask::WORKFLOWS.iter().map(|(name, _)| *name);
        assert!(listed.eq(VERBS.iter().map(|(name, _)| *name)));
    }
}
