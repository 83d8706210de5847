//! `cargo xtask verify`, `check-crates` and `fix`: the checks to run for every change, and the automatic fixes.

use std::{collections::BTreeSet, time::Instant};

use anyhow::{Result, bail};
use xtask::{cli, cluster, workspace};

use crate::{layers, test};

/// The crates that offer a light build with TLS, and the features of that build.
const LIGHT_BUILDS: [(&str, &str); 2] = [
    ("raft-node-replica", "serde,tls-light"),
    ("node-client", "tls-light"),
];

/// The maximum number of crates in a light build, including the crate itself and build dependencies.
const MAX_LIGHT_CRATES: usize = 153;

/// Runs all checks; `--no-tests` skips the tests. Does not modify any file.
pub fn verify(skip_tests: bool) -> Result<()> {
    let lints = "clippy --workspace --all-targets --all-features --quiet -- -D warnings";
    // Not `--bins`: a binary with the same name as a library would overwrite the library's docs.
    let binaries = "--bin codegen --bin simulator --bin workflows";
    let documentation = format!("{} {binaries}", workspace::DOC_ARGS);
    for (name, args) in [
        ("format", "fmt --all --check"),
        ("lints", lints),
        ("documentation", &documentation),
    ] {
        let mut check = workspace::cargo(args);
        timed(name, || {
            workspace::run(check.env("RUSTDOCFLAGS", "-D warnings"))
        })?;
    }
    timed("layers", layers::layers)?;
    timed("planted bugs", || {
        workspace::run(workspace::command("git apply --check").args(workspace::planted_bugs()?))
    })?;
    let codegen = workspace::build("codegen")?;
    timed("generated code", || {
        workspace::run(workspace::new_command(codegen).arg("--check"))
    })?;
    if skip_tests {
        return Ok(());
    }
    timed("tests", || test::test(cli::Test::default()))
}

/// Checks the given crates, or all published ones, individually, because in a workspace build a crate can use a feature
/// that only another crate enables. `--minimal` disables their default features. `--light` checks the light builds
/// instead, and `--abort` a build with `panic = "abort"`.
pub fn check_crates(options: cli::CheckCrates) -> Result<()> {
    if options.abort {
        return check_panic_abort_build();
    }
    if options.light {
        return check_light_builds();
    }
    let minimal = options.minimal.then_some("--no-default-features");
    let mut names = options.crates;
    if names.is_empty() {
        let packages = workspace::packages(&workspace::root())?.into_iter();
        names.extend(
            packages
                .filter(|package| package.is_published)
                .map(|package| package.name),
        );
    }
    for name in names {
        let mut check = workspace::cargo("clippy --quiet --package");
        check
            .arg(&name)
            .args(minimal)
            .args(["--", "-D", "warnings"]);
        timed(&name, || workspace::run(&mut check))?;
    }
    Ok(())
}

/// Checks that the light builds are small and compile, and that they name the missing feature when they reject an unusual
/// certificate or a flag.
fn check_light_builds() -> Result<()> {
    for (name, features) in LIGHT_BUILDS {
        let build = format!("--package {name} --no-default-features --features {features}");
        let tree = format!("cargo tree {build} --edges normal,build --prefix none");
        let count = count_crates(&workspace::output_of(&mut workspace::command(&tree))?);
        println!("{name} with {features} needs {count} crates");
        if count > MAX_LIGHT_CRATES {
            bail!("the limit is {MAX_LIGHT_CRATES} crates; `{tree}` lists them");
        }
        let mut lints = workspace::cargo(&format!("clippy --quiet {build} -- -D warnings"));
        timed(name, || workspace::run(&mut lints))?;
    }
    // Workspace tests enable all features, so these run separately.
    let mut tests =
        workspace::cargo("test --quiet --package transport-http-tls-core --test features");
    timed("certificates", || workspace::run(&mut tests))?;
    let mut tests = workspace::cargo("test --quiet --package node-embed --test embedded");
    timed("node-embed", || workspace::run(&mut tests))
}

/// Checks that a replica reports the cause of a fatal error even though the process aborts.
fn check_panic_abort_build() -> Result<()> {
    let mut build = workspace::cargo(
        "build --package raft-node-replica --example abort --config profile.dev.panic='abort'",
    );
    let binary = workspace::executable(&mut build, "abort")?;
    let port = cluster::free_ports(1)?[0];
    let dir = workspace::target_subdir(&format!("clusters/abort-{}", std::process::id()))?;
    let mut replica = workspace::new_command(binary);
    let result = workspace::output_of(replica.arg(&dir).arg(format!("http://127.0.0.1:{port}")));
    // `cargo clean` deletes what is left.
    let _ = std::fs::remove_dir_all(dir);
    match result {
        Err(error)
            if format!("{error:#}").contains("SIGABRT")
                && format!("{error:#}").contains("the planted cause") =>
        {
            Ok(())
        }
        Ok(text) => bail!("the replica does not abort with its cause: {text:?}"),
        Err(error) => bail!("the replica does not abort with its cause: {error:#}"),
    }
}

/// Counts the crates in the output of `cargo tree --prefix none`. Each version of a crate counts.
fn count_crates(tree: &str) -> usize {
    let crates = tree.lines().map(|line| line.trim_end_matches(" (*)"));
    crates.collect::<BTreeSet<_>>().len()
}

/// Formats the code and applies the fixes that clippy suggests.
pub fn fix() -> Result<()> {
    let lints =
        "clippy --workspace --all-targets --all-features --fix --allow-dirty --allow-staged";
    workspace::run(&mut workspace::cargo(lints))?;
    workspace::run(&mut workspace::cargo("fmt --all"))
}

/// Runs a step and prints how long it took.
fn timed(name: &str, step: impl FnOnce() -> Result<()>) -> Result<()> {
    let started = Instant::now();
    println!("== {name}");
    step()?;
    println!("== {name}: {:.0} s", started.elapsed().as_secs_f64());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_version_of_a_crate_counts_once() {
        assert_eq!(
            count_crates("a v1\nb v1 (proc-macro)\na v2\nb v1 (proc-macro) (*)\na v1\n"),
            3
        );
    }
}
