//! `cargo xtask pgo [--profile FILE]`: builds a server that is optimised for how it runs.
//!
//! Without a file, an instrumented server runs a mixed load first and records how often each branch is taken. The
//! merged record is the profile. A later build can use its file again.

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};

use crate::{bench::train, workspace};

/// Runs the workflow.
pub fn pgo(given: Option<PathBuf>) -> Result<()> {
    let dir = workspace::folder("pgo")?;
    let profile = match given {
        Some(file) => file,
        None => record(&dir)?,
    };
    let server = build(&dir, "profile-use", &named_by_content(&profile)?)?;
    println!("profile: {}", profile.display());
    println!("server:  {}", server.display());
    Ok(())
}

/// Copies a profile to a file for builds. Cargo does not see that the content of a file has changed, so each content has
/// its own name.
pub fn named_by_content(profile: &Path) -> Result<PathBuf> {
    let bytes = fs::read(profile).with_context(|| format!("cannot read {}", profile.display()))?;
    let name = format!("{:08x}.profdata", crc32c::crc32c(&bytes));
    let named = workspace::folder("pgo")?.join(name);
    workspace::write(&named, bytes)?;
    Ok(named)
}

/// Records a profile and returns its file.
fn record(dir: &Path) -> Result<PathBuf> {
    let libraries = workspace::output_of(&mut workspace::command("rustc --print target-libdir"))?;
    let merge = Path::new(libraries.trim()).with_file_name("bin/llvm-profdata");
    if !merge.is_file() {
        bail!(
            "{} is missing: `rustup component add llvm-tools` installs it",
            merge.display()
        );
    }
    let records = dir.join("records");
    // The folder of an earlier run, if there was one.
    let _ = fs::remove_dir_all(&records);
    train(&build(dir, "profile-generate", &records)?)?;
    let profile = dir.join("node-bin.profdata");
    let mut merge = workspace::program(merge);
    workspace::run(merge.args(["merge", "-o"]).args([&profile, &records]))?;
    Ok(profile)
}

/// Builds the server with an option of rustc that takes a path. These builds have their own folder, so that other
/// builds need not start again.
fn build(dir: &Path, option: &str, path: &Path) -> Result<PathBuf> {
    let host = workspace::output_of(&mut workspace::command("rustc --print host-tuple"))?;
    let given = env::var("RUSTFLAGS").unwrap_or_default();
    let option = format!("-C{option}={}", path.display());
    let flags: Vec<&str> = given.split_whitespace().chain([&*option]).collect();
    // With a target, the flags are not used for build scripts.
    let mut cargo = workspace::cargo("build --profile dist --package node-bin --target");
    cargo
        .args([host.trim(), "--target-dir"])
        .arg(dir)
        .env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"));
    workspace::executable(&mut cargo, "node-bin")
}
