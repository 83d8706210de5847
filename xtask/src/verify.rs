//! `cargo xtask verify`, `check-crates` and `fix`: the checks for every change, and the fixes that need no person.

use std::{collections::BTreeSet, time::Instant};

use anyhow::{Result, bail};
use xtask::{cli, cluster, workspace};

use crate::{layers, oldest, test};

/// The crates that offer a light build with TLS, and the features of that build.
const LIGHT_BUILDS: [(&str, &str); 2] = [
    ("raft-node-replica", "serde,tls-light"),
    ("node-client", "tls-light"),
];

/// Most crates in a light build, with the crate itself and the dependencies of build scripts.
const LIGHT_CRATES_MAX: usize = 140;

/// Runs all checks, with `--no-tests` all but the tests. Changes no file.
pub fn verify(skips_tests: bool) -> Result<()> {
    let lints = "clippy --workspace --all-targets --all-features --quiet -- -D warnings";
    // Not `--bins`: a program with the name of a library would overwrite its pages.
    let programs = "--bin codegen --bin simulator --bin workflows";
    let documentation = format!("{} {programs}", workspace::DOCUMENT);
    for (name, words) in [
        ("format", "fmt --all --check"),
        ("lints", lints),
        ("documentation", &documentation),
    ] {
        let mut check = workspace::cargo(words);
        timed(name, || {
            workspace::run(check.env("RUSTDOCFLAGS", "-D warnings"))
        })?;
    }
    timed("layers", || layers::layers(None))?;
    timed("planted bugs", || {
        workspace::run(workspace::command("git apply --check").args(workspace::planted_bugs()?))
    })?;
    let codegen = workspace::build("codegen")?;
    timed("generated code", || {
        workspace::run(workspace::program(codegen).arg("--check"))
    })?;
    if skips_tests {
        return Ok(());
    }
    timed("tests", || test::test(cli::Test::default()))
}

/// Checks these crates, or all published ones, each by itself: in the workspace, a crate may use a feature that only
/// another one asks for. With `--minimal` their default features are off. `--light` checks the light builds instead, and
/// `--abort` one with `panic = "abort"`. `--oldest` checks the minimum versions of dependencies.
pub fn check_crates(options: cli::CheckCrates) -> Result<()> {
    if options.oldest {
        return timed("minimum versions", oldest::check);
    }
    if options.abort {
        return aborting_build();
    }
    if options.light {
        return light_builds();
    }
    let minimal = options.minimal.then_some("--no-default-features");
    let mut names = options.crates;
    if names.is_empty() {
        let all = workspace::packages(&workspace::root())?.into_iter();
        names.extend(
            all.filter(|package| package.is_published)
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
fn light_builds() -> Result<()> {
    for (name, features) in LIGHT_BUILDS {
        let build = format!("--package {name} --no-default-features --features {features}");
        let tree = format!("cargo tree {build} --edges normal,build --prefix none");
        let count = crates_in(&workspace::output_of(&mut workspace::command(&tree))?);
        println!("{name} with {features} needs {count} crates");
        if count > LIGHT_CRATES_MAX {
            bail!("the limit is {LIGHT_CRATES_MAX} crates; `{tree}` lists them");
        }
        let mut lints = workspace::cargo(&format!("clippy --quiet {build} -- -D warnings"));
        timed(name, || workspace::run(&mut lints))?;
    }
    // The tests of the workspace turn all features on.
    let mut tests =
        workspace::cargo("test --quiet --package transport-http-tls-core --test features");
    timed("certificates", || workspace::run(&mut tests))?;
    let mut tests = workspace::cargo("test --quiet --package node-embed --test embedded");
    timed("node-embed", || workspace::run(&mut tests))
}

/// Checks that a replica names the cause of its end, although that ends the process.
fn aborting_build() -> Result<()> {
    let mut build = workspace::cargo(
        "build --package raft-node-replica --example abort --config profile.dev.panic='abort'",
    );
    let program = workspace::executable(&mut build, "abort")?;
    let port = cluster::free_ports(1)?[0];
    let dir = workspace::folder(&format!("clusters/abort-{}", std::process::id()))?;
    let mut replica = workspace::program(program);
    let ended = workspace::output_of(replica.arg(&dir).arg(format!("http://127.0.0.1:{port}")));
    // `cargo clean` deletes what is left.
    let _ = std::fs::remove_dir_all(dir);
    match ended {
        Err(why)
            if format!("{why:#}").contains("SIGABRT")
                && format!("{why:#}").contains("the planted cause") =>
        {
            Ok(())
        }
        Ok(text) => bail!("the replica does not abort with its cause: {text:?}"),
        Err(error) => bail!("the replica does not abort with its cause: {error:#}"),
    }
}

/// Counts the crates in the output of `cargo tree --prefix none`. Each version of a crate counts.
fn crates_in(tree: &str) -> usize {
    let crates = tree.lines().map(|line| line.trim_end_matches(" (*)"));
    crates.collect::<BTreeSet<_>>().len()
}

/// Formats, and applies the fixes that lints suggest.
pub fn fix() -> Result<()> {
    let lints =
        "clippy --workspace --all-targets --all-features --fix --allow-dirty --allow-staged";
    workspace::run(&mut workspace::cargo(lints))?;
    workspace::run(&mut workspace::cargo("fmt --all"))
}

/// Runs a step and prints how long it took.
fn timed(name: &str, step: impl FnOnce() -> Result<()>) -> Result<()> {
    let begun = Instant::now();
    println!("== {name}");
    step()?;
    println!("== {name}: {:.0} s", begun.elapsed().as_secs_f64());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_version_of_a_crate_counts_once() {
        assert_eq!(
            crates_in("a v1\nb v1 (proc-macro)\na v2\nb v1 (proc-macro) (*)\na v1\n"),
            3
        );
    }
}
