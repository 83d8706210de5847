//! `cargo xtask verify` and `cargo xtask fix`: the checks for every change, and the fixes that need no person.

use std::time::Instant;

use xtask::{
    arguments::Arguments,
    workspace::{self, Outcome},
};

use crate::{layers, test_programs};

/// The checks that cargo does itself.
const CHECKS: [(&str, &str); 5] = [
    ("format", "fmt --all --check"),
    (
        "lints",
        "clippy --workspace --all-targets --all-features --quiet -- -D warnings",
    ),
    // Each by itself: together, one crate may use a feature that only the other one asks for.
    (
        "transport-http alone",
        "clippy -p transport-http --no-default-features --quiet -- -D warnings",
    ),
    (
        "raft-node alone",
        "clippy -p raft-node --no-default-features --quiet -- -D warnings",
    ),
    (
        "documentation",
        "doc --workspace --no-deps --all-features --quiet",
    ),
];

/// Runs all checks. Changes no file.
pub fn verify(args: Arguments) -> Outcome {
    args.end()?;
    for (name, words) in CHECKS {
        let mut check = workspace::cargo(words);
        timed(name, || {
            workspace::run(check.env("RUSTDOCFLAGS", "-D warnings"))
        })?;
    }
    timed("layers", || layers::layers("".into()))?;
    timed("planted bugs", || {
        workspace::run(workspace::command("git apply --check").args(workspace::planted_bugs()?))
    })?;
    let codegen = workspace::build("codegen")?;
    timed("generated code", || {
        workspace::run(workspace::program(codegen).arg("--check"))
    })?;
    timed("tests", || test_programs::test("".into()))
}

/// Formats, and applies the fixes that lints suggest.
pub fn fix(args: Arguments) -> Outcome {
    args.end()?;
    let lints =
        "clippy --workspace --all-targets --all-features --fix --allow-dirty --allow-staged";
    workspace::run(&mut workspace::cargo(lints))?;
    workspace::run(&mut workspace::cargo("fmt --all"))
}

/// Runs a step and prints how long it took.
fn timed(name: &str, step: impl FnOnce() -> Outcome) -> Outcome {
    let begun = Instant::now();
    println!("== {name}");
    step()?;
    println!("== {name}: {:.0} s", begun.elapsed().as_secs_f64());
    Ok(())
}
