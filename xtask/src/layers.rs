//! `cargo xtask layers`: checks the dependencies between the workspace's crates, and its layout.
//!
//! 1. A crate does not depend on packages that are forbidden for its layer ([`FORBIDDEN_DEPENDENCIES`]).
//! 2. The top level holds only the crates and a few well-known files. The module file of `foo/` is `foo.rs`; in tests
//!    it may be `foo/mod.rs`, where cargo requires that.
//! 3. The lock file of the fuzz targets, which are a separate workspace, is up to date.
//! 4. `cargo xtask test CRATE` builds dependencies with the same features as a build of the whole workspace.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use xtask::workspace;

/// Packages that must not be in a crate's dependency tree with default features, from the top crate down. Cargo itself
/// rejects cyclic dependencies.
const FORBIDDEN_DEPENDENCIES: &[(&str, &str)] = &[
    // Every workflow must first build this crate.
    ("xtask", "tokio transport-core"),
    ("test-harness", "clap tokio transport-core"),
    // These crates' tests use the test kit, and its reference model must share no code with the store.
    ("testkit", "kvstore raft transport-http xtask"),
    ("node-client", "kvstore kvstore-bolt raft raft-node"),
    // The server does not use the replica library.
    ("node-proxy", "raft-node-replica"),
    // Applications that embed a member do not build the tools, and build backup and profiling only if they opt in.
    (
        "node-embed",
        "node-tools node-cli node-proxy node-backup object_store age rpprof mimalloc",
    ),
    // Object store requests go through this workspace's connector, and are signed with AWS-LC.
    ("node-backup", "node-member-core reqwest openssl"),
    ("node-checks", "tokio transport-core"),
    // The tools reach a member only through its API or its files.
    ("node-tools", "node-member-core node-grpc"),
    ("node-etcdutl", "node-doctor node-undelete"),
    ("node-doctor", "node-backup node-undelete"),
    ("node-undelete", "node-backup node-checks"),
    ("node-cli", "node-backup node-checks"),
    ("kvstore-pb", "kvstore-bolt transport-core"),
    ("kvstore-bolt", "prost transport-core"),
    ("kvstore", "raft hyper tonic axum transport-http raft-node"),
    ("raft-node", "hyper tonic axum transport-http kvstore"),
    ("raft-node-replica", "tonic axum kvstore"),
    ("raft-node-wal", "raft tokio"),
    ("transport-http", "raft tonic axum raft-node kvstore"),
    ("transport-core", "tokio hyper raft tonic"),
];

/// The entries allowed at the top level of the repository, besides dotfiles.
const TOP_LEVEL_ENTRIES: &str = "Cargo.lock Cargo.toml LICENSE README.md kvstore node-bin raft-node transport-core transport-http xtask";

/// Checks all rules and prints every problem.
pub fn layers() -> Result<()> {
    let mut problems = Vec::new();
    for (package, forbidden) in FORBIDDEN_DEPENDENCIES {
        let tree = command_output(&format!("cargo tree -p {package} -e normal --prefix none"))?;
        problems.extend(package_problems(package, forbidden, &tree));
    }
    let tree_command = "cargo tree -e normal,build,dev --prefix none --format {p}:{f}";
    problems.extend(feature_problems(
        &command_output(&format!("{tree_command} --workspace --all-features"))?,
        &command_output(&format!("{tree_command} {}", workspace::WORKSPACE_FEATURES))?,
    ));
    problems.extend(layout_problems(&command_output("git ls-files")?));
    // No other build updates this file.
    let lock_check_command =
        "cargo update --workspace --locked --manifest-path xtask/fuzz/Cargo.toml";
    problems.extend(
        command_output(lock_check_command)
            .err()
            .map(|error| format!("{error:#}")),
    );
    for problem in &problems {
        println!("layers: {problem}");
    }
    match problems.len() {
        0 => Ok(()),
        count => bail!("{count} problem(s)"),
    }
}

