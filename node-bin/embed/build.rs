//! Determines the source commit and passes it to the crate as `NODE_BIN_COMMIT`, which is empty if the commit is
//! unknown.
//!
//! Only this crate reads the variable, so a new commit rebuilds only it and the crates above it.

use std::{env, fs, path::Path, process::Command};

/// Builds without git can set the commit in this environment variable.
const COMMIT_ENV_VAR: &str = "NODE_BIN_COMMIT";
/// Length of the abbreviated commit hash.
const SHORT_HASH_LEN: usize = 10;

fn main() {
    println!("cargo::rerun-if-env-changed={COMMIT_ENV_VAR}");
    let commit = commit_from_env()
        .or_else(commit_from_package)
        .or_else(commit_from_git);
    println!(
        "cargo::rustc-env={COMMIT_ENV_VAR}={}",
        commit.unwrap_or_default()
    );
}

fn commit_from_env() -> Option<String> {
    let commit = env::var(COMMIT_ENV_VAR).ok()?;
    let is_plain = |c: char| c.is_ascii_alphanumeric() || ".-".contains(c);
    if !commit.chars().all(is_plain) {
        println!("cargo::error={COMMIT_ENV_VAR} may have only letters, digits, dots and dashes");
        return None;
    }
    Some(commit).filter(|commit| !commit.is_empty())
}

/// `cargo package` records the commit in this file.
fn commit_from_package() -> Option<String> {
    let json = fs::read_to_string(".cargo_vcs_info.json").ok()?;
    let (_, rest) = json.split_once("\"sha1\"")?;
    Some(rest.split('"').nth(1)?.get(..SHORT_HASH_LEN)?.into())
}

fn commit_from_git() -> Option<String> {
    // Otherwise git would report the commit of an unrelated repository that contains a copy of the sources.
    // `cargo vendor` also puts the crate two levels below a repository's root, but under another name.
    let is_in_own_clone =
        Path::new("../../.git").exists() && Path::new("../embed/build.rs").exists();
    if !is_in_own_clone {
        return None;
    }
    let commit = rev_parse(&["HEAD"])?.get(..SHORT_HASH_LEN)?.into();
    for name in ["HEAD", "refs/heads", "reftable"] {
        let path = rev_parse(&["--git-path", name])?;
        // Cargo would rerun this script on every build if the path did not exist.
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    Some(commit)
}

fn rev_parse(args: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("rev-parse").args(args).output();
    let output = output.ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim_end().into())
}
