//! `cargo xtask layers [--at REVISION]`: checks that the parts of the workspace depend only downwards.
//!
//! 1. A crate does not depend on packages that its layer must not know ([`NEVER`]).
//! 2. The parts of a folder, which are files or folders themselves, import only from parts below them ([`ORDERS`]).
//! 3. In other folders, parts do not import each other in a circle.
//! 4. The top level holds the crates and a few well-known files, nothing else. The module file of `foo/` is `foo.rs`
//!    beside it; in tests it may be `foo/mod.rs`, where cargo needs that.
//! 5. The lock file of the fuzz targets, which are a workspace of their own, is up to date.
//! 6. `cargo xtask test CRATE` builds dependencies with the features that they have in the whole workspace.
//! 7. Nothing imports from a crate's `compat` module, except to export an item under its released path.
//!
//! With a revision, only the imports of that revision are checked.

mod modules;

use std::{collections::BTreeSet, fs};

use anyhow::{Result, bail};
use xtask::workspace;

use self::modules::{Arrow, COMPAT, Modules};

/// The parts of some folders, from top to bottom. Parts on the same line do not import each other.
const ORDERS: &[(&str, &str)] = &[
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
        damage deadlines",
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
        alarm cancellation config corruption lease membership own_file position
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
        exchange
        durable_log
        conf_change metrics observation
        admit append_responses backpressure bootstrap config log mailbox state_machine transport yielding
        error status
        damage health",
    ),
    (
        "raft-node/replica/src",
        "node_transport testing
         builder
         replica start
         supervisor founding
         boot
         port directory
         machine
         wire
         shared snapshots settings
         bookmark entry state subscription
         token
         error fields
         codec membership metrics turn watches",
    ),
    (
        "transport-core/src",
        "frame lane route status
        raftpb handshake
        failpoint http1 id metrics",
    ),
    (
        "transport-http/src",
        "port pause raft_rs
        transport
        roster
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
        api book deny layers macos nightly oldest test up
        traffic
        cli contents gateway series
        conclusion",
    ),
    (
        "xtask/simulator/src",
        "planted search
        run runner shrink
        exports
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
        certificates debian relay sandbox watching workers
        client",
    ),
];