/// The forbidden packages in the output of `cargo tree --prefix none`.
fn package_problems(package: &str, forbidden: &str, tree: &str) -> Vec<String> {
    let is_in_tree = |name: &&str| {
        tree.lines()
            .any(|line| line.split(' ').next() == Some(*name))
    };
    let present_packages = forbidden.split(' ').filter(is_in_tree);
    present_packages
        .map(|name| format!("{package} depends on {name}; `cargo tree -p {package} -e normal -i {name}` shows why"))
        .collect()
}

/// Reports packages whose features in a single-crate build differ from those in a workspace build, given the output of
/// `cargo tree` for both.
fn feature_problems(workspace_tree: &str, crate_tree: &str) -> Vec<String> {
    fn lines(tree: &str) -> BTreeSet<&str> {
        tree.lines()
            .map(|line| line.trim_end_matches(" (*)"))
            .collect()
    }
    let workspace_packages = lines(workspace_tree);
    let crate_packages = lines(crate_tree);
    let advice = "add what it lacks to the dev-dependencies in xtask/workflows/Cargo.toml";
    crate_packages.difference(&workspace_packages)
        .map(|package| format!("`xtask test CRATE` would build {package} with fewer features than the workspace; {advice}"))
        .collect()
}

/// Reports misplaced files, given the output of `git ls-files`.
fn layout_problems(tracked_files: &str) -> Vec<String> {
    let entries: BTreeSet<&str> = tracked_files
        .lines()
        .filter_map(|path| path.split('/').next())
        .collect();
    let is_misplaced = |entry: &&str| {
        !entry.starts_with('.') && TOP_LEVEL_ENTRIES.split(' ').all(|name| name != *entry)
    };
    let misplaced = entries.into_iter().filter(is_misplaced);
    let mut problems: Vec<_> = misplaced
        .map(|entry| format!("{entry} does not belong at the top level"))
        .collect();
    let module_files = tracked_files
        .lines()
        .filter(|path| path.ends_with("/mod.rs") && !path.contains("/tests/"));
    problems.extend(
        module_files
            .map(|path| format!("{path} belongs beside its folder, with the name of the folder")),
    );
    problems
}

/// Runs a command in the workspace's root and returns what it printed.
fn command_output(line: &str) -> Result<String> {
    workspace::output_of(&mut workspace::command(line))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transitive_forbidden_dependencies_are_found() {
        let problems = |tree| package_problems("low", "tokio high", tree);
        assert_eq!(
            problems("low v1.0.0 (/somewhere/low)\nhigher v1.0.0\n"),
            [""; 0]
        );
        let transitive = problems("low v1.0.0\nmiddle v1.0.0\nhigh v1.0.0 (*)\n");
        assert!(
            transitive.len() == 1 && transitive[0].starts_with("low depends on high"),
            "{transitive:?}"
        );
    }

    #[test]
    fn a_single_crate_build_must_use_the_same_dependency_features_as_the_workspace() {
        let workspace_tree = "a v1:std\nb v1:fs,net\nb v1:fs,net (*)\n";
        assert_eq!(feature_problems(workspace_tree, "a v1:std (*)\n"), [""; 0]);
        let problems = feature_problems(workspace_tree, "a v1:std\nb v1:fs\n");
        assert!(
            problems.len() == 1 && problems[0].contains("b v1:fs "),
            "{problems:?}"
        );
    }

    #[test]
    fn misplaced_files_are_reported() {
        let valid_files = "Cargo.toml\nCargo.lock\nREADME.md\nLICENSE\n.gitignore\n.ci/run\nxtask/src/a b.rs\nkvstore/tests/common/mod.rs\n";
        assert_eq!(layout_problems(valid_files), [""; 0]);
        let misplaced = layout_problems("docs/a.md\ndocs/b.md\nnotes.txt\nkvstore/src/a/mod.rs\n");
        assert_eq!(misplaced.len(), 3, "{misplaced:?}");
        assert!(misplaced[0].starts_with("docs "), "{misplaced:?}");
    }
}
