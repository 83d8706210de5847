//! A part of `soak kubernetes`: a custom resource fills the database of a real API server, and `du` must find it.
//!
//! The expected sizes come from range requests alone. They are compared with `etcdctl du` and `etcdutl du` for node-bin,
//! and with `etcdutl du` for etcd.

use std::{collections::BTreeMap, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::Method;
use kvstore::pb::mvccpb::KeyValue;
use prost::Message;
use serde_json::{Value, json};
use testkit::request;

use crate::{
    bench::run_tool_json,
    client::{Client, block_on},
    cluster::Cluster,
    go_etcd::{BENCHMARK_RELEASE, GoEtcd},
    kubernetes::ApiServer,
    process::eventually,
    workspace,
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const CRD_PATH: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const REPORTS_PATH: &str = "/apis/example.com/v1/namespaces/default/reports";
const RUNAWAY_PREFIX: &str = "/registry/example.com/reports/";

/// The live and history bytes of each key.
type Sizes = BTreeMap<Bytes, [usize; 2]>;

pub(super) fn du(server: &Path, api_server: &Path, dir: &Path) -> Result<()> {
    let etcd = workspace::or_skip(GoEtcd::obtain(BENCHMARK_RELEASE))?.map(|release| release.etcd);
    for binary in [server].into_iter().chain(etcd.as_deref()) {
        Cluster::new(&[binary], &[])?.run(|cluster| {
            let member = &cluster.members[0];
            let url = &member.client_url;
            let file = member.data_dir.with_extension("db");
            let flags = [
                format!("--etcd-servers={url}"),
                "--etcd-compaction-interval=0".into(),
            ];
            populate(&ApiServer::start(api_server, dir, &flags)?)?;
            let client = Client::lazy(url)?;
            let file = &*file.to_string_lossy();
            match run_tool_json(
                server,
                &["etcdctl", "du", "--limit=1000", "--endpoints", url],
            ) {
                report if binary == server => check_report(&report?, &client)?,
                report => {
                    let error = format!("{:#}", report.err().context("etcd has served du")?);
                    ensure!(error.contains("etcdutl du snapshot.db"), error);
                }
            }
            workspace::output_of(workspace::new_command(server).args([
                "snapshot",
                "save",
                file,
                "--endpoints",
                url,
            ]))?;
            check_report(
                &run_tool_json(server, &["etcdutl", "du", "--limit=1000", file])?,
                &client,
            )
        })?;
        println!(
            "du finds the runaway resource in {}, and agrees with its ranges",
            binary.display()
        );
    }
    Ok(())
}

fn populate(api: &ApiServer) -> Result<()> {
    let api = block_on(api.connect())?;
    let schema = json!({ "openAPIV3Schema": { "type": "object", "x-kubernetes-preserve-unknown-fields": true } });
    let definition = json!({
        "metadata": { "name": "reports.example.com" },
        "spec": {
            "group": "example.com", "scope": "Namespaced", "names": { "plural": "reports", "kind": "Report" },
            "versions": [{ "name": "v1", "served": true, "storage": true, "schema": schema }],
        },
    });
    block_on(api.send(Method::POST, CRD_PATH, &definition))?;
    eventually(WAIT_TIMEOUT, || block_on(api.get(REPORTS_PATH)))?;
    for number in 0..50 {
        let name = format!("scan-{number}");
        let path = format!("{REPORTS_PATH}/{name}");
        let report = json!({
            "apiVersion": "example.com/v1", "kind": "Report", "metadata": { "name": name }, "text": "x".repeat(10_000),
        });
        let mut stored_report = eventually(WAIT_TIMEOUT, || {
            block_on(api.send(Method::POST, REPORTS_PATH, &report))
        })?;
        stored_report["done"] = true.into();
        block_on(api.send(Method::PUT, &path, &stored_report))?;
        if number % 10 == 0 {
            block_on(api.delete(&path))?;
        }
    }
    Ok(())
}

fn check_report(report: &Value, client: &Client) -> Result<()> {
    let rows = report["prefixes"].as_array().context("du has no rows")?;
    ensure!(
        report["prefixes"][0]["prefix"] == RUNAWAY_PREFIX,
        "the first row is wrong: {report}"
    );
    let sizes = read_sizes(
        client,
        report["revision"].as_i64().context("du has no revision")?,
    )?;
    for row in rows.iter().chain([&report["total"]]) {
        let prefix = row["prefix"].as_str().unwrap_or_default().as_bytes();
        for (index, field) in ["live_bytes", "history_bytes"].into_iter().enumerate() {
            let under_prefix = sizes.iter().filter(|(key, _)| key.starts_with(prefix));
            let expected: usize = under_prefix.map(|(_, sizes)| sizes[index]).sum();
            ensure!(
                row[field] == expected,
                "{field} should be {expected} in {row}"
            );
        }
    }
    Ok(())
}

/// Reads all keys at every revision up to `last_revision`.
fn read_sizes(client: &Client, last_revision: i64) -> Result<Sizes> {
    let mut sizes = Sizes::new();
    for revision in 1..=last_revision {
        let records = block_on(client.call(request::range_at("\0", "\0", revision)))?.kvs;
        for (key, [live, history]) in &mut sizes {
            if *live > 0
                && records
                    .binary_search_by_key(&key, |record| &record.key)
                    .is_err()
            {
                let tombstone = KeyValue {
                    key: key.clone(),
                    ..KeyValue::default()
                };
                *history += std::mem::take(live) + tombstone.encoded_len();
            }
        }
        for record in records
            .iter()
            .filter(|record| record.mod_revision == revision)
        {
            let [live, history] = sizes.entry(record.key.clone()).or_default();
            *history += std::mem::replace(live, record.encoded_len());
        }
    }
    Ok(sizes)
}
