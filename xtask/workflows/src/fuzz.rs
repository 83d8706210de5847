//! `cargo xtask fuzz`: feeds random input to node-bin's decoders and parsers, its validation of received messages, and
//! the peer port.
//!
//! The targets are in `xtask/fuzz`, a separate workspace that cargo-fuzz builds. A run is
//! seeded with captures from real members and with the inputs of earlier runs (`target/fuzz/corpus`). Once a bug is
//! understood, add the failing input to `xtask/fuzz/regressions`. The tests here run the seeds and regressions with the
//! stable compiler.

/// Files of the separate workspace.
#[path = "../../fuzz/src"]
mod package {
    pub mod seeds;
    #[cfg(test)]
    pub mod targets;
}

use std::path::PathBuf;

use anyhow::{Result, anyhow, ensure};

use self::package::seeds;
use crate::workspace;

/// The targets, named as in `xtask/fuzz/src/targets/`.
const TARGETS: &[&str] = &[
    "raftpb",
    "message_stream",
    "msgappv2_stream",
    "answer",
    "snapshot_envelope",
    "snapshot_blocks",
    "handshake",
    "admit",
    "peer_port",
    "wal",
    "snap",
    "bolt",
    "wal_salvage",
    "bolt_salvage",
    "v2store",
    "backup",
    "x509",
    "grpc_frames",
    "authority",
    "gateway",
    "jwt",
    "yaml",
    "pem",
    "private_key",
    "crl",
    "members_file",
    "peer_report",
    "metrics",
    "backup_delta",
    "kubernetes_object",
    "resolver_files",
    "dns_response",
    "flags",
    "quoted_words",
    "grpc_timeout",
    "s3_listing",
    "request",
    "raft_rs_message",
    "wal_records",
];
/// Maximum input size, in bytes.
const MAX_INPUT_BYTES: usize = 64 << 10;
/// Maximum size of a single allocation, in MiB. Valid inputs need far less, but a corrupt length field can request far
/// more.
const MAX_ALLOCATION_MIB: usize = 64;

/// Runs the named targets, or all of them, for `seconds` each.
pub fn fuzz(names: &[String], seconds: u64) -> Result<()> {
    let targets = select_targets(names)?;
    let tool = cargo_fuzz()?;
    for target in targets {
        println!("== {target}: {seconds} s");
        let corpus = workspace::target_subdir(&format!("fuzz/corpus/{target}"))?;
        for (name, bytes) in inputs(target) {
            workspace::write(&corpus.join(name), bytes)?;
        }
        let artifacts = workspace::target_subdir(&format!("fuzz/artifacts/{target}"))?;
        // The crates forbid unsafe code; without a sanitizer inputs run several times faster, and stable Rust suffices.
        let limits = format!(
            "-max_total_time={seconds} -max_len={MAX_INPUT_BYTES} -malloc_limit_mb={MAX_ALLOCATION_MIB} -timeout=10"
        );
        let result = workspace::run(
            workspace::new_command(&tool)
                .current_dir(workspace::root())
                .env("CARGO_TARGET_DIR", workspace::target().join("fuzz/build"))
                .env("FUZZ_TARGET", target)
                .args("fuzz run --fuzz-dir xtask/fuzz --sanitizer none any".split(' '))
                .arg(&corpus)
                .arg("--")
                .args(limits.split(' '))
                .arg(format!("-artifact_prefix={}/", artifacts.display()))
                .args(["-print_final_stats=1", "-verbosity=0"]),
        );
        result.map_err(|error| {
            anyhow!(
                "{target}: {error:#}\nthe input is in {}",
                artifacts.display()
            )
        })?;
    }
    Ok(())
}

/// The targets with these names, or all.
fn select_targets(names: &[String]) -> Result<Vec<&str>> {
    if names.is_empty() {
        return Ok(TARGETS.to_vec());
    }
    for name in names {
        ensure!(
            TARGETS.contains(&&**name),
            "no target `{name}`; there are {TARGETS:?}"
        );
    }
    Ok(names.iter().map(String::as_str).collect())
}

/// Seeds and regressions of a target.
fn inputs(target: &str) -> Vec<(String, Vec<u8>)> {
    let root = workspace::root();
    let mut entries = seeds::seeds(&root, target);
    let regressions = root.join("xtask/fuzz/regressions").join(target);
    entries.extend(seeds::files(&regressions));
    entries
}

/// Finds cargo-fuzz, or installs it in the target directory.
fn cargo_fuzz() -> Result<PathBuf> {
    if workspace::is_installed("cargo-fuzz") {
        return Ok("cargo-fuzz".into());
    }
    let tools = workspace::target().join("tools");
    let binary = tools.join("bin/cargo-fuzz");
    if !binary.is_file() {
        eprintln!("installing cargo-fuzz (about a minute, once)");
        workspace::run(workspace::cargo("install cargo-fuzz --locked --root").arg(&tools))?;
    }
    Ok(binary)
}

#[cfg(test)]
mod tests {
    use super::{package::targets, *};

    #[test]
    fn every_target_passes_its_seeds_and_regressions() {
        let names: Vec<&str> = targets::TARGETS.iter().map(|(name, _)| *name).collect();
        assert_eq!(names, TARGETS);
        for target in TARGETS {
            let inputs = inputs(target);
            // The input of `admit` is a list of steps, for which there are no captures.
            assert!(!inputs.is_empty() || *target == "admit", "{target}");
            for (_, input) in inputs {
                targets::run(target, &input);
                // Truncated inputs, as after a broken connection or a disk failure.
                for end in (0..input.len()).step_by(1 + input.len() / 40) {
                    targets::run(target, &input[..end]);
                }
            }
        }
    }

    #[test]
    fn targets_are_chosen_by_name() {
        assert_eq!(select_targets(&["admit".into()]).unwrap(), ["admit"]);
        assert_eq!(select_targets(&[]).unwrap(), TARGETS);
        assert!(select_targets(&["nothing".into()]).is_err());
    }
}
