//! `cargo xtask deny [--no-advisories]`: runs cargo-deny with the rules of `.cargo/deny.toml`.

use std::path::PathBuf;

use anyhow::{Context, Result};
use xtask::workspace;

/// Runs the workflow.
pub fn deny(skips_advisories: bool) -> Result<()> {
    let Some(program) = workspace::or_skip(obtain())? else {
        return Ok(());
    };
    let command = |words: &str| {
        let mut command = workspace::program(&program);
        command
            .current_dir(workspace::root())
            .args(words.split(' '));
        command
    };
    workspace::run(&mut command("--locked check licenses sources bans"))?;
    if skips_advisories {
        return Ok(());
    }
    // Their database is not in a registry, so some machines cannot have it.
    let fetched = workspace::output_of(&mut command("fetch db"));
    match workspace::or_skip(fetched.context("the database of advisories is out of reach"))? {
        Some(_) => workspace::run(&mut command("--locked check --disable-fetch advisories")),
        None => Ok(()),
    }
}

/// Finds cargo-deny, or installs conda-forge's in the target directory.
fn obtain() -> Result<PathBuf> {
    if workspace::is_installed("cargo-deny") {
        return Ok("cargo-deny".into());
    }
    workspace::conda_program("cargo-deny", "cargo-deny")
        .context("this needs `cargo install --locked cargo-deny`, or micromamba")
}