/// Packages that must not be in the tree of a crate with default features, from the top crate down. Cargo itself
/// refuses a dependency on a crate that depends on this one.
const NEVER: &[(&str, &str)] = &[
    // Every workflow must first build this crate.
    ("xtask", "tokio transport-core"),
    ("test-harness", "clap tokio transport-core"),
    // The tests of these crates use the kit, and its model must share no code with the store.
    ("testkit", "kvstore raft transport-http xtask"),
    ("node-client", "kvstore kvstore-bolt raft raft-node"),
    // The server uses neither the facade nor the replica library.
    ("node-proxy", "node-member raft-node-replica"),
    ("node-console", "node-member"),
    // Programs that embed a member do not build the tools, and build backup and profiling only on request.
    (
        "node-embed",
        "node-tools node-cli node-proxy node-backup object_store age rpprof mimalloc",
    ),
    // Objects go through our connector, and are signed with ring.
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

/// What the top level holds besides dotfiles.
const TOP_LEVEL: &str = "Cargo.lock Cargo.toml LICENSE README.md kvstore node-bin raft-node transport-core transport-http xtask";

/// Checks all rules and prints every problem.
pub fn layers(revision: Option<String>) -> Result<()> {
    let source = |path: &str| match &revision {
        Some(revision) => ask(&format!("git show {revision}:{path}")).ok(),
        None => fs::read_to_string(workspace::root().join(path)).ok(),
    };
    let mut problems = Vec::new();
    for package in workspace::packages(&workspace::root())? {
        for root in ["lib.rs", "main.rs"] {
            let modules = Modules::read(&format!("{}/src/{root}", package.folder), &source);
            problems.extend(import_problems(ORDERS, &modules.arrows()));
        }
    }
    if revision.is_none() {
        for (package, never) in NEVER {
            let tree = ask(&format!("cargo tree -p {package} -e normal --prefix none"))?;
            problems.extend(package_problems(package, never, &tree));
        }
        let tree = "cargo tree -e normal,build,dev --prefix none --format {p}:{f}";
        problems.extend(feature_problems(
            &ask(&format!("{tree} --workspace --all-features"))?,
            &ask(&format!("{tree} {}", workspace::WORKSPACE_FEATURES))?,
        ));
        problems.extend(place_problems(&ask("git ls-files")?));
        // No other build updates this file.
        let lock = "cargo update --workspace --locked --manifest-path xtask/fuzz/Cargo.toml";
        problems.extend(ask(lock).err().map(|error| format!("{error:#}")));
    }
    for problem in &problems {
        println!("layers: {problem}");
    }
    match problems.len() {
        0 => Ok(()),
        count => bail!("{count} problem(s)"),
    }
}

/// The imports that do not go down, and in folders without a list those in a circle.
fn import_problems(orders: &[(&str, &str)], arrows: &BTreeSet<Arrow>) -> Vec<String> {
    let mut problems = Vec::new();
    let mut others = Vec::new();
    for arrow in arrows {
        if arrow.to == COMPAT {
            problems.push(format!(
                "{} imports from {COMPAT}, which only serves released APIs",
                arrow.file
            ));
            continue;
        }
        if arrow.from == COMPAT {
            continue;
        }
        let Some((_, order)) = orders.iter().find(|(folder, _)| *folder == arrow.folder) else {
            others.push(arrow);
            continue;
        };
        let level = |part: &str| {
            let mut levels = order.lines();
            levels.position(|level| level.split_whitespace().any(|name| name == part))
        };
        let Arrow {
            folder,
            from,
            to,
            file,
        } = arrow;
        match (level(from), level(to)) {
            (Some(above), Some(below)) if above < below => {}
            (Some(_), Some(_)) => problems.push(format!(
                "{file} imports from {to}, which is not below {from}"
            )),
            (None, _) => problems.push(format!("{from} is not in the list of {folder}")),
            (_, None) => problems.push(format!("{to} is not in the list of {folder}")),
        }
    }
    problems.dedup();
    let in_circle = |arrow: &&&Arrow| leads_back(arrow, &others);
    let circle = |arrow: &&Arrow| format!("{} imports from {}, in a circle", arrow.file, arrow.to);
    problems.extend(others.iter().filter(in_circle).map(circle));
    problems
}

/// Whether imports lead from the end of an arrow to its beginning.
fn leads_back(arrow: &Arrow, arrows: &[&Arrow]) -> bool {
    let mut reached = BTreeSet::from([&arrow.to]);
    loop {
        let before = reached.len();
        let same_folder = arrows.iter().filter(|other| other.folder == arrow.folder);
        for next in same_folder {
            if reached.contains(&next.from) {
                reached.insert(&next.to);
            }
        }
        if reached.len() == before {
            return reached.contains(&arrow.from);
        }
    }
}

/// The forbidden packages in the output of `cargo tree --prefix none`.
fn package_problems(package: &str, never: &str, tree: &str) -> Vec<String> {
    let is_there = |name: &&str| {
        tree.lines()
            .any(|line| line.split(' ').next() == Some(*name))
    };
    let found = never.split(' ').filter(is_there);
    found
        .map(|name| format!("{package} depends on {name}; `cargo tree -p {package} -e normal -i {name}` shows why"))
        .collect()
}

/// The packages that have other features in a part of the workspace than in the whole, from the output of `cargo tree`.
fn feature_problems(whole: &str, part: &str) -> Vec<String> {
    fn lines(tree: &str) -> BTreeSet<&str> {
        tree.lines()
            .map(|line| line.trim_end_matches(" (*)"))
            .collect()
    }
    let whole = lines(whole);
    let part = lines(part);
    let advice = "add what it lacks to the dev-dependencies in xtask/workflows/Cargo.toml";
    part.difference(&whole)
        .map(|package| format!("`xtask test CRATE` would build {package} with fewer features than the workspace; {advice}"))
        .collect()
}

/// Files that do not belong where they are, from the output of `git ls-files`.
fn place_problems(tracked: &str) -> Vec<String> {
    let entries: BTreeSet<&str> = tracked
        .lines()
        .filter_map(|path| path.split('/').next())
        .collect();
    let is_wrong =
        |entry: &&str| !entry.starts_with('.') && TOP_LEVEL.split(' ').all(|name| name != *entry);
    let wrong = entries.into_iter().filter(is_wrong);
    let mut problems: Vec<_> = wrong
        .map(|entry| format!("{entry} does not belong at the top level"))
        .collect();
    let module_files = tracked
        .lines()
        .filter(|path| path.ends_with("/mod.rs") && !path.contains("/tests/"));
    problems.extend(
        module_files
            .map(|path| format!("{path} belongs beside its folder, with the name of the folder")),
    );
    problems
}

/// Runs a command in the workspace's root and returns what it printed.
fn ask(line: &str) -> Result<String> {
    workspace::output_of(&mut workspace::command(line))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arrow(folder: &str, from: &str, to: &str) -> Arrow {
        let file = format!("{from}.rs");
        let [folder, from, to] = [folder, from, to].map(Into::into);
        Arrow {
            folder,
            from,
            to,
            file,
        }
    }

    #[test]
    fn parts_import_only_from_parts_below_them() {
        let orders = [("src", "top\nleft right\nlow")];
        let problems = |from, to| import_problems(&orders, &[arrow("src", from, to)].into());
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
    fn compat_is_above_all_other_parts() {
        for orders in [&[("src", "top")][..], &[]] {
            let problems = |from, to| import_problems(orders, &[arrow("src", from, to)].into());
            assert_eq!(problems("compat", "top"), [""; 0]);
            assert_eq!(problems("top", "compat").len(), 1);
        }
    }

    #[test]
    fn other_parts_do_not_import_each_other_in_a_circle() {
        let ways = [("a", "b"), ("b", "c"), ("c", "d"), ("z", "a")];
        let mut arrows: BTreeSet<_> = ways.map(|(from, to)| arrow("folder", from, to)).into();
        assert_eq!(import_problems(&[], &arrows), [""; 0]);
        arrows.insert(arrow("other", "c", "a"));
        assert_eq!(import_problems(&[], &arrows), [""; 0]);
        arrows.insert(arrow("folder", "c", "a"));
        let imports = [
            "a.rs imports from b",
            "b.rs imports from c",
            "c.rs imports from a",
        ];
        let expected = imports.map(|import| format!("{import}, in a circle"));
        assert_eq!(import_problems(&[], &arrows), expected);
    }

    #[test]
    fn forbidden_dependencies_are_found_near_and_far() {
        let problems = |tree| package_problems("low", "tokio high", tree);
        assert_eq!(
            problems("low v1.0.0 (/somewhere/low)\nhigher v1.0.0\n"),
            [""; 0]
        );
        let far = problems("low v1.0.0\nmiddle v1.0.0\nhigh v1.0.0 (*)\n");
        assert!(
            far.len() == 1 && far[0].starts_with("low depends on high"),
            "{far:?}"
        );
    }

    #[test]
    fn a_part_may_lack_packages_but_no_features() {
        let whole = "a v1:std\nb v1:fs,net\nb v1:fs,net (*)\n";
        assert_eq!(feature_problems(whole, "a v1:std (*)\n"), [""; 0]);
        let problems = feature_problems(whole, "a v1:std\nb v1:fs\n");
        assert!(
            problems.len() == 1 && problems[0].contains("b v1:fs "),
            "{problems:?}"
        );
    }

    #[test]
    fn files_are_where_they_belong() {
        let fine = "Cargo.toml\nCargo.lock\nREADME.md\nLICENSE\n.gitignore\n.ci/run\nxtask/src/a b.rs\nkvstore/tests/common/mod.rs\n";
        assert_eq!(place_problems(fine), [""; 0]);
        let wrong = place_problems("docs/a.md\ndocs/b.md\nnotes.txt\nkvstore/src/a/mod.rs\n");
        assert_eq!(wrong.len(), 3, "{wrong:?}");
        assert!(wrong[0].starts_with("docs "), "{wrong:?}");
    }
}
