//! Real data for the crash run: the records of dpkg's status database, put with etcdctl.
//!
//! The number of attempts and all acknowledged revisions are recorded, so that the history of each key can be checked
//! later.

use std::{
    collections::BTreeMap,
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};

use crate::{
    client::{Client, block_on},
    history::RepeatedKey,
    workspace,
};

/// Number of generated records if the system has no package database.
const GENERATED_RECORDS: usize = 300;
/// Delay before a failed put is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The records of dpkg's status database by package, or generated ones.
pub fn load_records() -> Vec<RepeatedKey> {
    let status = workspace::read(Path::new("/var/lib/dpkg/status"));
    let dpkg_records = parse(&status.unwrap_or_default());
    if !dpkg_records.is_empty() {
        return dpkg_records;
    }
    let generated_records = (0..GENERATED_RECORDS).map(|index| {
        let record = format!("Package: package-{index}\n{}", "Depends: a\n".repeat(index));
        RepeatedKey::new(format!("dpkg/package-{index}"), record)
    });
    generated_records.collect()
}

/// One record per package and architecture. If a package is listed twice, the last entry wins.
fn parse(status: &str) -> Vec<RepeatedKey> {
    let records = status.split("\n\n").filter_map(|record| {
        let field = |name: &str| record.lines().find_map(|line| line.strip_prefix(name));
        let architecture = field("Architecture: ").unwrap_or("none");
        let key = format!("dpkg/{}:{architecture}", field("Package: ")?);
        Some((key, record.to_string()))
    });
    let records: BTreeMap<String, String> = records.collect();
    records
        .into_iter()
        .map(|(key, value)| RepeatedKey::new(key, value))
        .collect()
}

/// Puts every record, using etcdctl if available, and retries each put until it is acknowledged. Fails if `deadline`
/// passes first.
pub fn put_all(
    mut records: Vec<RepeatedKey>,
    endpoints: &[String],
    etcdctl: Option<&Path>,
    deadline: Instant,
) -> Result<Vec<RepeatedKey>> {
    for record in &mut records {
        loop {
            let endpoint = &endpoints[record.attempts % endpoints.len()];
            record.attempts += 1;
            match put(record, endpoint, etcdctl) {
                Ok(revision) => {
                    record.acknowledged_revisions.push(revision);
                    break;
                }
                Err(error) if Instant::now() > deadline => {
                    bail!("{} cannot be put in time: {error:#}", record.key);
                }
                Err(_) => thread::sleep(RETRY_DELAY),
            }
        }
    }
    println!("{} records put", records.len());
    Ok(records)
}

/// Puts one record and returns the acknowledged revision.
fn put(record: &RepeatedKey, endpoint: &str, etcdctl: Option<&Path>) -> Result<i64> {
    let Some(binary) = etcdctl else {
        return block_on(Client::lazy(endpoint)?.put(&record.key, &record.value));
    };
    let flags = "--dial-timeout=2s --command-timeout=5s --write-out=json put --";
    let mut etcdctl = Command::new(binary);
    etcdctl
        .arg(format!("--endpoints={endpoint}"))
        .args(flags.split(' '));
    let output = workspace::output_of(etcdctl.args([&record.key, &record.value]))?;
    parse_revision(&output).with_context(|| format!("etcdctl printed no revision: {output}"))
}

/// The revision in the JSON output of etcdctl.
fn parse_revision(output: &str) -> Option<i64> {
    let response: serde_json::Value = serde_json::from_str(output).ok()?;
    response["header"]["revision"].as_i64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dpkg_records_are_keyed_by_package_and_architecture() {
        let status = "Package: a\nArchitecture: amd64\nVersion: 1\n\n\
                      Package: b\nVersion: 2\n\nNot a record\n";
        let records = parse(status);
        let keys: Vec<&str> = records.iter().map(|record| record.key.as_str()).collect();
        assert_eq!(keys, ["dpkg/a:amd64", "dpkg/b:none"]);
        assert_eq!(
            records[0].value,
            "Package: a\nArchitecture: amd64\nVersion: 1"
        );
    }

    #[test]
    fn the_revision_is_parsed_from_etcdctl_output() {
        let output = r#"{"header":{"cluster_id":1,"member_id":2,"revision":7,"raft_term":3}}"#;
        assert_eq!(parse_revision(output), Some(7));
        assert_eq!(parse_revision("OK"), None);
    }
}
