//! `cargo xtask VERB`: runs a workflow of this workspace.
//!
//! Each verb is a function that takes the arguments after it. A workflow exits with 1 if it fails, and with 77 if it has
//! skipped a check. An unknown verb prints the list of verbs and exits with 2. The product does not need this package.

#![allow(unreachable_pub, reason = "a program exports nothing")]

mod api;
mod layers;
mod nightly;
mod test_programs;
mod up;
mod verify;

use std::{os::unix::process::CommandExt, path::Path, process::ExitCode};

use xtask::{
    WORKFLOWS,
    arguments::Arguments,
    go_etcd,
    workspace::{self, Outcome},
};

/// A workflow.
type Verb = fn(Arguments) -> Outcome;

/// The verbs of this program, each with one line of help; [`WORKFLOWS`] lists the others.
const VERBS: &[(&str, Verb, &str)] = &[
    (
        "up",
        up::up,
        "start three members on loopback; --load runs clients; --backup backs them up to a folder; --check tests them and exits; --release optimises the server",
    ),
    (
        "test",
        test_programs::test,
        "run tests; [CRATE] [FILTER] [--fast]",
    ),
    (
        "verify",
        verify::verify,
        "check format, lints, documentation, layers, generated code and tests; [--no-tests]",
    ),
    (
        "alone",
        verify::alone,
        "check that each crate builds by itself; [CRATE …] [--minimal] | --light | --abort",
    ),
    (
        "fix",
        verify::fix,
        "format, and apply the fixes that lints suggest",
    ),
    (
        "layers",
        layers::layers,
        "check that crates and modules depend only downwards; [--at REVISION]",
    ),
    (
        "api",
        api::api,
        "fail if a change of the public API breaks callers; [--since REVISION] [--new]",
    ),
    (
        "nightly",
        nightly::nightly,
        "run the long workflows that have not passed on this commit, and print a table of all; [TEXT]",
    ),
    (
        "go",
        |args| args.end().and_then(|()| go_etcd::build_for_ci()),
        "build the Go programs that CI runs",
    ),
    (
        "codegen",
        |args| become_program(&workspace::build("codegen")?, args.rest()),
        "generate the protobuf code; --check only compares",
    ),
    (
        "simulate",
        |args| become_program(&workspace::build_simulator()?, args.rest()),
        "run clusters with faults under simulated time; [--seed N | --seeds A..B] [--seconds N] [--replica | --heal | --mistakes | --backup] [--plan FILE] [--twice] [--log] [--bug NAME] | --planted",
    ),
];

fn main() -> ExitCode {
    let mut args = Arguments::of_program();
    let name = args.word().unwrap_or_default();
    let outcome = if let Some((_, run, _)) = VERBS.iter().find(|(verb, ..)| *verb == name) {
        run(args)
    } else if WORKFLOWS.iter().any(|(workflow, _)| *workflow == name) {
        let args = [vec![name.clone()], args.rest()].concat();
        workspace::build("workflows").and_then(|program| become_program(&program, args))
    } else {
        eprintln!("usage: cargo xtask VERB [ARGUMENTS]\n");
        let here = VERBS.iter().map(|(verb, _, help)| (verb, help));
        for (verb, help) in here.chain(WORKFLOWS.iter().map(|(verb, help)| (verb, help))) {
            eprintln!("  {verb:<10} {help}");
        }
        return ExitCode::from(2);
    };
    xtask::conclusion::exit_code(&name, outcome)
}

/// Replaces this process with a program, so signals and exit codes need no forwarding.
fn become_program(path: &Path, args: Vec<String>) -> Outcome {
    let error = workspace::program(path).args(args).exec();
    Err(format!("cannot run {}: {error}", path.display()))
}
