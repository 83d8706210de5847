//! `cargo xtask pgo [--profile FILE]`: builds the server with profile-guided optimisation.
//!
//! Without a file, an instrumented server first runs a mixed load and records how often each branch is taken. The
//! merged records form the profile, which later builds can reuse.

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};

use crate::{bench::train, workspace};

/// Runs the workflow.
pub fn pgo(existing_profile: Option<PathBuf>) -> Result<()> {
    let dir = workspace::target_subdir("pgo")?;
    let profile = match existing_profile {
        Some(file) => file,
        None => record_profile(&dir)?,
    };
    let server = build(&dir, "profile-use", &content_addressed_copy(&profile)?)?;
    println!("profile: {}", profile.display());
    println!("server:  {}", server.display());
    Ok(())
}

/// Copies a profile to a file named after its checksum. Cargo does not notice when a profile's content changes, so each
/// version needs its own name.
pub fn content_addressed_copy(profile: &Path) -> Result<PathBuf> {
    let bytes = fs::read(profile).with_context(|| format!("cannot read {}", profile.display()))?;
    let name = format!("{:08x}.profdata", crc32c::crc32c(&bytes));
    let copy = workspace::target_subdir("pgo")?.join(name);
    workspace::write(&copy, bytes)?;
    Ok(copy)
}

/// Records a profile and returns its file.
fn record_profile(dir: &Path) -> Result<PathBuf> {
    let lib_dir = workspace::output_of(&mut workspace::command("rustc --print target-libdir"))?;
    let llvm_profdata = Path::new(lib_dir.trim()).with_file_name("bin/llvm-profdata");
    if !llvm_profdata.is_file() {
        bail!(
            "{} is missing: `rustup component add llvm-tools` installs it",
            llvm_profdata.display()
        );
    }
    let records = dir.join("records");
    // Remove the directory of an earlier run, if there was one.
    let _ = fs::remove_dir_all(&records);
    train(&build(dir, "profile-generate", &records)?)?;
    let profile = dir.join("node-bin.profdata");
    let mut merge = workspace::new_command(llvm_profdata);
    workspace::run(merge.args(["merge", "-o"]).args([&profile, &records]))?;
    Ok(profile)
}

/// Builds the server with a rustc option that takes a path. These builds have their own target directory, so that they
/// do not invalidate other builds.
fn build(dir: &Path, option: &str, path: &Path) -> Result<PathBuf> {
    let host = workspace::output_of(&mut workspace::command("rustc --print host-tuple"))?;
    let rustflags = env::var("RUSTFLAGS").unwrap_or_default();
    let option = format!("-C{option}={}", path.display());
    let flags: Vec<&str> = rustflags.split_whitespace().chain([&*option]).collect();
    // With a target, the flags are not used for build scripts.
    let mut cargo = workspace::cargo("build --profile dist --package node-bin --target");
    cargo
        .args([host.trim(), "--target-dir"])
        .arg(dir)
        .env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"));
    workspace::executable(&mut cargo, "node-bin")
}
