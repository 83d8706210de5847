//! Runs each case through both resolvers, and compares the results and the queries that the name servers received.

use std::path::Path;

use anyhow::{Result, ensure};

use super::{
    cases::{self, Case},
    servers::{NameServers, Query},
};
use crate::workspace;

/// Replaces all of `/etc`, so that a file can be missing.
const SETUP_SCRIPT: &str = r#"hostname "$0"; mount --bind "$1" /etc; shift; exec "$@""#;

/// Fails if the two lookup tools differ in any case.
pub fn compare(builtin: &Path, go_tool: &Path, servers: &NameServers) -> Result<()> {
    let cases = cases::all();
    let mut lookups = 0;
    let mut queries = 0;
    let mut failed = 0;
    for case in &cases {
        let (expected, expected_queries) = run(go_tool, case, servers)?;
        let (actual, actual_queries) = run(builtin, case, servers)?;
        let mut problems = Vec::new();
        for ((lookup, actual), expected) in case.lookups.split(' ').zip(&actual).zip(&expected) {
            if actual != expected {
                problems.push(format!(
                    "{lookup}: found [{actual}], but Go found [{expected}]"
                ));
            } else if expected.is_empty() != lookup.starts_with('!') {
                problems.push(format!(
                    "{lookup}: both found [{actual}], which the case does not expect"
                ));
            }
        }
        let mut positions = 0..actual_queries.len().max(expected_queries.len());
        if let Some(index) =
            positions.find(|&index| actual_queries.get(index) != expected_queries.get(index))
        {
            problems.push(format!(
                "query {index}: sent {:?}, but Go sent {:?}",
                actual_queries.get(index),
                expected_queries.get(index)
            ));
        }
        if !problems.is_empty() {
            println!("{case}\n  {}", problems.join("\n  "));
            failed += 1;
        }
        lookups += actual.len();
        queries += actual_queries.len();
    }
    ensure!(
        failed == 0,
        "{failed} of {} resolver cases failed",
        cases.len()
    );
    println!(
        "both resolvers agree on {lookups} lookups and {queries} queries in {} cases",
        cases.len()
    );
    Ok(())
}

/// Returns the result of each lookup, and all queries.
fn run(tool: &Path, case: &Case, servers: &NameServers) -> Result<(Vec<String>, Vec<Query>)> {
    let etc = crate::tempdir()?;
    for (name, contents) in case.files() {
        workspace::write(&etc.path().join(name), contents)?;
    }
    let lookups = case
        .lookups
        .split(' ')
        .map(|lookup| lookup.trim_start_matches('!'));
    let mut command = workspace::command("timeout 60 unshare --mount --uts sh -ec");
    command
        .args([SETUP_SCRIPT, case.host_name])
        .args([etc.path(), tool]);
    command.args(lookups.clone()).env("GODEBUG", case.godebug);
    let results: Vec<_> = workspace::output_of(&mut command)?
        .lines()
        .map(String::from)
        .collect();
    ensure!(
        results.len() == lookups.count(),
        "{} did not print one line per lookup",
        tool.display()
    );
    let mut queries = servers.take_queries();
    if !case.resolv_conf.contains("single-request") {
        // A and AAAA queries run concurrently, so only the order within each type is defined.
        queries.sort_by_key(|query| query.kind);
    }
    Ok((results, queries))
}
