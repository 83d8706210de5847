//! `cargo xtask layers [--at REVISION]`: checks that the workspace's crates and modules depend only on lower layers.
//!
//! 1. A crate does not depend on packages that are forbidden for its layer ([`FORBIDDEN_DEPENDENCIES`]).
//! 2. The modules in a directory import only from sibling modules below them ([`MODULE_LAYERS`]).
//! 3. In other directories, there are no import cycles between modules.
//! 4. The top level holds only the crates and a few well-known files. The module file of `foo/` is `foo.rs`; in tests
//!    it may be `foo/mod.rs`, where cargo requires that.
//! 5. The lock file of the fuzz targets, which are a separate workspace, is up to date.
//! 6. `cargo xtask test CRATE` builds dependencies with the same features as a build of the whole workspace.
//! 7. Nothing imports from a crate's `compat` module, except to re-export an item under its released path.
//!
//! With a revision, only the imports of that revision are checked.

mod modules;

use std::{collections::BTreeSet, fs};

use anyhow::{Result, bail};
use xtask::workspace;

use self::modules::{COMPAT, ImportEdge, Modules};

/// The module layers of some directories, from top to bottom. Modules on the same line must not import each other.
const MODULE_LAYERS: &[(&str, &str)] = &[
    (
        "node-bin/member/core/src",
        "raft_thread
        peer_port readiness
        lease membership prefix_limits prefix_metrics
        server state_machine
        backend
        bootstrap
        peers
        lease_timers request
        data_fault deadlines",
    ),
    (
        "node-bin/backup/src",
        "archive sender
        bucket
        envelope info segment
        error name scratch",
    ),
    (
        "kvstore/src",
        "salvage
        store
        usage watch
        reader
        image offline received
        compaction v2store
        apply flush
        metrics
        auth
        response
        mvcc
        alarm cancellation config corruption lease membership file_identity position
        convert error
        backend operation
        quota request
        fields grouping version",
    ),
    (
        "raft-node/src",
        "audit classify
        node
        threads
        start
        raft_loop
        wal_loop apply snapshot_files
        shared
        inbox driver
        fatal waiters recovery
        messages
        durable_log
        conf_change metrics observation
        admit append_responses backpressure bootstrap config log mailbox state_machine transport yielding
        error status
        corruption health",
    ),
    (
        "raft-node/replica/src",
        "node_transport testing
         builder
         replica start
         supervisor bootstrap
         boot
         port directory
         machine
         wire
         shared snapshots settings
         bookmark entry state subscription
         token
         error fields
         codec membership metrics snapshot_slot watches",
    ),
    (
        "transport-core/src",
        "frame priority_queue route status
        raftpb handshake
        failpoint http1 id metrics",
    ),
    (
        "transport-http/src",
        "port pause raft_rs
        transport
        peer_table
        peer remote
        snapshot_sender
        stream pipeline prober
        environment
        config
        snapshot events
        net queue
        observe raft rate_limit
        error wrapped",
    ),
    (
        "xtask/src",
        "verify
        api book deny layers macos nightly test up
        traffic
        cli sbom gateway series
        outcome",
    ),
    (
        "xtask/simulator/src",
        "planted search
        run runner shrink
        exports recovery
        operator report work
        replicas restore
        check client
        cluster model
        audit
        journal member
        network
        channel
        system
        disk history
        ledger plan scheduler",
    ),
    (
        "xtask/workflows/src",
        "helm monitoring
        compare dist soak tutorial
        pgo
        bench clients failover fuzz interop suites
        crash layouts
        load steps
        etcdctl history kubernetes
        certificates debian relay sandbox watch_stream workers
        client",
    ),
];

/// Packages that must not be in a crate's dependency tree with default features, from the top crate down. Cargo itself
/// rejects cyclic dependencies.
const FORBIDDEN_DEPENDENCIES: &[(&str, &str)] = &[
    // Every workflow must first build this crate.
    ("xtask", "tokio transport-core"),
    ("test-harness", "clap tokio transport-core"),
    // These crates' tests use the test kit, and its reference model must share no code with the store.
    ("testkit", "kvstore raft transport-http xtask"),
    ("node-client", "kvstore kvstore-bolt raft raft-node"),
    // The server uses neither the facade nor the replica library.
    ("node-proxy", "node-member raft-node-replica"),
    ("node-console", "node-member"),
    // Applications that embed a member do not build the tools, and build backup and profiling only if they opt in.
    (
        "node-embed",
        "node-tools node-cli node-proxy node-backup object_store age rpprof mimalloc",
    ),
    // Object store requests go through this workspace's connector, and are signed with ring.
    ("node-backup", "node-member-core reqwest aws-lc-rs openssl"),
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
    // rustls uses ring here. Its default features would add aws-lc-rs as a second cryptography library.
    (
        "transport-http",
        "raft tonic axum raft-node kvstore aws-lc-rs",
    ),
    ("transport-core", "tokio hyper raft tonic"),
];

/// The entries allowed at the top level of the repository, besides dotfiles.
const TOP_LEVEL_ENTRIES: &str = "Cargo.lock Cargo.toml LICENSE README.md kvstore node-bin raft-node transport-core transport-http xtask";

