//! The `counting` case of `cargo xtask bench usage`: measures how many instructions the accounting for `top` adds to a
//! serializable range. Callgrind counts them in this build and in the one given with `--against`.

use std::path::Path;

use anyhow::{Context, Result};
use testkit::request;

use super::{measurement::Kind::Plain, report::Report, rounds::Binaries};
use crate::{
    client::{Client, block_on},
    cluster::Cluster,
    workspace,
};

const KEY: &str = "/registry/pods/default/web-7d9f8c6b5-x2x4z";
const VALUE_BYTES: usize = 256;
const RANGES: u32 = 4000;
/// The functions whose instructions are counted, including their callees. The overhead is measured in the dispatch, which
/// does all the counting, because the cost of the whole connection varies by more than the limit from run to run.
/// The first wildcard also matches older builds, where the module is `node_api::grpc`.
const DISPATCH: &str = "node_*grpc::methods::*::serve::{{closure}}";
const CONNECTION: &str = "<node_api::client_port::http2::Http2<*Future>::poll";
const MAX_OVERHEAD: f64 = 0.01;

pub fn bench(case_filter: &str, binaries: &Binaries, report: &mut Report) -> Result<()> {
    let Some(baseline) = binaries
        .baseline
        .as_ref()
        .filter(|_| "counting".contains(case_filter))
    else {
        return Ok(());
    };
    if !workspace::is_installed("valgrind") {
        return workspace::skip("valgrind is not installed".into());
    }
    let added_instructions = instructions_per_range(&binaries.server()?, DISPATCH)?
        - instructions_per_range(baseline, DISPATCH)?;
    let total = instructions_per_range(baseline, CONNECTION)?;
    let measurements = vec![
        Plain.measurement("instructions per serializable range", total),
        Plain.measurement("instructions added by counting", added_instructions),
    ];
    report.add("counting", &[measurements], &[]);
    report.require(
        added_instructions <= total * MAX_OVERHEAD,
        "counting adds at most 1% to a serializable range",
    );
    Ok(())
}

/// Sends ranges one at a time, and returns the mean number of instructions that each one takes in `function`.
fn instructions_per_range(server: &Path, function: &str) -> Result<f64> {
    let profile = tempfile::NamedTempFile::new()?;
    let mut cluster = Cluster::new(&[server], &[])?;
    cluster.members[0].launcher = vec![
        "valgrind".into(),
        "--tool=callgrind".into(),
        format!("--toggle-collect={function}"),
        format!("--callgrind-out-file={}", profile.path().display()),
    ];
    cluster.run(|cluster| {
        let client = Client::lazy(&cluster.members[0].client_url)?;
        block_on(client.put(KEY, [b'v'; VALUE_BYTES]))?;
        for _ in 0..RANGES {
            block_on(client.call(request::serializable(request::get(KEY))))?;
        }
        cluster.members[0].terminate()
    })?;
    let profile = workspace::read(profile.path())?;
    let total = profile
        .lines()
        .find_map(|line| line.strip_prefix("summary: ")?.parse().ok());
    let total = total.filter(|total: &f64| *total > 0.0);
    Ok(total
        .with_context(|| format!("{function} did not run; it may have been renamed or inlined"))?
        / f64::from(RANGES))
}
