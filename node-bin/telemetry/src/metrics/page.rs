//! Generates the documentation page that lists all metrics, and checks that the copy in the repository is up to date.

use std::{collections::BTreeSet, env, fs};

use transport_core::metrics::{Buckets, Metric, Unit};

use super::{declared, declared_metrics};

const PAGE_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/metrics.md");
const UPDATE_COMMAND: &str = "UPDATE_PAGE=1 cargo xtask test node-telemetry page";

fn page() -> String {
    let mut page = format!(
        "# Metrics\n\n\
         This page lists every metric served at `/metrics`, grouped by layer. Metrics with the prefixes `rafthttp_`, `raft_node_`,\n\
         `kvstore_` and `node_bin_` are specific to `node-bin`. All others have the same names, types, labels and buckets as in etcd.\n\n\
         See [Monitoring](monitoring.md) for the alerting rules. This page is generated from the code by `{UPDATE_COMMAND}`.\n"
    );
    #[rustfmt::skip]
    let layers = [
        ("Transport", "`transport_http::declared_metrics`", transport_http::declared_metrics()),
        ("Raft and the WAL", "`raft_node::declared_metrics`", raft_node::declared_metrics()),
        ("Store", "`kvstore::declared_metrics`", kvstore::declared_metrics()),
        ("Member", "", declared::OF_MEMBER.to_vec()),
        ("Client requests", "", declared::OF_CALLS.to_vec()),
        ("Admission control", "", declared::OF_BUDGET.to_vec()),
        ("Process", "", declared::OF_PROCESS.to_vec()),
        ("`grpc-proxy`", "", declared::OF_PROXY.to_vec()),
    ];
    for (layer, function, metrics) in layers {
        page += &format!("\n## {layer}\n\n");
        if !function.is_empty() {
            page += &format!(
                "Applications that use the crate can list these metrics with {function}.\n\n"
            );
        }
        page +=
            "| Metric and labels | Type | Description | What to watch for |\n|---|---|---|---|\n";
        page.extend(metrics.iter().map(row));
    }
    page
}

fn row(metric: &Metric) -> String {
    let labels = match metric.labels {
        [] => String::new(),
        labels => format!("<br>`{}`", labels.join("`, `")),
    };
    let unit = match metric.unit {
        Unit::Count => String::new(),
        unit => format!(", {unit:?}"),
    };
    let bounds = metric.buckets.map(Buckets::bounds).unwrap_or_default();
    let buckets = match bounds[..] {
        [first, .., last] => format!("; {} buckets from {first} to {last}", bounds.len()),
        _ => String::new(),
    };
    let kind = format!("{:?}{unit}{buckets}", metric.kind).to_lowercase();
    let name = metric.name;
    let help = metric.help;
    let bad_value = metric.bad_value;
    format!("| `{name}`{labels} | {kind} | {help} | {bad_value} |\n")
}

#[test]
fn the_metrics_reference_page_is_up_to_date() {
    let page = page();
    if env::var_os("UPDATE_PAGE").is_some() {
        fs::write(PAGE_PATH, &page).unwrap();
    }
    let is_current = fs::read_to_string(PAGE_PATH).is_ok_and(|file| file == page);
    assert!(
        is_current,
        "docs/metrics.md is stale; run `{UPDATE_COMMAND}`"
    );
}

#[test]
fn each_metric_is_declared_once_and_documented() {
    let page = page();
    let mut names = BTreeSet::new();
    for Metric { name, .. } in declared_metrics() {
        assert!(names.insert(name), "{name} is declared twice");
        assert!(page.contains(&format!("`{name}`")), "{name}");
    }
}
