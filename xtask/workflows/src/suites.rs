//! `cargo xtask suites`: runs etcd's own tests, or Kubernetes' storage tests, against our server.
//!
//! etcd's tests are in the Go module `go.etcd.io/etcd/tests/v3`. They start the programs of a folder: our server as `etcd`
//! (with `--go`, Go's), Go's `etcdctl` and `etcdutl` (with `--tools`, ours), and the server of the release before. Each
//! test has a network of its own, because all of them use the same ports.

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
    let with_go = options.go;
    let with_tools = options.tools;
    let sample = options.sample;
    let wanted = options.release;
    let filter = options.test;
    let given = options.server.as_deref();
    let mut releases = SUITE_RELEASES.into_iter();
    let (release, before) = releases
        .find(|(release, _)| wanted.as_ref().is_none_or(|wanted| wanted == release))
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
                !with_tools && wanted.is_none(),
                "the suite `kubernetes` takes neither --tools nor --release"
            );
            return kubernetes::kubernetes(&filter.unwrap_or_default(), sample, with_go, given);
        }
        Some(Suite::Robustness { rounds }) => {
            ensure!(
                !with_tools && sample.is_none(),
                "the suite `robustness` takes neither --tools nor --sample"
            );
            ensure!(
                given.is_none(),
                "the suite `robustness` does not take --server, because it builds the server with failpoints"
            );
            return robustness::robustness((release, before), filter, rounds, with_go);
        }
    };
    let go = GoEtcd::obtain(release)?;
    let tests = Release::new(release, release)?;
    let node_bin = || workspace::given_or_built_server(given);
    let server = match with_go {
        true => go.etcd.clone(),
        false => node_bin()?,
    };
    tests.link("etcd", &server)?;
    let (etcdctl, etcdutl) = match with_tools {
        // Our server is also these tools.
        true => (node_bin()?, node_bin()?),
        false => (go.etcdctl.clone(), go.etcdutl()?),
    };
    tests.link("etcdctl", &etcdctl)?;
    tests.link("etcdutl", &etcdutl)?;
    tests.link("etcd-last-release", &GoEtcd::obtain(before)?.etcd)?;

    let filter = filter.unwrap_or_default();
    let mut results = Vec::new();
    for &suite in suites {
        let binary = tests.build(suite)?;
        results.push((suite, runner::run(&binary, suite, &filter, sample)?));
    }
    runner::conclude(&results, &tests.dir)
}
