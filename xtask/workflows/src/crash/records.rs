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
    history::Repeated,
    workspace,
};

/// Number of generated records if the system has no package database.
const GENERATED_RECORDS: usize = 300;
/// Pause before a failed put is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The records of dpkg's status database by package, or generated ones.
pub fn records() -> Vec<Repeated> {
    let status = workspace::read(Path::new("/var/lib/dpkg/status"));
    let found = parse(&status.unwrap_or_default());
    if !found.is_empty() {
        return found;
    }
    let generated = (0..GENERATED_RECORDS).map(|at| {
        let record = format!("Package: package-{at}\n{}", "Depends: a\n".repeat(at));
        Repeated::new(format!("dpkg/package-{at}"), record)
    });
    generated.collect()
}

/// One record for each package and architecture. If a package is listed twice, the last one counts.
fn parse(status: &str) -> Vec<Repeated> {
    let records = status.split("\n\n").filter_map(|record| {
        let field = |name: &str| record.lines().find_map(|line| line.strip_prefix(name));
        let architecture = field("Architecture: ").unwrap_or("none");
        let key = format!("dpkg/{}:{architecture}", field("Package: ")?);
        Some((key, record.to_string()))
    });
    let records: BTreeMap<String, String> = records.collect();
    records
        .into_iter()
        .map(|(key, value)| Repeated::new(key, value))
        .collect()
}

/// Puts every record, with etcdctl if there is one, and repeats each put until it is acknowledged. It is an error if
/// this takes longer than `deadline`.
pub fn put_all(
    mut records: Vec<Repeated>,
    endpoints: &[String],
    etcdctl: Option<&Path>,
    deadline: Instant,
) -> Result<Vec<Repeated>> {
    for record in &mut records {
        loop {
            let endpoint = &endpoints[record.tries % endpoints.len()];
            record.tries += 1;
            match put(record, endpoint, etcdctl) {
                Ok(revision) => {
                    record.acknowledged.push(revision);
                    break;
                }
                Err(error) if Instant::now() > deadline => {
                    bail!("{} cannot be put in time: {error:#}", record.key);
                }
                Err(_) => thread::sleep(RETRY_PAUSE),
            }
        }
    }
    println!("{} records put", records.len());
    Ok(records)
}

/// Puts one record and returns the acknowledged revision.
fn put(record: &Repeated, endpoint: &str, etcdctl: Option<&Path>) -> Result<i64> {
    let Some(program) = etcdctl else {
        return block_on(Client::lazy(endpoint)?.put(&record.key, &record.value));
    };
    let flags = "--dial-timeout=2s --command-timeout=5s --write-out=json put --";
    let mut etcdctl = Command::new(program);
    etcdctl
        .arg(format!("--endpoints={endpoint}"))
        .args(flags.split(' '));
    let printed = workspace::output_of(etcdctl.args([&record.key, &record.value]))?;
    revision_of(&printed).with_context(|| format!("etcdctl printed no revision: {printed}"))
}

/// The revision in the JSON output of etcdctl.
fn revision_of(printed: &str) -> Option<i64> {
    let answer: serde_json::Value = serde_json::from_str(printed).ok()?;
    answer["header"]["revision"].as_i64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_found_by_package_and_architecture() {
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
    fn the_revision_is_read_from_etcdctls_answer() {
        let printed = r#"{"header":{"cluster_id":1,"member_id":2,"revision":7,"raft_term":3}}"#;
        assert_eq!(revision_of(printed), Some(7));
        assert_eq!(revision_of("OK"), None);
    }
}
