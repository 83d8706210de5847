//! Tests that the alerts and the dashboard are consistent with the metrics and with `doctor`. `cargo xtask monitoring`
//! runs the alerts and the dashboard.

use std::path::Path;

use node_checks::limits;
use node_telemetry::metrics::declared_metrics;

const ALERTS: &str = include_str!("../../dist/monitoring/alerts.yaml");
const DASHBOARD: &str = include_str!("../../dist/monitoring/dashboard.json");

#[test]
fn alerts_and_panels_use_only_declared_metrics() {
    let declared = declared_metrics();
    let text = format!("{ALERTS}{DASHBOARD}");
    let words = text.split(|char: char| !char.is_ascii_alphanumeric() && char != '_');
    let families = [
        "etcd_",
        "grpc_server_",
        "process_",
        "rafthttp_",
        "raft_node_",
        "kvstore_",
        "node_bin_",
    ];
    let is_metric = |word: &&str| {
        families
            .iter()
            .any(|prefix| word.starts_with(prefix) && word != prefix)
    };
    let names: Vec<_> = words.filter(is_metric).collect();
    assert!(names.len() > 40);
    for name in names {
        let is_declared = declared
            .iter()
            .any(|metric| match name.strip_prefix(metric.name) {
                Some("") => true,
                Some("_bucket" | "_sum" | "_count") => metric.buckets.is_some(),
                _ => false,
            });
        assert!(is_declared, "{name}");
    }
}

#[test]
fn alert_thresholds_match_doctor() {
    for (alert, limit) in [
        ("EtcdOneDiskSlow", format!("> {}\n", limits::FSYNC)),
        (
            "EtcdOneDiskSlow",
            format!(" {} * quantile", limits::OUTLIER),
        ),
        (
            "EtcdStoreBehind",
            format!("> {}\n", limits::STORE_WAIT_SHARE),
        ),
        ("EtcdMessagesDropped", format!("> {}\n", limits::DROP_RATE)),
        ("EtcdFollowerBehind", format!("> {}\n", limits::LAG_PROBLEM)),
        ("EtcdHeartbeatsLate", format!("> {}\n", limits::LATE_RATE)),
        ("EtcdNoBackup", format!("> {}\n", limits::BACKUP)),
        ("EtcdFilesRunOut", format!("> {}\n", limits::FILES)),
    ] {
        let rule = ALERTS
            .split("- alert: ")
            .find(|rule| rule.starts_with(alert));
        assert!(rule.unwrap().contains(&limit), "{alert} lacks {limit}");
    }
}

#[test]
fn every_alert_links_to_a_runbook_that_names_it() {
    let runbooks = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/runbooks");
    let rules: Vec<&str> = ALERTS.split("- alert: ").skip(1).collect();
    assert!(!rules.is_empty());
    for rule in rules {
        let alert = rule.lines().next().unwrap();
        let Some((_, rest)) = rule.split_once("runbook_url: node-bin/docs/runbooks/") else {
            panic!("{alert} has no runbook_url");
        };
        let file = rest.lines().next().unwrap();
        let runbook = std::fs::read_to_string(runbooks.join(file))
            .unwrap_or_else(|error| panic!("cannot read {file}, the runbook of {alert}: {error}"));
        assert!(runbook.contains(alert), "{file} does not mention {alert}");
    }
}
