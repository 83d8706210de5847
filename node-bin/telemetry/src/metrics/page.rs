//! Generates the documentation page that lists all metrics, and checks that the copy in the repository is up to date.

use std::{collections::BTreeSet, env, fs};

use transport_core::metrics::{Buckets, Kind, Metric};

use super::{declared, declared_metrics};

const PAGE_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/metrics.md");
const UPDATE_COMMAND: &str = "UPDATE_PAGE=1 cargo xtask test node-telemetry page";

/// The prefixes of the metrics that etcd does not have.
const OWN_PREFIXES: [&str; 4] = ["rafthttp_", "raft_node_", "kvstore_", "node_bin_"];

/// etcd's metrics whose meaning differs in node-bin. The page describes these, and lists the others only by name.
const DIFFERENT_FROM_ETCD: &[&str] = &[
    "etcd_debugging_disk_backend_commit_rebalance_duration_seconds",
    "etcd_debugging_disk_backend_commit_spill_duration_seconds",
    "etcd_disk_backend_commit_duration_seconds",
    "etcd_disk_defrag_inflight",
    "etcd_grpc_proxy_cache_hits_total",
    "etcd_grpc_proxy_cache_keys_total",
    "etcd_grpc_proxy_cache_misses_total",
    "etcd_mvcc_db_open_read_transactions",
    "etcd_network_peer_round_trip_time_seconds",
    "etcd_network_server_stream_failures_total",
    "etcd_server_go_version",
    "etcd_server_health_failures",
];

/// Metrics whose [`Metric::bad_value`] follows from their description, so the page omits it.
const OBVIOUS_ADVICE: &[&str] = &[
    "kvstore_backlog_bytes",
    "kvstore_backlog_waits_total",
    "node_bin_auto_defrag",
    "node_bin_backup_failures_total",
    "node_bin_build_info",
    "node_bin_certificate_not_after_timestamp_seconds",
    "node_bin_certificate_not_before_timestamp_seconds",
    "node_bin_dropped_log_lines_total",
    "node_bin_dropped_spans_total",
    "node_bin_in_flight_bytes",
    "node_bin_in_flight_stalls_total",
    "node_bin_in_flight_waiting",
    "node_bin_log_backlog_bytes",
    "node_bin_prefix_bytes",
    "node_bin_prefix_history_bytes",
    "node_bin_prefix_keys",
    "node_bin_prefix_limit_bytes",
    "node_bin_prefix_live_bytes",
    "node_bin_prefix_refusals_total",
    "node_bin_prefix_requests_total",
    "raft_node_messages_dropped_total",
    "rafthttp_dial_failures_total",
    "rafthttp_queue_bytes",
    "rafthttp_snapshot_bytes",
];

/// The `bad_value` of a metric that has no abnormal values.
const NO_ADVICE: &str = "Informational only.";

fn page() -> String {
    let mut page = format!(
        "# Metrics\n\n\
         This page lists every metric served at `/metrics`, grouped by layer. The tables describe the metrics that are specific to\n\
         `node-bin`. etcd's metrics have the same types, labels and buckets as in etcd, so they are listed by name, with a description\n\
         only where their meaning differs. See [Monitoring](monitoring.md) for the alerting rules.\n\n\
         The metrics in the first three sections come from the crates `transport_http`, `raft_node` and `kvstore`. Applications can\n\
         list them with each crate's `declared_metrics`.\n\n\
         This page is generated from the code by `{UPDATE_COMMAND}`.\n"
    );
    let layers = [
        ("Transport", transport_http::declared_metrics()),
        ("Raft and the WAL", raft_node::declared_metrics()),
        ("Store", kvstore::declared_metrics()),
        ("Member", declared::OF_MEMBER.to_vec()),
        ("Client requests", declared::OF_CALLS.to_vec()),
        ("Admission control", declared::OF_BUDGET.to_vec()),
        ("Process", declared::OF_PROCESS.to_vec()),
        ("`grpc-proxy`", declared::OF_PROXY.to_vec()),
    ];
    for (layer, metrics) in layers {
        page += &format!("\n## {layer}\n");
        let (own, from_etcd): (Vec<_>, Vec<_>) = metrics.into_iter().partition(is_own);
        if !own.is_empty() {
            page += "\n| Metric and labels | Type | Description |\n|---|---|---|\n";
            page.extend(own.iter().map(row));
        }
        if !from_etcd.is_empty() {
            page += "\netcd's metrics:\n\n";
            page.extend(from_etcd.iter().map(list_item));
        }
    }
    page
}

fn is_own(metric: &Metric) -> bool {
    let has_prefix = |prefix: &&str| metric.name.starts_with(prefix);
    OWN_PREFIXES.iter().any(has_prefix)
}

fn row(metric: &Metric) -> String {
    let labels = match metric.labels {
        [] => String::new(),
        labels => format!("<br>`{}`", labels.join("`, `")),
    };
    let bounds = metric.buckets.map(Buckets::bounds).unwrap_or_default();
    let buckets = match bounds[..] {
        [first, .., last] => format!(", {} buckets from {first} to {last}", bounds.len()),
        _ => String::new(),
    };
    let kind = match metric.kind {
        Kind::Counter => "counter",
        Kind::Gauge => "gauge",
        Kind::Histogram => "histogram",
    };
    let name = metric.name;
    format!(
        "| `{name}`{labels} | {kind}{buckets} | {} |\n",
        description(metric)
    )
}

fn list_item(metric: &Metric) -> String {
    let name = metric.name;
    if DIFFERENT_FROM_ETCD.contains(&name) {
        format!("- `{name}`: {}\n", description(metric))
    } else if metric.help.contains("--metrics=extensive") {
        format!("- `{name}` (requires `--metrics=extensive`)\n")
    } else {
        format!("- `{name}`\n")
    }
}

fn description(metric: &Metric) -> String {
    if metric.bad_value == NO_ADVICE || OBVIOUS_ADVICE.contains(&metric.name) {
        return metric.help.to_owned();
    }
    // The advice refers to the metric, so it must not follow the name of a required flag.
    match metric.help.split_once(" Requires ") {
        Some((help, flags)) => format!("{help} {} Requires {flags}", metric.bad_value),
        None => format!("{} {}", metric.help, metric.bad_value),
    }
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
    for name in DIFFERENT_FROM_ETCD.iter().chain(OBVIOUS_ADVICE) {
        assert!(page.contains(&format!("`{name}`")), "{name} is unknown");
    }
}
