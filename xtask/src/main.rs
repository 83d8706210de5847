//! `cargo xtask COMMAND`: runs a workflow of this workspace.
//!
//! [`xtask::cli`] declares the subcommands and the exit statuses. The product does not need this package.

#![allow(unreachable_pub, reason = "a program exports nothing")]

mod book;
mod deny;
mod layers;
mod macos;
mod nightly;
mod released;
mod test;
mod up;
mod verify;

use std::{env, os::unix::process::CommandExt, path::Path, process::ExitCode};

use anyhow::{Result, bail};
use xtask::{
    cli::{self, XtaskCommand},
    go_etcd, sbom, workspace,
};

fn main() -> ExitCode {
    let args = cli::move_subcommands_first(env::args().skip(1).collect());
    cli::run(None, |subcommand| match subcommand {
        XtaskCommand::Up(options) => up::up(options),
        XtaskCommand::Test(options) => test::test(options),
        XtaskCommand::Verify { no_tests } => verify::verify(no_tests),
        XtaskCommand::Fix => verify::fix(),
        XtaskCommand::CheckCrates(options) => verify::check_crates(options),
        XtaskCommand::Layers => layers::layers(),
        XtaskCommand::Released => released::check(),
        XtaskCommand::Deny { no_advisories } => deny::deny(no_advisories),
        XtaskCommand::Book => book::book(),
        XtaskCommand::Sbom { dir } => sbom::write(&dir, None, Vec::new()),
        XtaskCommand::Nightly(options) => nightly::nightly(options),
        XtaskCommand::Macos => macos::macos(),
        XtaskCommand::BuildGoTools => go_etcd::build_for_ci(),
        XtaskCommand::Codegen { .. } => exec_binary(&workspace::build("codegen")?, &args[1..]),
        XtaskCommand::Simulate(_) => exec_binary(&workspace::build_simulator()?, &args[1..]),
        XtaskCommand::Workflow(_) => exec_binary(&workspace::build("workflows")?, &args),
    })
}

/// Replaces this process with the given binary, so signals and exit codes need no forwarding.
fn exec_binary(path: &Path, args: &[String]) -> Result<()> {
    let error = workspace::new_command(path).args(args).exec();
    bail!("cannot run {}: {error}", path.display())
}
