//! `cargo xtask suites`: runs etcd's own tests, or Kubernetes' storage tests, against node-bin.
//!
//! etcd's tests are in the Go module `go.etcd.io/etcd/tests/v3`. They start the binaries in one directory: node-bin as
//! `etcd` (the real etcd with `--go`), etcd's `etcdctl` and `etcdutl` (node-bin's with `--tools`), and the server of
//! the previous release. Each test has its own network namespace, because all of them use the same ports.

mod binary;
mod gofail;
mod kubernetes;
mod release;
mod replay;
mod robustness;
mod runner;

use anyhow::{Context, Result, ensure};
use xtask::cli::{self, Suite};

use self::release::Release;
use crate::{
    go_etcd::{GoEtcd, SUITE_RELEASES},
    workspace,
};

/// Runs the tests whose names contain TEST, and prints how many passed.
pub fn suites(options: cli::Suites) -> Result<()> {
    if workspace::or_skip(binary::check_prerequisites())?.is_none() {
        return Ok(());
    }
    let use_etcd = options.go;
    let use_node_bin_tools = options.tools;
    let sample = options.sample;
    let requested_release = options.release;
    let filter = options.test;
    let server_override = options.server.as_deref();
    let mut releases = SUITE_RELEASES.into_iter();
    let (release, previous_release) = releases
        .find(|(release, _)| {
            requested_release
                .as_ref()
                .is_none_or(|requested_release| requested_release == release)
        })
        .with_context(|| {
            format!(
                "--release takes one of {:?}",
                SUITE_RELEASES.map(|(name, _)| name)
            )
        })?;

    let suites: &[&str] = match options.part {
        None => &["common", "e2e"],
        Some(Suite::Common) => &["common"],
        Some(Suite::E2e) => &["e2e"],
        Some(Suite::Proxy) => &["proxy"],
        Some(Suite::Kubernetes) => {
            ensure!(
                !use_node_bin_tools && requested_release.is_none(),
                "the suite `kubernetes` takes neither --tools nor --release"
            );
            return kubernetes::kubernetes(
                &filter.unwrap_or_default(),
                sample,
                use_etcd,
                server_override,
            );
        }
        Some(Suite::Robustness { rounds }) => {
            ensure!(
                !use_node_bin_tools && sample.is_none(),
                "the suite `robustness` takes neither --tools nor --sample"
            );
            ensure!(
                server_override.is_none(),
                "the suite `robustness` does not take --server, because it builds the server with failpoints"
            );
            return robustness::robustness(release, previous_release, filter, rounds, use_etcd);
        }
    };
    let etcd = GoEtcd::obtain(release)?;
    let tests = Release::new(release, release)?;
    let node_bin = || workspace::resolve_server_binary(server_override);
    let server = if use_etcd {
        etcd.etcd.clone()
    } else {
        node_bin()?
    };
    tests.link("etcd", &server)?;
    let (etcdctl, etcdutl) = if use_node_bin_tools {
        // node-bin also acts as both tools.
        (node_bin()?, node_bin()?)
    } else {
        (etcd.etcdctl.clone(), etcd.etcdutl()?)
    };
    tests.link("etcdctl", &etcdctl)?;
    tests.link("etcdutl", &etcdutl)?;
    tests.link("etcd-last-release", &GoEtcd::obtain(previous_release)?.etcd)?;

    let filter = filter.unwrap_or_default();
    let mut results = Vec::new();
    for &suite in suites {
        let binary = tests.build(suite)?;
        results.push((suite, runner::run(&binary, suite, &filter, sample)?));
    }
    runner::summarize(&results, &tests.dir)
}
