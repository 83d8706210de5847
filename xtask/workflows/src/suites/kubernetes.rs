//! The suite `kubernetes`: the storage tests of `k8s.io/apiserver`, unmodified.
//!
//! These tests normally embed an etcd server. The Go module in `xtask/peers/kubernetes` replaces etcd's `embed` package
//! with one that starts a server binary and logs its path. Many tests use fakes and start no server, so a pass alone
//! proves little: the suite also counts the servers that each package started, and fails if there were none.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};

use super::{
    binary::TestBinary,
    runner::{self, Results, TestResult},
};
use crate::{
    go_etcd::{self, BENCHMARK_RELEASE, GoEtcd},
    workspace,
};

/// The Go module in `xtask/peers/`, whose `go.mod` pins the Kubernetes version.
const MODULE: &str = "kubernetes";
/// The tested packages, each with the name of its row in the table.
const PACKAGES: [(&str, &str); 4] = [
    ("etcd3", "k8s.io/apiserver/pkg/storage/etcd3"),
    (
        "factory",
        "k8s.io/apiserver/pkg/storage/storagebackend/factory",
    ),
    ("cacher", "k8s.io/apiserver/pkg/storage/cacher"),
    ("registry", "k8s.io/apiserver/pkg/registry/generic/registry"),
];
/// The first test uses a mock store, but assumes that an earlier test in the same process has detected support for watch
/// progress requests on a real server, as the second one does. On its own it fails before it reaches any server.
const PREDECESSORS: [(&str, &str); 1] = [(
    "TestWatchListIsSynchronisedWhenNoEventsFromStoreReceived",
    "TestGetListNonRecursiveCacheWithConsistentListFromCache",
)];
/// The variable that tells the `embed` package which binary to start.
const SERVER_VARIABLE: &str = "EMBED_SERVER";

/// Runs the tests whose names contain `filter`, against upstream etcd if `use_etcd` is set.
pub fn kubernetes(
    filter: &str,
    sample: Option<u64>,
    use_etcd: bool,
    server: Option<&Path>,
) -> Result<()> {
    // An unreachable module proxy is a reason to skip the suite, but a compile error is a failure.
    let download_result = workspace::run(&mut go_etcd::go_command(MODULE, "mod download")?);
    if workspace::or_skip(download_result.context("cannot download Kubernetes' tests"))?.is_none() {
        return Ok(());
    }
    let server_binary = if use_etcd {
        // Kubernetes uses `RangeStream`, which etcd has had since 3.7.
        GoEtcd::obtain(BENCHMARK_RELEASE)?.etcd
    } else {
        workspace::resolve_server_binary(server)?
    };
    let dir = workspace::target_subdir("suites/kubernetes")?;
    // The tests start hundreds of servers, and a concurrent build must not replace the binary between them.
    let server = dir.join("etcd");
    fs::copy(&server_binary, &server)
        .with_context(|| format!("cannot copy {}", server_binary.display()))?;

    println!("building Kubernetes' tests (about five minutes the first time)");
    let mut package_results = Vec::new();
    for (name, package) in PACKAGES {
        println!("== {package}");
        let binary = build(package, &dir.join(name), &server)?;
        let results = runner::run(&binary, name, filter, sample)?;
        package_results.push((name, binary, results));
    }

    println!();
    let mut packages_without_starts = Vec::new();
    for (name, binary, results) in &package_results {
        let starts = starts_per_test(binary, results, &server)?;
        let tests = starts.len();
        let total = starts.iter().sum::<usize>();
        println!(
            "{name}: {tests} passing tests started {} {total} times",
            server_binary.display()
        );
        if total == 0 {
            packages_without_starts.push(*name);
        }
    }
    let rows: Vec<_> = package_results
        .into_iter()
        .map(|(name, _, results)| (name, results))
        .collect();
    runner::summarize(&rows, &dir)?;
    if filter.is_empty() && sample.is_none() {
        ensure!(
            packages_without_starts.is_empty(),
            "no test in {} started the server; check the `replace` in xtask/peers/{MODULE}/go.mod",
            packages_without_starts.join(", ")
        );
    } else if packages_without_starts.len() == PACKAGES.len() {
        workspace::skip("none of the selected tests starts a server".into())?;
    }
    Ok(())
}

/// Builds the test binary of a package in `dir`.
fn build(package: &str, dir: &Path, server: &Path) -> Result<TestBinary> {
    workspace::create_dir(dir)?;
    let path = dir.join("tests");
    let mut build = go_etcd::go_command(MODULE, "test -c -vet=off -o")?;
    workspace::run(build.arg(&path).arg(package))?;
    Ok(TestBinary {
        path,
        dir: dir.into(),
        args: Vec::new(),
        env: vec![(SERVER_VARIABLE, server.into())],
        predecessors: &PREDECESSORS,
    })
}

/// For each passing test that started `server`, the number of times it did.
fn starts_per_test(binary: &TestBinary, results: &Results, server: &Path) -> Result<Vec<usize>> {
    let start_line = format!("embed: started {}\n", server.display());
    let mut starts = Vec::new();
    for (name, result) in results {
        if matches!(result, TestResult::Passed | TestResult::PassedAtSecondTry) {
            starts.push(
                workspace::read(&binary.log(name))?
                    .matches(&start_line)
                    .count(),
            );
        }
    }
    starts.retain(|count| *count > 0);
    Ok(starts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_passing_tests_that_started_this_server_count() {
        let dir = tempfile::tempdir().unwrap();
        let binary = TestBinary {
            dir: dir.path().into(),
            ..TestBinary::default()
        };
        let start_line = "embed: started /a/etcd\n";
        let mut results = Results::new();
        for (name, result, log) in [
            ("TestTwice", TestResult::Passed, &*start_line.repeat(2)),
            ("TestRetried", TestResult::PassedAtSecondTry, start_line),
            ("TestFake", TestResult::Passed, "PASS\n"),
            ("TestOther", TestResult::Passed, "embed: started /a/etcd2\n"),
            ("TestFailed", TestResult::Failed, start_line),
            ("TestStaleLog", TestResult::NotApplicable, start_line),
        ] {
            fs::write(binary.log(name), log).unwrap();
            results.insert(name.into(), result);
        }
        let starts = starts_per_test(&binary, &results, Path::new("/a/etcd"));
        assert_eq!(starts.unwrap(), [1, 2]);
    }
}
