//! `cargo xtask COMMAND`: runs a workflow of this workspace.
//!
//! [`xtask::cli`] declares the verbs and the exit statuses. The product does not need this package.

#![allow(unreachable_pub, reason = "a program exports nothing")]

mod api;
mod book;
mod deny;
mod layers;
mod macos;
mod nightly;
mod oldest;
mod test;
mod up;
mod verify;

use std::{env, os::unix::process::CommandExt, path::Path, process::ExitCode};

use anyhow::{Result, bail};
use xtask::{
    cli::{self, Verb},
    contents, go_etcd, workspace,
};

fn main() -> ExitCode {
    let words = cli::verbs_first(env::args().skip(1).collect());
    cli::run(None, |verb| match verb {
        Verb::Up(options) => up::up(options),
        Verb::Test(options) => test::test(options),
        Verb::Verify { no_tests } => verify::verify(no_tests),
        Verb::Fix => verify::fix(),
        Verb::CheckCrates(options) => verify::check_crates(options),
        Verb::Layers { at } => layers::layers(at),
        Verb::Api { since, new } => api::api(since, new),
        Verb::Deny { no_advisories } => deny::deny(no_advisories),
        Verb::Book => book::book(),
        Verb::Sbom { dir } => contents::write(&dir, None, Vec::new()),
        Verb::Nightly(options) => nightly::nightly(options),
        Verb::Macos => macos::macos(),
        Verb::BuildGoTools => go_etcd::build_for_ci(),
        Verb::Codegen { .. } => become_program(&workspace::build("codegen")?, &words[1..]),
        Verb::Simulate(_) => become_program(&workspace::build_simulator()?, &words[1..]),
        Verb::Workflow(_) => become_program(&workspace::build("workflows")?, &words),
    })
}

/// Replaces this process with a program, so signals and exit codes need no forwarding.
fn become_program(path: &Path, args: &[String]) -> Result<()> {
    let error = workspace::program(path).args(args).exec();
    bail!("cannot run {}: {error}", path.display())
}
