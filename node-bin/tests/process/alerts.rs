//! Tests that the alerts and the dashboard fit the metrics and the doctor. `cargo xtask monitoring` runs them.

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
            .any(|begin| word.starts_with(begin) && word != begin)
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
fn alerts_have_the_limits_of_the_doctor() {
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
