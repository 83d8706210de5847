//! `cargo xtask deny [--no-advisories]`: runs cargo-deny with the rules of `.cargo/deny.toml`.

use std::path::PathBuf;

use anyhow::{Context, Result};
use xtask::workspace;

/// Runs the `deny` command.
pub fn deny(skip_advisories: bool) -> Result<()> {
    let Some(binary) = workspace::or_skip(find_or_install())? else {
        return Ok(());
    };
    let command = |args: &str| {
        let mut command = workspace::new_command(&binary);
        command.current_dir(workspace::root()).args(args.split(' '));
        command
    };
    workspace::run(&mut command("--locked check licenses sources bans"))?;
    if skip_advisories {
        return Ok(());
    }
    // The advisory database is not in a package registry, so some machines cannot fetch it.
    let fetch_result = workspace::output_of(&mut command("fetch db"));
    match workspace::or_skip(fetch_result.context("the database of advisories is out of reach"))? {
        Some(_) => workspace::run(&mut command("--locked check --disable-fetch advisories")),
        None => Ok(()),
    }
}

/// Finds cargo-deny, or installs it from conda-forge into the target directory.
fn find_or_install() -> Result<PathBuf> {
    if workspace::is_installed("cargo-deny") {
        return Ok("cargo-deny".into());
    }
    workspace::conda_binary("cargo-deny", "cargo-deny")
        .context("this needs `cargo install --locked cargo-deny`, or micromamba")
}