/// Checks all rules and prints every problem.
pub fn layers(revision: Option<String>) -> Result<()> {
    let read_source = |path: &str| match &revision {
        Some(revision) => command_output(&format!("git show {revision}:{path}")).ok(),
        None => fs::read_to_string(workspace::root().join(path)).ok(),
    };
    let mut problems = Vec::new();
    for package in workspace::packages(&workspace::root())? {
        for root in ["lib.rs", "main.rs"] {
            let modules = Modules::read(&format!("{}/src/{root}", package.dir), &read_source);
            problems.extend(import_problems(MODULE_LAYERS, &modules.edges()));
        }
    }
    if revision.is_none() {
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
    }
    for problem in &problems {
        println!("layers: {problem}");
    }
    match problems.len() {
        0 => Ok(()),
        count => bail!("{count} problem(s)"),
    }
}

/// Reports imports that violate the layer order, and import cycles in directories that have no declared order.
fn import_problems(module_layers: &[(&str, &str)], edges: &BTreeSet<ImportEdge>) -> Vec<String> {
    let mut problems = Vec::new();
    let mut unlayered_edges = Vec::new();
    for edge in edges {
        if edge.to == COMPAT {
            problems.push(format!(
                "{} imports from {COMPAT}, which only serves released APIs",
                edge.file
            ));
            continue;
        }
        if edge.from == COMPAT {
            continue;
        }
        let Some((_, layers)) = module_layers.iter().find(|(dir, _)| *dir == edge.dir) else {
            unlayered_edges.push(edge);
            continue;
        };
        let level = |module: &str| {
            let mut levels = layers.lines();
            levels.position(|level| level.split_whitespace().any(|name| name == module))
        };
        let ImportEdge {
            dir,
            from,
            to,
            file,
        } = edge;
        match (level(from), level(to)) {
            (Some(from_level), Some(to_level)) if from_level < to_level => {}
            (Some(_), Some(_)) => problems.push(format!(
                "{file} imports from {to}, which is not below {from}"
            )),
            (None, _) => problems.push(format!("{from} is not in the list of {dir}")),
            (_, None) => problems.push(format!("{to} is not in the list of {dir}")),
        }
    }
    problems.dedup();
    let is_in_cycle = |edge: &&&ImportEdge| is_part_of_cycle(edge, &unlayered_edges);
    let describe_cycle =
        |edge: &&ImportEdge| format!("{} imports from {}, in a circle", edge.file, edge.to);
    problems.extend(
        unlayered_edges
            .iter()
            .filter(is_in_cycle)
            .map(describe_cycle),
    );
    problems
}

/// Whether a chain of imports leads from the edge's target back to its source.
fn is_part_of_cycle(edge: &ImportEdge, edges: &[&ImportEdge]) -> bool {
    let mut reached = BTreeSet::from([&edge.to]);
    loop {
        let before = reached.len();
        let sibling_edges = edges.iter().filter(|other| other.dir == edge.dir);
        for next in sibling_edges {
            if reached.contains(&next.from) {
                reached.insert(&next.to);
            }
        }
        if reached.len() == before {
            return reached.contains(&edge.from);
        }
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

    fn edge(dir: &str, from: &str, to: &str) -> ImportEdge {
        let file = format!("{from}.rs");
        let [dir, from, to] = [dir, from, to].map(Into::into);
        ImportEdge {
            dir,
            from,
            to,
            file,
        }
    }

    #[test]
    fn modules_import_only_from_lower_layers() {
        let module_layers = [("src", "top\nleft right\nlow")];
        let problems = |from, to| import_problems(&module_layers, &[edge("src", from, to)].into());
        assert_eq!(problems("top", "low"), [""; 0]);
        assert_eq!(
            problems("low", "top"),
            ["low.rs imports from top, which is not below low"]
        );
        assert_eq!(problems("left", "right").len(), 1);
        assert_eq!(problems("new", "low"), ["new is not in the list of src"]);
        assert_eq!(problems("top", "new"), ["new is not in the list of src"]);
    }

    #[test]
    fn the_compat_module_may_import_others_but_must_not_be_imported() {
        for module_layers in [&[("src", "top")][..], &[]] {
            let problems =
                |from, to| import_problems(module_layers, &[edge("src", from, to)].into());
            assert_eq!(problems("compat", "top"), [""; 0]);
            assert_eq!(problems("top", "compat").len(), 1);
        }
    }

    #[test]
    fn import_cycles_are_reported_in_unlayered_directories() {
        let pairs = [("a", "b"), ("b", "c"), ("c", "d"), ("z", "a")];
        let mut edges: BTreeSet<_> = pairs.map(|(from, to)| edge("folder", from, to)).into();
        assert_eq!(import_problems(&[], &edges), [""; 0]);
        edges.insert(edge("other", "c", "a"));
        assert_eq!(import_problems(&[], &edges), [""; 0]);
        edges.insert(edge("folder", "c", "a"));
        let imports = [
            "a.rs imports from b",
            "b.rs imports from c",
            "c.rs imports from a",
        ];
        let expected = imports.map(|import| format!("{import}, in a circle"));
        assert_eq!(import_problems(&[], &edges), expected);
    }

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
